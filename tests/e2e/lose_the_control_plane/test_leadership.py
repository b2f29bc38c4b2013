"""The leadership benchmark: its counting without a lab, and one round in a lab."""

import base64
import json
from typing import Any

import pytest
from bgplb_lab.benchmarks import leadership
from bgplb_lab.benchmarks.leadership import (
    LEADER_KEY,
    RECORDS_PREFIX,
    Handover,
    WatchEvent,
    find_handover,
    milliseconds,
    parse,
)
from bgplb_lab.lab import Lab

pytestmark = pytest.mark.alone


def line(key: str, value: dict[str, Any] | None, revision: int) -> str:
    """A change in the format of `etcdctl watch -w json`."""
    kv: dict[str, Any] = {"key": base64.b64encode(key.encode()).decode(), "mod_revision": revision}
    event: dict[str, Any] = {"kv": kv}
    if value is None:
        event["type"] = 1
    else:
        kv["value"] = base64.b64encode(json.dumps(value).encode()).decode()
    return json.dumps({"Header": {"revision": revision}, "Events": [event]})


@pytest.mark.quick
def test_etcd_watch_output_is_parsed_into_puts_and_deletions() -> None:
    assert list(parse(line(LEADER_KEY, {"name": "orch-2"}, 7), 5)) == [WatchEvent(5, 7, LEADER_KEY, {"name": "orch-2"})]
    assert list(parse(line(LEADER_KEY, None, 8), 6)) == [WatchEvent(6, 8, LEADER_KEY, None)]
    assert list(parse('{"Header": {"revision": 9}, "Created": true}', 6)) == []


def leader(t_ns: int, revision: int, name: str | None) -> WatchEvent:
    return WatchEvent(t_ns, revision, LEADER_KEY, None if name is None else {"name": name})


def record(t_ns: int, revision: int, by: str) -> WatchEvent:
    return WatchEvent(t_ns, revision, f"{RECORDS_PREFIX}pool/web", {"leader": by})


@pytest.mark.quick
def test_handover_ends_at_the_new_leaders_first_write() -> None:
    """Not with one that the old one had under way, nor by having the key."""
    seen = [record(1_000_000, 10, "orch-1"), leader(2_000_000, 11, None), leader(9_000_000, 12, "orch-2")]
    assert find_handover(seen, 0) is None
    seen += [record(9_500_000, 9, "orch-2"), record(10_000_000, 13, "orch-1")]
    assert find_handover(seen, 0) is None
    assert find_handover([*seen, record(12_000_000, 14, "orch-2")], 1_000_000) == Handover("orch-2", 8.0, 11.0)


@pytest.mark.quick
def test_handover_skips_a_leader_that_never_wrote() -> None:
    seen = [leader(2_000_000, 11, "orch-2"), leader(3_000_000, 12, "orch-3"), record(4_000_000, 13, "orch-3")]
    assert find_handover(seen, 0) == Handover("orch-3", 3.0, 4.0)


@pytest.mark.quick
@pytest.mark.parametrize(("took", "expected"), [("850µs", 0.85), ("2.5ms", 2.5), ("1.25s", 1250.0)])
def test_go_durations_are_parsed_to_milliseconds(took: str, expected: float) -> None:
    assert milliseconds(took) == pytest.approx(expected)


@pytest.mark.quick
@pytest.mark.parametrize("took", ["1m2s", "", "ms"])
def test_invalid_go_duration_is_rejected(took: str) -> None:
    with pytest.raises(ValueError, match="unsupported duration"):
        milliseconds(took)


@pytest.mark.quick
def test_leadership_benchmark_reports_median_and_worst() -> None:
    found = {end: [Handover("o", 1.0, ms) for ms in (10.0, 30.0, 20.0)] for end in leadership.STOP_FAULTS}
    document = leadership.document(found, [1.0])
    assert document["runs"] == 3 and document["store_read_ms"] == [1.0]
    for end in leadership.STOP_FAULTS:
        assert document[end]["acted_ms"] == [10.0, 30.0, 20.0]
        assert (document[end]["acted_median_ms"], document[end]["acted_worst_ms"]) == (20.0, 30.0)
    assert leadership.table(document).row_count == 5


@pytest.mark.quick
def test_leadership_benchmark_allows_more_time_after_a_kill():
    found = {end: [Handover("o", 1.0, 800.0)] for end in leadership.STOP_FAULTS}
    checks = leadership.document(found, [1.0])["checks"]
    assert {check["name"]: check["ok"] for check in checks} == {"SIGTERM": False, "SIGKILL": True}


@pytest.mark.usefixtures("healthy")
@pytest.mark.benchmark
def test_new_leader_acts_within_the_handover_bound(whole_lab: Lab) -> None:
    """One of each kind, with room for a busy machine: as multiples of what the followers wait before they accuse."""
    document = leadership.measure(whole_lab, 1)
    waited_ms = 3 * 250.0
    assert document["term"]["acted_worst_ms"] < waited_ms, "it was handed over, not taken"
    assert document["kill"]["acted_worst_ms"] < 4 * waited_ms
