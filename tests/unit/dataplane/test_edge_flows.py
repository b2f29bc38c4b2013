"""Which open flows an edge ends when its allow-lists or its source NAT change."""

from dataclasses import replace

import pytest

from dataplane.conntrack.edge_flows import FlowPolicy
from dataplane.conntrack.wire import UDP
from dataplane.nft.allow_lists import hairpin_sources
from fsm.records.address_lists import ListRef
from fsm.records.forwarding import PortMapping
from fsm.records.outbound import SourceNat
from fsm.records.two_way import PublicPorts
from orchestrator.manifests.list_files import parse_ranges
from tests.support.agents.flow_table import flow, flow_table

EDGE, SECOND, FRIEND, STRANGER = "192.0.2.1", "192.0.2.2", "198.51.100.9", "203.0.113.9"
POOL, OTHER_POOL = "10.79.0.1", "10.79.0.2"
SSH = PortMapping("", "tcp", 22, 22, POOL, (f"{FRIEND}/32", f"{SECOND}/32"))
LISTS = FlowPolicy([SSH, replace(SSH, protocol="udp", port=53, end_port=53)], own={EDGE, SECOND})
NAT = FlowPolicy(source_nat=[SourceNat(f"{POOL}/32", EDGE), SourceNat(f"{OTHER_POOL}/32", SECOND)], own=LISTS.own)
BOTH = replace(LISTS, source_nat=NAT.source_nat)
NO_ADDRESS = FlowPolicy(source_nat=[SourceNat(f"{POOL}/32", "")])
OUTBOUND = f"{POOL}:5000", f"{STRANGER}:80"
TO_SSH = {"target": f"{EDGE}:22", "dnat": f"{POOL}:22"}
BANNED = parse_ranges(f"{STRANGER}, {EDGE}, 10.0.0.0/8")
REFS = (ListRef("banned", BANNED.digest),)
DENY = replace(LISTS, mappings=[replace(each, sources=(), deny=(f"{STRANGER}/32",)) for each in LISTS.mappings])
LONG_DENY = replace(BOTH, mappings=[replace(SSH, sources=(), deny_lists=REFS)], lists={BANNED.digest: BANNED})
LONG_ALLOW = replace(LONG_DENY, mappings=[replace(SSH, sources=(), allow_lists=REFS)])

ENDED = {
    "a denied client": (DENY, flow(f"{STRANGER}:5000", **TO_SSH)),
    "a datagram to a denied client": (DENY, flow(f"{POOL}:53", f"{STRANGER}:5000", protocol=UDP)),
    "a client on a long deny list": (LONG_DENY, flow(f"{STRANGER}:5000", **TO_SSH)),
    "a client that a long allow-list lacks": (LONG_ALLOW, flow(f"{FRIEND}:5000", **TO_SSH)),
    "a stranger": (LISTS, flow(f"{STRANGER}:5000", **TO_SSH)),
    "a masqueraded stranger": (LISTS, flow(f"{STRANGER}:5000", **TO_SSH, snat=f"{SECOND}:5000")),
    "a stranger at the pool address": (LISTS, flow(f"{STRANGER}:5000", f"{POOL}:22")),
    "a datagram to a stranger": (LISTS, flow(f"{POOL}:53", f"{STRANGER}:5000", protocol=UDP)),
    "the service's segment to a stranger": (BOTH, flow(f"{POOL}:22", f"{STRANGER}:5000", snat=f"{EDGE}:22")),
    "an unlisted outbound host": (BOTH, flow(f"{POOL}:5000", **TO_SSH, snat=f"{EDGE}:5000")),
    "no source NAT": (NAT, flow(*OUTBOUND)),
    "another public address": (NAT, flow(*OUTBOUND, snat=f"{SECOND}:5000")),
    "no source NAT and no public address": (NO_ADDRESS, flow(*OUTBOUND)),
}
KEPT = {
    "a client that is not denied": (DENY, flow(f"{FRIEND}:5000", **TO_SSH)),
    "the edge on a deny list": (LONG_DENY, flow(f"{EDGE}:5000", **TO_SSH)),
    "a host with a denied private address": (LONG_DENY, flow(f"{OTHER_POOL}:5000", **TO_SSH, snat=f"{SECOND}:5000")),
    "a client on a long allow-list": (LONG_ALLOW, flow(f"{STRANGER}:5000", **TO_SSH)),
    "a client of a list that is missing": (replace(LONG_ALLOW, lists={}), flow(f"{STRANGER}:5000", **TO_SSH)),
    "a friend": (LISTS, flow(f"{FRIEND}:5000", **TO_SSH)),
    "a friend at the pool address": (LISTS, flow(f"{FRIEND}:5000", f"{POOL}:22")),
    "the edge itself": (LISTS, flow(f"{EDGE}:5000", **TO_SSH)),
    "another program's DNAT": (LISTS, flow(f"{STRANGER}:5000", f"{EDGE}:80", dnat="172.17.0.2:80")),
    "another program's source NAT": (BOTH, flow("172.17.0.2:5000", f"{STRANGER}:80", snat=f"{EDGE}:5000")),
    "another protocol": (LISTS, flow(f"{STRANGER}:5000", f"{POOL}:53")),
    "another pool": (LISTS, flow(f"{STRANGER}:5000", f"{OTHER_POOL}:22")),
    "a datagram to a friend": (LISTS, flow(f"{POOL}:53", f"{FRIEND}:5000", protocol=UDP)),
    "a datagram to the edge": (LISTS, flow(f"{POOL}:53", f"{EDGE}:5000", protocol=UDP)),
    "a datagram from another port": (LISTS, flow(*OUTBOUND, protocol=UDP)),
    "a host's own connection": (BOTH, flow(f"{POOL}:22", f"{STRANGER}:80", snat=f"{EDGE}:5000")),
    "a listed outbound host": (BOTH, flow(f"{OTHER_POOL}:5000", **TO_SSH, snat=f"{SECOND}:5000")),
    "an outbound host at the edge": (NAT, flow(f"{POOL}:5000", f"{EDGE}:80")),
    "a public address that is gone for now": (NO_ADDRESS, flow(*OUTBOUND, snat=f"{EDGE}:5000")),
}


@pytest.mark.parametrize("case", ENDED | KEPT)
def test_new_rules_end_only_the_flows_that_they_would_not_have_created(monkeypatch, case):
    policy, entry = (ENDED | KEPT)[case]
    table = flow_table(monkeypatch, entry)
    policy.enforce(FlowPolicy())
    assert (entry in table) == (case in KEPT)


def test_removing_source_nat_ends_the_flows_that_had_it(monkeypatch):
    table = flow_table(monkeypatch, flow(*OUTBOUND), flow(*OUTBOUND, snat=f"{EDGE}:5000"))
    FlowPolicy().enforce(NAT)
    assert table == {flow(*OUTBOUND)}


def test_unchanged_rules_examine_only_untranslated_flows(monkeypatch):
    translated = {ENDED["a stranger"][1], ENDED["another public address"][1]}
    table = flow_table(monkeypatch, *translated, flow(*OUTBOUND))
    BOTH.enforce(BOTH)
    assert table == translated


def test_lists_know_hosts_services_and_tenants_by_their_public_addresses():
    host = SourceNat(f"{OTHER_POOL}/32", SECOND)
    ports = [PublicPorts(POOL, range(port, port + 1), EDGE) for port in (53, 123)]
    sources = hairpin_sources([host], [f"{FRIEND}/32"], ports)
    assert sources == (host, SourceNat(POOL, EDGE), SourceNat(f"{FRIEND}/32", FRIEND))
