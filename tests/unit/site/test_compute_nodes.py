"""A compute node's token, its section `egress` from the options of `join`, and what doctor and status make of it."""

from datetime import UTC, datetime, timedelta
from hashlib import sha256

import pytest

from dataplane.host.networks import HostNetwork
from fsm.records import TUNNEL_KNOWN, EgressReport, NodeReport, Precondition
from fsm.records.egress import PathResult
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.egress import Egress
from orchestrator.daemons.agent_socket import _compute_node
from orchestrator.site.join.protocol import Denied, Token
from orchestrator.site.join.records import Records
from orchestrator.site.setup.gateway import derive_egress
from orchestrator.status.verdict import verdict
from orchestrator.store.schema.records import encode

NOW, TOKEN = datetime(2030, 1, 1, tzinfo=UTC), Token("a" * 8, "b" * 32, "c" * 64)
ROLES = {"gateway": {}, "compute": {"compute": True}, "server": {"server": True}, "cluster": {"cluster": True}}
NETWORKS = [
    HostNetwork("192.168.1.0/24", "eth0", "192.168.1.11"),
    HostNetwork("2001:db8:f0::/64", "eth1", "2001:db8:f0::a"),
    HostNetwork("2001:db8:f1::/64", "eth2", "2001:db8:f1::a"),
]
MTUS = {"eth0": 1500, "eth1": 1600, "eth2": 9000}
GIVEN = {"router": "2001:db8:f0::1", "segments": "2001:db8:5000::/36", "locator": "2001:db8:500a::/48"}


def issued(role):
    records = Records()
    records.add_token(TOKEN, NOW, timedelta(hours=1), **ROLES[role])
    return records


@pytest.mark.parametrize("other", ["gateway", "server", "cluster"])
def test_a_compute_token_admits_only_compute_nodes_and_no_other_token_does(other):
    assert issued("compute").authorise(TOKEN.id, TOKEN.secret, "node-1", NOW, compute=True).role == "compute"
    for token, asked in (("compute", other), (other, "compute")):
        with pytest.raises(Denied, match=r"is (not )?for"):
            issued(token).authorise(TOKEN.id, TOKEN.secret, "node-1", NOW, **ROLES[asked])


def test_an_earlier_release_cannot_take_a_compute_token_for_a_gateways():
    plain = sha256(TOKEN.secret.encode()).hexdigest()  # what those compare the record with
    assert issued("gateway").tokens[TOKEN.id].digest == plain != issued("compute").tokens[TOKEN.id].digest


def test_interface_mtu_and_a_gateways_address_default_to_those_towards_the_router():
    node = derive_egress(None, GIVEN, NETWORKS, MTUS, compute=True)
    gateway = derive_egress(None, GIVEN | {"router_asn": 64520}, NETWORKS, MTUS, compute=False)
    assert (node.interface, node.mtu, node.address) == ("eth1", 1600, None)
    assert (gateway.interface, gateway.mtu, gateway.address) == ("eth1", 1600, "2001:db8:f0::a")


def test_a_later_join_keeps_the_other_fields_and_follows_a_new_router():
    tenants = [{"vpc": "vpc-1", "name": "lan", "interface": "tenant1", "vrf": "vrf1", "table": 1001}]
    before = Egress.model_validate(GIVEN | {"interface": "eth1", "mtu": 1540, "tenants": tenants})
    locator = "2001:db8:500b::/48"
    assert derive_egress(before, {"locator": locator}, NETWORKS, MTUS, compute=True) == before.model_copy(
        update={"locator": locator}
    )
    moved = derive_egress(before, {"router": "2001:db8:f1::1"}, NETWORKS, MTUS, compute=True)
    assert (moved.interface, moved.mtu, moved.tenants) == ("eth2", 9000, before.tenants)


@pytest.mark.parametrize(
    ("given", "compute", "message"),
    [
        ({}, True, "egress needs --fabric-router, --segments, --locator;"),
        (GIVEN, False, "egress needs --fabric-asn;"),
        (GIVEN | {"router_asn": 64520}, True, "--fabric-asn: only for gateways"),
        (GIVEN | {"router": "192.168.1.1"}, True, "--fabric-router: value '192.168.1.1': must be an IPv6 address"),
        (GIVEN | {"router": "2001:db8:f9::1"}, True, "--fabric-router: value '2001:db8:f9::1': must be another host's"),
        (GIVEN | {"router": "2001:db8:f0::a"}, True, "--fabric-router: value '2001:db8:f0::a': must be another host's"),
        (GIVEN | {"locator": "2001:db8:6000::/48"}, True, "--locator: value '2001:db8:6000::/48': must be a prefix wi"),
        (GIVEN | {"interface": "eth9"}, True, "--fabric-interface: value 'eth9': must be an interface of this host"),
        (GIVEN | {"mtu": 9000}, True, "--fabric-mtu: value '9000': must be at most 1600, the MTU of eth1"),
        (GIVEN | {"mtu": 1280}, True, "--fabric-mtu: value '1280': must be 1320 to 65535"),
        (GIVEN | {"router_asn": 1, "interface": "eth0"}, False, "eth0 has no address in the subnet of 2001:db8:f0::1"),
        (GIVEN | {"router_asn": 1, "address": "2001:db8:f1::a"}, False, "must be an address of eth1"),
    ],
)
def test_a_bad_fabric_option_gets_one_error_that_names_it(given, compute, message):
    with pytest.raises(BgplbError) as raised:
        derive_egress(None, given, NETWORKS, MTUS, compute=compute)
    (line,) = str(raised.value).splitlines()
    assert message in line
    assert raised.value.code == ExitCode.BAD_INPUT


@pytest.mark.parametrize(
    ("failed", "report", "summary"),
    [
        (
            TUNNEL_KNOWN,
            EgressReport(paths=(PathResult("out", "gw-b", "ipv4", "failing"),)),
            "OK: node-1 is a compute node.",
        ),
        ("fabric-mtu", EgressReport(), "DEGRADED: fabric-mtu: why; node-1 is a compute node."),
        (TUNNEL_KNOWN, EgressReport(error="no router"), "DEGRADED: no router; node-1 is a compute node."),
        (
            TUNNEL_KNOWN,
            EgressReport(paths=(PathResult("out", "", "ipv4", "failing"), PathResult("out", "", "ipv6", "passing"))),
            "DEGRADED: the ipv4 path probes through NetworkGateway out fail; node-1 is a compute node.",
        ),
    ],
)
def test_a_compute_nodes_status_needs_no_tunnel_but_shows_what_stops_its_tenants(failed, report, summary):
    base = NodeReport("instance", False, preconditions=(Precondition(failed, False, "why"),))
    reports = {"base": encode(base), "egress/node": encode(report)}
    found = verdict(_compute_node("node-1", reports, []))
    assert (f"{found['word']}: {found['text']}", found["notes"]) == (summary, [])
