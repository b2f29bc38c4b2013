"""Holds the session addresses of the pools that this gateway owns.

A session address is a floating address on the cluster LAN. A pool's connections are source-NATed to it, so the
backends' replies follow the pool to its next owner; backends that see their clients route via it instead.

On a Kubernetes node it is on `ADDRESS_HOLDER` instead of the LAN
interface, and the agent answers ARP and NDP for it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address, ip_network
from itertools import chain
from logging import INFO, WARNING

from dataplane.diff import DeleteAddress, DeleteRoute
from dataplane.errors import DataplaneError
from dataplane.model import ADDRESS_HOLDER, TABLE_LOCAL, Address, KernelState, Route
from dataplane.neighbours import Announcer
from dataplane.nft.sessions import SessionNat, SessionRules, with_checks
from dataplane.owner_notices import PORT, Channel, Notice, pool_id
from dataplane.probe.responder import ProbeNamespace
from dataplane.sync.fence import HUNG_AFTER_S, LIFETIME_S
from fsm.keys import DesiredKey
from fsm.problems import FaultKind
from fsm.records import NodePool, PathFault, TunnelConfig
from fsm.records.return_routes import is_next_hop_only, return_routes
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.agent.rules.requests import Request, RuleSource
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.agent.validation import check_pool
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.gateway.session_audit import SessionAudit, warning
from orchestrator.gateway.session_claim import HOLD_DOWN_S, AddressConflicts, Claim
from orchestrator.gateway.state import device_name
from orchestrator.store.port import Change
from orchestrator.store.schema.records import decode
from orchestrator.tasks.periodic import Periodic
from orchestrator.tasks.tasks import wait_for_event

RENEW_INTERVAL_S = 2.0
ANNOUNCE_DELAYS_S = (0.0, 0.05, 0.1, 0.3, 0.5, 1.0)
"""Pauses before the announcements of an address. The last one repeats for as long as the address is held."""
TICK_S, KEEPALIVE_S, TEST_INTERVAL_S, SURVEY_INTERVAL_S = 0.25, 1.0, 0.5, 5.0
IDLE_TICK_S, IDLE_KEEPALIVE_S, IDLE_SURVEY_INTERVAL_S = 1.5, 15.0, 30.0
"""Announcements must follow each other within `HOLD_DOWN_S`. A stateful firewall forgets a UDP flow after 30 s."""
NOTICES_MISSING_S = CONFLICT_AFTER_S = 10.0
VACANCY_PROBES = 2
"""The probes in a row that a holder must miss. This process may read the answer to the last one too late."""
HOLD_PROBLEM, ANNOUNCE_PROBLEM = "session-addresses", "neighbours"
"""Problem keys for holding and announcing."""
SYSCTLS = {"net.ipv4.conf.all.arp_announce": "2"}
"""By default an ARP request has the source of the packet that caused it. Behind an overlay, a node with strict
rp_filter ignores requests from a session address, which stalls all traffic to that node, including backend probes."""


@dataclass(slots=True)
class _Pool:
    spec: NodePool
    addresses: tuple[str, ...]
    claim: Claim = field(default_factory=Claim)


@dataclass(slots=True)
class _AddressTimers:
    """When this gateway added a session address, and when it will next renew and announce it."""

    since_s: float
    renew_s: float = 0.0
    announce_s: float = 0.0
    announcements: int = 0


class SessionAddresses(Controller):
    """Adds, announces and removes the addresses as each pool's `Claim` decides, and supplies their nftables rules.

    If its calls to `heartbeat` stop, the conntrack sync process keeps the addresses until another gateway takes them.
    """

    types = frozenset({"pool"})

    def __init__(
        self,
        runtime: AgentRuntime,
        config: NodeAgentConfig,
        gateway: GatewayPoolController,
        heartbeat: Callable[[float], None],
    ) -> None:
        self._runtime, self._config, self._gateway, self._heartbeat = runtime, config, gateway, heartbeat
        self._clock, self._netlink = runtime.clock, runtime.kernel.netlink
        self._audit = SessionAudit(self._netlink, self._clock, config.marks.mask)
        self._pools: dict[bytes, _Pool] = {}
        """Pools with session addresses, by `pool_id`."""
        self._held: dict[Address, _AddressTimers] = {}
        self._device: str | None = None
        self._own_addresses: tuple[str, ...] = ()
        self._desired = DesiredState()
        self._announcer: Announcer | None = None
        self._channels: dict[tuple[str, str, str], Channel] = {}
        self._keepalive_s = self._notice_s = self._tick_s = self._clock.now()
        self._conflicts: dict[str, tuple[str, float, float]] = {}
        """Addresses that another host announces although the edge routes here: its MAC, first and last time."""
        self._lan_conflicts = AddressConflicts()
        self._assigned: frozenset[str] = frozenset()
        """The addresses that DHCP or the administrator has given to this host."""
        self._taken: dict[str, str] = {}
        """Session addresses that are not used because another device has them, each with that device."""
        self._faults: tuple[PathFault, ...] = ()
        self._wake, self._in_use, self._contested = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self._backend_tests = Periodic(self._clock, TEST_INTERVAL_S, runtime.pace)

    async def setup(self) -> None:
        """Load the saved pools, so that a restart without etcd keeps their SNAT rules and floating addresses."""
        for name, spec in self._gateway.state.pools.items():
            with suppress(ValueError):  # reported when the store sends the same record
                if (pool := self._update(name, spec)) and spec.holds_as_former:
                    pool.claim.fenced_s = self._clock.now()  # after a boot, the pool may be back on this LAN
        with suppress(DataplaneError):  # the first reconciliation tries again, and reports it
            await self._refresh()

    def on_update(self, key: DesiredKey, change: Change) -> None:
        spec = decode(change.value, NodePool, change.key) if change.value is not None else None
        if pool := self._update(key.name, spec):
            pool.claim.assign(pool.spec.epoch, pool.spec.holds, self._clock.now())

    def _update(self, name: str, spec: NodePool | None) -> _Pool | None:
        key = pool_id(name)
        if spec is None or not spec.floating_addresses:
            self._pools.pop(key, None)
            return None
        check_pool(spec)
        addresses = tuple(str(ip_address(address)) for address in spec.floating_addresses)
        self._pools[key] = _Pool(spec, addresses, self._pools[key].claim if key in self._pools else Claim())
        self._pools[key].claim.as_former = spec.holds_as_former
        return self._pools[key]

    def on_batch_end(self, tunnel_config: TunnelConfig | None) -> None:
        self._wake.set()

    async def prepare(self) -> None:
        """Recompute the nftables rules for the session addresses, and install any change immediately.

        A desired rule that is not installed would make the gateway unready.
        """
        before = self._desired
        await self._refresh()
        if self._desired != before:
            self._wake.set()
            await self._runtime.reconciler.ensure_rules()

    async def _refresh(self) -> None:
        if self._pools:
            saved_ids = set(map(pool_id, self._gateway.state.pools))  # drops those that were deleted while we were down
            self._pools = {key: pool for key, pool in self._pools.items() if key in saved_ids}
            await self._read_lan()
        self._desired = self._rules()

    async def _read_lan(self) -> None:
        present, lan, first = (await self._netlink.read(())).addresses, self._config.lan, self._device is None
        devices = (each.device for each in present if _ip(each) == self._gateway.lan.address)
        self._device = lan.interface or next(devices, self._device)
        floating = {address for pool in self._pools.values() for address in pool.addresses}
        self._own_addresses = tuple(sorted({_ip(a) for a in present if a.device == self._device} - floating))
        self._assigned = frozenset(_ip(a) for a in present if a != _host_address(a.device, _ip(a)))
        if first and self._device is not None:  # adopt what the previous agent left
            for pool in self._pools.values():
                places = (_host_address(d, a) for d in (self._device, ADDRESS_HOLDER.name) for a in pool.addresses)
                for address in present.intersection(places):
                    self._held[address] = _AddressTimers(now := self._clock.now(), announce_s=now + HOLD_DOWN_S)
                    pool.claim.adopt()

    async def after_apply(self) -> None:
        """Delete the conntrack entries of session addresses that no pool has any more."""
        with self._runtime.problems.capture("removed session addresses"):
            await self._audit.set_addresses({address for pool in self._pools.values() for address in pool.addresses})

    def desired_state(self) -> DesiredState:
        return self._desired

    def _rules(self) -> DesiredState:
        if not self._pools or self._device is None:
            return DesiredState()
        exempt = tuple(sorted(self._audit.exempt))
        self._audit.mask = self._gateway.state.mask or self._config.marks.mask
        direct = tuple(sorted({a for pool in self._pools.values() for a in pool.spec.direct}))
        unmasqueraded = (x.address for pool in self._pools.values() for x in pool.spec.forwards if not x.masquerade)
        self._audit.direct = (*direct, *unmasqueraded)
        routes = (x for pool in self._pools.values() for x in return_routes(pool.spec.forwards, (), pool.addresses))
        self._audit.routed = {each.forward: each.next_hop for each in routes if each.forward}
        rules = SessionRules(self._device, self._translations(), self._audit.mask, self._own_addresses, exempt, direct)
        checked = [pool.spec.health_check.address for pool in self._pools.values() if pool.spec.health_check]
        leased = (_host_address(ADDRESS_HOLDER.name, a) for pool in self._pools.values() for a in pool.addresses)
        pools = tuple(sorted(prefix for pool in self._pools.values() for prefix in pool.spec.prefixes))
        sessions = Request("the session address", "a failover breaks connections", pools)
        checks = Request("healthCheck", "it fails on a standby", tuple(sorted(checked)))

        def without(left_out: Collection[Request]) -> KernelState:
            nft = None if sessions in left_out else rules.ruleset()
            nft = with_checks(nft, ProbeNamespace().host_device, [] if checks in left_out else checked)
            return KernelState(nft=nft, sysctls=SYSCTLS)

        source = RuleSource([sessions, *([checks] if checked else [])], without)
        return DesiredState(without(()), leased=frozenset(leased), rules=source)

    def _placed(self, address: str) -> Address:
        """Return a session address on the interface where it belongs."""
        return _host_address(ADDRESS_HOLDER.name if self._gateway.state.unnumbered else self._device or "", address)

    def _translations(self) -> tuple[SessionNat, ...]:
        pairs = ((p, a) for pool in self._pools.values() for p in pool.spec.prefixes for a in pool.addresses)
        usable = ((p, a) for p, a in pairs if a not in self._taken and not is_next_hop_only(a))
        return tuple(sorted(SessionNat(p, a) for p, a in usable if ip_network(p).version == ip_address(a).version))

    def held(self) -> set[str]:
        """Return the session addresses that this gateway has now."""
        return set(map(_ip, self._held))

    def taken(self) -> Mapping[str, str]:
        """Return the session addresses that another device has, each with that device."""
        return self._taken

    def faults(self) -> Sequence[PathFault]:
        """Return warnings about client connections that would break if their pool moved to another gateway."""
        return self._faults

    async def run(self) -> None:
        """Hold the addresses, probe backends and look for connections that a failover would break. Idles if unused."""
        surveys = Periodic(self._clock, SURVEY_INTERVAL_S, self._runtime.pace, IDLE_SURVEY_INTERVAL_S, background=True)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._hold_loop(), name="session addresses")
            group.create_task(self._vacancy_loop(), name="vacant session addresses")
            group.create_task(self._repeat("backend tests", self._test_backends, self._backend_tests))
            group.create_task(self._repeat("connection survey", self._survey, surveys))

    async def close(self) -> None:
        """Close the sockets and extend the session addresses' lifetimes, so that they survive a restart."""
        self._close_sockets()
        with suppress(DataplaneError):
            for address in self._held:
                await self._netlink.lease_address(address, LIFETIME_S)

    # ---- holding ---------------------------------------------------------------------------------------------------

    async def _hold_loop(self) -> None:
        self._tick_s = self._clock.now()  # a slow start is no stall
        idle_ticks, allowance_s = Periodic(self._clock, TICK_S, self._runtime.pace, IDLE_TICK_S), 0.0
        while True:
            if self._held and self._clock.now() - self._tick_s > HUNG_AFTER_S + allowance_s:
                await self._clock.sleep(ANNOUNCE_DELAYS_S[1])  # read the queued notices first: the pool may have moved
            self._wake.clear()
            is_resting = self._runtime.pace.is_idle
            allowance_s = IDLE_TICK_S - TICK_S if is_resting else 0.0
            if self._pools:
                self._heartbeat(allowance_s)
            with self._runtime.problems.capture(ANNOUNCE_PROBLEM):
                self._open_sockets()
            self._probe_lan()
            with self._runtime.problems.capture(HOLD_PROBLEM):
                await self._hold()
            if (faults := tuple(self._find_faults()) if self._pools else ()) != self._faults:
                self._faults = faults
                self._runtime.log(
                    "session address warnings changed",
                    level=WARNING if faults else INFO,
                    faults=[fault.detail for fault in faults],
                )
                self._runtime.wake.set()
            (self._in_use.set if self._pools else self._in_use.clear)()
            if not self._pools and not self._held:
                await self._wake.wait()
            elif is_resting and self._runtime.pace.is_idle:
                await idle_ticks.wait(self._wake)
            else:
                due = (timers.announce_s - self._clock.now() for timers in self._held.values())
                await wait_for_event(self._wake, max(min([TICK_S, *due]), ANNOUNCE_DELAYS_S[1]))

    def _owned(self, now: float) -> set[Address]:
        stalled, self._tick_s = bool(self._held) and now - self._tick_s > LIFETIME_S, now
        for pool in self._pools.values():
            if stalled:  # the addresses may be gone, and queued notices are out of date
                pool.claim.fenced_s = now
            elif self._gateway.is_isolated():
                pool.claim.isolate(now)
        if self._device is None or self._announcer is None:
            return set()  # an address that can't be announced would black-hole replies after a move
        claimed = {a for pool in self._pools.values() if pool.claim.holds(now) for a in pool.addresses}
        usable, held = claimed - self._taken.keys(), self.held()
        return {self._placed(a) for a in usable if a in held or self._lan_conflicts.is_free(a, now)}

    async def _hold(self) -> None:
        now = self._clock.now()
        owned, before, errors = self._owned(now), set(self._held), []
        silent = {a for pool in self._pools.values() if not pool.claim.owns(now) for a in pool.addresses}
        for address in (*(self._held.keys() - owned), *sorted(owned, key=str)):
            try:
                await (
                    self._renew(address, now, _ip(address) in silent) if address in owned else self._release(address)
                )
            except DataplaneError as error:
                errors.append(error)  # the other addresses must not expire over it
        if self._held.keys() != before:
            self._runtime.pace.wake()
            self._runtime.wake.set()  # conntrack sync follows the host's addresses
        if self._announcer is not None:
            self._announcer.answer_for([_ip(a) for a in self._held if a.device == ADDRESS_HOLDER.name])
        if errors:
            raise errors[0]

    async def _release(self, address: Address) -> None:
        if ":" in address.cidr:
            # The temporary route of a recent takeover would keep this host's backends from replying to the new owner.
            await self._netlink.apply([DeleteRoute(Route(address.cidr, TABLE_LOCAL, self._device))])
        await self._netlink.apply([DeleteAddress(address)])
        del self._held[address]
        self._runtime.log("session address released", address=_ip(address))

    async def _renew(self, address: Address, now: float, is_silent: bool) -> None:
        timers, new = self._held.get(address, _AddressTimers(now)), address not in self._held
        if new and ":" in address.cidr:
            await self._netlink.add_local_route(Address(self._device or "", address.cidr))
        if now >= timers.renew_s:
            await self._netlink.lease_address(address, LIFETIME_S)
            self._held[address], timers.renew_s = timers, now + RENEW_INTERVAL_S
        if is_silent:
            timers.announce_s, timers.announcements = now + TICK_S, 0
        elif now >= timers.announce_s and self._announcer is not None:
            self._announcer.announce(_ip(address))
            timers.announcements += 1
            timers.announce_s = now + ANNOUNCE_DELAYS_S[min(timers.announcements, len(ANNOUNCE_DELAYS_S) - 1)]
        if new:
            self._runtime.log("session address taken", address=_ip(address))

    # ---- input from the edge and the LAN ---------------------------------------------------------------------------

    def _open_sockets(self) -> None:
        if not self._pools or self._device is None:
            self._close_sockets()
            return
        self._ensure_channels()
        if self._announcer is not None and not self._announcer.is_bound_to(self._device):
            self._close_sockets()
        if self._announcer is None:
            self._announcer = Announcer(self._device, self._on_announcement, self._on_probe_reply)

    def _probe_lan(self) -> None:
        """Look for other devices that use a session address. Taking it would cut them off."""
        if self._announcer is None:
            return
        addresses = {address for pool in self._pools.values() for address in pool.addresses}
        peers = self._gateway.state.base.lan_peers
        for address in self._lan_conflicts.due(addresses, peers, self._clock.now()):
            self._announcer.probe(address)
        users = (
            (a, "this gateway" if a in self._assigned else self._lan_conflicts.foreign_owner(a)) for a in addresses
        )
        if (taken := {address: user for address, user in users if user}) != self._taken:
            self._taken = taken
            self._runtime.wake.set()

    async def _vacancy_loop(self) -> None:
        """Ask the LAN whether the addresses that only some edges have given to this gateway still have a holder."""
        while await self._contested.wait():
            self._contested.clear()
            if (timeout_s := self._lan_conflicts.holder_timeout_s()) is None:
                continue
            asked_s = self._clock.now()
            vacant = [pool for pool in self._pools.values() if pool.claim.awaits_vacancy(asked_s)]
            for _ in range(VACANCY_PROBES):
                if self._announcer is not None:
                    for address in chain.from_iterable(pool.addresses for pool in vacant):
                        self._announcer.probe(address)
                await self._clock.sleep(timeout_s)
                vacant = [pool for pool in vacant if self._is_vacant(pool, asked_s)]
            for pool in vacant:
                pool.claim.on_vacancy(self._clock.now())
                self._wake.set()

    def _is_vacant(self, pool: _Pool, since_s: float) -> bool:
        is_listening = self._announcer is not None
        return is_listening and all(self._lan_conflicts.is_vacant(address, since_s) for address in pool.addresses)

    def _on_probe_reply(self, address: str, mac: str) -> None:
        self._lan_conflicts.on_reply(address, mac, self._clock.now())

    def _ensure_channels(self) -> None:
        """Maintain the UDP channels on which the edges tell this gateway which pools they route here."""
        now, tunnels = self._clock.now(), self._gateway.state.base.tunnels
        wanted = {(device_name(self._config, t), t.gateway_ipv4, t.edge_ipv4) for t in tunnels}
        for ends in self._channels.keys() - wanted:
            self._channels.pop(ends).close()
        is_placed = any(pool.spec.epoch for pool in self._pools.values())
        if not is_placed or all(each.refused for each in self._channels.values()) or self._gateway.is_isolated():
            self._notice_s = now  # none is expected
        for ends in wanted - self._channels.keys():
            self._channels[ends] = Channel(*ends, partial(self._on_notice, ends[0]))
        if self._channels and now >= self._keepalive_s:
            self._keepalive_s = now + (IDLE_KEEPALIVE_S if self._runtime.pace.is_idle else KEEPALIVE_S)
            for channel in self._channels.values():
                channel.send()

    def _close_sockets(self) -> None:
        for channel in self._channels.values():
            channel.close()
        if self._announcer is not None:
            self._announcer.close()
        self._announcer, self._channels = None, {}

    def _on_notice(self, tunnel: str, notice: Notice) -> None:
        if pool := self._pools.get(notice.pool):
            now = self._notice_s = self._clock.now()
            before = pool.claim.holds(now)
            if len(self._channels) > 1:
                pool.claim.on_vote(tunnel, len(self._channels), notice.epoch, notice.owner, now)
            else:
                pool.claim.on_notice(notice.epoch, notice.owner, now)
            if pool.claim.holds(now) != before:
                self._wake.set()
            if pool.claim.awaits_vacancy(now):
                self._contested.set()

    def _on_announcement(self, address: str, mac: str) -> None:
        now = self._clock.now()
        self._lan_conflicts.on_announcement(address, mac, now)
        for pool in (pool for pool in self._pools.values() if address in pool.addresses):
            if pool.claim.owns(now):
                self._conflicts[address] = mac, self._conflicts.get(address, (mac, now))[1], now
                self._wake.set()
            pool.claim.on_conflict(now)
            if timers := self._held.get(self._placed(address)):
                timers.renew_s = now  # the sync process has removed it if this agent was stalled

    # ---- diagnosis -------------------------------------------------------------------------------------------------

    def _held_since(self) -> dict[str, float]:
        return {_ip(address): timers.since_s for address, timers in self._held.items()}

    async def _repeat(self, name: str, work: Callable[[], Awaitable[None]], schedule: Periodic) -> None:
        while await self._in_use.wait():
            await schedule.wait()
            with self._runtime.problems.capture(name):
                await work()
            if not self._pools:
                self._runtime.problems.clear(name)

    async def _test_backends(self) -> None:
        """Only source NAT needs them. Clients do not wake an idle site, so they must then keep their interval."""
        has_source_nat = any(not is_next_hop_only(a) for pool in self._pools.values() for a in pool.addresses)
        self._backend_tests.idle_s = 0.0 if has_source_nat else IDLE_SURVEY_INTERVAL_S
        if self._held and has_source_nat:
            before = set(self._audit.exempt)
            await self._audit.test_unanswered(self._held_since())
            if self._audit.exempt.keys() != before:
                self._runtime.wake.set()

    async def _survey(self) -> None:
        await self._audit.survey(self._translations(), self._held_since())

    def _find_faults(self) -> Iterator[PathFault]:
        now = self._clock.now()
        yield from self._audit.faults(self._held_since())
        if self._channels and now - self._notice_s > NOTICES_MISSING_S:
            yield warning(
                FaultKind.OWNER_NOTICES_MISSING,
                "connections will not survive a failover without a leader: no owner notices arrive from the edge",
                f"allow UDP port {PORT} inside the tunnel",
            )
        for address, user in sorted(self._taken.items())[:1]:
            detail = f"connections will not survive a failover: session address {address} belongs to {user}"
            yield FaultKind.SESSION_ADDRESS_TAKEN.report(detail, certain=False, subject=address)
        self._conflicts = {a: conflict for a, conflict in self._conflicts.items() if now - conflict[2] < LIFETIME_S}
        for address, (mac, first_s, last_s) in sorted(self._conflicts.items()):
            if last_s - first_s > CONFLICT_AFTER_S:
                detail = f"session address {address} is also in use by {mac}"
                yield warning(FaultKind.SESSION_ADDRESS_CONFLICT, detail)
                break


def _host_address(device: str, address: str) -> Address:
    return Address(device, f"{address}/{ip_address(address).max_prefixlen}")


def _ip(address: Address) -> str:
    return address.cidr.partition("/")[0]
