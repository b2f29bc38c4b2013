"""Forwards to the gateway itself, where a container engine may have published the port by DNAT."""

import socket
import struct
from dataclasses import replace
from ipaddress import ip_address

import pytest

from dataplane.conntrack import query
from dataplane.conntrack.stale import delete_outdated
from dataplane.firewall.evaluation import Firewall
from dataplane.host import programs
from dataplane.host.namespace import in_namespace
from dataplane.nft.forwarding import forward_rules
from dataplane.nft.path_table import Handshakes
from dataplane.nft.table import Nft
from fsm.records.forwarding import Forward
from orchestrator.gateway.forwards import PublishedRanges
from orchestrator.monitor.path import filters
from orchestrator.monitor.path.layout import Layout
from tests.support.kernel.docker_gateway import DockerGateway
from tests.support.pinned import pinned


@pytest.fixture(params=["nft12", "nft13"])
def either_nft(request, monkeypatch):
    """They differ in how they write maps and update UDP checksums."""
    monkeypatch.setattr(programs, "FOLDERS", (pinned(request.param), *programs.FOLDERS))


@pytest.fixture(params=[4, 6], ids=["ipv4", "ipv6"])
def site(request, make_namespace):
    with DockerGateway(make_namespace, request.param) as made:
        yield made


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
@pytest.mark.usefixtures("either_nft")
async def test_port_forward_preserves_the_client_address_for_containers_and_local_sockets(site, protocol):
    forwards = (
        Forward(site.pool, protocol, 8443, 8444, site.lan, 8090),
        Forward(site.pool, protocol, 7000, 7000, site.lan, 7000),
        Forward(site.pool, protocol, 53, 53, site.lan, 5353),
    )
    assert await Nft(site.gateway).ensure(forward_rules(forwards, forwards))
    site.publish(protocol, 8091, 80)
    assert site.source_seen(protocol, 8444, site.container, site.inner, 80) == site.source
    for port, listening in ((8443, 8090), (7000, 7000), (53, 5353)):
        assert site.source_seen(protocol, port, site.gateway, site.lan, listening) == site.source


@pytest.mark.parametrize("published", [False, True], ids=["local", "container"])
@pytest.mark.parametrize("site", [4], indirect=True)
@pytest.mark.usefixtures("either_nft")
async def test_port_forward_delivers_a_udp_datagram_that_has_no_checksum(site, published):
    forwards = (Forward(site.pool, "udp", 53, 53, site.lan, 5353),)
    await Nft(site.gateway).apply(forward_rules(forwards, forwards))
    if published:
        site.publish("udp", 5353, 80)
    server = site.socket(site.container if published else site.gateway, socket.SOCK_DGRAM)
    server.bind(("", 80 if published else 5353))
    raw = site.socket(site.client, socket.SOCK_RAW, socket.IPPROTO_UDP)
    raw.sendto(struct.pack("!HHHH", 40000, 53, 13, 0) + b"hello", (site.pool, 0))
    assert server.recv(99) == b"hello"


async def test_containers_udp_flow_is_deleted_only_when_its_forward_changes(site):
    def flows_after(*now):
        with in_namespace(site.gateway):
            delete_outdated([forward], now)
            return len(list(query.entries(query.DESTINATION_NAT, query.DESTINATION_NAT)))

    forward = Forward(site.pool, "udp", 53, 53, site.lan, 5353)
    await Nft(site.gateway).apply(forward_rules([forward], [forward]))
    site.publish("udp", 5353, 80)
    site.source_seen("udp", 53, site.container, site.inner, 80)
    assert flows_after(replace(forward, check="Host")) == 1
    assert flows_after(replace(forward, to_port=5354)) == 0


async def test_input_chain_drop_policy_is_not_reported_for_a_containers_published_port(site):
    async def faults():
        forward = Forward(site.pool, "tcp", 443, 443, site.lan, 8090)
        prefixes = {f"{site.pool}/{ip_address(site.pool).max_prefixlen}": ""}
        layout = Layout("bgplb-", {"bgplb-e0": 1}, prefixes, forwards=(forward,), own_addresses=frozenset({site.lan}))
        firewall = Firewall(await Handshakes(site.gateway).listing())
        return [x.detail for x in filters.gateway_faults(firewall, layout, site.version, forwards=False) if x.certain]

    site.iptables("-P INPUT DROP")
    assert "chain INPUT" in (await faults())[0]
    site.publish("tcp", 8090, 80)
    assert await faults() == []
    site.iptables("-F FORWARD")
    assert "chain FORWARD" in (await faults())[0]


async def test_forward_to_a_containers_published_port_range_is_used_only_if_the_port_is_unchanged(site):
    same, shifted = (Forward(site.pool, "tcp", port, port, site.lan, 9001) for port in (9001, 80))
    ranges = PublishedRanges("bgplb-", site.gateway)
    site.publish("tcp", "9000:9001", "80-81/9000")
    await ranges.refresh([same, shifted])
    assert (ranges.excluded, [x.kind for x in ranges.faults]) == ({shifted}, ["published-range"])
    await Nft(site.gateway).apply(forward_rules([same, shifted], [same]))
    assert site.source_seen("tcp", 9001, site.container, site.inner, 81) == site.source

    site.iptables("-t nat -F DOCKER")
    await ranges.refresh([same, shifted])
    assert (ranges.excluded, ranges.faults) == ({shifted}, ()), "the container may start again"
    site.iptables("-t nat -A DOCKER -p tcp --dport 9001 -j REDIRECT --to-ports 81")
    await ranges.refresh([same, shifted])
    assert not ranges.excluded
