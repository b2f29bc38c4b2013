"""In-memory fakes of an agent's dependencies, with one ordered log of all calls and fault injection."""

import asyncio
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from hashlib import sha256
from pathlib import Path
from typing import Any

from birdctl.apply import Applied, PoolExport
from birdctl.commands import BfdSession
from birdctl.errors import BirdError
from birdctl.render import Announcements
from dataplane.diff import Op
from dataplane.kernel import LinuxKernel
from dataplane.model import TABLE_MAIN, Address, KernelState, Nexthop, Route
from dataplane.netlink.removals import Removal
from dataplane.nft.foreign import ForeignRule, MarkUsage
from dataplane.wireguard.keys import ensure_private_key
from dataplane.wireguard.port import PeerUpdate
from fsm.pool.desired import tunnel_configs
from fsm.records import EdgeGatewaySpec, EdgePool, EdgeSpec, Identity, PoolSpec, TunnelConfig
from orchestrator.store.port import Change
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import encode
from tests.support.kernel.fakes import FakeKernel, FakeWireGuard
from tests.support.waiting import eventually as eventually  # where compat/rolled_back.py finds it in 0.4.0 too

KEYS = Keys()
WEB, MAIL = ("192.0.2.0/26",), ("192.0.2.64/26",)
PARKING = "parking"
Event = tuple[str, Any]


EDGES = (EdgeSpec("edge-1", "203.0.113.1", 64512), EdgeSpec("edge-2", "203.0.113.17", 64514))
ASKING = ContextVar("the gateway whose check is running")


def group(edges: tuple[EdgeSpec, ...] = EDGES[:1], **fields: Any) -> EdgeGatewaySpec:
    """An EdgeGateway with two gateways and the given edges, by default one."""
    return EdgeGatewaySpec(
        "group",
        edges,
        ("gw-a", "gw-b"),
        64513,
        slots={"gw-a": 0, "gw-b": 1},
        edge_numbers={edge.name: number for number, edge in enumerate(EDGES)},
        drain_linger_ms=30,
        **fields,
    )


def key_of(name: str) -> str:
    """The public key of an agent."""
    return b64encode(sha256(name.encode()).digest()).decode()


def make_tunnel_config(role: str, name: str, *pools: tuple[str, ...], **fields: Any) -> TunnelConfig:
    """The tunnel configuration of an agent in that group."""
    identities = {("edge", edge.name): Identity("edge", edge.name, key_of(edge.name)) for edge in EDGES}
    identities |= {("node", n): Identity("node", n, key_of(n), f"10.10.0.{i}") for i, n in enumerate(("gw-a", "gw-b"))}
    specs = [PoolSpec(f"pool-{n}", "192.0.2.0/24", prefixes, "group") for n, prefixes in enumerate(pools)]
    return tunnel_configs(group(**fields), specs, identities)[role, name]


class RealClock:
    """The event loop's time."""

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


class FakeNexthops:
    """Nexthop objects over a `FakeKernel`'s routes."""

    def __init__(self, kernel, done):
        self._kernel, self._done, self._objects = kernel, done, {}

    def read(self):
        return list(self._objects.values())

    def add(self, family, device):
        made = Nexthop(max(self._objects, default=0) + 1, family, device)
        self._objects[made.id] = made
        return made

    def replace(self, nexthop):
        self._objects[nexthop.id] = nexthop
        self._done.append(("nexthop", nexthop))
        routes = self._kernel.state.routes
        self._set(replace(r, device=nexthop.device) if r.nexthop == nexthop.id else r for r in routes)

    def delete(self, nexthop):
        del self._objects[nexthop.id]
        self._set(r for r in self._kernel.state.routes if r.nexthop != nexthop.id)

    def _set(self, routes):
        self._kernel.state = replace(self._kernel.state, routes=frozenset(routes))


class FakeLinux:
    """The `LinuxKernel` interface on top of a `FakeKernel`. Every change is logged in `done`."""

    def __init__(self, done: list[Event]) -> None:
        self.done = done
        names = [
            f"net.ipv4.conf.{d}.rp_filter" for d in ("bgplb-g0", "bgplb-g1", "bgplb-e0", "bgplb-e1", "bgplb-p0", "all")
        ]
        self.kernel = FakeKernel(KernelState(sysctls={"net.ipv4.ip_forward": "0", **dict.fromkeys(names, "0")}))
        self.netlink, self.nft, self.sysctls = self, self, self
        self.nexthops = FakeNexthops(self.kernel, done)
        self.before_write: Callable[[], Awaitable[None]] | None = None
        """A test hook that is called before each route change."""
        self.ruleset: str | None = None
        self.failing: Exception | None = None
        self.lifetimes: dict[Address, int | None] = {}
        self.renewals = 0

    @property
    def state(self) -> KernelState:
        return self.kernel.state

    def add(self, **fields: Iterable[Any]) -> None:
        """Add kernel objects as another program would."""
        merged = {name: getattr(self.state, name) | frozenset(values) for name, values in fields.items()}
        self.kernel.state = replace(self.state, **merged)

    def routes_to(self, prefix: str) -> list[str | None]:
        return [r.device for r in self.state.routes if r.prefix == prefix and r.table == TABLE_MAIN]

    # Kernel, netlink

    async def apply(self, ops: Iterable[Op]) -> None:
        for op in ops:
            await self._before_change()
            self.done.append(("kernel", op))
            await self.kernel.apply([op])

    async def route(self, prefix: str, table: int) -> Route | None:
        await asyncio.sleep(0)
        return next((r for r in self.state.routes if r.prefix == prefix and r.table == table and r.ours), None)

    async def routes(self, table: int, protocol: int = 0) -> frozenset[Route]:
        await asyncio.sleep(0)
        return frozenset(r for r in self.state.routes if r.table == table and protocol in (0, r.protocol))

    async def restore(self, desired: KernelState, tables: Iterable[int]) -> bool:
        return await LinuxKernel.restore(self, desired, tables)  # type: ignore[arg-type]

    async def change_routes(self, ops: Iterable[Op]) -> None:
        await self.apply(ops)

    async def add_local_route(self, address: Address) -> None:
        """The route is not modelled, because it expires by itself."""

    async def lease_address(self, address: Address, seconds: int | None) -> bool:
        """Record the address's lifetime. Addresses never expire in this fake."""
        await asyncio.sleep(0)
        if not any(link.name == address.device for link in self.state.links):
            return False
        self.lifetimes[address] = seconds
        self.renewals += 1
        self.add(addresses=[address])
        return True

    async def _before_change(self) -> None:
        if self.failing is not None:
            raise self.failing
        hook, self.before_write = self.before_write, None
        if hook is not None:
            await hook()

    async def close(self) -> None:
        pass

    # nft

    async def ensure(self, ruleset: str | None) -> bool:
        changed, self.ruleset = ruleset != self.ruleset, ruleset
        if changed:
            self.done.append(("nft", ruleset))
        return changed


class Netlink(FakeLinux):
    """A fake netlink reader. Sysctls and nftables have separate fakes."""

    async def read(self, tables: Iterable[int]) -> KernelState:
        await asyncio.sleep(0)
        return replace(await self.kernel.read(tables), sysctls={})


class FakeNft:
    """A fake of bgplb's nftables table and of the foreign rules that conflict with it."""

    def __init__(self, linux: FakeLinux) -> None:
        self._linux = linux
        self.foreign: list[ForeignRule] = []
        self.failing: Exception | None = None
        self.asked: list[MarkUsage] = []

    async def conflicts(self, ours: MarkUsage) -> tuple[ForeignRule, ...]:
        self.asked.append(ours)
        if self.failing is not None:
            raise self.failing
        return tuple(self.foreign)

    async def ensure(self, ruleset: str | None) -> bool:
        return await self._linux.ensure(ruleset)

    async def read(self) -> str | None:
        return self._linux.ruleset


class FakeSysctls:
    """An in-memory map of sysctl names to values."""

    def __init__(self, linux: FakeLinux) -> None:
        self._linux = linux

    def save_originals(self, wanted: dict[str, str]) -> None:
        """Nothing is to be restored here."""

    def release(self, name: str) -> None:
        """No original was saved."""

    def read(self, names: Iterable[str]) -> dict[str, str]:
        return {name: self._linux.state.sysctls[name] for name in names if name in self._linux.state.sysctls}


def linux(done: list[Event]) -> Netlink:
    """A fake kernel with separate components."""
    made = Netlink(done)
    made.nft, made.sysctls = FakeNft(made), FakeSysctls(made)  # type: ignore[assignment]
    return made


class FakeRemovals:
    """A removal monitor whose events the test triggers."""

    def __init__(self) -> None:
        self.notify: Callable[[Removal], None] = lambda removal: None

    def start(self, on_removal: Callable[[Removal], None]) -> None:
        self.notify = on_removal

    def close(self) -> None:
        pass


class RecordingWireGuard(FakeWireGuard):
    """An in-memory WireGuard that records its updates in the shared call log."""

    def __init__(self, kernel: FakeKernel, done: list[Event], taken_ports: Iterable[int] = ()) -> None:
        super().__init__(kernel, taken_ports)
        self.done = done
        self.broken: dict[str, Exception] = {}
        """Devices on which every call fails, and how."""

    async def ensure_device(
        self, name: str, private_key_file: Path, listen_port: int | None, mtu: int, alias: str
    ) -> None:
        self._fail(name)
        await super().ensure_device(name, private_key_file, listen_port, mtu, alias)

    async def read(self, name: str) -> Any:
        await asyncio.sleep(0)
        self._fail(name)
        return await super().read(name)

    async def update(self, name: str, peers: Sequence[PeerUpdate]) -> None:
        await asyncio.sleep(0)
        self._fail(name)
        self.done.append(("wireguard", (name, tuple(peers))))
        await super().update(name, peers)

    def allowed(self, name: str, peer: str) -> frozenset[str]:
        device = self._devices.get(name)
        return device.peers[peer].allowed_ips if device and peer in device.peers else frozenset()

    def receive_from(self, name: str, peer: str) -> None:
        """Simulate traffic from that peer."""
        device = self._devices[name]
        found = device.peers[peer]
        self._devices[name] = replace(device, peers={**device.peers, peer: replace(found, rx_bytes=found.rx_bytes + 1)})

    def vanish(self, name: str) -> None:
        """Simulate a killed process: the interface and its routes disappear."""
        self._devices.pop(name, None)
        self._kernel._delete_link(name)

    def _fail(self, name: str) -> None:
        if name in self.broken:
            raise self.broken[name]


@dataclass
class FakeApplier:
    """BIRD's files and what it announces."""

    done: list[Event]
    text: str = ""
    announced: Announcements | None = None
    failing: BirdError | None = None
    started: int = 0
    """How often BIRD was started or reconfigured externally."""
    read_back: int = -1
    """The value of `started` at the last full read-back."""
    disabled_peers: set[str] = field(default_factory=set)
    """Peers with whom it has disabled its session itself."""
    announce_calls: int = 0
    """The number of calls to `announce`."""

    async def configure(self, text: str) -> Applied:
        await asyncio.sleep(0)
        if self.failing is not None:
            raise self.failing
        if text != self.text:
            self.done.append(("bird", "configure"))
        self.text = text
        return Applied(True, True)

    async def enable_sessions(self, *peers: str) -> tuple[str, ...]:
        await asyncio.sleep(0)
        if self.failing is not None:
            return ()
        found = tuple(peer for peer in peers if peer in self.disabled_peers)
        self.disabled_peers -= set(found)
        return found

    async def announce(self, wanted: Announcements) -> Applied:
        await asyncio.sleep(0)
        if self.failing is not None:
            raise self.failing
        self.read_back = self.started
        self.announce_calls += 1
        if wanted != self.announced:
            self.done.append(("bird", tuple(p.pool for p in wanted.pools if p.announced)))
        self.announced = wanted
        return Applied(True, False, tuple(PoolExport(p.pool, p.announced, (), ()) for p in wanted.pools))

    async def is_unchanged(self) -> bool:
        if self.failing is not None:
            raise self.failing
        return self.read_back == self.started


SINCE = "2001-01-01T00:00:00.000"


@dataclass
class FakeMonitor:
    """Answers the BIRD queries of `BgpSessions`. While `silent` is set, every query fails."""

    process: str = "first"
    up: set[str] = field(default_factory=set)
    silent: BirdError | None = None
    learned: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """Prefixes by BGP protocol."""
    listings: int = 0

    async def import_counters(self, protocol):
        if self.silent is not None:
            raise self.silent
        return (str(len(self.learned[protocol])),) if protocol in self.learned else ()

    async def prefixes(self, protocol):
        self.listings += 1
        return self.learned[protocol]

    async def bfd_sessions(self) -> tuple[BfdSession, ...]:
        await asyncio.sleep(0)
        if self.silent is not None:
            raise self.silent
        from ipaddress import ip_address

        return tuple(BfdSession(ip_address(a), None, "Up", SINCE, 50.0, 150.0) for a in sorted(self.up))


@dataclass
class FakeStoreSession:
    """A store session that records reports, and whose mirror the test fills."""

    published: dict[str, Any] = field(default_factory=dict)
    writes: list[tuple[str, Any]] = field(default_factory=list)
    ready: asyncio.Event = field(default_factory=asyncio.Event)
    keys: set[str] = field(default_factory=set)
    generation: str = ""

    @property
    def reports(self) -> FakeStoreSession:
        return self

    @property
    def mirror(self) -> FakeStoreSession:
        return self

    def set(self, key: str, value: Any) -> None:
        self.published[key] = value
        self.writes.append((key, value))

    def get(self, key: str) -> object | None:
        return key if key in self.keys else None

    def is_answered_by_leader(self) -> bool:
        return KEYS.leader_answer("edge-1") in self.keys

    lease_s: float = 5.0
    save_error: str = ""

    def lease_remaining_s(self) -> float:
        return self.lease_s

    async def run(self) -> None:
        await asyncio.Event().wait()


def change(key: str, value: object | None, revision: int) -> Change:
    """Build a change event as the mirror delivers it."""
    return Change(key, None if value is None else encode(value), 1, revision, 0)


def command_change(pool: str, command: EdgePool | None, revision: int) -> Change:
    return change(KEYS.desired("edge", "edge-1", "pool", pool), command, revision)


def key_file(tmp_path: Path) -> Path:
    path = tmp_path / "wireguard.key"
    ensure_private_key(path)
    return path
