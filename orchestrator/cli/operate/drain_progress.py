"""Waits for a gateway's drain, and prints its progress."""

import sys
from functools import partial
from pathlib import Path

from orchestrator.client.drain_progress import wait_until_drained
from orchestrator.client.environment import Environment, with_store
from orchestrator.config.cli import CliConfig
from orchestrator.store.port import Store
from orchestrator.store.schema.keys import Keys


def await_drained(env: Environment, config: Path | None, gateway: str, timeout_s: float) -> None:
    """Wait until a drained gateway carries no pool. Raises BgplbError on timeout."""

    async def wait(store: Store, cli: CliConfig) -> None:
        progress = partial(print, file=sys.stderr, flush=True)
        await wait_until_drained(env, store, Keys(cli.etcd.prefix), gateway, timeout_s, progress)

    with_store(env, config, wait)
