"""Keeps a host from becoming a router because its agent turns IP forwarding on."""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Network, IPv6Network, ip_interface
from pathlib import Path

from dataplane.host import networks, usage
from dataplane.host.sysctl import FORWARDING, boot_sources, forwarding_at_boot
from dataplane.model import LAST_RULES, TABLE_MAIN, Family, KernelState, Route, Rule
from dataplane.nft.routing_guard import GuardRules, GuardTable, OwnTraffic
from fsm.numbers import RouteTable
from fsm.problems import WarningKind
from fsm.records import Precondition
from fsm.records.host import HostWarning
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.sections import AgentConfig
from orchestrator.migrations.open_routing import with_trial
from orchestrator.process import routing_state, state_file
from orchestrator.process.routing_state import Routing, RoutingState
from orchestrator.process.store_identity import STORE_STATE

PROBLEM_KEY = "routing guard"
_FIXED_PREFIX = "bgplb-"
"""Of the responder's and the tenants' interfaces, whatever the tunnels' is."""


class RoutingGuard(Controller):
    """Loads its table before forwarding is turned on, and leaves it in place when the agent stops.

    `root` is where the host's sysctl.d is found. Forwarding that is turned on there is the operator's.
    Raises StateFileError.
    """

    def __init__(
        self,
        runtime: AgentRuntime,
        config: AgentConfig,
        table: GuardTable,
        wall_ms: Callable[[], int],
        own_traffic: Callable[[], OwnTraffic] = OwnTraffic,
        root: Path = Path("/"),
    ) -> None:
        self._runtime, self._table, self._wall_ms = runtime, table, wall_ms
        self._own_traffic, self._root = own_traffic, root
        self._prefixes = tuple(dict.fromkeys((config.wireguard.interface_prefix, _FIXED_PREFIX)))
        self._path = config.state_dir / routing_state.FILE
        self._saved = PersistedState(RoutingState(), partial(state_file.save, self._path), runtime.problems)
        self._files: dict[Path, object] = {self._path: "unread"}
        """The files that were last read, each with its `_stamp`."""
        self._configured = set[int]()
        """The IP versions that the host's own configuration forwards."""
        self._host = KernelState()
        self._is_tracking = False
        self._inputs: object = None
        self._rules: GuardRules | None = None
        self._desired = DesiredState()
        self._is_new = not (config.state_dir / STORE_STATE).exists()
        """Whether the agent has never been part of a site."""
        self._read_files()
        runtime.reconciler.before_sysctls = self._before_sysctls

    async def setup(self) -> None:
        with self._runtime.problems.capture(PROBLEM_KEY):
            await self._start()

    async def _start(self) -> None:
        """Take over what an earlier process decided, and leave a host alone that forwards without bgplb."""
        kernel = self._runtime.kernel
        await self._save(with_trial(self._saved.state, kernel.sysctls.originals(), self._wall_ms()))
        self._host = await kernel.netlink.read(())
        # After a later boot, the guests may only be waiting for the program that turns forwarding on.
        if self._is_new and not self._saved.state.versions and not self._forwarding():
            await self._save(RoutingState(unrouted=tuple(sorted(networks.guests(self._host.links)))))
        # Docker, too, forwards only its own traffic. It may start after the agent at the next boot, and then would not.
        if not networks.docker_bridges(self._host.links):
            await self._set(self._undecided(self._forwarding()) - self._configured, Routing.ON)
        await self._apply()

    async def _before_sysctls(self, names: Collection[str]) -> None:
        """Guard the IP versions whose forwarding is about to be turned on. Raises DataplaneError."""
        if not (versions := {version for version, name in FORWARDING.items() if name in names}):
            return
        self._host = await self._runtime.kernel.netlink.read(())
        await self._set(self._undecided(versions), Routing.OFF)
        await self._apply()

    def _forwarding(self) -> set[int]:
        values = self._runtime.kernel.sysctls.read(FORWARDING.values())
        return {version for version, name in FORWARDING.items() if values.get(name, "0") != "0"}

    def _undecided(self, versions: set[int]) -> set[int]:
        return {version for version in versions if str(version) not in self._saved.state.versions}

    async def _set(self, versions: Collection[int], routing: Routing) -> None:
        if versions:
            state = self._saved.state
            await self._save(replace(state, versions={**state.versions, **dict.fromkeys(map(str, versions), routing)}))
            self._runtime.log("routing for others", ip_versions=sorted(versions), setting=str(routing))

    async def _save(self, state: RoutingState) -> None:
        if state != self._saved.state:
            self._saved.save_async(state)
            await self._saved.flush()

    def _read_files(self) -> None:
        if all(_stamp(path) == stamp for path, stamp in self._files.items()):
            return
        stamps = {path: _stamp(path) for path in (self._path, *boot_sources(self._root))}
        self._configured = forwarding_at_boot(self._root)
        load = partial(state_file.load, self._path, RoutingState, self._saved.state)
        self._saved.state = state_file.load_or_reset(load, self._saved.state, self._path)[0]
        self._files = stamps

    async def prepare(self) -> None:
        """Repair the table, ahead of the pass's slower work."""
        with self._runtime.problems.capture(PROBLEM_KEY):
            await self._table.ensure(self._rules)

    def desired_state(self) -> DesiredState:
        return self._desired

    async def check(self, observed: KernelState | None) -> Sequence[Precondition]:
        """Follow the interfaces that this pass has read, and the operator's files."""
        with self._runtime.problems.capture(f"{PROBLEM_KEY} update"):
            self._read_files()
            if self._having(Routing.OFF) or self._having(Routing.TRIAL):
                self._host = observed or await self._runtime.kernel.netlink.read(())
            await self._apply()
        return ()

    def _having(self, routing: Routing) -> set[int]:
        return self._saved.state.having(routing) - self._configured

    async def _apply(self) -> None:
        if self._having(Routing.TRIAL):
            await self._judge_trial()
        enforced, counted = self._having(Routing.OFF), self._having(Routing.TRIAL)
        inputs = (enforced or counted) and (enforced, counted, self._host_inputs(), self._own_traffic())
        if inputs != self._inputs:
            self._rules, kernel = self._plan(enforced, counted) if inputs else (None, KernelState())
            await self._table.ensure(self._rules)
            self._inputs = inputs
            if kernel != self._desired.kernel:
                self._desired = DesiredState(kernel, frozenset(route.table for route in kernel.routes))
                self._runtime.reconcile_soon = True

    async def _judge_trial(self) -> None:
        await self._set(self._having(Routing.TRIAL) & await self._table.routed_versions(), Routing.IN_USE)
        if self._wall_ms() >= self._saved.state.trial_ends_ms:
            await self._set(self._having(Routing.TRIAL), Routing.OFF)

    def _host_inputs(self) -> object:
        if not self._is_tracking:
            self._is_tracking = (conntrack := usage.conntrack()) is not None and conntrack.entries > 0
        links = {(link.name, link.kind, link.master, link.mac) for link in self._host.links}
        return links, self._host.addresses, self._is_tracking

    def _plan(self, enforced: set[int], counted: set[int]) -> tuple[GuardRules, KernelState]:
        links, own = self._host.links, self._own_traffic()
        not_guests = networks.wired_bridges(links).union(self._saved.state.unrouted)
        guests = networks.guests(links)
        hotspots = networks.hotspots(self._host.addresses) - {*guests, own.lan}
        subnets = _subnets(self._host, (guests - not_guests) | hotspots)
        rules = GuardRules(
            enforced=tuple(sorted(enforced)),
            counted=tuple(sorted(counted)),
            prefixes=self._prefixes,
            own=own,
            not_guests=tuple(sorted(not_guests)),
            bridges=tuple(sorted((x.name, x.mac) for x in links if x.kind == "bridge" and x.name in not_guests)),
            hotspots=tuple(sorted(hotspots)),
            docker=tuple(sorted({"docker0", *networks.docker_bridges(links)})),
            subnets=tuple(sorted(str(x) for each in subnets.values() for x in each)) if counted else (),
            tracked=self._is_tracking,
        )
        # kube-proxy forwards translated packets between a node's subnets.
        return rules, KernelState() if networks.is_cluster_node(links) else backstop(subnets, enforced)

    def warnings(self) -> list[HostWarning]:
        return [WarningKind.OPEN_ROUTER.report()] if self._having(Routing.IN_USE) else []


def _subnets(host: KernelState, guests: Collection[str]) -> dict[str, set[Subnet]]:
    """Return the subnets of each interface that is neither bgplb's, a guest's, nor part of a bridge or VRF."""
    devices = {link.name for link in host.links if not (link.ours or link.master or link.vrf_table)} - {"lo"}
    found: dict[str, set[Subnet]] = {}
    for address in host.addresses:
        if address.device in devices and address.device not in guests:
            subnet = ip_interface(address.cidr).network
            found.setdefault(address.device, set()).update([subnet] if subnet.num_addresses > 1 else [])
    return found


def _stamp(path: Path) -> object:
    """Return a value that changes with a file's content or a folder's entries; None if it does not exist."""
    with suppress(OSError):
        found = path.stat()
        return found.st_ino, found.st_size, found.st_mtime_ns
    return None


Subnet = IPv4Network | IPv6Network

MAX_PAIRS = 32
"""Of an interface and another one's subnet. Each route lookup passes all rules, so a host with more gets none."""
_PASS, _BLOCK = LAST_RULES


def backstop(subnets: Mapping[str, Collection[Subnet]], versions: Collection[int]) -> KernelState:
    """Return the rules and routes for the IP `versions`. `subnets` are by interface, without those of guests.

        32764  iif CARD to OTHER_SUBNET lookup main suppress_prefixlength LENGTH    a pool or a VPN's peer within it
        32765  iif CARD to OTHER_SUBNET lookup SINK                                  in IPv6: blackhole

    SINK has a route to `lo`, where packets expire. `rp_filter` looks up these rules too, and with a blackhole it would
    drop a client from such a subnet that arrives through a tunnel.

    A rule cannot tell the output interface or a translated packet, so it is no substitute for the nftables table.
    """
    guarded = {subnet for own in subnets.values() for subnet in own if subnet.version in versions}
    pairs = [(device, x) for device, own in subnets.items() for x in guarded if not any(map(x.overlaps, own))]
    rules, routes = set[Rule](), set[Route]()
    for device, subnet in pairs if len(pairs) <= MAX_PAIRS else ():
        family: Family = "ipv4" if subnet.version == 4 else "ipv6"
        rules.add(Rule(family, _PASS, TABLE_MAIN, to=str(subnet), iif=device, min_prefix_length=subnet.prefixlen + 1))
        if family == "ipv4":
            rules.add(Rule(family, _BLOCK, RouteTable.ROUTING_SINK, to=str(subnet), iif=device))
            routes.add(Route("0.0.0.0/0", RouteTable.ROUTING_SINK, "lo"))
        else:
            rules.add(Rule(family, _BLOCK, 0, to=str(subnet), iif=device, blackhole=True))
    return KernelState(routes=frozenset(routes), rules=frozenset(rules))
