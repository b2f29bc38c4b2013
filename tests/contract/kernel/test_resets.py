"""Lost connections are reset at both ends, and surviving ones are not: real TCP, through a NAT router and an edge.

client - router - edge = gateways a and b = LAN with the backend
"""

import asyncio
import select
import socket
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dataplane import resets
from dataplane.conntrack import query, wire
from dataplane.host.namespace import in_namespace
from dataplane.host.sockets import PortReservations
from dataplane.nft import open_flows
from dataplane.nft.forwarding import forward_rules, mapping_rules
from dataplane.nft.lost import forward_resets, service_resets
from dataplane.nft.rules import GatewayRules, MarkedTunnel, joined
from dataplane.nft.table import Nft
from dataplane.segments import ACK, SYN, SegmentSender, reverse
from fsm.records import NodePool
from fsm.records.forwarding import Forward, PortMapping
from orchestrator.edge.reset_guard import ResetGuard
from orchestrator.gateway.forwards import reset_guard_rules
from orchestrator.gateway.resets import dead_end_test
from tests.contract.kernel.reset_guard import install
from tests.support.kernel.namespaces import need, shell, socket_in

pytestmark = [pytest.mark.slow, pytest.mark.root]
FORMS = {4: "10.{}.0.{}", 6: "fd00:{}::{}"}
PORT, NAT_PORTS, TUNNEL = 9000, range(1024, 32768), "bgplb-e0"
MASK, EDGE_MARK, USUAL_MARK = 0xFF00_0000, 0x0100_0000, 0xFE00_0000
CLOCK = SimpleNamespace(now=time.monotonic, sleep=asyncio.sleep)
WAIT_S = 10


class Site(ExitStack):
    """The pool begins on gateway a. Both routers drop what conntrack finds invalid, as a firewall does."""

    def __init__(self, make_namespace, version):
        super().__init__()
        need("nft")
        self.version, self.family = version, socket.AF_INET if version == 4 else socket.AF_INET6
        self.at, self.ip = FORMS[version].format, "ip" if version == 4 else "ip6"
        self.client, self.router, self.edge, self.a, self.b, self.backend = hosts = [make_namespace() for _ in range(6)]
        self.pool, self.public, self.server = self.at(9, 1), self.at(2, 1), self.at(5, 20)
        self.lan = {self.a: self.at(5, 1), self.b: self.at(5, 2)}
        # A cable's upper end comes first, because it creates the other.
        self._commands = {x: [] for x in (self.edge, self.router, self.client, self.backend, self.a, self.b)}
        self._wire()
        for host in hosts:
            settings = "net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv6.conf.default.accept_dad=0"
            shell(host, f"sysctl -qw {settings} net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0")
        for host, commands in self._commands.items():
            shell(host, f"ip -{version} -batch - <<EOF\n" + "\n".join(commands) + "\nEOF")
        self.firewall(self.router, "prerouting priority -199", "ct state invalid drop")
        self.firewall(self.router, "postrouting priority 100", "oifname up0 masquerade", "nat")

    def _wire(self):
        at, bits, nodad = self.at, 24 if self.version == 4 else 64, "nodad" * (self.version == 6)

        def plug(host, device, address):
            self._commands[host] += [f"address add {address}/{bits} dev {device} {nodad}", f"link set {device} up"]

        def cable(net, upper, down, lower, up):
            self._commands[upper].insert(0, f"link add {down} type veth peer name {up} netns {lower}")
            plug(upper, down, at(net, 1))
            plug(lower, up, at(net, 2))
            self._commands[lower].append(f"route add default via {at(net, 1)}")

        cable(2, self.edge, "up0", self.router, "up0")
        cable(1, self.router, "lan0", self.client, "eth0")
        self._commands[self.backend].append("link add lan0 type bridge")
        plug(self.backend, "lan0", self.server)
        for number, (gateway, address) in enumerate(self.lan.items()):
            cable(3 + number, self.edge, f"bgplb-g{number}", gateway, TUNNEL)
            self._commands[self.backend] += [
                f"link add port{number} type veth peer name lan0 netns {gateway}",
                f"link set port{number} master lan0 up",
            ]
            plug(gateway, "lan0", address)
        self._commands[self.edge].append(f"route add {self.pool} via {at(3, 2)}")
        self._commands[self.backend].append(f"route add default via {at(5, 1)}")

    def firewall(self, host, hook, rule, kind="filter"):
        chain = f"chain {kind}_{hook.split()[0]} {{ type {kind} hook {hook}; {rule}; }}"
        shell(host, f"nft 'table inet other {{ {chain}; }}'")

    async def map_port(self):
        mappings = [PortMapping(self.public, "tcp", PORT, PORT, self.pool)]
        with closing(ResetGuard(PortReservations())) as guard, in_namespace(self.edge):
            rules = guard.rules(mappings, [self.public])
        await install(self.edge, rules)
        await Nft(self.edge).ensure(mapping_rules(mappings, "bgplb-"))
        self.firewall(self.edge, "forward priority 0", "ct state invalid drop")

    async def forward(self, *, masquerade=True, to=None, more=lambda gateway: None):
        """Let both gateways forward the port, to the backend or to the address that `to` has for each."""
        for gateway in self.lan:
            forward = Forward(self.pool, "tcp", PORT, PORT, to[gateway] if to else self.server, PORT, masquerade)
            marking = GatewayRules((MarkedTunnel(TUNNEL, EDGE_MARK),), MASK, 1280).ruleset()
            rules = forward_rules([forward], [forward] if to else [], {} if to else {forward: NAT_PORTS})
            await install(gateway, reset_guard_rules([] if to else [(forward, ())], NAT_PORTS, lan_address=""))
            await Nft(gateway).ensure(joined(marking, rules, more(gateway)))
        self.node_pool = NodePool((self.pool,), True, 1, forwards=(replace(forward, to="") if to else forward,))

    def connect(self, address, host=None, count=1, source_port=0):
        """Return the client's and the server's socket of each new connection, which has carried data."""
        with in_namespace(host or self.backend):
            listener = socket.create_server(("", PORT), family=self.family)
        pairs = []
        with listener:
            for _ in range(count):
                client = self.enter_context(socket_in(self.client, self.family, socket.SOCK_STREAM))
                client.settimeout(WAIT_S)
                client.bind(("", source_port))
                client.connect((address, PORT))
                pairs.append((client, self.enter_context(listener.accept()[0])))
                assert works(*pairs[-1])
        return pairs

    def fail_over(self):
        shell(self.edge, f"ip route replace {self.pool} via {self.at(4, 2)}")
        shell(self.backend, f"ip route replace default via {self.lan[self.b]}")

    def flows(self):
        return list(filter(resets.is_open, query.entries(wire.CONFIRMED, wire.CONFIRMED, self.edge)))

    async def prompt(self, flows=None, prompts=1):
        queue = resets.ClientPrompts(CLOCK, list)
        queue.add(list(map(resets.public_ends, self.flows() if flows is None else flows)), prompts=prompts)
        with in_namespace(self.edge):
            await queue.send()

    async def tell_former_owner(self, flows, on_start=lambda queue: None):
        """Return the number of backends that it resets. `on_start` is called after the first batch of prompts."""
        shell(self.edge, "nft 'table inet fence { chain c { type filter hook prerouting priority -400; }; }'")
        shell(self.edge, "nft add rule inet fence c iifname bgplb-g0 meta l4proto tcp drop")
        ends_here = dead_end_test([self.node_pool], [self.lan[self.a]], is_cluster_node=False)
        queue = resets.BackendResets(CLOCK, TUNNEL, ends_here)
        for request in resets.encode_requests(list(map(resets.translated_ends, flows))):
            queue.add(resets.decode_request(request))
        asyncio.get_running_loop().call_soon(on_start, queue)
        with in_namespace(self.a):
            return await queue.send(USUAL_MARK)


def works(client, server):
    server.settimeout(WAIT_S)
    client.sendall(b"?")
    asked = server.recv(9)
    server.sendall(b"!")
    return (asked, client.recv(9)) == (b"?", b"!")


def is_reset(sock, wait_s=WAIT_S):
    poll = select.poll()
    poll.register(sock, select.POLLERR)
    return bool(poll.poll(1000 * wait_s))


@pytest.fixture(params=[4, 6], ids=["ipv4", "ipv6"])
def site(request, make_namespace):
    with Site(make_namespace, request.param) as made:
        yield made


async def test_one_prompt_resets_a_silent_client_and_the_former_owner_resets_its_backend(site):
    await site.map_port()
    await site.forward()
    # The reset guard of the gateway covers the second kind of port.
    pairs = site.connect(site.public, count=120) + site.connect(site.public, source_port=20000)
    flows = site.flows()
    site.fail_over()
    assert not is_reset(pairs[0][0], 0.05)
    await site.prompt()
    assert all(is_reset(client) for client, _ in pairs)
    with in_namespace(site.edge):
        assert not resets.still_open([resets.public_ends(flow) for flow in flows[: resets.BATCH]], list)
    assert not is_reset(pairs[0][1], 0)
    assert await site.tell_former_owner(flows) == len(pairs)
    assert all(is_reset(server) for _, server in pairs)


async def test_a_former_owner_resets_no_backend_once_its_queue_is_cleared(site):
    await site.map_port()
    await site.forward()
    pairs = site.connect(site.public, count=3 * resets.BATCH)
    flows = site.flows()
    site.fail_over()
    assert await site.tell_former_owner(flows, on_start=resets.BackendResets.clear) == 0
    assert not any(is_reset(server, 0) for _, server in pairs)


async def test_a_linux_router_passes_a_syn_ack_but_no_ack_outside_the_window(site):
    """A router with Linux 6.1 or later passes an ACK whose numbers both happen to lie behind the window."""
    await site.map_port()
    await site.forward()
    pairs = site.connect(site.public, count=40)
    site.fail_over()
    with in_namespace(site.edge), SegmentSender() as sender:
        for flow in site.flows():
            sender.send(reverse(resets.public_ends(flow)), ACK)
        lost = [client for client, _ in pairs if not is_reset(client, 0.002)]
        assert lost
        for flow in site.flows():
            sender.send(reverse(resets.public_ends(flow)), SYN | ACK)
    assert all(map(is_reset, lost))


async def test_a_service_on_the_gateway_and_its_client_are_reset(site):
    await site.map_port()
    await site.forward(to=site.lan)
    ((client, server),), flows = site.connect(site.public, site.a), site.flows()
    site.fail_over()
    await site.prompt()
    assert is_reset(client)
    assert await site.tell_former_owner(flows) == 1
    assert is_reset(server)


async def test_a_connection_that_the_new_owner_continues_outlives_every_prompt(site, monkeypatch):
    monkeypatch.setattr(resets, "CLIENT_PROMPTS", [(0, flags) for _, flags in resets.CLIENT_PROMPTS])
    shell(site.client, "sysctl -qw net.ipv4.tcp_invalid_ratelimit=0")
    await site.map_port()
    await site.forward(masquerade=False)
    pairs, flows = site.connect(site.public, count=20), site.flows()
    site.fail_over()
    await site.prompt(prompts=4)
    assert await site.tell_former_owner(flows) == 0
    assert all(works(*pair) for pair in pairs)


async def test_a_client_that_missed_a_prompt_gets_another(site):
    await site.map_port()
    await site.forward()
    ((client, _),) = site.connect(site.public)
    site.fail_over()
    site.firewall(site.client, "input priority 0", "meta l4proto tcp numgen inc mod 1000 0 drop")
    await site.prompt(prompts=2)
    assert is_reset(client)


@pytest.mark.parametrize("is_translated", [True, False])
async def test_an_edge_without_conntrack_lists_its_open_connections(site, is_translated):
    table = open_flows.OpenFlows(site.edge)
    await table.ensure(open_flows.script("bgplb-"))
    if is_translated:
        await site.forward()
    else:
        shell(site.backend, f"ip address add {site.pool} dev lo")
        for gateway in site.lan:
            shell(gateway, f"ip route add {site.pool} via {site.server}")
    (client, server), (closed, closing_server), (aborted, _) = site.connect(site.pool, count=3)
    closing_server.close()
    assert closed.recv(9) == b""
    aborted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1" + bytes(7))
    aborted.close()
    await open_flows.OpenFlows(site.edge).ensure(open_flows.script("bgplb-"))  # as after a restart of the agent
    assert [int.from_bytes(flow.source_port) for flow in table.read()] == [client.getsockname()[1]]
    assert not site.flows()
    site.fail_over()
    flows = list(table.read())
    await site.prompt(flows)
    assert is_reset(client) if is_translated else works(client, server)
    ends = [resets.public_ends(flow) for flow in flows]
    with in_namespace(site.edge):
        assert resets.still_open(ends, table.still_listed) == ([] if is_translated else ends)


async def test_the_new_owner_resets_a_client_whose_pod_is_dead(site):
    """The rules are those of kube-proxy, which still has the endpoint."""
    await site.map_port()
    for gateway in site.lan:
        marking = GatewayRules((MarkedTunnel(TUNNEL, EDGE_MARK),), MASK, 1280).ruleset()
        await Nft(gateway).ensure(joined(marking, service_resets([site.pool])))
        translation = f"{site.ip} daddr {site.pool} meta mark set mark | 0x4000 dnat {site.ip} to {site.server}"
        site.firewall(gateway, "prerouting priority -100", translation, "nat")
        site.firewall(gateway, "postrouting priority 100", "mark & 0x4000 != 0 masquerade fully-random", "nat")
        site.firewall(gateway, "forward priority 0", "ct state invalid drop")
    ((client, _),) = site.connect(site.public)
    site.fail_over()
    shell(site.backend, "ip link set lan0 down")
    await site.prompt()
    assert is_reset(client)


@pytest.fixture
async def hidden(site, make_namespace):
    """A connection to a backend that does not see its client. Each gateway has a probe responder."""
    bits, nodad, inside = 24 if site.version == 4 else 64, "nodad" * (site.version == 6), site.at(7, 2)
    for gateway in site.lan:
        responder = make_namespace()
        shell(gateway, f"ip link add bgplb-p0 up type veth peer name p0 netns {responder}")
        shell(gateway, f"ip address add {site.at(7, 1)}/{bits} dev bgplb-p0 {nodad}")
        shell(responder, f"sysctl -qw net.ipv6.conf.p0.accept_dad=0; ip address add {inside}/{bits} dev p0 {nodad}")
        shell(responder, f"ip link set p0 up; ip route add default via {site.at(7, 1)}")
    forward = Forward(site.pool, "tcp", PORT, PORT, site.server, PORT, True)
    await site.map_port()
    await site.forward(
        more=lambda gateway: forward_resets({forward: NAT_PORTS}, [site.lan[gateway]], {site.version: inside}, TUNNEL)
    )
    return site.connect(site.public)[0]


async def test_the_new_owner_resets_a_client_whose_backend_has_a_silent_firewall(site, hidden):
    site.firewall(site.backend, "output priority 0", "tcp flags rst drop")
    site.fail_over()
    await site.prompt()
    assert is_reset(hidden[0])


async def test_a_gateway_that_has_rebooted_resets_a_backend_that_still_sends(site, hidden):
    query.delete(list(query.entries(wire.CONFIRMED, wire.CONFIRMED, site.a)), site.a)
    hidden[1].send(b"x")
    assert is_reset(hidden[1])


@pytest.mark.quick
@pytest.mark.parametrize("body", [b"", b"\0", b"\x0c" + bytes(11), b"\x0d" + bytes(13), b"\x24" + bytes(48)])
def test_a_malformed_request_names_no_connection(body):
    assert resets.decode_request(resets.MAGIC + body) == []
