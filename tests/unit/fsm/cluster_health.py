"""The reports of a cluster's gateways, healthy or impaired."""

from dataclasses import replace

from fsm.health.gateway import HealthSnapshot, Liveness, assess_gateway
from fsm.records import AgentRecord, EdgeReport, GatewayObservation, NodeReport
from fsm.records.cluster import PodTarget
from fsm.types import Health, Heartbeat
from tests.support.fsm.world import ModelWorld

A, B, W, W2, W6 = "10.244.1.5", "10.244.2.5", "10.244.3.5", "10.244.3.6", "fd10:244:0:3::5"
NODES = {A: "gw-a", B: "gw-b", W: "worker", W2: "worker", W6: "worker"}
GOOD = GatewayObservation("up", "passing", 0, True, "passing")
NODE = NodeReport("1", True, lan_targets=1, lan_reached=1, lan_answering=("10.10.0.13",))
FRESH_LIVENESS = Liveness(Heartbeat.FRESH, 0.1, 0.0, AgentRecord("x", "node", "1", "1"))
GROUP = ModelWorld().group


def impaired(of: HealthSnapshot, *pods: str) -> dict[str, tuple[str, ...]]:
    group = replace(GROUP, pods=tuple(PodTarget(pod, NODES[pod]) for pod in pods))
    views = [assess_gateway(name, group, of) for name in ("gw-a", "gw-b")]
    for view in (view for view in views if view.impairments):
        assert (view.health, view.ready, view.reachable) == (Health.IMPAIRED, False, True), "still a last resort"
    return {view.name: view.impairments for view in views if view.impairments}


def world(**changes: object) -> HealthSnapshot:
    """Both gateways good, as one edge sees them."""
    whole = HealthSnapshot(
        edges={"edge-1": FRESH_LIVENESS},
        nodes={"gw-a": FRESH_LIVENESS, "gw-b": FRESH_LIVENESS},
        edge_reports={"edge-1": EdgeReport("1", {"gw-a": GOOD, "gw-b": GOOD}, "up")},
        node_reports={"gw-a": NODE, "gw-b": NODE},
    )
    return replace(whole, **changes)  # type: ignore[arg-type]
