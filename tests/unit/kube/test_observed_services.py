"""From policies and unusual endpoints to the probes' targets, and from the edge's results to the pool's conditions."""

import asyncio
import dataclasses
import json
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from fsm.health.cluster import find_impairments, uneven_pods
from fsm.health.local_traffic import endpoint_conditions
from fsm.health.service import with_edge_evidence
from fsm.health.service_probe import unreachable_conditions
from fsm.records import EdgePool, EdgePoolReport, HealthCheck, NodePoolReport, NodeReport
from fsm.records.cluster import ClusterReport, PodTarget, PoolServices
from fsm.records.reports import CheckBasis
from fsm.records.service_probes import ServiceProbeResult, ServiceTarget
from orchestrator.edge import service_probes
from orchestrator.kube.inputs.endpoints import Endpoint
from orchestrator.kube.inputs.nodes import CiliumNode, ClusterNode, addresses_beside
from orchestrator.kube.inputs.service_probes import Candidates, MissedPods, SourcePolicies, TargetSelector, read_policy
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.service import read_service
from tests.support.agents.probing_edge import edge
from tests.support.kubernetes.pool_services import WEB, Leader, service

__all__ = ["edge"]

SHOP = service("shop", "10.79.0.1", "443/TCP")
BLOG = service("blog", "10.79.0.1", "80/TCP")
LOCAL = replace(SHOP, local=True)
POD, ON_WORKER = Endpoint("10.244.1.5", "gw-a"), Endpoint("10.244.3.5", "worker")
PLACEHOLDER = Endpoint("192.192.192.192")


class ProbedServices:
    """The leader's choice of targets, a real edge prober, and the conditions that its results give."""

    def __init__(self, prober):
        self.edge = prober
        self.client_ports = ()

    def declare(self, shop, endpoints, *others, owner="gw-a", policies=None, pool=WEB, **known):
        used = AddressesInUse()
        services = {("ns", each.metadata.name): each for each in (shop, *others)}
        for each in services.values():
            used.update(each.key, frozenset(), each.addresses)
        cluster = Candidates(services, used, lambda key: endpoints if key[1] == "shop" else [ON_WORKER], policies or {})
        chosen = TargetSelector().select([pool], {"group": ("gw-a", "gw-b")}, dataclasses.replace(cluster, **known), 0)[
            "web"
        ]
        self.spec = Leader(WEB).observe(*services.values(), endpoints=endpoints)
        self.edge.commands["web"] = EdgePool(
            WEB.addresses, owner, 1, service_targets=chosen.targets, watched=chosen.watched
        )
        self.edge.report(["web"])

    async def read_clients(self, read):
        by_port = {("10.79.0.1", port): 0.0 for port in self.client_ports}
        return {address: 0.0 for address, _ in by_port} if read is service_probes.answered_addresses else by_port

    async def reasons_after(self, seconds):
        await self.edge.after(seconds)
        owner = self.edge.commands["web"].owner
        results = {"edge-1": result} if (result := self.edge.results["web"]) else {}
        found = *endpoint_conditions(self.spec, owner, results.values()), *unreachable_conditions(owner, results)
        return [each.reason for each in found]


@pytest.fixture
def site(edge, monkeypatch):
    made = ProbedServices(edge)
    monkeypatch.setattr(asyncio, "to_thread", made.read_clients)
    return made


@pytest.mark.parametrize("others", [(), (BLOG,)], ids=["alone", "mixed"])
@pytest.mark.parametrize("shop", [SHOP, LOCAL], ids=["Cluster", "Local"])
@pytest.mark.parametrize("endpoints", [[PLACEHOLDER], [], [replace(POD, ready=False)]], ids=["dummy", "none", "ending"])
async def test_a_service_without_a_ready_pod_is_served_for_as_long_as_it_answers(site, endpoints, shop, others):
    site.declare(shop, endpoints, *others)
    assert await site.reasons_after(20) == []
    assert site.edge.results["web"].outcome == "passing"
    site.edge.answers = lambda _, port: port == 80
    found = await site.reasons_after(12)
    assert found.pop() == ("NoAnswerFromSomeServices" if others else "NoAnswer")
    assert found == ["NoEndpointOnAnyGateway"] * (shop.local and not any(each.node for each in endpoints))
    site.edge.answers = lambda *_: True
    assert await site.reasons_after(7) == []


@pytest.mark.parametrize("label", ["cilium.io/ingress", "io.cilium.gateway/owning-gateway"])
async def test_ciliums_service_is_no_outage_before_its_first_probe_or_if_it_may_refuse_it(site, label):
    labelled = read_service(json.dumps({"metadata": {"labels": {label: "true"}}}).encode())
    site.edge.silence()
    site.declare(replace(LOCAL, cilium_proxy=labelled.cilium_proxy, ranges_checksum=7), [])
    assert await site.reasons_after(0) == await site.reasons_after(30) == []


@pytest.mark.parametrize("shop", [SHOP, LOCAL])
async def test_a_late_answer_does_not_count_for_a_service_that_was_scaled_to_zero(site, shop):
    expected = ["NoEndpointOnAnyGateway"] * shop.local
    site.declare(shop, [POD], BLOG, guarded={"ns"})
    await site.reasons_after(20)
    site.declare(shop, [], BLOG, guarded={"ns"})
    assert await site.reasons_after(1) == expected
    site.edge.answers = lambda _, port: port == 80
    assert await site.reasons_after(30) == expected
    site.edge.answers = lambda *_: True
    assert await site.reasons_after(7) == []


async def test_a_proxy_hides_no_broken_path_to_the_pods(site):
    site.edge.answers = lambda _, port: port == 443
    site.declare(SHOP, [PLACEHOLDER], BLOG)
    assert await site.reasons_after(12) == ["NoAnswer"]


@pytest.mark.parametrize("shop", [SHOP, LOCAL])
async def test_an_outside_host_is_still_probed_once_a_minute(site, shop):
    site.declare(shop, [Endpoint("10.10.0.99")], BLOG, guarded={"ns"})
    assert await site.reasons_after(110) == []
    assert [port for _, port, *_ in site.edge.sent].count(443) == 2


@pytest.mark.parametrize("known", [{"guarded": {"ns"}}, {"missed": {("ns", "shop")}}])
async def test_a_service_that_is_cut_off_is_reported_until_it_answers_a_client_of_its_own(site, known):
    site.edge.answers = lambda _, port: port == 80
    site.client_ports = [80]
    site.declare(SHOP, [ON_WORKER], BLOG, **known)
    assert await site.reasons_after(12) == ["NoAnswerFromSomeServices"]
    site.client_ports = [443]
    assert await site.reasons_after(8) == []
    site.client_ports = []
    assert await site.reasons_after(200) == []


@pytest.mark.parametrize(("owner", "reasons"), [("gw-a", []), ("gw-b", ["NoAnswer"])])
async def test_a_later_address_policy_excuses_the_probe_only_where_it_sees_clients(site, owner, reasons):
    site.declare(SHOP, [POD], owner=owner)
    await site.reasons_after(20)
    site.edge.silence()
    site.declare(SHOP, [POD], owner=owner, policies={"ns": 9})
    assert await site.reasons_after(15) == reasons


def test_removing_the_policy_that_admitted_the_probe_changes_the_filter():
    def policy(uid, rule):
        return read_policy(
            json.dumps({"metadata": {"uid": uid, "namespace": "ns"}, "spec": {"ingress": [rule]}}).encode()
        )

    policies = SourcePolicies(None, None, lambda _: None)
    everyone, office = policy("a", {}), policy("b", {"from": [{"ipBlock": {"cidr": "203.0.113.0/24"}}]})
    seen = []
    for change in ((None, everyone), (None, office), (everyone, None), (office, None)):
        policies._on_policy(*change)
        seen.append(("ns" in policies.namespaces, policies.checksums.get("ns")))
    assert (seen[0], seen[3], len(set(seen))) == ((True, None), (False, None), 4)


CALICO = {"projectcalico.org/IPv4Address": "10.10.0.3/24"}
CILIUM = {
    "addresses": [{"type": "InternalIP", "ip": "10.10.0.3"}, {"type": "CiliumInternalIP", "ip": "10.0.3.77"}],
    "health": {"ipv4": "10.0.3.9", "ipv6": "fd00::9"},
}


@pytest.mark.parametrize(
    ("pod", "annotations", "cilium", "expected"),
    [
        ("10.244.3.5", {}, None, ["10.244.3.0", "10.244.3.1"]),
        ("fd10:3::5", {}, None, ["fd10:3::", "fd10:3::1"]),
        ("10.0.3.5", {}, None, []),
        ("10.0.3.5", {}, CILIUM, ["10.0.3.77", "10.0.3.9"]),
        ("10.10.0.3", {}, CILIUM, []),
        ("10.0.3.5", {}, {"health": {"ipv4": "127.0.0.1"}}, []),
        ("10.244.3.5", CALICO, None, []),
        ("10.244.3.5", CALICO | {"projectcalico.org/IPv4VXLANTunnelAddr": "10.244.9.64"}, None, ["10.244.9.64"]),
        (
            "10.244.3.5",
            CALICO | {"flannel.alpha.coreos.com/public-ip": "10.10.0.3"},
            None,
            ["10.244.3.0", "10.244.3.1"],
        ),
    ],
)
def test_a_nodes_addresses_in_the_pod_network(pod, annotations, cilium, expected):
    node = {
        "metadata": {"annotations": annotations},
        "spec": {"podCIDRs": ["10.244.3.0/24", "fd10:3::/64"]},
        "status": {"addresses": [{"address": "10.10.0.3"}]},
    }
    plugin = cilium and msgspec.convert({"spec": cilium}, CiliumNode)
    assert addresses_beside(pod, msgspec.convert(node, ClusterNode), plugin) == expected


@pytest.mark.parametrize("kube_proxy", [True, False])
@pytest.mark.parametrize("node", ["gw-b", "worker"])
def test_a_lost_pod_impairs_a_gateway_only_together_with_its_node(node, kube_proxy):
    targets = PodTarget("10.244.2.5", node, 80), PodTarget("10.244.2.1", node, is_node=True)
    both = tuple(each.address for each in targets)
    for lost in (both[:1], both):
        own = ClusterReport(kube_proxy, both[len(lost) :], lost, lost)
        reports = {"gw-a": own, "gw-b": ClusterReport(kube_proxy, both)}
        assert bool(find_impairments("gw-a", targets, reports, ["gw-b"])) == (lost == both)


@pytest.mark.parametrize(
    ("address", "node", "uneven"),
    [
        ("10.244.2.5", "w-2", True),
        ("10.244.2.5", "gw-a", False),
        ("10.244.1.6", "w-1", False),
        ("fd10::5", "w-2", False),
    ],
)
def test_no_policy_explains_a_silent_pod_whose_service_answers_on_another_remote_node(address, node, uneven):
    silent, sibling = PodTarget("10.244.1.5", "w-1", 80), PodTarget(address, node, 80)
    reports = {"gw-a": ClusterReport(True, (address,), (silent.address,))}
    assert bool(uneven_pods([[silent, sibling]], reports)) == uneven
    assert not uneven_pods([[silent], [sibling]], reports)


@pytest.mark.parametrize(
    ("node", "kube_proxy", "impaired"),
    [("gw-b", False, False), ("gw-b", True, False), ("worker", False, False), ("worker", True, True)],
)
def test_an_excused_pod_counts_only_where_no_policy_could_spare_clients(node, kube_proxy, impaired):
    lost = ("10.244.2.5",)
    reports = {"gw-a": ClusterReport(kube_proxy, (), lost, lost), "gw-b": ClusterReport(kube_proxy, lost)}
    assert bool(find_impairments("gw-a", [PodTarget(*lost, node, excused=True)], reports, ["gw-b"])) == impaired
    assert find_impairments("gw-a", [PodTarget(*lost, node)], reports, ["gw-b"])


def edge_report(owner, result):
    return EdgePoolReport(epoch=1, owner=owner, service_probe=result)


SHOP_PORT = ServiceTarget("ns/shop", "10.79.0.1", 443)


@pytest.mark.parametrize(
    ("excused", "missed", "owner", "result", "cut_off"),
    [
        (True, True, "gw-a", ServiceProbeResult("passing"), False),
        (True, True, "gw-a", ServiceProbeResult("failing"), True),
        (True, True, "gw-a", ServiceProbeResult("passing", silent=(SHOP_PORT.label,)), True),
        (True, True, "gw-a", ServiceProbeResult("passing", silent=("ns/blog at 10.79.0.1",)), False),
        (True, True, "gw-b", ServiceProbeResult("failing"), False),
        (False, True, "gw-b", ServiceProbeResult("passing"), True),
        (False, False, "gw-b", ServiceProbeResult("passing"), False),
    ],
)
def test_a_pod_is_cut_off_from_its_services_silence_until_it_answers(excused, missed, owner, result, cut_off):
    pod = PodTarget("10.244.2.5", "gw-b", 443, excused=excused)
    reports = {"gw-a": ClusterReport(missed=(pod.address,) * missed), "gw-b": ClusterReport(reached=(pod.address,))}
    cache = SimpleNamespace(
        groups=lambda: {"group": SimpleNamespace(pods=[pod], gateways=reports, edges=())},
        reports={("node", name): NodeReport("i", True, cluster=each) for name, each in reports.items()},
        specs_of=lambda _: {"web": WEB.with_services(PoolServices(targets=(SHOP_PORT,), watched=(SHOP_PORT,)))},
        edge_pool_reports=lambda *_: {"edge-1": edge_report(owner, result)},
    )
    pods = MissedPods(cache, lambda: [(("ns", "shop"), {pod.address})])
    pods.update(0)
    assert bool(pods.cut_off) == cut_off


CHECKED = dataclasses.replace(WEB, health_check=HealthCheck("10.79.0.1", 443))
FAILED = NodePoolReport(1, True, True, service="failing", service_error="timed out")
DROPPED = dataclasses.replace(FAILED, service_basis=CheckBasis(filtered=True))


async def check_after(site, seconds, report=DROPPED):
    await site.edge.after(seconds)
    reports = {"gw-a": report, "gw-b": report}
    corrected = with_edge_evidence(reports, [edge_report("gw-a", site.edge.results["web"])], "gw-a")
    assert corrected["gw-b"] == report, "no edge tries a standby"
    return corrected["gw-a"].service


@pytest.mark.parametrize("known", [{"guarded": {"ns"}}, {"no_kube_proxy": True}])
async def test_a_dropped_health_check_is_overruled_while_its_own_port_answers_the_edge(site, known):
    site.declare(SHOP, [ON_WORKER], BLOG, pool=CHECKED, **known)
    assert await check_after(site, 20) == "passing"
    assert await check_after(site, 0, FAILED) == "failing", "this one reached the service"
    site.edge.answers = lambda _, port: port == 80
    site.client_ports = [80]
    assert await check_after(site, 10) == "failing"


@pytest.mark.parametrize(
    ("shop", "endpoints", "no_kube_proxy"),
    [(SHOP, [POD], False), (SHOP, [], True), (replace(SHOP, probe_interval="60"), [POD], True)],
    ids=["no policy", "no endpoint", "slow probe"],
)
async def test_otherwise_a_health_check_does_not_wait_for_the_edge(site, shop, endpoints, no_kube_proxy):
    site.declare(shop, endpoints, BLOG, pool=CHECKED, no_kube_proxy=no_kube_proxy)
    assert await check_after(site, 20) == "failing"


@pytest.mark.parametrize(
    ("through", "outcomes", "expected"),
    [
        ("gw-a", ["pending"], "doubtful"),
        ("gw-a", ["pending", "passing"], "passing"),
        ("gw-a", ["passing", "failing"], "failing"),
        ("gw-a", ["passing", "unchecked"], "failing"),
        ("gw-b", ["passing"], "doubtful"),
    ],
)
def test_restarted_dead_and_switching_edges_as_evidence(through, outcomes, expected):
    edges = [edge_report(through, ServiceProbeResult("passing", checked_port=each)) for each in outcomes]
    assert with_edge_evidence({"gw-a": DROPPED}, edges, "gw-a")["gw-a"].service == expected


async def test_where_only_clients_are_admitted_a_health_check_counts_a_minute_after_the_last_one(site):
    site.edge.silence()
    site.client_ports = [443]
    site.declare(SHOP, [ON_WORKER], pool=CHECKED, no_kube_proxy=True)
    assert await check_after(site, 20) == "passing"
    site.client_ports = []
    assert await check_after(site, 50) == "passing"
    assert await check_after(site, 20) == "failing"
