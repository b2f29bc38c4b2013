"""Which Services the leader has the edges probe."""

import json

import pytest
from msgspec.structs import replace

from orchestrator.kube.inputs.endpoints import Endpoint
from orchestrator.kube.inputs.service_probes import Candidates, TargetSelector, read_policy
from orchestrator.kube.services.in_use import AddressesInUse
from tests.support.kubernetes.pool_services import WEB, Leader, service

POD = Endpoint("10.244.0.5", "gw-a")
SHOP = service("shop", "10.79.0.9", "80/TCP")


def choose(*services, endpoints=(POD,), policies=None, selector=None, now_s=0.0, calico_ebpf=False):
    used = AddressesInUse()
    for each in services:
        used.update(each.key, frozenset(), each.addresses)
    cached = {("ns", x.metadata.name): x for x in services}
    cluster = Candidates(cached, used, lambda _: endpoints, policies or {}, calico_ebpf)
    return (selector or TargetSelector()).select([WEB], {"group": ("gw-a", "gw-b")}, cluster, now_s)["web"]


def test_open_cluster_services_come_first_and_each_gets_a_turn():
    closed = replace(service("closed", "10.79.0.1", "22/TCP"), ranges_checksum=7)
    local = service("local", "10.79.0.2", "25/TCP", local=True)
    many = service("many", "10.79.0.3", "1/UDP", "2/TCP", "3/TCP", "4/TCP")
    assert [each.port for each in choose(closed, local, many, SHOP).targets] == [2, 80, 3]
    assert [(x.port, x.gateways) for x in choose(closed, local).targets] == [(25, ("gw-a",)), (22, ())]


@pytest.mark.parametrize(
    ("changes", "endpoint", "reason"),
    [
        ({"ports": (("udp", 53),)}, POD, "none has both"),
        ({}, replace(POD, ready=False), "none has both"),
        ({"local": True}, replace(POD, node="worker"), "none has both"),
        ({"probe_interval": "off"}, POD, "their probe is turned off"),
        ({"addresses": frozenset({"10.79.0.9", "fd79::9"})}, POD, "over IPv6, none"),
    ],
)
def test_a_pool_says_why_its_services_are_not_probed(changes, endpoint, reason):
    assert choose(replace(SHOP, **changes), endpoints=[endpoint]).unprobed.startswith(reason)
    assert choose().unprobed == choose(SHOP).unprobed == ""


def test_external_hosts_are_probed_slowly_and_a_slow_service_does_not_slow_down_its_pool():
    slow = replace(service("slow", "10.79.0.1", "22/TCP"), probe_interval="600")
    chosen = choose(slow), choose(slow, SHOP), choose(SHOP, endpoints=[replace(POD, node="")])
    assert [[target.interval_s for target in each.targets] for each in chosen] == [[600], [5], [60]]


@pytest.mark.parametrize("text", ["4", "3601", "30s", "-5", "false", "²"])
def test_an_invalid_interval_is_explained_and_the_default_applies(text):
    leader, invalid = Leader(WEB), replace(SHOP, probe_interval=text)
    assert f"ns/shop: the annotation probe-interval is {text!r}; allowed" in leader.observe(invalid).services.refused[0]
    assert choose(invalid).targets[0].interval_s == 5


@pytest.mark.parametrize(
    ("changes", "filtered"),
    [
        ({}, False),
        ({"local": True}, True),
        ({"ranges_checksum": 7}, True),
        ({"ranges_checksum": 7, "admits_all": (4,)}, False),
    ],
)
def test_source_ranges_may_refuse_the_probe_and_so_may_the_policies_of_a_local_service(changes, filtered):
    assert bool(choose(replace(SHOP, **changes), policies={"ns": 9}).targets[0].source_filter) == filtered


@pytest.mark.parametrize(
    ("peer", "filters"),
    [
        ({"podSelector": {}}, False),
        ({"ipBlock": {"cidr": "0.0.0.0/0"}}, False),
        ({"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}}, True),
        ({"ipBlock": {"cidr": "203.0.113.0/24"}}, True),
    ],
)
def test_only_policies_that_tell_clients_apart_count(peer, filters):
    assert bool(read_policy(json.dumps({"spec": {"ingress": [{"from": [peer]}]}}).encode()).checksum) == filters


def test_a_policy_excuses_no_miss_once_calicos_ebpf_hides_the_clients_from_it():
    local, selector = replace(SHOP, local=True), TargetSelector()
    chosen = (choose(local, policies={"ns": 9}, selector=selector, calico_ebpf=each) for each in (False, True))
    assert [each.targets[0].source_filter for each in chosen] == ["9", ""]


def test_a_flapping_endpoint_changes_the_choice_at_most_once_a_second():
    selector, counts = TargetSelector(), []
    for now_s, endpoints in ((0, [POD]), (0.9, []), (1, []), (1.1, [POD])):
        selector.changed |= SHOP.addresses
        counts.append(len(choose(SHOP, endpoints=endpoints, selector=selector, now_s=now_s).targets))
    assert (counts, selector.due_s) == ([1, 1, 0, 0], 2)
