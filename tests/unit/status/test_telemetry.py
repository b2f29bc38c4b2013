"""Traffic and tunnel reports in `bgplb status`: what is shown, what is unknown, and what is rejected."""

from dataclasses import replace

import pytest

from fsm.records import AgentRecord, EdgeGatewaySpec
from fsm.records.telemetry import MAX_POOLS, FlowStats, PoolTraffic, TrafficReport, TunnelsReport
from orchestrator.status.units import scaled
from orchestrator.store.cache import StoreCache
from orchestrator.store.port import Change
from orchestrator.store.schema.keys import EDGE_GATEWAY_KIND
from orchestrator.store.schema.records import decode, encode
from tests.support.cli.fakes import KEYS, POOL, FakeSite
from tests.support.cli.stored_site import status
from tests.unit.status.telemetry_rows import EDGE_KEY, TUNNEL, TUNNELS_KEY, rows

INBOUND = FlowStats(2_500_000, 2000, 30, 800_000, 80.5, 1.5)
TRAFFIC = PoolTraffic(INBOUND, FlowStats(9000, 10, 0, 0, 0, 0))
REPORT = TrafficReport(TRAFFIC, {POOL: TRAFFIC})


@pytest.fixture
def reporting(cli_site: FakeSite) -> FakeSite:
    owner = status(cli_site)["pools"][0]["owner"]
    at_owner = replace(TRAFFIC, inbound=replace(INBOUND, drops=7, drops_per_s=0))
    cli_site.put(EDGE_KEY, REPORT)
    cli_site.put(KEYS.traffic("node", owner), TrafficReport(at_owner, {POOL: at_owner}))
    cli_site.put(TUNNELS_KEY, TunnelsReport({"gw-a": TUNNEL}))
    return cli_site


def test_the_wide_status_has_traffic_and_tunnels(reporting: FakeSite, capsys: pytest.CaptureFixture[str]) -> None:
    assert {
        "edge-1 to gw-a Established Up 12.3 ms 0.5 ms 2.3 % 1 min 15 s ago no",
        "edge-1 to gw-b ? ? ? ? ? ? ?",
        f"{POOL} in 800k 80.5 2.5M 2k 30 (1.5/s) 7",
        f"{POOL} out 0 0 9k 10 0 -",
    } <= set(rows(status(reporting), capsys))


def test_a_bgp_session_that_tries_to_connect_is_shown_as_down(
    reporting: FakeSite, capsys: pytest.CaptureFixture[str]
) -> None:
    reporting.put(TUNNELS_KEY, TunnelsReport({"gw-a": replace(TUNNEL, bgp="Active")}))
    assert any(row.startswith("edge-1 to gw-a Down (Active) Up") for row in rows(status(reporting), capsys))


def test_stale_or_missing_telemetry_is_shown_as_unknown(
    reporting: FakeSite, capsys: pytest.CaptureFixture[str]
) -> None:
    unknown = {"edge-1 to gw-a ? ? ? ? ? ? ?", f"{POOL} in ? ? ? ? ? ?"}
    assert unknown <= set(rows(status(reporting, age_ms=6000), capsys)), "an old copy of etcd"
    assert unknown <= set(rows(status(reporting, now_s=60), capsys)), "agents without a heartbeat"
    reporting.put(EDGE_KEY, TrafficReport(TRAFFIC, {"busier": TRAFFIC}))
    assert f"{POOL} in ? ? ? ? ? 7" in rows(status(reporting), capsys)


def test_traffic_is_summed_over_edges_and_a_missing_edge_is_marked(
    reporting: FakeSite, capsys: pytest.CaptureFixture[str]
) -> None:
    items = reporting.server.items
    key = next(key for key in items if key.startswith(KEYS.specs_prefix + EDGE_GATEWAY_KIND))
    group = decode(items[key].value, EdgeGatewaySpec)
    reporting.put(key, replace(group, edges=(*group.edges, replace(group.edges[0], name="edge-2"))))
    assert f"{POOL} in >=800k >=80.5 >=2.5M >=2k >=30 (1.5/s) 7" in rows(status(reporting), capsys)
    reporting.put(KEYS.agent("edge", "edge-2"), AgentRecord("edge-2", "edge", "i", "1"))
    reporting.put(KEYS.heartbeat("edge", "edge-2"), {"seq": 1})
    reporting.put(KEYS.traffic("edge", "edge-2"), REPORT)
    assert f"{POOL} in 1.6M 161 5M 4k 60 (3/s) 7" in rows(status(reporting), capsys)


@pytest.mark.parametrize(
    ("key", "report", "why"),
    [
        (EDGE_KEY, TrafficReport(TRAFFIC, {str(n): TRAFFIC for n in range(MAX_POOLS + 1)}), "at most 50 are allowed"),
        (EDGE_KEY, TrafficReport(replace(TRAFFIC, inbound=replace(INBOUND, bytes=-1))), "bytes: must be from 0"),
        (EDGE_KEY, {"total": None}, "not a TrafficReport"),
        (EDGE_KEY, {"padding": "x" * 70_000}, "at most 65536 are allowed"),
        (TUNNELS_KEY, TunnelsReport({"gw-a": replace(TUNNEL, loss_percent=101)}), "loss_percent: 101.0 must be"),
        (TUNNELS_KEY, TunnelsReport({"gw-a": replace(TUNNEL, bgp="\x1b[2J")}), "bgp: "),
    ],
)
def test_invalid_telemetry_report_is_listed_as_a_problem_and_not_shown(
    reporting: FakeSite, key: str, report: object, why: str
) -> None:
    reporting.put(key, report)
    found = status(reporting)
    (problem,), (edge,) = found["problems"], found["edges"]
    assert problem.startswith(key) and why in problem and problem.isprintable()
    assert (edge["traffic"] if key == EDGE_KEY else edge["tunnels"]["gw-a"]["rtt_ms"]) is None
    assert edge["agent"] == "fresh", "bad telemetry does not count against the agent"


@pytest.mark.parametrize("key", [EDGE_KEY, TUNNELS_KEY, KEYS.traffic("node", "gw-a")])
def test_telemetry_report_triggers_no_reconciliation(key: str) -> None:
    assert not StoreCache(KEYS, 1.0).apply([Change(key, encode(REPORT), 1, 1, 0)], 0.0)


def test_quantities_are_scaled_to_three_digits() -> None:
    assert list(map(scaled, (0, 0.25, 999, 999.6, 12_345, 2**62))) == ["0", "0.25", "999", "1k", "12.3k", "4.61E"]
