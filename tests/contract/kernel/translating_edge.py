"""An edge that translates its ports, for testing that packet by packet."""

import socket
from contextlib import ExitStack
from ipaddress import ip_network

import pytest

from dataplane.conntrack import query, wire
from dataplane.conntrack.edge_flows import FlowPolicy
from dataplane.host.namespace import in_namespace
from dataplane.nft.forwarding import mapping_rules
from dataplane.nft.table import Nft
from fsm.records.forwarding import PortMapping
from fsm.records.outbound import SourceNat
from tests.support.kernel.namespaces import need, shell, socket_in

TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
SILENCE_S = 0.05
"""Over veth pairs a packet arrives within the call that sends it."""


def host(address):
    return str(ip_network(address))


class TranslatingEdge(ExitStack):
    def __init__(self, make_namespace, version):
        super().__init__()
        self.version, self.policy = version, FlowPolicy()
        self.internet, self.edge, self.gateway = make_namespace(), make_namespace(), make_namespace()
        uplink, tunnel, pool = (
            ("192.0.2.", "10.77.0.", "10.79.0.") if version == 4 else ("2001:db8::", "fd77::", "fd79::")
        )
        self.public, self.second, self.friend, self.stranger = (f"{uplink}{n}" for n in (1, 2, 10, 20))
        self.pool, self.other_pool, self.own = f"{pool}1", f"{pool}2", {self.public, self.second, f"{tunnel}1"}
        bits, pools = (24, f"{pool}0/24") if version == 4 else (64, f"{pool}/64")
        nodad = "nodad" if version == 6 else ""
        for namespace in (self.internet, self.edge, self.gateway):
            shell(namespace, "sysctl -q net.ipv6.conf.default.accept_dad=0")
        shell(
            self.edge,
            f"""sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
            ip link add eth0 up type veth peer name eth0 netns {self.internet}
            ip link add bgplb-g0 up type veth peer name eth0 netns {self.gateway}
            ip addr add {self.public}/{bits} dev eth0 {nodad}; ip addr add {self.second}/{bits} dev eth0 {nodad}
            ip addr add {tunnel}1/{bits} dev bgplb-g0 {nodad}; ip route add {pools} via {tunnel}2
            nft 'table inet other {{ chain c {{ type filter hook input priority 0; ct state invalid counter; }}; }}'""",
        )
        for namespace, addresses, via in (
            (self.internet, (f"{self.friend}/{bits}", f"{self.stranger}/{bits}"), self.public),
            (self.gateway, (f"{tunnel}2/{bits}", self.pool, self.other_pool), f"{tunnel}1"),
        ):
            added = "; ".join(f"ip addr add {each} dev eth0 {nodad}" for each in addresses)
            shell(namespace, f"ip link set eth0 up; {added}; ip route add default via {via}")
        self.listen(self.gateway, self.pool, 9)
        self.socket(self.internet, self.friend, timeout_s=5).connect((self.pool, 9))  # resolves the neighbours

    def mapping(self, kind, port, *sources, address="", to=""):
        protocol = "tcp" if kind == TCP else "udp"
        return PortMapping(address, protocol, port, port, to or self.pool, tuple(map(host, sources)))

    async def apply(self, *mappings, snat=None, restarted=False):
        """Install the rules as the agent does. `snat` is the first pool's public address."""
        source_nat = [] if snat is None else [SourceNat(host(self.pool), snat)]
        await Nft(self.edge).ensure(mapping_rules(mappings, "bgplb-", source_nat, self.own))
        before, self.policy = FlowPolicy() if restarted else self.policy, FlowPolicy(mappings, source_nat, self.own)
        with in_namespace(self.edge):
            self.policy.enforce(before)

    def socket(self, namespace, address, port=0, kind=TCP, timeout_s=SILENCE_S):
        sock = self.enter_context(socket_in(namespace, socket.AF_INET if self.version == 4 else socket.AF_INET6, kind))
        sock.settimeout(timeout_s)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((address, port))
        return sock

    def listen(self, namespace, address, port, kind=TCP):
        server = self.socket(namespace, address, port, kind)
        if kind == TCP:
            server.listen()
        return server

    def open(self, namespace, source, target, server, port=0):
        """Return (client's end, server's end) of a new flow, or None if nothing comes back, not even a refusal."""
        near = self.socket(namespace, source, port, server.type)
        try:
            near.connect((target, server.getsockname()[1]))
            if server.type == TCP:
                far = self.enter_context(server.accept()[0])
                far.settimeout(SILENCE_S)
                return near, far
            near.send(b"hello")
            peer = server.recvfrom(9)[1]
        except TimeoutError:
            assert not near.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            return None
        far = self.socket(self.namespace_of(server), *server.getsockname()[:2], UDP)
        far.connect(peer)
        assert passes(far, near)
        return near, far

    def namespace_of(self, server):
        address = server.getsockname()[0]
        return self.edge if address in self.own else self.gateway if "79" in address else self.internet

    def flows(self):
        return list(query.entries(wire.CONFIRMED, wire.CONFIRMED, self.edge))


def passes(sender, receiver):
    sender.send(b"x")
    try:
        return bool(receiver.recv(9))
    except TimeoutError:
        return False


def seen_as(flow):
    return flow[1].getpeername()[:2]


@pytest.fixture(params=[4, 6], ids=["ipv4", "ipv6"])
def site(request, make_namespace):
    need("ip", "nft")
    with TranslatingEdge(make_namespace, request.param) as made:
        yield made
