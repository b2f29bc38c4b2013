"""Which conntrack entries go when a DNAT rule or a pod's route changes. All others stay, above all foreign ones."""

from dataclasses import replace

import pytest

from dataplane.conntrack import pods, stale
from dataplane.conntrack.wire import TCP, UDP
from dataplane.nft.pod_outbound import PodGroup
from fsm.records.forwarding import Forward, PortMapping
from tests.support.agents.flow_table import flow, flow_table

CLIENT, EDGE, POOL, OTHER_POOL = "198.51.100.9:5000", "192.0.2.1", "10.79.0.1", "10.79.0.2"
SERVICE, BACKUP, CONTAINER = "192.168.1.20", "192.168.1.21", "172.17.0.2"
MAPPINGS = [PortMapping("", each, 80, 81, POOL) for each in ("tcp", "udp")]
FORWARDS = [Forward(POOL, each, 80, 81, SERVICE, 8080) for each in ("tcp", "udp")]


@pytest.mark.parametrize("protocol", [TCP, UDP])
def test_a_removed_mapping_ends_only_the_flows_that_it_translated(monkeypatch, protocol):
    def to(target, dnat):
        return flow(CLIENT, target, dnat=dnat, protocol=protocol)

    others = {
        to(f"{EDGE}:80", f"{CONTAINER}:80"),
        *(to(f"{EDGE}:{port}", f"{POOL}:{port}") for port in (79, 82)),
        to("192.0.2.2:80", f"{POOL}:80"),
        to("2001:db8::1:80", "fd00::1:80"),
    }
    table = flow_table(monkeypatch, *(to(f"{EDGE}:{port}", f"{POOL}:{port}") for port in (80, 81)), *others)
    stale.delete_outdated(MAPPINGS, [], {EDGE, "2001:db8::1"})
    assert table == others


def test_a_removed_forward_also_ends_the_flows_that_a_containers_rule_translated(monkeypatch):
    others = {flow(CLIENT, f"{OTHER_POOL}:80", dnat=f"{SERVICE}:8080"), flow(CLIENT, f"{POOL}:80")}
    table = flow_table(monkeypatch, flow(CLIENT, f"{POOL}:80", dnat=f"{CONTAINER}:80"), *others)
    stale.delete_outdated(FORWARDS[:1], [])
    assert table == others


def test_a_new_target_lets_tcp_connections_finish_and_moves_udp_flows(monkeypatch):
    others = {
        flow(CLIENT, f"{POOL}:81", dnat=f"{SERVICE}:8081"),
        flow(CLIENT, f"{POOL}:80", dnat=f"{BACKUP}:8080", protocol=UDP),
    }
    table = flow_table(monkeypatch, flow(CLIENT, f"{POOL}:81", dnat=f"{SERVICE}:8081", protocol=UDP), *others)
    stale.delete_outdated(FORWARDS, [replace(each, to=BACKUP) for each in FORWARDS])
    assert table == others


def test_a_rule_that_stays_keeps_its_flows_when_another_goes(monkeypatch):
    mapped = flow(CLIENT, f"{EDGE}:80", dnat=f"{POOL}:80", protocol=UDP)
    diverted = flow(CLIENT, f"{POOL}:80", dnat=f"{CONTAINER}:80", protocol=UDP)
    table = flow_table(monkeypatch, mapped, diverted)
    stale.delete_outdated(MAPPINGS, MAPPINGS[1:], {EDGE})
    stale.delete_outdated(FORWARDS, FORWARDS[1:])
    assert table == {mapped, diverted}


def test_a_new_rule_ends_only_the_unanswered_flows_that_began_without_it(monkeypatch):
    others = {
        flow(CLIENT, f"{EDGE}:80"),
        flow(CLIENT, f"{EDGE}:22", answered=False),
        flow(CLIENT, f"{EDGE}:80", dnat=f"{POOL}:80", answered=False),
    }
    table = flow_table(monkeypatch, flow(CLIENT, f"{EDGE}:80", answered=False), *others)
    stale.delete_outdated([], MAPPINGS, {EDGE})
    assert table == others


def test_a_dead_backend_loses_only_the_flows_that_it_never_answered(monkeypatch):
    others = {
        flow(CLIENT, f"{POOL}:80", dnat=f"{SERVICE}:8080"),
        flow(CLIENT, f"{POOL}:80", dnat=f"{BACKUP}:8080", answered=False),
        flow(CLIENT, f"{OTHER_POOL}:80", dnat=f"{SERVICE}:8080", answered=False),
    }
    table = flow_table(monkeypatch, flow(CLIENT, f"{POOL}:80", dnat=f"{SERVICE}:8080", answered=False), *others)
    stale.delete_unanswered(FORWARDS)
    assert table == others


def test_a_pod_loses_only_the_internet_flows_that_its_new_route_cannot_carry(monkeypatch):
    listed, former, unlisted, node = "10.244.0.2", "10.244.0.3", "10.244.0.4", "192.168.1.5:5000"
    others = {
        flow(f"{listed}:5000", CLIENT),
        flow(f"{listed}:5000", f"{SERVICE}:80", snat=node),
        flow(f"{listed}:5000", "203.0.113.7:80", snat=node),
        flow(f"{former}:5000", CLIENT, snat=node),
        flow(f"{unlisted}:5000", CLIENT),
    }
    ended = flow(f"{listed}:5000", CLIENT, snat=node), flow(f"{former}:5000", CLIENT)
    table = flow_table(monkeypatch, *ended, *others, namespace="node")
    now, before = (PodGroup((each,), "192.168.1.9", ("203.0.113.0/24",)) for each in (listed, former))
    pods.delete_stale([now], [before], "node")
    assert table == others
