"""The cache of the store forgets deleted keys, limits the rate of registrations, and makes independent snapshots."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import is_dataclass
from types import MappingProxyType

import pytest

from fsm.records import AgentRecord
from orchestrator.store import cache
from orchestrator.store.port import Change
from orchestrator.store.rate_limit import BURST_SIZE
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import encode
from tests.support.agents.fakes import key_of
from tests.support.leader.model import KEYS, settled


def deletions(names: Sequence[str], first_revision: int) -> list[Change]:
    return [Change(KEYS.request(name), None, 0, revision, 0) for revision, name in enumerate(names, first_revision)]


def test_cache_keeps_only_the_newest_tombstones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "MAX_TOMBSTONES", 3)
    known = cache.StoreCache(KEYS, 1.0)
    known.apply(deletions([f"r{number}" for number in range(10)], 5), 0.0)
    assert list(known.revisions) == [KEYS.request(f"r{number}") for number in (7, 8, 9)]
    known.apply(deletions(["r9"], 6), 0.0)
    assert known.revisions[KEYS.request("r9")] == 14, "nothing older is taken in"


def test_flapping_registration_triggers_rate_limited_full_reconciles() -> None:
    """With a thousand pools that is some tenths of a second of the leader's time."""
    known, key = cache.StoreCache(KEYS, 1.0), KEYS.agent("node", "gw-a")
    record = encode(AgentRecord("gw-a", "node", "i", "1", key_of("gw-a")))
    looked = 0
    for revision in range(1, 201, 2):
        for change in (Change(key, record, 1, revision, 0), Change(key, None, 0, revision + 1, 0)):
            looked += cache.Job.ALL_POOLS in known.apply((change,), revision / 1000)
    assert BURST_SIZE < looked <= 2 * BURST_SIZE


def mutable_parts(value: object) -> dict[int, object]:
    """Return, by ID, every object in `value` that can be changed in place, `value` included."""
    if isinstance(value, str | bytes | int | float | Keys | None):
        return {}
    if is_dataclass(value) and value.__dataclass_params__.frozen:
        return {}  # records are replaced, never modified
    if isinstance(value, Mapping):
        parts = value.values()
    else:
        parts = value if isinstance(value, Iterable) else vars(value).values()
    found = {} if isinstance(value, tuple | frozenset | MappingProxyType) else {id(value): value}
    return found | {key: each for part in parts for key, each in mutable_parts(part).items()}


async def test_leader_cache_snapshot_shares_no_mutable_object_with_the_cache() -> None:
    world, leader = await settled()
    world.submit("hold", "web")
    await world.round(leader)
    known = leader.cache
    known.prefix_index()
    unfilled = {name for name, field in vars(known).items() if field is None or field == {}}
    flat = {"attachments", "drills", "egress", "problems", "standby_answers", "timed", "_leases"}
    flat |= {"_lease_counts", "address_lists", "gateway_filters"}  # their values are replaced, never changed
    assert unfilled <= {*flat, "_deferred", "_deleted", "_throttled"}, "fill a new field here, or list it if it is flat"
    ours, theirs = mutable_parts(known), mutable_parts(known.snapshot())
    assert [ours[key] for key in ours.keys() & theirs.keys()] == []
