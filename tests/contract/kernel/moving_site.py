"""An edge agent with the real kernel and WireGuard, three gateways that each run the service, and clients.

BIRD, the probes and the store are fakes. The test's thread is in the edge's namespace, as an agent's is.
"""

import asyncio
import socket
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from weakref import WeakSet

import pytest

from dataplane.kernel import LinuxKernel
from dataplane.netlink.netlink import Netlink
from dataplane.netlink.removals import RemovalMonitor
from dataplane.nft import owned
from dataplane.nft.open_flows import OpenFlows
from dataplane.nft.table import Nft
from dataplane.wireguard.keys import ensure_private_key, parking_key
from dataplane.wireguard.port import PeerUpdate
from dataplane.wireguard.userspace import UserspaceWireGuard
from fsm.pool.desired import tunnel_configs
from fsm.records import EdgePool, Identity, PoolSpec
from fsm.records.finishing import FormerOwner
from fsm.records.forwarding import PortMapping
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.edge.journal import EdgeJournal
from orchestrator.edge.lost_syns import LostSyns
from orchestrator.edge.port_mappings import PortMappings
from orchestrator.edge.resets import LostFlows
from orchestrator.edge.spread import ClientSpreader
from orchestrator.edge.state import EdgeState
from tests.support.agents.edge_world import EdgeWorld
from tests.support.agents.fakes import group
from tests.support.kernel.namespaces import as_own_namespace, need, shell, socket_in, unique
from tests.support.waiting import eventually

GATEWAYS = ("a", "b", "c")
PREFIXES = ("192.0.2.0/29", "2001:db8:2::/125")
SERVICES = ("192.0.2.1", "2001:db8:2::1")
PUBLIC = ("203.0.113.1", "2001:db8:113::1")
CLIENTS = [(f"203.0.113.{n}", f"2001:db8:113::{n}") for n in range(10, 22)]
PORT, OTHER_PORT = 80, 81
MAPPINGS = tuple(PortMapping("", kind, PORT, OTHER_PORT, to) for to in SERVICES for kind in ("tcp", "udp"))
ANSWER_S = 10


def _family(address):
    return socket.AF_INET6 if ":" in address else socket.AF_INET


class Flow:
    """A client's socket. The service answers each message with its gateway's name, padded to the same length."""

    def __init__(self, namespace, source, target, kind):
        self.socket = socket_in(namespace, _family(target[0]), kind)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.setblocking(False)
        self.socket.bind(source)
        self.target, self.answers = target, []

    async def connect(self):
        await asyncio.wait_for(asyncio.get_running_loop().sock_connect(self.socket, self.target), ANSWER_S)
        return self

    async def ask(self, size=1, timeout_s=ANSWER_S):
        """Return the gateway that answers, "reset" or "silent"."""
        loop = asyncio.get_running_loop()
        try:
            await loop.sock_sendall(self.socket, bytes(size))
            answer = (await asyncio.wait_for(loop.sock_recv(self.socket, 65536), timeout_s))[:1].decode()
        except TimeoutError:
            answer = "silent"
        except OSError:
            answer = "reset"
        self.answers.append(answer)
        return answer


async def ask(flows, **options):
    return await asyncio.gather(*(flow.ask(**options) for flow in flows))


class Service(asyncio.Protocol, asyncio.DatagramProtocol):
    def __init__(self, name):
        self.name = name.encode()

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.transport.write(self.name * len(data))

    def datagram_received(self, data, address):
        self.transport.sendto(self.name * len(data), address)


class MovingSite(EdgeWorld):
    """`mapped` puts the pool behind port mappings, which turn the edge's conntrack on."""

    def __init__(self, tmp_path, hosts, stack):
        super().__init__(tmp_path)
        self.hosts, self._stack, self.prefix = hosts, stack, unique("k")[:10]
        settings = self._settings("edge-1")
        settings["wireguard"]["interface_prefix"] = self.prefix
        self.config = EdgeAgentConfig.model_validate(settings)
        self.mapped, self.commands, self.flows, self._parking = False, {}, [], parking_key()
        self._edge_key = ensure_private_key(self.config.wireguard.private_key_file).public
        identities = {("edge", "edge-1"): Identity("edge", "edge-1", self._edge_key)}
        for name in GATEWAYS:
            identities["node", name] = Identity("node", name, ensure_private_key(tmp_path / name).public, "10.10.0.1")
        spec = replace(group(), gateways=GATEWAYS, slots={name: n for n, name in enumerate(GATEWAYS)})
        pools = [PoolSpec("web", "", PREFIXES, "group")]
        self.base = tunnel_configs(spec, pools, identities)["edge", "edge-1"]
        self.kernel = LinuxKernel.of()
        self.wireguard = UserspaceWireGuard(self.kernel.netlink, None)
        stack.push_async_callback(self.kernel.close)
        stack.push_async_callback(self.wireguard.close)
        stack.callback(lambda: [flow.socket.close() for flow in self.flows])

    def _load(self):
        self.journal = EdgeJournal(self.path / "edge.json")
        return self.journal.load(EdgeState(self._parking))

    def _run_agent(self, link, parts=()):
        self.auxiliary = PortMappings(self.config, self.agent), ClientSpreader(self.config, self.agent)
        self.auxiliary += (LostFlows(self.agent, self.prefix, lambda: self.mapped, OpenFlows()),)
        self.auxiliary += (LostSyns(self.agent, self.prefix, lambda: self.mapped),)
        return super()._run_agent(link, parts)

    @asynccontextmanager
    async def running(self, link=True):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(owned, "_registry", WeakSet())  # a new process knows no tables
            self.removals, self.kernel.nft = RemovalMonitor(self.prefix), Nft()
            async with super().running(link) as agent:
                await self.idle()
                yield agent

    def on(self, host, script):
        return shell(self.hosts[host], script)

    def _connect_underlay(self):
        for host in self.hosts:
            self.on(host, "sysctl -qw net.ipv6.conf.default.accept_dad=0")
        self.on("edge", "ip link add up0 up type bridge mcast_snooping 0")
        addresses = {"edge": [PUBLIC], "client": CLIENTS}
        addresses |= {name: [(f"203.0.113.{n}", f"2001:db8:113::{n}")] for n, name in enumerate(GATEWAYS, 101)}
        for host, pairs in addresses.items():
            if host != "edge":
                self.on("edge", f"ip link add {host}0 up master up0 type veth peer name up0 netns {self.hosts[host]}")
            # A gateway must reach the clients only through its tunnel.
            peer = f" peer {PUBLIC[0]}" if host in GATEWAYS else "/24"
            lines = [f"ip address add {ipv4}{peer} dev up0" for ipv4, _ in pairs]
            lines += [f"ip address add {ipv6}/64 dev up0 nodad" for _, ipv6 in pairs if host not in GATEWAYS]
            self.on(host, "\n".join(["ip link set up0 up", *lines]))
        self.on("client", "\n".join(f"ip route add default via {each}" for each in PUBLIC))
        self.on("edge", "\n".join(f"ip route add default via {each}" for each in CLIENTS[0]))

    async def _start_gateway(self, tunnel):
        name, device, loop = tunnel.name, unique("e"), asyncio.get_running_loop()
        netlink = Netlink(self.hosts[name])
        wireguard = UserspaceWireGuard(netlink, self.hosts[name])
        self._stack.push_async_callback(netlink.close)
        self._stack.push_async_callback(wireguard.close)
        await wireguard.ensure_device(device, self.path / name, None, self.base.mtu, "bgplb:edge-1")
        everything, endpoint = frozenset({"0.0.0.0/0", "::/0"}), f"{PUBLIC[0]}:{tunnel.port}"
        await wireguard.update(device, [PeerUpdate(self._edge_key, everything, endpoint=endpoint, keepalive_s=1)])
        lines = [f"ip address add {SERVICES[0]} dev lo", f"ip address add {SERVICES[1]} dev lo nodad"]
        self.on(name, "\n".join([*lines, *(f"ip -{v} route add default dev {device}" for v in (4, 6))]))
        for end in ((address, port) for address in SERVICES for port in (PORT, OTHER_PORT)):
            stream, datagrams = (socket_in(self.hosts[name], _family(end[0]), kind) for kind in KINDS)
            stream.bind(end)
            datagrams.bind(end)
            self._stack.callback((await loop.create_server(lambda: Service(name), sock=stream, backlog=1024)).close)
            self._stack.callback((await loop.create_datagram_endpoint(lambda: Service(name), sock=datagrams))[0].close)

    async def start(self, *, mapped=False, owners=("a",)):
        """Give the running agent its tunnels, and a pool with a shard for each of `owners`."""
        self.mapped = mapped
        self._connect_underlay()
        own = EdgePool(PREFIXES, owners[0], 1, port_mappings=MAPPINGS if mapped else (), spread=len(owners))
        shards = {f"web.{n}": EdgePool((), owner, 1, shard=n) for n, owner in enumerate(owners) if n}
        self.commands = {"web": own, **shards}
        self.deliver(*self.commands.items(), base=self.base)
        for pool, command in self.commands.items():
            await self.confirmed(command, pool)
        for tunnel in self.base.tunnels:
            await self._start_gateway(tunnel)
            self.session(tunnel.name, up=True)
        async with asyncio.timeout(30):
            while not all([(await self._peer(tunnel)).last_handshake_s for tunnel in self.base.tunnels]):
                await asyncio.sleep(0.05)
        await self.settled()

    async def _peer(self, tunnel):
        return (await self.wireguard.read(tunnel.edge_device(self.prefix))).peers[tunnel.public_key]

    async def may_send(self):
        """The gateways that have the pool in their AllowedIPs."""
        return {each.name for each in self.base.tunnels if set(PREFIXES) & (await self._peer(each)).allowed_ips}

    async def settled(self):
        """Wait until the fence is closed, and the kernel has all that the agent wants."""
        keeper = self.agent.keeper
        await eventually(lambda: not (keeper._unfenced or keeper._learning or self.agent.moves.draining), "the linger")
        self.agent.runtime.wake.set()
        await self.idle()

    async def command(self, pool="web", **changes):
        self.commands[pool] = replace(self.commands[pool], **changes)
        self.deliver((pool, self.commands[pool]))
        await eventually(lambda: self.report(pool).revision == self.revision, "the command's report")
        await self.confirmed(self.commands[pool], pool)

    async def move(self, to, pool="web", limit_s=600, **changes):
        """Make a planned move as the leader does."""
        old = self.commands[pool]
        former = (*(each for each in old.former if each.gateway != to), FormerOwner(old.owner, old.epoch + 1, limit_s))
        await self.command(pool, owner=to, epoch=old.epoch + 1, planned=True, **{"former": former, **changes})

    def remaining(self, pool="web"):
        return {each.gateway: each.connections for each in self.report(pool).remaining}

    async def counts(self, expected, pool="web"):
        with suppress(AssertionError):
            await eventually(lambda: self.remaining(pool) == expected, "the counts", 15)
        assert self.remaining(pool) == expected, (self.remaining(pool), self.logged)

    def flow(self, kind=socket.SOCK_STREAM, version=4, port=PORT, client=0, source_port=0):
        index = int(version == 6)
        target = (PUBLIC if self.mapped else SERVICES)[index], port
        self.flows.append(Flow(self.hosts["client"], (CLIENTS[client][index], source_port), target, kind))
        return self.flows[-1]

    async def open(self, kinds=(socket.SOCK_STREAM,), clients=1, port=PORT):
        """Open a flow of each kind and IP version from each client, and use it once."""
        flows = [self.flow(kind, v, port, client) for kind in kinds for v in (4, 6) for client in range(clients)]
        await ask([await flow.connect() for flow in flows])
        return flows

    def resets_sent(self):
        """The number of TCP resets from all gateways, which answer so a packet of a connection that they lack."""
        tables = [[x.split() for x in self.on(name, "grep ^Tcp: /proc/net/snmp").splitlines()] for name in GATEWAYS]
        return sum(int(values[names.index("OutRsts")]) for names, values in tables)

    def leftovers(self):
        """The edge's rules and routes for former owners."""
        listing = self.on("edge", "nft list ruleset; for v in 4 6; do ip -$v rule; ip -$v route show table all; done")
        return [line for line in listing.splitlines() if "kept" in line or " 100772" in line]


KINDS = socket.SOCK_STREAM, socket.SOCK_DGRAM


@pytest.fixture
def hosts(make_namespace):
    need("wireguard-go", "nft", "ip")
    made = {name: make_namespace() for name in ("edge", "client", *GATEWAYS)}
    with as_own_namespace(made["edge"]):
        yield made


@pytest.fixture
async def site(hosts, tmp_path):
    async with AsyncExitStack() as stack:
        yield MovingSite(tmp_path, hosts, stack)
