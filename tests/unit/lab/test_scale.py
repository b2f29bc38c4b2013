"""The scale benchmarks' counting, without a lab."""

import os
from typing import Any

import pytest
import yaml
from bgplb_lab.benchmarks import scale
from bgplb_lab.errors import LabError


def test_scale_benchmark_prefixes_are_distinct_and_in_the_aggregate() -> None:
    found = scale.prefixes(5000)
    assert len(set(found)) == 5000
    assert found[0] == "198.18.0.0/32"
    assert found[-1] == "198.18.19.135/32"


def test_scale_benchmark_manifests_hold_dual_stack_pools_and_fit_the_file_size_limit() -> None:
    pools = list(yaml.safe_load_all(scale.manifest(2)))
    assert [pool["metadata"]["name"] for pool in pools] == ["many-0000", "many-0001"]
    assert pools[1]["spec"]["addresses"] == ["198.18.0.1/32", "2001:db8:18:2::/64"]
    assert len(scale.manifest(2)) / 2 * scale.POOLS_PER_FILE * 1.1 < 1 << 20


def test_scale_benchmark_counts_a_nexthop_object_change_as_rerouting_its_prefixes() -> None:
    events = [{"event": "nexthop", "t_ns": t_ns, "id": number} for t_ns, number in ((5, 1), (12, 1), (13, 2), (20, 1))]
    assert scale.reroute_times(events, 10, {"a", "b", "c"}, {"a": 1, "b": 2, "c": 3, "other": 1}) == {"a": 12, "b": 13}


def test_scale_benchmark_counts_a_record_once_its_line_is_complete() -> None:
    chunks = [
        (1, b'PUT\n/a\n{"owner": "old", "state": "ActiveHealthy"}\nPUT\n/a\n{"owner": "new", '),
        (2, b'"state": "PeerUpdated"}\n'),
        (3, b'PUT\n/a\n{"owner": "new", "state": "ActiveHealthy"}\n'),
    ]
    assert scale.first_records(chunks, "new") == ({"/a": 2}, {"/a": 3})


def test_scale_benchmark_times_a_reroute_by_the_first_new_route_after_the_power_cut() -> None:
    def event(kind: str, t_ns: int, prefix: str, table: int = 254) -> dict[str, Any]:
        return {"event": kind, "t_ns": t_ns, "table": table, "prefix": prefix}

    events: list[dict[str, Any]] = [
        {"event": "listening"}, event("new", 5, "a"), event("del", 11, "a"), event("new", 12, "a", 10177),
        event("new", 20, "a"), event("new", 30, "a"), event("new", 25, "b"), event("new", 26, "other"),
    ]  # fmt: skip
    assert scale.reroute_times(events, 10, {"a", "b", "c"}) == {"a": 20, "b": 25}


def test_process_usage_is_read_and_an_exited_process_is_reported() -> None:
    mine = scale.process_usage(os.getpid())
    assert mine.cpu_s > 0 and mine.rss_mb > 1

    def spend(_seconds: float) -> None:
        sum(range(10**6))

    rows = scale.measure_usage({"me": os.getpid()}, 1.0, spend)
    assert rows["me"]["rss_mb"] > 1
    with pytest.raises(LabError, match="ended while its load was measured"):
        scale.process_usage(2**22 + 1)
