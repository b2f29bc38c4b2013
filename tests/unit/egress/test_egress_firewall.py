"""Firewall rules that cut tenants off although the probes pass: on a compute node, a gateway and an edge."""

from dataclasses import replace

import pytest

from dataplane.firewall.evaluation import Firewall, Packets
from fsm.records import EgressRoute
from orchestrator.egress.probes import without_probes
from orchestrator.egress.state import EgressState
from orchestrator.egress.tenant_checks import blocked_tenants
from orchestrator.monitor.path.filters import edge_faults, gateway_faults
from orchestrator.monitor.path.layout import Layout
from tests.support.agents.egress_settings import FABRIC, LAN, ORDER

REPLIES = "ct state established,related accept"


def firewall(*rules, hook="forward", policy="drop"):
    lines = (f"type filter hook {hook} priority filter; policy {policy};", *(f"{x} # handle 2" for x in rules))
    return Firewall(
        "\n".join(
            (
                "table inet filter { # handle 1",
                f"\tchain {hook} {{ # handle 1",
                *(f"\t\t{x}" for x in lines),
                "\t}",
                "}",
            )
        )
    )


@pytest.mark.parametrize(
    ("rules", "blocked"),
    [
        (firewall(REPLIES, 'oifname "eth1" ip6 daddr 2001:db8:5000::/36 accept'), False),
        (firewall(REPLIES, 'iifname "vrf*" meta l4proto { 4, 41 } accept'), False),
        (firewall('iifname "tenant1" tcp dport 25 drop', hook="prerouting", policy="accept"), False),
        (firewall('iifname "tenant1" meta l4proto udp drop', hook="prerouting", policy="accept"), False),
        (firewall('iifname "tenant2" drop', hook="prerouting", policy="accept"), False),
        (firewall(REPLIES, 'iifname "vrf2" accept'), True),
        (firewall('oifname "eth1" accept'), True),
        (firewall('iifname "tenant1" drop', hook="prerouting", policy="accept"), True),
    ],
)
def test_a_node_names_a_tenant_only_if_none_of_its_flows_can_pass(rules, blocked):
    tenants = {LAN: EgressRoute("vpc-1", "lan", ORDER.locator, ("10.200.0.1/32", "fd64::1/128"))}
    assert list(dict(blocked_tenants(rules, FABRIC, tenants))) == [LAN.table] * blocked


@pytest.mark.parametrize(("rule", "blocked"), [('iifname "bgplb-*" tcp dport 443 accept', False), (REPLIES, True)])
def test_an_edge_that_forwards_only_inbound_connections_blocks_only_its_egress_pools(rule, blocked):
    prefixes = dict.fromkeys(("192.0.2.1/32", "192.0.2.200/32"), "bgplb-g0")
    layout = Layout("bgplb-", {"bgplb-g0": 0}, prefixes, egress=("192.0.2.200/32",))
    rules, clients = firewall(REPLIES, 'oifname "bgplb-*" accept', rule), Packets(4, iif=("eth0",), not_via="bgplb-")
    assert [each.prefixes for each in edge_faults(rules, layout, clients, certain=True)] == [layout.egress] * blocked


PING = "icmp type echo-request accept"


@pytest.mark.parametrize(
    ("rules", "blocked"),
    [
        (firewall(REPLIES, PING, 'iifname "bgplb-*" accept'), True),
        (firewall(REPLIES, PING, 'oifname "bgplb-*" accept'), False),
        (firewall(PING, "ip saddr 10.200.0.7 tcp dport 443 accept"), False),
        (firewall(PING, "ip saddr @tenants accept"), False),
        (firewall(PING, "meta mark 0x1 accept"), False),
        (firewall("ip daddr 10.0.0.0/8 meta l4proto != icmp drop", hook="prerouting", policy="accept"), False),
        pytest.param(firewall(REPLIES), False, id="the probes see that"),
    ],
)
def test_a_gateway_finds_a_firewall_that_passes_only_the_tenants_pings(rules, blocked):
    inner = dict.fromkeys(("10.200.0.0/24", "fd64::/64"), ORDER.addresses)
    layout = Layout("bgplb-", {"bgplb-e0": 1}, dict.fromkeys(ORDER.addresses, ""), fabric="eth1", inner=inner)
    subjects = [each.subject for each in gateway_faults(rules, layout, 4, forwards=False)]
    assert [each for each in subjects if each in inner] == ["10.200.0.0/24"] * blocked


def test_a_blocked_prefix_loses_its_probes_and_nothing_else():
    kept, lost = ("10.200.0.1/32", "fd64::ff/128"), ("10.200.0.253/32", "10.200.0.254/32")
    spec = replace(ORDER, inner=(*ORDER.inner, "fd64::/64"), tenants=dict.fromkeys(kept + lost, "2001:db8::"))
    spec = replace(spec, probes=(lost[0], kept[1]), direct_probes=lost[1:])
    other = replace(spec, inner=("10.201.0.0/24",))
    gateways = without_probes(EgressState({"one": spec, "other": other}), ORDER.inner).gateways
    assert (tuple(gateways["one"].tenants), gateways["other"]) == (kept, other)
