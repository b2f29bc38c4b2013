"""What is known of the store does not grow with what is no more in it."""

from collections.abc import Sequence

import pytest

from fsm.records import AgentRecord
from orchestrator.store import cache
from orchestrator.store.port import Change
from orchestrator.store.rate_limit import AT_ONCE
from orchestrator.store.records import encode
from tests.agents.fakes import key_of
from tests.leader.model import KEYS


def gone(names: Sequence[str], first_revision: int) -> list[Change]:
    return [Change(KEYS.request(name), None, 0, revision, 0) for revision, name in enumerate(names, first_revision)]


def test_of_deleted_keys_only_the_newest_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "DELETED_KEPT", 3)
    known = cache.Knowledge(KEYS, 1.0)
    known.apply(gone([f"r{number}" for number in range(10)], 5), 0.0)
    assert list(known.revisions) == [KEYS.request(f"r{number}") for number in (7, 8, 9)]
    known.apply(gone(["r9"], 6), 0.0)
    assert known.revisions[KEYS.request("r9")] == 14, "nothing older is taken in"


def test_an_agent_that_registers_and_goes_again_and_again_has_all_looked_at_now_and_then() -> None:
    """With a thousand pools that is some tenths of a second of the leader's time."""
    known, key = cache.Knowledge(KEYS, 1.0), KEYS.agent("node", "gw-a")
    record = encode(AgentRecord("gw-a", "node", "i", "1", key_of("gw-a")))
    looked = 0
    for revision in range(1, 201, 2):
        for change in (Change(key, record, 1, revision, 0), Change(key, None, 0, revision + 1, 0)):
            looked += cache.Job.ALL_POOLS in known.apply((change,), revision / 1000)
    assert AT_ONCE < looked <= 2 * AT_ONCE
