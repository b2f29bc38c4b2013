"""Every store key is built and parsed, and unknown keys are rejected."""

import pytest

from fsm.keys import (
    AgentKey,
    CounterKey,
    DesiredKey,
    HeartbeatKey,
    HistoryKey,
    Key,
    LeaderKey,
    MachineKey,
    MetaKey,
    ObservedKey,
    ReportKey,
    RequestKey,
    SpecKey,
)
from orchestrator.store.schema.key_text import key_text
from orchestrator.store.schema.keys import Keys

KEYS = Keys()

CASES: list[tuple[str, str, Key]] = [
    (KEYS.meta, "meta", MetaKey()),
    (KEYS.leader, "leader", LeaderKey()),
    (KEYS.epoch_counter, "counter/epoch", CounterKey()),
    (KEYS.agent("edge", "edge-1"), "agents/edge/edge-1", AgentKey("edge", "edge-1")),
    (KEYS.heartbeat("node", "gw-a"), "heartbeats/node/gw-a", HeartbeatKey("node", "gw-a")),
    (KEYS.spec("EIPPool", "p"), "spec/EIPPool/p", SpecKey("EIPPool", "p")),
    (KEYS.machine("pool", "p"), "machines/pool/p", MachineKey("pool", "p")),
    (KEYS.history("pool", "p", 42), "history/pool/p/0000000042", HistoryKey("pool", "p", 42)),
    (KEYS.desired("edge", "e", "group", "g"), "desired/edge/e/group/g", DesiredKey("edge", "e", "group", "g")),
    (KEYS.desired("edge", "e", "pool", "base"), "desired/edge/e/pool/base", DesiredKey("edge", "e", "pool", "base")),
    (KEYS.host_report("node", "n"), "observed/node/n/base", ReportKey("node", "n")),
    (KEYS.observed("node", "n", "pool", "p"), "observed/node/n/pool/p", ObservedKey("node", "n", "pool", "p")),
    (KEYS.request("7f"), "requests/7f", RequestKey("7f")),
]


@pytest.mark.parametrize(("key", "text", "parsed"), CASES, ids=[case[1] for case in CASES])
def test_store_keys_round_trip_through_build_and_parse(key: str, text: str, parsed: Key) -> None:
    assert key == "/bgplb/v1/" + text
    assert KEYS.parse(key) == parsed


@pytest.mark.parametrize(
    "key",
    [
        "/bgplb/v2/meta",
        "/bgplb/v1/",
        "/bgplb/v1/unknown",
        "/bgplb/v1/agents/edge",
        "/bgplb/v1/agents/edge/",
        "/bgplb/v1/history/pool/p/42",
        "/bgplb/v1/history/pool/p/000000000x",
        "/bgplb/v1/desired/edge/e/base",
        "/bgplb/v1/meta/more",
    ],
)
def test_unknown_store_key_is_rejected(key: str) -> None:
    with pytest.raises(ValueError, match="key"):
        KEYS.parse(key)


@pytest.mark.parametrize("name", ["", "a/b", "/"])
def test_store_key_rejects_an_empty_name_or_one_containing_a_slash(name: str) -> None:
    with pytest.raises(ValueError, match="part of a store key"):
        KEYS.machine("pool", name)


@pytest.mark.parametrize("prefix", ["", "//", "bgplb/", "/bgplb", "/a//b/"])
def test_invalid_key_prefix_is_rejected(prefix: str) -> None:
    with pytest.raises(ValueError, match="prefix"):
        Keys(prefix)


def test_history_keys_sort_by_sequence_number() -> None:
    keys = [KEYS.history("pool", "p", seq) for seq in (0, 9, 10, 99, 100, 10**10 - 1)]
    assert keys == sorted(keys)
    with pytest.raises(ValueError, match="outside"):
        KEYS.history("pool", "p", 10**10)


def test_key_prefixes_match_only_their_own_keys() -> None:
    assert KEYS.desired("edge", "e", "pool", "p").startswith(KEYS.desired_prefix("edge", "e"))
    assert not KEYS.desired("edge", "e2", "pool", "p").startswith(KEYS.desired_prefix("edge", "e"))
    assert KEYS.heartbeat("edge", "e").startswith(KEYS.heartbeats("edge"))
    assert KEYS.history("pool", "p", 1).startswith(KEYS.history_prefix("pool", "p"))


def test_non_utf8_store_key_is_shown_escaped() -> None:
    assert key_text(b"/bgplb/v1/observed/edge/edge-1/\xff") == "/bgplb/v1/observed/edge/edge-1/\\xff"
    assert key_text(KEYS.leader.encode()) == KEYS.leader
