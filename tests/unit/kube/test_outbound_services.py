"""Which pods become outbound sources, what a Service reports, and the health check behind source ranges."""

from dataclasses import replace

import pytest

from dataplane.probe.service import by_node_port
from fsm.records import HealthCheck
from fsm.records.outbound import MAX_SOURCES, Outbound
from orchestrator.kube.inputs.pods import PodIndex
from orchestrator.kube.inputs.pool_services import Cluster
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.outbound import PodView, worker_status
from orchestrator.verify.failover import has_source_ranges
from tests.support.kubernetes.outbound_objects import pod, service
from tests.support.kubernetes.pool_services import WEB, Leader

OPEN = replace(WEB, session_addresses=("10.10.0.200",), outbound=Outbound(services=True))


def agent(node, **changes):
    settings = {"namespace": "bgplb-nodes", "labels": {"app.kubernetes.io/name": "bgplb-outbound"}, "ready": True}
    return pod(f"agent-{node}", "10.10.0.13", node, hostNetwork=True, **settings | changes)


def observe(leader, services, pods, **view):
    index = PodIndex()
    for each in pods or ():
        index.update(None, each)
    cached = {("ns", each.metadata.name): each for each in services}
    cluster = Cluster(cached, AddressesInUse(), None, PodView(None if pods is None else index, **view))
    return {each.source: each.to for each in leader.apply(cluster).outbound_sources}


MAIL = pod("mail-1", "10.244.1.5")


def test_only_the_selected_pods_of_the_services_namespace_are_sources():
    others = (
        pod("theirs", "10.244.1.6", namespace="other"),
        pod("web", "10.244.1.7", labels={"app": "web"}),
        pod("gone", "10.244.1.8"),
        pod("has-its-address-now", "10.244.1.8", namespace="other", second=1),
    )
    leader = Leader(OPEN)
    assert observe(leader, [service()], [MAIL, *others]) == {"10.244.1.5/32": "10.79.0.1"}
    assert leader.reasons() == {}
    assert observe(leader, [service(value="false")], [MAIL]) == {}


@pytest.mark.parametrize(
    ("pool", "asking", "selected", "reason"),
    [
        (WEB, service(), MAIL, "OutboundNotAllowed"),
        (replace(OPEN, outbound=Outbound()), service(), MAIL, "OutboundNotAllowed"),
        (OPEN, service(value="yes"), MAIL, "OutboundInvalid"),
        (OPEN, service(value=""), MAIL, "OutboundInvalid"),
        (OPEN, service(selector={}), MAIL, "OutboundNoSelector"),
        (OPEN, service(), pod("host", "10.10.0.13", hostNetwork=True), "OutboundHostNetwork"),
        (OPEN, service(), pod("six", "fd10:244::5"), "OutboundFamilyMissing"),
        (OPEN, service(address="10.79.0.1 fd79::1"), pod("six", "fd10:244::5"), "OutboundFamilyMissing"),
    ],
)
def test_a_refusal_shows_on_the_service_and_the_pool(pool, asking, selected, reason):
    leader = Leader(pool)
    assert observe(leader, [asking], [selected]) == {}
    assert leader.reasons() == {"ns/mail": [reason]}
    assert leader.stored["web"].services.refused[0].startswith("ns/mail: ")


def test_the_annotation_can_name_one_ip_version():
    leader = Leader(OPEN)
    assert list(observe(leader, [service(value="IPv4")], [pod("both", "10.244.1.5 fd10:244::5")])) == ["10.244.1.5/32"]
    assert leader.reasons() == {}


def test_an_ip_version_that_the_pool_lacks_is_refused_unless_the_annotation_names_the_other():
    both = pod("both", "10.244.1.5 fd10:244::5", "worker")
    for value, expected in (("true", {"refused": "fd10:244::5"}), ("IPv4", {})):
        leader = Leader(OPEN)
        observe(leader, [service(value=value)], [both, agent("worker")])
        assert leader.reasons() == {}
        assert worker_status(leader.stored["web"], ())["pods"] == [
            {"address": "10.244.1.5", "node": "worker"} | expected
        ]


def test_a_pod_of_two_services_leaves_from_the_older_one():
    services = [service("a", "10.79.0.2", second=1), service("b")]
    for order in (services, services[::-1]):
        leader = Leader(OPEN)
        assert observe(leader, order, [MAIL]) == {"10.244.1.5/32": "10.79.0.1"}
        assert leader.reasons() == {"ns/a": ["OutboundPodTaken"]}


def test_the_oldest_pods_fit_under_the_limit():
    leader, pods = Leader(OPEN), [pod(f"p{n}", f"10.245.{n // 200}.{n % 200 + 1}") for n in range(MAX_SOURCES)]
    sources = observe(leader, [service()], [pod("new", "10.244.1.5", second=1), *pods])
    assert (len(sources), "10.244.1.5/32" in sources) == (MAX_SOURCES, False)
    assert leader.reasons() == {"ns/mail": ["OutboundTooManyPods"]}


def test_a_pod_needs_a_ready_agent_on_its_node():
    leader, remote = Leader(OPEN), pod("far", "10.244.3.5", "worker")
    for other in (agent("elsewhere"), agent("worker", ready=False), agent("worker", namespace="ns")):
        assert observe(leader, [service()], [remote, other])
        assert leader.reasons() == {"ns/mail": ["OutboundAgentMissing"]}
    observe(leader, [service()], [MAIL, remote, agent("worker")])
    assert leader.reasons() == {}
    assert worker_status(leader.stored["web"], ("gw-a",))["pods"] == [{"address": "10.244.3.5", "node": "worker"}]
    observe(leader, [service()], [MAIL, agent("gw-a")], steers=lambda _: False)
    assert leader.reasons() == {"ns/mail": ["OutboundAgentMissing"]}


def test_a_new_leader_keeps_the_sources_until_it_has_read_the_pods():
    first, second = Leader(OPEN), Leader(OPEN)
    sources = observe(first, [service()], [MAIL])
    second.stored = dict(first.stored)
    assert second.apply(None) == first.stored["web"]
    assert observe(second, [service()], None) == sources
    assert observe(second, [service()], None, error="forbidden") == sources
    assert second.reasons() == {"ns/mail": ["OutboundPodsUnknown"]}


@pytest.mark.parametrize(
    ("ranges", "node_port", "target", "reasons"),
    [
        ([], 30443, ("10.79.0.1", 443, ""), {}),
        (["198.51.100.0/24"], 30443, ("10.10.0.11", 30443, "10.79.0.1:443"), {}),
        (["198.51.100.0/24", "169.254.77.2/32"], 0, ("10.79.0.1", 443, ""), {}),
        (["198.51.100.0/24"], 0, ("10.79.0.1", 443, ""), {"ns/mail": ["HealthCheckBlocked"]}),
    ],
)
def test_source_ranges_move_the_health_check_to_the_node_port(ranges, node_port, target, reasons):
    leader = Leader(replace(WEB, health_check=HealthCheck("10.79.0.1", 443, "/")))
    ports = [{"port": 80, "nodePort": 30080}, {"port": 443, "nodePort": node_port}]
    observe(leader, [service(value="false", ports=ports, loadBalancerSourceRanges=ranges)], None)
    check = by_node_port(leader.stored["web"].gateway_check, ("fd10::11", "10.10.0.11"))
    assert ((check.address, check.port, check.host), leader.reasons()) == (target, reasons)


def test_a_checked_port_beyond_those_that_are_read_is_reported():
    leader = Leader(replace(WEB, health_check=HealthCheck("10.79.0.1", 443, "/")))
    ports = [{"port": port, "nodePort": 30000 + port} for port in (*range(1, 65), 443)]
    observe(leader, [service(value="false", ports=ports, loadBalancerSourceRanges=["198.51.100.0/24"])], None)
    assert leader.reasons() == {"ns/mail": ["TooManyPorts"]}


@pytest.mark.parametrize(("allowed", "node_port"), [("169.254.77.2/32", 30443), ("0.0.0.0/32", 0), ("0.0.0.0/1", 0)])
def test_calicos_ebpf_applies_source_ranges_to_a_check_before_it_has_an_address(allowed, node_port):
    leader = Leader(replace(WEB, health_check=HealthCheck("10.79.0.1", 443)))
    mail = service(value="false", ports=[{"port": 443, "nodePort": 30443}], loadBalancerSourceRanges=[allowed])
    pool = leader.apply(Cluster({("ns", "mail"): mail}, AddressesInUse(), None, calico_ebpf=True))
    assert (pool.gateway_check.node_port, leader.reasons()) == (node_port, {})


def test_verify_knows_from_the_status_which_service_has_source_ranges():
    check = {"address": "10.79.0.1", "port": 443}
    assert has_source_ranges({"health_check_spec": check | {"node_port": 30443}}, ("10.79.0.1", 80))
    assert not has_source_ranges({"health_check_spec": check | {"node_port": 30443}}, ("10.79.0.2", 443))
    assert not has_source_ranges({"health_check_spec": check}, ("10.79.0.1", 443))
