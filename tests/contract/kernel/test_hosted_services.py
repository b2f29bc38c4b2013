"""A service on a gateway sees its clients without a step, and keeps its connections whichever gateway owns the pool.

The site's routed host is the second gateway. The test copies the conntrack entries that sync would replicate.
"""

import socket
from contextlib import closing
from dataclasses import replace
from unittest.mock import Mock

import pytest

from dataplane.conntrack import query, wire
from dataplane.host.namespace import in_namespace
from dataplane.kernel import LinuxKernel
from dataplane.model import KernelState, Rule
from dataplane.neighbours import Announcer
from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket
from dataplane.nft.forwarding import forward_rules
from dataplane.nft.return_routes import return_route_rules
from dataplane.nft.rules import GatewayRules, MarkedTunnel, joined
from dataplane.sync.control import FlowFilter, SyncConfig
from fsm.numbers import NftTable, RulePriority
from orchestrator.gateway.hosted_services import HostedServices
from tests.support.kernel.namespaces import converge, need
from tests.support.kernel.routed_site import TABLE, RoutedSite, source_of

pytestmark = [pytest.mark.root, pytest.mark.slow]
HOPS = {4: "247.1.2.3", 6: "fd62:6770:6c62:3::7"}
TUNNELS = {4: "10.77.2.", 6: "fd77:2::"}


class TwoGateways(RoutedSite):
    def add_gateway(self):
        self.tunnel, self.owner = TUNNELS[self.version], self.gateway
        options = "nodad" * (self.version == 6)
        self.ip(self.edges[0], f"link add bgplb-g1 up type veth peer name bgplb-e0 netns {self.host}")
        self.ip(self.edges[0], f"address add {self.tunnel}1/{self.bits} dev bgplb-g1 {options}")
        self.ip(self.host, "link set bgplb-e0 up", f"address add {self.tunnel}2/{self.bits} dev bgplb-e0 {options}")
        self.ip(self.host, f"route add default via {self.tunnel}1 table {TABLE}")
        for namespace in (self.gateway, self.host):
            self.run(namespace, "sysctl -q net.netfilter.nf_conntrack_tcp_be_liberal=1")
        self.second = Mock(lan=Mock(address=self.service, own_addresses=tuple, device=lambda: "eth0"))
        self.second.runtime = self.agent.runtime
        addresses = Mock(held=lambda: {self.session} if self.owner == self.host else set())
        self.hosted = HostedServices(self.config, self.second, addresses, self.host)

    async def apply(self):
        await super().apply()
        self.second.state, marks = self.agent.state, self.config.marks
        await self.hosted.prepare()
        desired = self.hosted.desired_state()
        nft = joined(
            GatewayRules((MarkedTunnel("bgplb-e0", marks.value(0)),), marks.mask, 1380).ruleset(),
            forward_rules(self.forwards, self.forwards),
            return_route_rules(self.forwards, (), "bgplb-p0"),
        )
        by_mark = Rule(f"ipv{self.version}", RulePriority.BY_MARK, TABLE, None, marks.value(0), marks.mask)
        kernel = LinuxKernel.of(self.host)
        state = KernelState(routes=desired.kernel.routes, rules=desired.kernel.rules | {by_mark}, nft=nft)
        await converge(kernel, state, desired.tables)
        await kernel.close()
        await self.hosted.after_apply()

    def replicate(self):
        replicated = FlowFilter(SyncConfig("", "", direct=((self.pool, self.service),)))
        flows = [x for x in query.entries(query.DESTINATION_NAT, query.DESTINATION_NAT, self.owner) if x in replicated]
        standby = self.host if self.owner == self.gateway else self.gateway
        with closing(NetlinkSocket(NETLINK_NETFILTER, standby)) as sock:
            for flow in flows:
                sock.batch([wire.create_request(flow)], wire.with_sequence)

    async def move(self):
        self.replicate()
        former, self.owner = self.owner, self.host if self.owner == self.gateway else self.gateway
        self.ip(former, f"address del {self.session}/{32 if self.version == 4 else 128} dev eth0")
        self.ip(self.owner, f"address add {self.session} dev eth0 {'nodad preferred_lft 0' * (self.version == 6)}")
        with in_namespace(self.owner), closing(Announcer("eth0", Mock())) as announcer:
            announcer.announce(self.session)
        verb = "add" if self.owner == self.host else "del"
        self.ip(self.edges[0], f"route {verb} {self.pool} via {self.tunnel}2")
        await self.apply()

    def publish(self, protocol, port):
        """Do what a container engine does."""
        target = f"[{self.guest}]" if self.version == 6 else self.guest
        chain = "chain c { type nat hook prerouting priority -100;"
        rule = f"fib daddr type local {protocol} dport {port} dnat to {target}:{port}"
        self.run(self.host, f"nft 'table {self.family} engine {{ {chain} {rule}; }}; }}'")

    def connect(self, listener):
        client = self.socket(self.internet, self.client, kind=socket.SOCK_STREAM)
        client.connect((self.public, listener.getsockname()[1]))
        accepted = self.enter_context(listener.accept()[0])
        accepted.settimeout(10)
        assert accepted.getpeername()[:2] == client.getsockname()[:2]
        return client, accepted


@pytest.fixture(params=[4, 6])
def site(request, make_namespace, tmp_path, monkeypatch):
    need("nft")
    with TwoGateways(make_namespace, request.param, tmp_path, monkeypatch, HOPS[request.param]) as built:
        built.add_gateway()
        yield built


@pytest.mark.parametrize(
    ("place", "first", "last"), [("host", 443, 443), ("host", 40000, 40009), ("container", 80, 80)]
)
async def test_connections_survive_moves_to_and_from_the_services_gateway(site, place, first, last):
    site.expose(first, last, protocol="tcp")
    if place == "container":
        site.publish("tcp", first)
    await site.apply()
    listener = site.socket(getattr(site, place), "", first, socket.SOCK_STREAM)
    listener.listen()
    connections = []
    for _ in range(3):
        connections.append(site.connect(listener))
        site.replicate()
        await site.move()
        for ends in connections:
            # The other gateway has no replica of a container's connection, and learns of it from the client.
            sender, receiver = ends if place == "container" and site.owner == site.gateway else reversed(ends)
            sender.sendall(b"a")
            receiver.sendall(receiver.recv(1))
            assert sender.recv(1) == b"a"
    assert site.leaked() == 0


async def test_a_program_can_take_a_containers_port(site):
    site.expose(80, protocol="tcp")
    site.publish("tcp", 80)
    await site.apply()
    (in_container := site.socket(site.container, "", 80, socket.SOCK_STREAM)).listen()
    site.connect(in_container)
    await site.move()
    site.run(site.host, f"nft delete table {site.family} engine")
    (on_host := site.socket(site.host, "", 80, socket.SOCK_STREAM)).listen()
    site.connect(on_host)


async def test_a_udp_port_works_both_ways_and_its_errors_stay_off_the_home_line(site):
    site.expose(5060, 5061)
    await site.apply()
    service, peer = site.socket(site.host, "", 5060), site.socket(site.internet, site.client)
    assert source_of(service, peer) == (site.public, 5060)
    assert source_of(peer, service, (site.public, 5060)) == peer.getsockname()[:2]
    peer.connect((site.public, 5061))
    peer.send(b"a")
    with pytest.raises(ConnectionRefusedError):
        peer.recv(1)
    assert site.leaked() == 0


async def test_lan_clients_keep_their_route_and_nothing_stays_after_the_last_port(site):
    site.expose(443, protocol="tcp")
    site.expose(40000, 40009)
    await site.apply()
    site.run(site.host, f'saved=$(nft list table inet {NftTable.HOSTED}); echo "$saved" | nft -c -f -')
    site.socket(site.host, "", 443, socket.SOCK_STREAM).listen()
    site.socket(site.router, kind=socket.SOCK_STREAM).connect((site.service, 443))
    site.forwards = [replace(each, masquerade=True) for each in site.forwards]
    await site.apply()
    left = site.run(site.host, f"nft list tables; ip -{site.version} rule; ip -{site.version} route show table all")
    assert NftTable.HOSTED not in left and " 772" not in left
