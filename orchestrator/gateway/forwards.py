"""Forwards ports of pool addresses to services, and checks the services' health, on owner and standby gateways."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import lru_cache, partial
from ipaddress import ip_network
from itertools import islice

from dataplane.conntrack.stale import delete_outdated, delete_unanswered
from dataplane.diff import delete_rules
from dataplane.errors import DataplaneError
from dataplane.firewall.evaluation import Firewall, Packets
from dataplane.host.distribution import shell_name
from dataplane.host.sockets import Listener, default_source, ephemeral_ports, listeners
from dataplane.model import TABLE_MAIN, UNMATCHABLE_PORT, KernelState, Route, Rule, canonical
from dataplane.nft.forwarding import forward_rules
from dataplane.nft.path_table import Handshakes
from dataplane.probe.responder import ProbeNamespace
from fsm.numbers import RulePriority
from fsm.overlap import span
from fsm.problems import FaultKind
from fsm.records import NodePool, PathFault, TunnelConfig
from fsm.records.backends import is_name
from fsm.records.forwarding import Forward, to_each_target
from fsm.records.return_routes import gateway_digest
from fsm.targets import Target, permits
from fsm.types import Probe
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.agent.rules.requests import Request, RuleSource
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway.backend_choice import idle_forwards, with_backend_in_use
from orchestrator.gateway.backends import Backends
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.gateway.return_routes import MAX_PREFIXES
from orchestrator.gateway.service_checks import ForwardCheck, ServiceChecks

_RESPONDER = ProbeNamespace().with_ipv6()


class PortForwards(Controller):
    """Installs the pools' port forwarding rules from the gateway's saved state, so they also work without etcd.

    `resolved` replaces a forward's host name by its address. A name that it leaves has none, and gets no rule.
    `forwards_of` returns the forwards to install for the pool of a given name. `refusal` says why an address must get
    no clients, if so. It then gets no rule either, and its check fails.
    """

    def __init__(
        self,
        config: NodeAgentConfig,
        pools: GatewayPoolController,
        resolved: Callable[[Forward], Forward] = lambda forward: forward,
        forwards_of: Callable[[str, NodePool], tuple[Forward, ...]] = lambda _, pool: pool.forwards,
        refusal: Callable[[str], str] = lambda _: "",
    ) -> None:
        self._resolved, self._forwards_of, self._refusal = resolved, forwards_of, refusal
        self._pools, self._runtime = pools, pools.runtime
        self._services = ServiceChecks(self._runtime.clock, _RESPONDER.name, self._publish, pools.check_context)
        self._targets = tuple(map(Target.parse, config.allowed_targets))
        self._checks: Mapping[str, ForwardCheck] = {}
        self._desired = DesiredState()
        self.active: tuple[Forward, ...] = ()
        """The forwards of all pools to the backends in use, with addresses in place of names and empty targets."""
        self.local: frozenset[Forward] = frozenset()
        """The forwards that lead to the gateway itself, or to a container that it publishes."""
        self.nat_ports: Mapping[Forward, range] = {}
        """The forwards that the reset guard covers, with the ports to which they masquerade."""
        self._backends = Backends(pools, _RESPONDER.name)
        self._unused: Mapping[str, tuple[Forward, ...]] = {}
        """The same for the other backend of each pool that has a backup."""
        self._applied: tuple[Forward, ...] = ()
        self._spared: tuple[Forward, ...] = ()
        """As of the last sweep, the unused forwards whose backends kept their flows."""
        self._has_table = False
        self._swept_repairs: int | None = None
        """The table's repairs as of the last sweep. A flow that begins without the table would stay untranslated."""
        self._ranges = PublishedRanges(config.wireguard.interface_prefix)
        self._rendered: object = None
        """The arguments from which the current nftables rules were rendered."""

    async def setup(self) -> None:
        """Compute the rules before the first pass replaces the nftables table, so that a restart leaves no gap."""
        await self._compute()
        self._applied, self._spared = self.active, self._keeping_flows()

    def on_batch_end(self, tunnel_config: TunnelConfig | None) -> None:
        self._backends.update_all()

    async def prepare(self) -> None:
        """Install changed port forwarding rules, and delete the conntrack entries that contradict them."""
        await self._compute()
        repairs, spared = self._runtime.reconciler.repairs, self._keeping_flows()
        changed = (self.active, spared) != (self._applied, self._spared)
        if changed or (self.active and self._has_table and repairs != self._swept_repairs):
            await self._runtime.reconciler.ensure_rules()
            with self._runtime.problems.capture("forwards"):
                await asyncio.to_thread(self._sweep, spared)
                self._applied, self._spared = self.active, spared
                self._swept_repairs = repairs

    def _keeping_flows(self) -> tuple[Forward, ...]:
        """A backend that no longer gets new connections keeps its flows, even those of UDP, for as long as it works."""
        return tuple(x for pool, unused in self._unused.items() if self._backends.other_works(pool) for x in unused)

    def _sweep(self, spared: Sequence[Forward]) -> None:
        """Delete the conntrack entries that lead to a backend which is neither in use nor `spared`. Blocks."""
        kept, active = set(map(_path, spared)), set(map(_path, self.active))
        before = (*(each for each in self._spared if _path(each) not in active), *self._applied)
        left = tuple(each for each in before if _path(each) not in kept)
        delete_outdated(left, self.active)
        failed = {_path(each) for unused in self._unused.values() for each in unused}
        delete_unanswered([each for each in left if _path(each) in failed])

    def desired_state(self) -> DesiredState:
        return self._desired

    async def after_apply(self) -> None:
        """Start and stop the health checks of forwarded ports, now that their rules and routes are installed."""
        self._has_table = True
        self._services.configure(self._checks)
        self._backends.start_checks()
        stated = to_each_target(each for pool in self._pools.state.pools.values() for each in pool.forwards)
        self._pools.check_context.limits.retain((*stated, *self._backends.stated()))
        checks = *self._checks.values(), *self._backends.aliased
        self._pools.check_context.protocols.retain(each for check in checks for each in check.forwards)

    def faults(self) -> Sequence[PathFault]:
        """A backend that is not in use has none: its check fails instead."""
        ranges = (x for x in self._ranges.faults if not self._backends.pool_address(x.prefixes[0].partition("/")[0]))
        return (*ranges, *self._missing_routes())

    def _missing_routes(self) -> Iterator[PathFault]:
        """Yield a fault for each IP version in which local services cannot reply, for lack of a default route.

        The kernel looks for one before the connection's mark sends the reply into the tunnel.
        """
        unrouted = [each for check in self._checks.values() for each in check.forwards if not each.to]
        for version in sorted({each.version for each in unrouted}):
            prefixes = sorted({str(ip_network(each.address)) for each in unrouted if each.version == version})
            detail = f"it has no IPv{version} default route, so its own services cannot reply"
            device = self._pools.lan.device() or "INTERFACE"
            command = f"{shell_name('ip')} -{version} route add default dev {device} metric 4096"
            fix = f"{command}  # it needs no router; add it to the network configuration too"
            yield FaultKind.NO_ROUTE.report(detail, tuple(prefixes[:MAX_PREFIXES]), fix=fix)

    def report(self) -> None:
        for pool in self._checks:
            self._publish(pool)

    async def close(self) -> None:
        """Remove the reset guard: without an agent nothing restores the NAT rules, or follows the ephemeral range."""
        with suppress(DataplaneError):
            await self._runtime.kernel.netlink.apply(delete_rules(self._desired.kernel.rules))
        await self._services.close()
        await self._backends.close()

    def _publish(self, pool: str) -> None:
        if isinstance(check := self._services.running(pool), ForwardCheck):
            result = self._services.result(pool) if check.forwards else (Probe.PASSING, "")
            self._pools.reports.on_forwards_checked(pool, check.digest, *result, self._services.basis(pool))

    async def _compute(self) -> None:
        state = self._pools.state
        stated = state.pools.items() if state.base.tunnels else ()
        served = ((name, pool) for name, pool in sorted(stated, key=_by_address) if pool.forwards or pool.next_hops)
        pools = {name: _with_forwards(pool, self._forwards_of(name, pool)) for name, pool in served}
        targets = to_each_target(each for pool in pools.values() for each in pool.forwards)
        local_udp = any(each.protocol == "udp" and not each.to for each in targets)
        bound = await asyncio.to_thread(listeners, ["udp"]) if local_udp else []
        resolve = partial(self._resolve, bound, {"", self._pools.lan.address, *self._pools.lan.own_addresses()})
        checks, others = {}, {}
        for name, pool in pools.items():
            digest = gateway_digest(pool.forwards, pool.floating_addresses, outbound=bool(pool.next_hops))
            checks[name] = resolve(with_backend_in_use(name, pool, state).forwards, digest)
            if unused := idle_forwards(name, pool, state):
                others[name] = resolve(unused)
        self._backends.plan(pools, state.on_backup, resolve)
        local = frozenset(x for check in (*checks.values(), *self._backends.aliased) for x in check.local)
        self.local = local
        await self._ranges.refresh(local)
        active, aliased = _with_address(checks.values()), _with_address(self._backends.aliased)
        guarded = [
            (each, pools[name].floating_addresses)
            for name, check in (*checks.items(), *others.items())
            for each in check.forwards
            if _has_address(each) and each not in check.local and can_guard(each)
        ]
        ports = nat_ports(ephemeral_ports()) if guarded else range(0)
        self.nat_ports = {each: ports for each, _ in guarded}
        unmapped = frozenset(each.address for pool in pools.values() if pool.unmapped for each in pool.forwards)
        subnets = self._pools.lan.subnets()
        inputs = (*active, *aliased), local - self._ranges.excluded, self.nat_ports, subnets, unmapped
        nft = self._desired.kernel.nft if inputs == self._rendered else forward_rules(*inputs)
        self._checks, self.active, self._rendered = checks, active, inputs
        self._unused = {name: _with_address([check]) for name, check in others.items()}
        guard = reset_guard_rules(guarded, ports, self._pools.lan.address)
        kernel = KernelState(routes=frozenset(self._check_routes()), rules=guard, nft=nft)
        requests = {_request(each, is_local=each in local): each for each in active}
        requests |= {_check_request(x, self._backends.pool_address(x.address), is_local=x in local): x for x in aliased}

        def without(left_out: Collection[Request]) -> KernelState:
            rest = [forward for request, forward in requests.items() if request not in left_out]
            return replace(kernel, nft=forward_rules(rest, *inputs[1:]))

        self._desired = DesiredState(kernel, rules=RuleSource(list(requests), without))

    def _resolve(
        self, bound: list[Listener], own: Collection[str], rules: tuple[Forward, ...], digest: str = ""
    ) -> ForwardCheck:
        """Return the check of these forwards, which have no backup, with addresses in place of their hosts."""
        resolved = tuple(map(self._resolved, rules))
        unresolved = frozenset((x, f"{x.to} has no usable address") for x in resolved if is_name(x.to))
        unresolved |= {(x, reason) for x in resolved if (reason := self._refusal(x.to))}
        forwards = tuple(x if x.to else replace(x, to=self._local_target(x, bound)) for x in resolved)
        here = frozenset(each for each, rule in zip(forwards, resolved, strict=True) if each.to and rule.to in own)
        limited = (each for each in forwards if _has_address(each) and self._targets)
        refused = frozenset(each for each in limited if not permits(self._targets, each, each in here))
        return ForwardCheck(forwards, digest, local=here, refused=refused, unresolved=unresolved)

    def _local_target(self, forward: Forward, bound: list[Listener]) -> str:
        """Return the DNAT target address for a service on this gateway itself, or "" if it has no route for replies.

        A UDP socket that is bound to all addresses replies from the default route's source address, and conntrack
        recognises the reply only if the request went to that address.
        """
        tcp, lan = forward.protocol == "tcp", self._pools.lan.address
        source = default_source(forward.version, stable=tcp)
        on_lan = (":" in lan) == (forward.version == 6) and (tcp or Listener("udp", lan, forward.to_port) in bound)
        return lan if source and on_lan and self._pools.lan.has_address() else source

    def _check_routes(self) -> Iterator[Route]:
        """Yield routes that give local UDP services the same source address for health checks as for clients."""
        for version in {forward.version for forward in self.active if forward.protocol == "udp"}:
            if source := default_source(version):
                yield Route(_RESPONDER.inside_address(version), TABLE_MAIN, _RESPONDER.host_device, source=source)


def _by_address(item: tuple[str, NodePool]) -> tuple[object, ...]:
    """A new pool usually has the highest address. Its rules then go to the end of their chains, which is quickest."""
    name, pool = item
    return [span(each) for each in pool.prefixes[:1]], name


def _with_forwards(pool: NodePool, forwards: tuple[Forward, ...]) -> NodePool:
    return pool if forwards == pool.forwards else replace(pool, forwards=forwards)


def _has_address(forward: Forward) -> bool:
    return bool(forward.to) and not is_name(forward.to)


def _with_address(checks: Iterable[ForwardCheck]) -> tuple[Forward, ...]:
    usable = (each for check in checks for each in check.forwards if each not in dict(check.unresolved))
    return tuple(filter(_has_address, usable))


def _path(forward: Forward) -> tuple[str, str]:
    return forward.label, forward.target


def _check_request(aliased: Forward, pool_address: str, *, is_local: bool) -> Request:
    subject = f"{aliased.target}/{aliased.protocol}"
    return Request(
        "--backup", "this backend seems to fail", (pool_address,), subject, settings=aliased, variant=is_local
    )


@lru_cache(maxsize=4096)
def _request(forward: Forward, *, is_local: bool) -> Request:
    option, subject = "--to gateway" if is_local else "the forward", f"{forward.target}/{forward.protocol}"
    return Request(
        option,
        "its clients are not served",
        (forward.address,),
        subject,
        True,
        settings=forward,
        variant=forward.masquerade,
    )


class PublishedRanges:
    """Finds the forwards that must not be handed to a container engine's DNAT rule, because it would pick a wrong port.

    Compares local forwards with the host's NAT rules. It lists them only if a forward changes the port number.

    Podman publishes consecutive ports with one rule for the range. The kernel takes the offset into that range from the
    port that the client asked for, not from the rewritten packet, so the two must be equal.
    """

    def __init__(self, interface_prefix: str, namespace: str | None = None) -> None:
        self._device, self._namespace = f"{interface_prefix}e0", namespace
        self._generation, self._firewall = b"", Firewall()
        self.excluded: frozenset[Forward] = frozenset()
        """Forwards that lead into a range, or did until its container stopped: it may start again at any moment."""
        self.faults: tuple[PathFault, ...] = ()

    async def refresh(self, local: Collection[Forward]) -> None:
        """Find those of the `local` forwards that lead into a published range at another port number."""
        found: dict[Forward, list[str]] = {}
        if shifted := sorted((each for each in local if each.to_port != each.port), key=lambda each: each.label):
            with suppress(DataplaneError), closing(Handshakes(self._namespace)) as nft:  # the path checks report this
                if (generation := nft.generation()) != self._generation:
                    self._firewall = await asyncio.to_thread(Firewall, await nft.listing())
                    self._generation = generation
            found = await asyncio.to_thread(lambda: {each: self._published(each) for each in shifted})
        in_range = [each for each, ports in found.items() if any("-" in value for value in ports)]
        self.excluded = frozenset((*in_range, *(each for each in self.excluded if found.get(each) == [])))
        self.faults = tuple(map(_fault, in_range))

    def _published(self, forward: Forward) -> list[str]:
        """Return the ports and ranges of the NAT rules that may match a forward's target."""
        packets = Packets(forward.version, forward.protocol, iif=(self._device,), daddr=span(forward.to))
        ports = range(forward.to_port, forward.translated(forward.end_port) + 1)
        matches = (match for _, _, rule in self._firewall.redirects(packets, ports) for match in rule.matches)
        return [value for match in matches if match.key.endswith("dport") for value in match.values]


def _fault(forward: Forward) -> PathFault:
    detail = (
        f"{forward.target}/{forward.protocol} is published as part of a port range, which cannot be reached from "
        f"another port number ({forward.port})"
    )
    fix = (
        f"publish the container's port as {forward.port} and expose that; or publish it on a port whose neighbours "
        "are not published, since Podman joins consecutive ports into a range"
    )
    return FaultKind.PUBLISHED_RANGE.report(detail, (str(ip_network(forward.address)),), fix=fix)


MAX_GUARD_RULES = 128
"""The kernel scans them for every forwarded packet."""
_ALL_BITS = 0xFFFF_FFFF
_FIRST_UNPRIVILEGED, _MIN_NAT_PORTS = 1024, 28_000
"""Clients keep as many ports as a proxy has with the kernel's default ephemeral range."""


def nat_ports(ephemeral: range) -> range:
    """Return the ports to masquerade TCP clients to. Empty if the `ephemeral` range leaves too few."""
    ports = range(_FIRST_UNPRIVILEGED, ephemeral.start)
    return ports if len(ports) >= _MIN_NAT_PORTS else range(0)


def can_guard(forward: Forward) -> bool:
    """Whether `forward` is of a single TCP port. The backend may use ports of a range to connect to this gateway."""
    return forward.protocol == "tcp" and forward.port == forward.end_port and forward.to_port != UNMATCHABLE_PORT


def reset_guard_rules(
    forwards: Iterable[tuple[Forward, Collection[str]]], ports: range, lan_address: str
) -> frozenset[Rule]:
    """Return the rules that keep a gateway's own TCP stack from resetting forwarded connections.

    They are for forwards to other hosts, each given with its pool's session addresses.

    A session address that DHCP has made the gateway's `lan_address` gets none: the host's own connections use it.

    While the NAT rules are missing, as for a moment after `nft flush ruleset`, a backend's packets are delivered
    locally and answered with a reset. Policy rules outlive that flush, and deny the reset a route:

        10077  to BACKEND fwmark 0 iif lo ipproto tcp sport NAT_PORTS dport PORT blackhole
        10077  from SESSION_ADDRESS to BACKEND fwmark 0 iif lo ipproto tcp sport 1-65534 dport PORT blackhole

    Only the source port distinguishes such a reset from the gateway's own connections to the backend, so clients are
    masqueraded to ports below the ephemeral range. A session address needs no such mapping, since only bgplb uses it.
    The agent's own resets have a mark.
    """
    own = {canonical(lan_address)[0]} if lan_address else set()
    candidates = (rule for forward, addresses in forwards for rule in _rules_of(forward, tuple(addresses), ports))
    return frozenset(islice((rule for rule in candidates if rule.source not in own), MAX_GUARD_RULES))


@lru_cache(maxsize=4096)  # each reconcile pass asks again
def _rules_of(forward: Forward, session_addresses: tuple[str, ...], ports: range) -> tuple[Rule, ...]:
    return tuple(_blackhole_rules(forward, session_addresses, ports))


def _blackhole_rules(forward: Forward, session_addresses: Collection[str], ports: range) -> Iterator[Rule]:
    family, port = canonical(forward.to)[1], forward.to_port
    unmarked = Rule(family, RulePriority.BY_MARK, 0, fwmask=_ALL_BITS, iif="lo", tcp=True, blackhole=True)
    rule = replace(unmarked, to=forward.to, destination_port=port)
    for address in session_addresses:
        if canonical(address)[1] == family:
            yield replace(rule, source=address, source_ports=(1, UNMATCHABLE_PORT - 1))
    if forward.masquerade:
        # Peer-to-peer programs connect from the port that they listen on.
        for run in (range(ports.start, port), range(port + 1, ports.stop)) if port in ports else (ports,):
            if run:
                yield replace(rule, source_ports=(run[0], run[-1]))
