"""Released names of the status readers that have no successor."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fsm._problems import CONDITIONS, REASONS
from fsm.records import PoolSpec
from orchestrator.client.environment import Environment
from orchestrator.client.history import fetch_dump
from orchestrator.site.expose.progress import Outcome, await_outcomes

Json = dict[str, Any]
Entry = Mapping[str, Any]
CONDITION_FIXES = {code: problem.fix for code, problem in CONDITIONS.items() if problem.fix}
CONDITION_FIXES |= {code: REASONS[code].fix for code in ("GatewayDrained", "PoolHeld")}


def await_outcome(env: Environment, config: Path | None, spec: PoolSpec, wait_s: float) -> Outcome:
    """Wait until the pool is served or clearly down, or `wait_s` has passed."""
    return await_outcomes(env, config, [spec], wait_s)[0]


def read_dump(env: Environment, config: Path | None, history: int) -> Json:
    """Fetch the `fsm dump` document for all pools, with the last `history` moves of each."""
    return fetch_dump(env, history, None, config)
