"""Gateway health from observations: the full decision table, several edges, the LAN, and readiness."""

from dataclasses import replace

import pytest

from fsm.health.gateway import GatewayView, HealthSnapshot, Liveness, assess, assess_gateway, combine, lan_is_lost
from fsm.records import AgentRecord, EdgeReport, GatewayDrain, GatewayObservation, NodeReport, Precondition
from fsm.types import PROBE_UNFIT_AFTER, Health, Heartbeat, Probe, Session
from orchestrator.monitor.local_status import edge_status
from tests.support.fsm.world import ModelWorld
from tests.unit.fsm.cluster_health import FRESH_LIVENESS, GOOD, GROUP, NODE, world

J = Health
UP, DOWN, UNKNOWN = Session.UP, Session.DOWN, Session.UNKNOWN
ANY = tuple(Heartbeat)
OLD = (Heartbeat.STALE, Heartbeat.EXPIRED)
FRESH = (Heartbeat.FRESH,)
FIRST, LAST = 2, PROBE_UNFIT_AFTER

# session, heartbeats, probe, probes missed, judgement
TABLE = [
    (DOWN, ANY, Probe.FAILING, FIRST, J.DEAD),
    (DOWN, ANY, Probe.FAILING, LAST, J.DEAD),
    (DOWN, ANY, Probe.PASSING, 0, J.FLAP),
    (DOWN, ANY, Probe.DOUBTFUL, 1, J.NONE),
    (DOWN, ANY, Probe.UNKNOWN, 0, J.NONE),
    (UNKNOWN, ANY, Probe.PASSING, 0, J.NONE),
    (UNKNOWN, ANY, Probe.DOUBTFUL, 1, J.NONE),
    (UNKNOWN, ANY, Probe.FAILING, LAST - 1, J.NONE),
    (UNKNOWN, ANY, Probe.FAILING, LAST, J.UNFIT),
    (UNKNOWN, ANY, Probe.UNKNOWN, 0, J.NONE),
    (UP, FRESH, Probe.FAILING, LAST - 1, J.HEALTHY),
    (UP, ANY, Probe.FAILING, LAST, J.UNFIT),
    (UP, OLD, Probe.FAILING, LAST - 1, J.SUSPECT),
    (UP, OLD, Probe.PASSING, 0, J.SUSPECT),
    (UP, OLD, Probe.DOUBTFUL, 1, J.SUSPECT),
    (UP, FRESH, Probe.PASSING, 0, J.HEALTHY),
    (UP, FRESH, Probe.DOUBTFUL, 1, J.HEALTHY),
    (UP, ANY, Probe.UNKNOWN, 0, J.NONE),
]
CASES = [(s, h, p, m, j) for s, hs, p, m, j in TABLE for h in hs]


@pytest.mark.parametrize(("session", "heartbeat", "probe", "missed", "judgement"), CASES)
def test_gateway_health_follows_from_session_heartbeat_and_probe(
    session: str, heartbeat: str, probe: str, missed: int, judgement: Health
) -> None:
    seen = GatewayObservation(session, probe, missed)
    assert assess(seen, heartbeat) is judgement
    well = judgement in (J.HEALTHY, J.SUSPECT) and probe != Probe.FAILING
    assert assess(replace(seen, full_size="failing"), heartbeat) is (J.IMPAIRED if well else judgement)


def test_health_cases_cover_every_session_heartbeat_and_probe_combination() -> None:
    """Every session x heartbeat x probe has at least one case."""
    assert {(s, h, p) for s, h, p, _, _ in CASES} == {(s, h, p) for s in Session for h in Heartbeat for p in Probe}


@pytest.mark.parametrize(
    ("words", "judgement"),
    [
        ([], J.NONE),
        ([J.DEAD], J.DEAD),
        ([J.DEAD, J.DEAD], J.DEAD),
        ([J.DEAD, J.UNFIT], J.UNFIT),
        ([J.DEAD, J.FLAP], J.UNFIT),
        ([J.FLAP, J.FLAP], J.FLAP),
        ([J.DEAD, J.HEALTHY], J.NONE),
        ([J.FLAP, J.HEALTHY], J.NONE),
        ([J.UNFIT, J.NONE], J.NONE),
        ([J.HEALTHY, J.NONE], J.NONE),
        ([J.SUSPECT, J.SUSPECT], J.SUSPECT),
        ([J.HEALTHY, J.HEALTHY], J.HEALTHY),
        ([J.IMPAIRED, J.IMPAIRED], J.IMPAIRED),
        ([J.IMPAIRED, J.HEALTHY], J.HEALTHY),
        ([J.IMPAIRED, J.SUSPECT], J.SUSPECT),
        ([J.IMPAIRED, J.DEAD], J.NONE),
    ],
)
def test_health_from_several_edges_combines_in_any_order(words: list[Health], judgement: Health) -> None:
    assert combine(words) is judgement
    assert combine(words[::-1]) is judgement


# ---- one gateway in a world --------------------------------------------------------------------------------------

LAN_LOST = {"lan_reached": 0, "lan_answering": (), "lan_missed": ("10.10.0.13",)}
LOCATED = AgentRecord("gw-a", "node", "1", "1", lan_address="10.10.0.11")


def edge_reports_with(**changes: object) -> dict[str, EdgeReport]:
    """The edge's report with gw-a seen differently."""
    witness = replace(GOOD, **changes)  # type: ignore[arg-type]
    return {"edge-1": EdgeReport("1", {"gw-a": witness, "gw-b": GOOD}, "up")}


def node(**changes: object) -> dict[str, NodeReport]:
    return {"gw-a": replace(NODE, **changes), "gw-b": NODE}  # type: ignore[arg-type]


def gw_a(of: HealthSnapshot) -> GatewayView:
    return assess_gateway("gw-a", GROUP, of)


def test_healthy_gateway_is_ready() -> None:
    view = gw_a(world())
    assert view.ready and view.health is J.HEALTHY and view.reachable and view.heartbeat_fresh and view.not_ready == ()
    assert view.evidence == {"session": "up", "probe": "passing", "heartbeat": "fresh"}


def test_gateway_that_reports_a_missing_requirement_is_impaired() -> None:
    view = gw_a(world(node_reports=node(lacking=("the fabric's router does not answer",))))
    assert view.health is J.IMPAIRED and not view.ready and view.reachable
    assert view.impairments == view.not_ready == ("the fabric's router does not answer",)
    dead = world(
        edge_reports=edge_reports_with(session="down", probe="failing", missed=5), node_reports=node(lacking=("much",))
    )
    assert gw_a(dead).health is J.DEAD


def test_evidence_names_the_failing_address_family() -> None:
    view = gw_a(world(edge_reports=edge_reports_with(probe="failing", missed=5, family="IPv6")))
    assert view.health is J.UNFIT
    assert view.evidence["probe_family"] == "IPv6"


NOT_READY = [
    (world(nodes={"gw-a": Liveness(Heartbeat.STALE, 1.5), "gw-b": FRESH_LIVENESS}), "heartbeat stale"),
    (world(nodes={"gw-b": FRESH_LIVENESS}), "heartbeat expired"),
    (world(node_reports={"gw-b": NODE}), "no report from its agent"),
    (
        world(node_reports=node(ready=False, preconditions=(Precondition("rp_filter", False),))),
        "preconditions: rp_filter",
    ),
    (world(node_reports=node(ready=False)), "preconditions: not all checked"),
    (world(edge_reports=edge_reports_with(session="unknown")), "session not up (unknown)"),
    (world(edge_reports=edge_reports_with(session="down")), "session not up (down)"),
    (world(edge_reports=edge_reports_with(settled=False)), "probes not settled"),
    (world(edge_reports=edge_reports_with(full_size="failing")), "large packets are lost"),
    (world(edge_reports=edge_reports_with(new_connections="failing")), "new connections are blocked"),
    (world(edges={"edge-1": Liveness(Heartbeat.STALE, 2.0)}), "no edge agent is sending heartbeats"),
    (world(node_reports=node(**LAN_LOST)), "cluster LAN lost"),
    (world(drains={"gw-a": GatewayDrain("gw-a", "r", "b")}), "drained"),
    (world(node_reports=node(leaving=True)), "shutting down"),
]


@pytest.mark.parametrize(("of", "reason"), NOT_READY, ids=[n[1] for n in NOT_READY])
def test_unready_gateway_gives_the_reason(of: HealthSnapshot, reason: str) -> None:
    view = gw_a(of)
    assert not view.ready and reason in view.not_ready
    assert assess_gateway("gw-b", GROUP, of).ready or "edge" in reason


@pytest.mark.parametrize(
    "change",
    [{}, {"session": "down"}, {"settled": False}, {"probe": "doubtful"}, {"probe": "failing", "family": "IPv6"}],
    ids=str,
)
def test_an_edge_without_etcd_gives_the_leaders_reasons(change) -> None:
    reports = edge_reports_with(**change)
    local = edge_status("edge-1", reports["edge-1"], {}, {}, [])["gateways"][0]
    view = gw_a(world(edge_reports=reports))
    assert (local["ready"], local["not_ready"]) == (view.ready, list(view.not_ready))


PASSES = ("heartbeat stale", "probes not settled")


@pytest.mark.parametrize(("of", "reason"), NOT_READY, ids=[n[1] for n in NOT_READY])
def test_gateway_is_usable_if_it_is_only_briefly_unready(of: HealthSnapshot, reason: str) -> None:
    assert gw_a(of).usable is (reason in PASSES)
    assert gw_a(world()).usable


def test_gateway_health_is_unknown_without_a_live_edge() -> None:
    """The last report of an unreachable edge is ignored."""
    dead = EdgeReport("1", {"gw-a": GatewayObservation("down", "failing", 5)}, "up")
    view = gw_a(world(edges={"edge-1": Liveness(Heartbeat.EXPIRED, 9.0)}, edge_reports={"edge-1": dead}))
    assert view.health is J.NONE and not view.reachable


def test_gateway_health_is_unknown_without_an_edge_report() -> None:
    assert gw_a(world(edge_reports={})).health is J.NONE


def test_suspect_gateway_records_the_age_of_its_heartbeat() -> None:
    view = gw_a(world(nodes={"gw-a": Liveness(Heartbeat.STALE, 1.5), "gw-b": FRESH_LIVENESS}))
    assert view.health is J.SUSPECT and view.suspect_s == 1.5 and view.reachable


# ---- several edges -----------------------------------------------------------------------------------------------

TWO = ModelWorld(edges=("edge-1", "edge-2")).group
DEAD = GatewayObservation("down", "failing", PROBE_UNFIT_AFTER)


def two_edge_snapshot(*reports: EdgeReport | None, **changes: object) -> HealthSnapshot:
    """Each of two edges reports that, or has not reported yet."""
    edge_reports = {f"edge-{number}": report for number, report in enumerate(reports, 1) if report is not None}
    return world(edges=dict.fromkeys(("edge-1", "edge-2"), FRESH_LIVENESS), edge_reports=edge_reports, **changes)


def report(gw_a: GatewayObservation, gw_b: GatewayObservation = GOOD) -> EdgeReport:
    return EdgeReport("1", {"gw-a": gw_a, "gw-b": gw_b}, "up")


def test_gateway_health_is_unknown_until_every_edge_has_reported() -> None:
    """The missing edge may still reach the gateway, so the other edge's report is not enough."""
    assert assess_gateway("gw-a", TWO, two_edge_snapshot(report(DEAD), None)).health is J.NONE
    assert assess_gateway("gw-a", TWO, two_edge_snapshot(report(DEAD), report(DEAD, DEAD))).health is J.DEAD, (
        "this one is"
    )


def test_gateway_health_lists_the_edges_that_lost_it_only_for_a_partial_failure() -> None:
    assert assess_gateway("gw-a", TWO, two_edge_snapshot(report(DEAD), report(GOOD))).down_at == ("edge-1",)
    assert assess_gateway("gw-a", TWO, two_edge_snapshot(report(DEAD), report(DEAD))).down_at == ()


def test_evidence_from_several_edges_names_each_edge_with_data() -> None:
    held_back = replace(DEAD, reason="Hold timer expired")
    evidence = assess_gateway("gw-a", TWO, two_edge_snapshot(report(GOOD), report(held_back))).evidence
    assert evidence["session"] == "edge-1 up, edge-2 down"
    assert evidence["session_reason"] == "edge-2 Hold timer expired"


SETTLING = replace(GOOD, settled=False)


@pytest.mark.parametrize(
    ("first", "second", "not_ready"),
    [
        (report(SETTLING, SETTLING), report(GOOD), ()),
        (report(SETTLING, DEAD), report(GOOD, DEAD), ()),
        (report(SETTLING), report(GOOD), ("probes not settled",)),
        (report(SETTLING, SETTLING), report(SETTLING), ("probes not settled",)),
        (report(SETTLING, SETTLING), report(SETTLING, SETTLING), ("probes not settled",)),
        (report(replace(SETTLING, probe="failing", missed=2), SETTLING), report(GOOD), ("probes not settled",)),
    ],
)
def test_returning_edge_does_not_make_a_settled_gateway_unready(first, second, not_ready) -> None:
    assert assess_gateway("gw-a", TWO, two_edge_snapshot(first, second)).not_ready == not_ready


def test_isolated_edge_does_not_invalidate_lan_reports() -> None:
    reports = node(**LAN_LOST)
    assert lan_is_lost("gw-a", TWO, two_edge_snapshot(report(GOOD), report(DEAD, DEAD), node_reports=reports))
    assert not lan_is_lost("gw-a", TWO, two_edge_snapshot(report(GOOD), report(GOOD, DEAD), node_reports=reports))


# ---- the cluster LAN ---------------------------------------------------------------------------------------------


def test_gateway_that_alone_lost_its_lan_is_unhealthy() -> None:
    view = gw_a(world(node_reports=node(**LAN_LOST)))
    assert view.health is J.UNFIT and view.evidence["lan"] == "lost"


def test_gateways_stay_healthy_if_all_lost_the_lan() -> None:
    reports = dict.fromkeys(("gw-a", "gw-b"), node(**LAN_LOST)["gw-a"])
    assert gw_a(world(node_reports=reports)).health is J.HEALTHY


@pytest.mark.parametrize(
    "of",
    [
        world(node_reports=node(lan_targets=0, lan_reached=0)),
        world(node_reports=node(**LAN_LOST), nodes={"gw-a": FRESH_LIVENESS, "gw-b": Liveness(Heartbeat.STALE, 2.0)}),
        world(
            node_reports=node(**LAN_LOST),
            edge_reports={"edge-1": EdgeReport("1", {"gw-a": GOOD, "gw-b": GatewayObservation("down", "failing", 2)})},
        ),
        world(
            node_reports={**node(**LAN_LOST), "gw-b": replace(NODE, lan_answering=("10.10.0.11",))},
            nodes={"gw-a": replace(FRESH_LIVENESS, record=LOCATED), "gw-b": FRESH_LIVENESS},
        ),
    ],
    ids=[
        "nobody to reach",
        "the other is silent",
        "the other was just lost",
        "the other may be lost, not reported yet",
    ],
)
def test_dead_peers_lan_report_is_ignored(of: HealthSnapshot) -> None:
    """The last report of a standby that was cut from power says that it reaches others: it proves nothing now."""
    assert gw_a(of).health is J.HEALTHY


THREE = ModelWorld(("gw-a", "gw-b", "gw-c")).group


def three_gateway_snapshot(*answering: tuple[str, ...]) -> HealthSnapshot:
    """gw-a reaches nobody and misses no node by its own configuration; the others reach those."""
    lost = replace(NODE, lan_reached=0, lan_answering=())
    others = {f"gw-{n}": replace(NODE, lan_answering=a) for n, a in zip("bc", answering, strict=True)}
    seen_by = {"edge-1": EdgeReport("1", dict.fromkeys(("gw-a", "gw-b", "gw-c"), GOOD), "up")}
    nodes = dict.fromkeys(("gw-a", "gw-b", "gw-c"), FRESH_LIVENESS)
    return world(nodes=nodes, node_reports={"gw-a": lost, **others}, edge_reports=seen_by)


def test_single_peers_report_does_not_prove_a_lost_lan() -> None:
    """Otherwise a standby could take all pools by reporting that it reaches every host but the owner."""
    assert not lan_is_lost("gw-a", THREE, three_gateway_snapshot(("10.10.0.99",), ()))
    assert lan_is_lost("gw-a", THREE, three_gateway_snapshot(("10.10.0.13",), ("10.10.0.12",))), (
        "two that reach each other"
    )
    reports = {**node(**{**LAN_LOST, "lan_missed": ()}), "gw-b": NODE}
    assert not lan_is_lost("gw-a", GROUP, world(node_reports=reports)), "nobody but gw-b says that 10.10.0.13 is there"


def test_dead_lan_node_does_not_mark_a_gateways_lan_as_lost() -> None:
    reports = {**node(**LAN_LOST), "gw-b": replace(NODE, lan_answering=("10.10.0.14",))}
    assert not lan_is_lost("gw-a", GROUP, world(node_reports=reports))


def test_lan_report_of_a_gateway_with_a_stale_heartbeat_is_ignored() -> None:
    liveness = {"gw-a": Liveness(Heartbeat.STALE, 1.5), "gw-b": FRESH_LIVENESS}
    assert gw_a(world(node_reports=node(**LAN_LOST), nodes=liveness)).health is J.SUSPECT
