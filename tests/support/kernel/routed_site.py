"""A client, two edges, a gateway, a home router and a routed host with a container, as namespaces without daemons.

The gateway gets the rules of the agent's controllers, and the host runs its script. Veth pairs stand in for tunnels.
"""

import asyncio
import re
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec

from dataplane.conntrack.edge_flows import FlowPolicy
from dataplane.conntrack.two_way import sweep_edge
from dataplane.host.namespace import in_namespace
from dataplane.host.sockets import default_source
from dataplane.kernel import LinuxKernel
from dataplane.model import KernelState, Rule
from dataplane.nft.forwarding import forward_rules, mapping_rules
from dataplane.nft.return_routes import return_route_rules
from dataplane.nft.rules import GatewayRules, MarkedTunnel, joined
from dataplane.nft.table import Nft
from fsm.numbers import RulePriority
from fsm.records import NodePool, PoolSpec, TunnelConfig
from fsm.records.forwarding import NO_CHECK, Forward, PortMapping
from fsm.records.outbound import Outbound, SourceNat
from fsm.records.two_way import public_ports
from orchestrator.config.sections import Marks
from orchestrator.expose.host_routes import host_routes
from orchestrator.expose.host_script import script
from orchestrator.gateway import routed_ports
from orchestrator.gateway.outbound import OutboundSources
from orchestrator.gateway.reply_guard import ReplyGuard
from orchestrator.gateway.routed_ports import RoutedPorts
from orchestrator.gateway.state import NodeState, _loop_guard
from tests.support.kernel.namespaces import converge, inside, socket_in
from tests.support.releases import unpack

SILENCE_S = 0.1
"""Over veth pairs a packet arrives within the call that sends it."""
TABLE, LOOP_TABLE = 100, 164
NETWORKS = {
    4: ("192.0.2.", "192.168.1.", "10.79.0.", "10.77.0.", "10.77.1.", "172.17.0.", "169.254.77."),
    6: ("2001:db8::", "fd00::", "fd79::", "fd77::", "fd77:1::", "fd17::", "fd62:6770:6c62::"),
}
PRINT_SCRIPT = """
import sys, msgspec
from fsm.records import PoolSpec
from orchestrator.site.expose.host_routes import host_routes
from orchestrator.site.expose.host_script import script
print(script(host_routes(sys.argv[1], msgspec.json.decode(sys.argv[2], type=list[PoolSpec]), 1500)))
"""
"""This runs on 0.5.0 and 0.7.0, so it has their module names."""


def script_of_release(release, host, pools):
    with tempfile.TemporaryDirectory() as source:
        unpack(release, Path(source), "fsm", "birdctl", "dataplane", "orchestrator")
        command = [sys.executable, "-c", PRINT_SCRIPT, host, msgspec.json.encode(pools)]
        return subprocess.check_output(command, cwd=source, text=True)


def in_folder(text, folder):
    """Return a host's script with its files in `folder`. It starts neither a unit nor a loop."""
    text = text.replace("/run/systemd/system", "/nonexistent").replace("/etc/systemd/system/", "/etc/")
    return text.replace("/etc/", f"{folder}/").replace("nohup ", ": ")


def prefix(address):
    return str(ip_network(address))


class RoutedSite(ExitStack):
    def __init__(self, make_namespace, version, folder, monkeypatch, next_hop=""):
        super().__init__()
        self.version = version
        self.family = "ip" if version == 4 else "ip6"
        self._folder = folder
        self.internet, self.gateway, self.router, self.host, self.container, self.probe, *self.edges = (
            self._new(make_namespace) for _ in range(8)
        )
        self._wire(*NETWORKS[version])
        if next_hop:
            self.session = next_hop
            self.ip(self.gateway, f"address add {next_hop} dev eth0 {'nodad preferred_lft 0' * (version == 6)}")
        self.forwards = []
        self.mappings = []
        self.is_outbound = self.is_routed = False
        self.held = {self.session, self.outbound_session}
        self.avoided = set()
        self.now_s = 0
        self._two_way = dict.fromkeys(self.edges, ())
        self._mock_agent(monkeypatch)
        self.restart()

    def _new(self, make_namespace):
        with in_namespace(namespace := make_namespace()):
            for name, value in (("6/conf/default/accept_dad", 0), ("4/conf/all/rp_filter", 2)):
                with open(f"/proc/sys/net/ipv{name}", "w") as file:
                    print(value, file=file)
        return namespace

    def _wire(self, wan, lan, pool, tunnel0, tunnel1, guests, probe):
        self.public, self.second_server, self.extra, self.client, self.stranger = (f"{wan}{n}" for n in range(1, 6))
        self.neighbour, self.service, self.session, self.outbound_session = (f"{lan}{n}" for n in (1, 20, 240, 241))
        self.pool = f"{pool}1"
        self.outbound_pool = f"{pool}2"
        self.guest = f"{guests}2"
        bits = self.bits = 24 if self.version == 4 else 64

        def link(device, peer, name):
            return f"link add {device} up type veth peer name {name} netns {peer}"

        def up(device, *addresses):
            added = (f"address add {x}/{bits} dev {device} {'nodad' * (bits == 64)}" for x in addresses)
            return "\n".join([f"link set {device} up", *added])

        def switch(namespace, peers, *addresses):
            ports = (f"{link(f'v{n}', peer, 'eth0')}\nlink set v{n} master br0" for n, peer in enumerate(peers))
            self.ip(namespace, "link add br0 type bridge mcast_snooping 0", *ports, up("br0", *addresses))

        switch(self.internet, self.edges, self.client, self.stranger)
        switch(self.router, (self.gateway, self.host), self.neighbour)
        for n, (tunnel, own) in enumerate(((tunnel0, (self.public, self.extra)), (tunnel1, (self.second_server,)))):
            self.ip(self.edges[n], up("eth0", *own), link("bgplb-g0", self.gateway, f"bgplb-e{n}"))
            self.ip(self.edges[n], up("bgplb-g0", f"{tunnel}1"), f"route add {pool}0/{bits} via {tunnel}2")
            self.run(self.edges[n], self._filter(f"{self.family} saddr {lan}0/{bits} drop"))  # as WireGuard does
            self.ip(self.gateway, up(f"bgplb-e{n}", f"{tunnel}2"), f"route add default via {tunnel}1 table {TABLE + n}")
            # A route into a tunnel needs no next hop.
            mac = self.run(self.edges[n], "ip -brief link show bgplb-g0").split()[2]
            self.ip(self.gateway, f"neighbour add {self.client} lladdr {mac} dev bgplb-e{n}")
        for namespace, own, device, inner, net in (
            (self.gateway, (f"{lan}11", self.session, self.outbound_session), "bgplb-p0", self.probe, probe),
            (self.host, (self.service,), "guests", self.container, guests),
        ):
            self.ip(namespace, up("eth0", *own), link(device, inner, "eth0"), up(device, f"{net}1"))
            self.ip(namespace, f"route add default via {self.neighbour}")
            self.ip(inner, up("eth0", f"{net}2"), f"route add default via {net}1")
        for namespace in (*self.edges, self.gateway, self.host):
            self.run(namespace, f"sysctl -q net.ipv{self.version}.conf.all.forwarding=1")
        self.run(self.router, self._filter(f"meta pkttype host {self.family} daddr {wan}0/{bits} counter drop"))
        self.run(self.router, "sysctl -qe net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0")

    def _filter(self, rule):
        return f"nft 'table inet test {{ chain c {{ type filter hook prerouting priority -400; {rule}; }}; }}'"

    def _mock_agent(self, monkeypatch):
        tunnels = {f"bgplb-e{n}": SimpleNamespace(name=n, edge_index=n, gateway_ipv6="set") for n in (0, 1)}
        self.config = Mock(marks=Marks(), allowed_targets=(), tables=Mock(gateway_tables=[LOOP_TABLE]))
        self.config.wireguard.interface_prefix = "bgplb-"
        agent = self.agent = Mock(lan=Mock(address="192.168.1.11", own_addresses=tuple, device=lambda: "eth0"))
        agent.state = NodeState(TunnelConfig(tunnels=tuple(tunnels.values())))
        agent.persisted.save_async = lambda state: setattr(agent, "state", state)
        agent.tunnels = Mock(by_device=lambda: tunnels, avoided=lambda: self.avoided)
        agent.uplink = lambda: SimpleNamespace(table=TABLE, tunnels=list(tunnels))
        clock = Mock(now=lambda: self.now_s, sleep=lambda _: asyncio.sleep(0.05))
        agent.runtime = Mock(reconciler=AsyncMock(before_table=[]), clock=clock, problems=Mock(capture=nullcontext))
        monkeypatch.setattr(routed_ports, "_PROBE", replace(routed_ports._PROBE, name=self.probe))
        to_thread = asyncio.to_thread

        def on_gateway(function, *arguments, **options):
            with in_namespace(self.gateway):
                return function(*arguments, **options)

        monkeypatch.setattr(asyncio, "to_thread", lambda *x, **options: to_thread(on_gateway, *x, **options))
        self.enter_context(in_namespace(self.gateway))

    def restart(self):
        self.ports = RoutedPorts(self.config, self.agent, Mock(held=lambda: self.held), self._resolved)
        self._sources = OutboundSources(self.config, self.agent, self.ports.explains)
        self.guard = ReplyGuard(self.config, self.agent, lambda: (self._resolved(), self._local()), self.gateway)

    def _local(self):
        return [each for each in self._resolved() if each.to != self.service]

    def _resolved(self):
        return [replace(each, to=each.to or default_source(self.version)) for each in self.forwards]

    def run(self, namespace, commands):
        done = inside(namespace, "sh", "-ec", commands)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def ip(self, namespace, *commands):
        self.run(namespace, "\n".join([f"ip -{self.version} -batch - <<END", *commands, "END"]))

    def expose(self, port, last=0, to_port=0, *, protocol="udp", address="", allow=(), check=NO_CHECK):
        ports = protocol, port, last or port
        self.forwards.append(Forward(self.pool, *ports, self.service, to_port or port, masquerade=False, check=check))
        self.mappings.append(PortMapping(address, *ports, self.pool, tuple(map(prefix, allow))))

    def _listed(self):
        return (SourceNat(prefix(self.service), self.outbound_pool, on_lan=True),) if self.is_outbound else ()

    def install(self, *, outdated=False):
        """Run the host's script. An `outdated` one is that of 0.5.0, which routes only replies."""
        base = PoolSpec("pool", "", (self.pool,), "g")
        inbound = replace(base, forwards=tuple(self.forwards), session_addresses=(self.session,))
        outbound = replace(base, outbound=Outbound(self._listed()), session_addresses=(self.outbound_session,))
        pools = [inbound, outbound]
        current = script(host_routes(self.service, pools, 1500))
        text = script_of_release("0.5.0", self.service, pools) if outdated else current
        for saved in self._folder.glob("*.list"):  # no gateway names the ports here
            saved.unlink()
        output = self.run(self.host, "exec 2>&1\n" + in_folder(text, self._folder))
        assert "warning" not in output, output

    async def apply(self):
        """Do a reconcile pass on the gateway and the edges, ten seconds after the last."""
        self.now_s += 10
        await self._apply_gateway()
        for edge, public in zip(self.edges, (self.public, self.second_server), strict=True):
            source_nat = [SourceNat(prefix(self.outbound_pool), public)] * self.is_outbound
            two_way = public_ports(self.mappings, source_nat, {self.version: public})
            await Nft(edge).ensure(mapping_rules(self.mappings, "bgplb-", source_nat, [public], two_way=two_way))
            with in_namespace(edge):
                FlowPolicy(self.mappings, source_nat, [public]).enforce(FlowPolicy())
                sweep_edge(self._two_way[edge], two_way, [each.source for each in source_nat])
            self._two_way[edge] = two_way

    async def _apply_gateway(self):
        pools = {}
        if forwards := tuple(self.forwards):
            pools["in"] = NodePool((prefix(self.pool),), True, 1, session_addresses=(self.session,), forwards=forwards)
        elif self.is_routed:
            pools["in"] = NodePool((prefix(self.pool),), True, 1)
        if self.is_outbound:
            listed = {"outbound": self._listed(), "next_hops": (self.outbound_session,)}
            pools["out"] = NodePool((prefix(self.outbound_pool),), True, 1, **listed)
        self.agent.state = replace(self.agent.state, pools=pools)
        controllers = self.ports, self._sources, self.guard
        for each in controllers:
            await each.prepare()
        marks = self.config.marks
        guard = _loop_guard(self.config, self.agent.state, ())
        parts = [each.desired_state().kernel for each in controllers]
        by_mark = (
            Rule(f"ipv{self.version}", RulePriority.BY_MARK, TABLE + n, None, marks.value(n), marks.mask)
            for n in (0, 1)
        )
        nft = joined(
            GatewayRules(
                tuple(MarkedTunnel(f"bgplb-e{n}", marks.value(n)) for n in (0, 1)), marks.mask, 1380
            ).ruleset(),
            forward_rules(self._resolved(), self._local()),
            return_route_rules([each for each in forwards if not each.masquerade], (), "bgplb-p0"),
            *(each.nft for each in parts),
        )
        routes = guard.routes.union(*(each.routes for each in parts))
        tables = [LOOP_TABLE, *self.ports.desired_state().tables, *self.guard.desired_state().tables]
        desired = KernelState(routes=routes, rules=guard.rules.union(by_mark, *(x.rules for x in parts)), nft=nft)
        kernel = LinuxKernel.of(self.gateway)
        try:
            await converge(kernel, desired, tables)
            assert await converge(kernel, desired, tables) == ()
        finally:
            await kernel.close()
        for each in controllers:
            await each.after_apply()

    def socket(self, namespace, address="", port=0, kind=socket.SOCK_DGRAM):
        sock = self.enter_context(socket_in(namespace, socket.AF_INET if self.version == 4 else socket.AF_INET6, kind))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, port > 0)
        sock.bind((address, port))
        sock.settimeout(10)
        return sock

    def leaked(self):
        """Return how many packets for the internet have reached the home router."""
        return int(re.search(r"packets (\d+)", self.run(self.router, "nft list table inet test"))[1])


def source_of(sender, receiver, target=None, size=1):
    """Send a datagram, by default to the receiver's own address, and return the source with which it arrives."""
    sender.sendto(bytes(size), target or receiver.getsockname())
    return receiver.recvfrom(size)[1][:2]


def is_dropped(sender, receiver, target=None, size=1):
    receiver.settimeout(SILENCE_S)
    source = None
    with suppress(TimeoutError):
        source = source_of(sender, receiver, target, size)
    receiver.settimeout(10)
    return source is None
