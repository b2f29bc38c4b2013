"""The gateway's pool controller: tunnels to the edges, the return path, BGP announcements and preconditions.

Only a pool's announcement moves in a failover. Everything else is identical on the owner and on every standby.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from birdctl.apply import Applied
from birdctl.errors import BirdError
from birdctl.render import gateway_text
from dataplane.errors import DataplaneError
from dataplane.host.sysctl import IPV6_FORWARDING, IPVS_REROUTE
from dataplane.model import Address, KernelState, Link
from dataplane.probe.lan import Reach
from dataplane.probe.responder import ProbeNamespace
from dataplane.wireguard.port import PeerState, PeerUpdate, WireGuard
from dataplane.wireguard.resolver import without_name
from fsm.places import DesiredPlace
from fsm.records import TUNNEL_KNOWN, AgentBase, NodePool, PathFault, Precondition, Tunnel
from orchestrator.agents.controller import BirdPart, Duty, Wanted
from orchestrator.agents.families import disabled_ipv6, scoped
from orchestrator.agents.node import marks
from orchestrator.agents.node import preconditions as check
from orchestrator.agents.node import state as node_state
from orchestrator.agents.node.egress_state import Outside
from orchestrator.agents.node.foreign_rules import ForeignRules
from orchestrator.agents.node.orphans import Untold
from orchestrator.agents.node.reporting import PoolReports, node_report
from orchestrator.agents.node.self_fencing import Permit
from orchestrator.agents.node.service_checks import ServiceChecks
from orchestrator.agents.node.state import NodeState
from orchestrator.agents.node.tunnel_reset import Reviver
from orchestrator.agents.persistence import Kept
from orchestrator.agents.problems import ENDPOINT, ON_DISK, brief
from orchestrator.agents.readings import NodeReadings
from orchestrator.agents.runtime import Shell
from orchestrator.agents.validation import check_pool, sound_pools
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.store.port import Change
from orchestrator.store.records import decode

READ_BACK_EVERY_S = 10.0
"""Interval at which BIRD's exported routes are read back even if nothing seems to have changed."""
RETRY_S = 0.3
REVIVE_EVERY_S = 0.25
TICK_S = 0.25
DRAIN_WITHIN_S = 10.0


class PoolAnswers(Duty):
    """The gateway controller that sets up tunnels and reply routing, and announces pools over BGP.

    The `save` callback must have written the node's state to disk when it returns.
    """

    types = frozenset({"pool"})
    beats = 2

    def __init__(
        self,
        shell: Shell,
        *,
        config: NodeAgentConfig,
        wireguard: WireGuard,
        reach: Reach,
        responder: ProbeNamespace,
        state: NodeState,
        save: Callable[[NodeState], None],
    ) -> None:
        self.shell = shell
        self._wireguard, self._reach, self._responder = wireguard, reach, responder
        state = replace(state, mask=marks.BESIDE_CNI.mask if state.mask and marks.is_automatic(config) else 0)
        self._config = marks.with_mask(config, state.mask)
        self._mark_faults: tuple[PathFault, ...] = ()
        self._clock, self._problems, self._log = shell.clock, shell.problems, shell.log
        pools, faults = sound_pools(state.pools)
        self._problems.exactly(ON_DISK, faults)
        base = self._validated(state.base, AgentBase())
        self.kept = Kept(replace(state, base=base, pools=pools), save, self._problems)
        self._pools: dict[str, NodePool] = {}
        """Pools as received from the store. Starts empty, so that nothing is announced from the state file."""
        self._synced = False
        self._orphans = Untold(self._clock)
        self._announce_wake = asyncio.Event()
        self._wanted = Wanted(whole=False)
        self._inputs: tuple[NodeState, frozenset[str], bool] | None = None
        """Cache key of `_wanted`, which is too expensive to recompute on every pass with a thousand pools."""
        self._preconditions: tuple[Precondition, ...] = ()
        self._read_back_s = 0.0
        """Time of the next periodic read-back of BIRD's exported routes."""
        self._services = ServiceChecks(self._clock, responder.name, self._service_changed)
        self.reports = PoolReports(shell, self._pools, self._services)
        self._announced: frozenset[str] = frozenset()
        """Pools that BIRD was last seen to announce."""
        self._leaving = False
        self._reviver = Reviver(wireguard, self._clock)
        self._silent: frozenset[str] = frozenset()
        """Edges whose tunnels currently receive nothing."""
        self._foreign = ForeignRules(shell.kernel.nft, self._clock)
        ttl_s = config.lease.ttl_ms / 1000
        self._self_fencing = Permit(shell.kernel.netlink, self._clock, self._problems, self._lease_left_s, ttl_s)
        self._progress = 0
        reach.on_change = self.report

    @property
    def turns(self) -> int:
        return self._progress

    @property
    def state(self) -> NodeState:
        """The desired state that the agent persists on disk."""
        return self.kept.state

    def _validated(self, received: AgentBase, before: AgentBase) -> AgentBase:
        """Return the `received` tunnel config minus invalid entries and tunnels for which no fwmark is left."""
        received = replace(received, pods=None)  # a change of pods must cause no write to disk and no reconcile pass
        valid = self.shell.sound(received, before, partial(node_state.device_name, self._config))
        base, self._marks_error = node_state.with_room(self._config, valid)
        return base

    # ---- desired state ---------------------------------------------------------------------------------------------

    def told(self, place: DesiredPlace, change: Change) -> None:
        """Record that a pool was added, changed or removed."""
        if change.value is not None:
            pool = decode(change.value, NodePool, change.key)
            check_pool(pool)
            self._pools[place.name] = pool
        elif self._pools.pop(place.name, None) is not None:
            self.reports.delete(place.name)

    def heard(self, base: AgentBase | None) -> None:
        """Schedule a BGP announcement update after a batch of desired state changes from etcd.

        If the changes affect the kernel, also persist them and start a reconcile pass.
        """
        self._synced = True
        self._problems.exactly(ON_DISK, {})
        state = self.state
        valid = state.base if base is None else self._validated(base, state.base)
        parts = node_state.prefixes, node_state.health_checks, node_state.session_addresses, node_state.forwards
        differs = any(part(self._pools) != part(state.pools) for part in parts)
        if valid != state.base or differs:
            self.kept.soon(replace(state, base=valid, pools=dict(self._pools)))
            self.shell.wake.set()
        self._announce_wake.set()

    # ---- running ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run the loops that update BGP announcements, reset silent tunnels and renew expiring tunnel addresses."""
        self._reach.start()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._announce_loop(), name="announce")
            group.create_task(self._reset_loop(), name="silent tunnels")
            group.create_task(
                self._self_fencing.run(self._tunnel_addresses, self._expiring_addresses), name="self-fencing"
            )

    async def close(self) -> None:
        """Stop the LAN probes and health checks, and flush the state file."""
        self._reach.close()
        await self._services.close()
        await self.kept.settle()

    async def leave(self) -> None:
        """Drain: report that this gateway is leaving, and wait up to DRAIN_WITHIN_S until it announces no pool."""
        self._leaving = True
        self.report()
        try:
            async with asyncio.timeout(DRAIN_WITHIN_S):
                while self._announced or any(pool.announce for pool in self._pools.values()):
                    await self._clock.sleep(0.05)
        except TimeoutError:
            self._log("left without a handover", pools=sorted(n for n, p in self._pools.items() if p.announce))

    # ---- reconciling -----------------------------------------------------------------------------------------------

    async def prepare(self) -> None:
        """Set up the probe responder, the nft rules and the tunnels.

        The rules precede the tunnels, because a flow that arrived before its NAT rule would never be translated.
        """
        self._progress += 1
        self._remove_orphans()
        await self._avoid_cni_marks()
        await self.kept.settle()
        base = self.state.base
        self._reach.watch(sorted(self._lan_targets()), base.probe_interval_ms)
        if base.tunnels or self._synced:  # without any desired state, nothing may be removed
            self._wanted = self._compute_desired()
            await self._ensure_responder(base)
            await self.shell.reconciler.ensure_rules()
            await self._ensure_tunnels(base)

    async def _avoid_cni_marks(self) -> None:
        """Change an automatic mark mask, for good, if the interfaces show a CNI plugin that uses its bits."""
        if not self.state.base.tunnels:
            return  # the number of edges is not known yet, and nothing is marked
        if self._links is None:
            self._links = (await self.shell.kernel.netlink.read(())).links
        if plugin := marks.must_change(self._config, self.state.base, self._links):
            self._log("mark mask changed", mask=hex(marks.BESIDE_CNI.mask), plugin=plugin.name)
            self.kept.soon(replace(self.state, mask=marks.BESIDE_CNI.mask))
            self._config = marks.with_mask(self._config, self.state.mask)

    def faults(self) -> Sequence[PathFault]:
        """Return a fault if a CNI plugin uses mark bits that the agent cannot give up."""
        return self._mark_faults

    async def _ensure_responder(self, base: AgentBase) -> None:
        """Set up the network namespace that answers the edges' probes.

        If its IPv6 setup fails, report that and fall back to IPv4 only, so that the tunnels are still created.
        """
        with self._problems.contained("IPv6 probe responder"):
            if node_state.speaks_ipv6(base):
                await self._responder.with_ipv6().ensure(self.shell.kernel.netlink)
                return
        await self._responder.ensure(self.shell.kernel.netlink)

    async def act(self) -> None:
        """Start or stop the pools' service health checks, now that their routes and rules are installed."""
        if self._inputs is not None:
            self._services.follow(node_state.health_checks(self._inputs[0].pools))

    def _remove_orphans(self) -> None:
        link, key = self.shell.link, partial(self.shell.keys.desired, "node", self._config.name, "pool")
        if link is None or not link.mirror.ready.is_set():
            return
        expired = self._orphans.look(
            self._pools, lambda pool: link.mirror.get(key(pool)) is not None, self.state.base.accept
        )
        for pool in expired:
            self._log("orphaned pool removed after a store restore", pool=pool)
            del self._pools[pool]
            self.reports.delete(pool)
        if expired:
            self.heard(None)

    def wanted(self) -> Wanted:
        """Return the desired kernel and BIRD state that `prepare` computed at the start of this reconcile pass.

        Later updates wait for the next pass, which creates their tunnels.
        """
        return self._wanted

    def _compute_desired(self) -> Wanted:
        state, ipvs = self.state, bool(self.shell.kernel.sysctls.read([IPVS_REROUTE]))
        inputs = state, self._silent, ipvs
        if self._inputs is not None and self._inputs[0] is state and self._inputs[1:] == inputs[1:]:
            return self._wanted
        self._inputs = inputs
        kernel = node_state.kernel_state(self._config, state, self._responder, ipvs, self._silent)
        bird = node_state.bird_config(self._config, state.base)
        peers = tuple(session.name for session in bird.sessions) if bird else ()
        return Wanted(
            replace(kernel, nft=node_state.nft_table(self._config, state.base, self._responder)),
            tables=frozenset(node_state.tables(self._config, state.base)),
            bird=(BirdPart("pools", gateway_text(bird), peers),) if bird else (),
            lent=self._expiring_addresses(),
        )

    def outside(self) -> Outside | None:
        """Return the routing table and tunnel interfaces for egress through an edge; None without a tunnel."""
        base = self.state.base
        for tunnel in node_state.first_heard(base, self._silent):
            return Outside(node_state.answers_table(self._config, tunnel), self.devices())
        return None

    def devices(self) -> tuple[str, ...]:
        """Return the names of this gateway's WireGuard interfaces, one per edge."""
        return tuple(node_state.device_name(self._config, tunnel) for tunnel in self.state.base.tunnels)

    def isolated(self) -> bool:
        """Return whether this gateway currently receives nothing from any edge through its tunnels."""
        return len(self._silent) == len(self.state.base.tunnels)

    def own(self) -> tuple[str, ...]:
        """All IP addresses of this host."""
        return tuple(self._local_addresses)

    def lan_device(self) -> str | None:
        """The configured or detected interface of the cluster LAN, if any."""
        return self._config.lan.interface or self._lan_device

    def _tunnel_addresses(self) -> frozenset[Address]:
        return node_state.ends(self._config, self.state.base)

    def _expiring_addresses(self) -> frozenset[Address]:
        return node_state.lent(self._config, self.state.base)

    def _lease_left_s(self) -> float:
        return self.shell.link.lease_left_s() if self.shell.link is not None else 0.0

    async def _ensure_tunnels(self, base: AgentBase) -> None:
        for tunnel in base.tunnels:
            device = node_state.device_name(self._config, tunnel)
            key_file = self._config.wireguard.private_key_file
            await self._wireguard.ensure_device(device, key_file, None, base.mtu, f"bgplb:{tunnel.name}")
            peers = (await self._wireguard.read(device)).peers
            updates = [PeerUpdate(key, remove=True) for key in peers if key != tunnel.public_key]
            updates += self._peer_updates(tunnel, peers.get(tunnel.public_key), base.keepalive_s)
            if updates:
                await self._wireguard.update(device, list(map(without_name, updates)))  # the reviver resolves names
            endpoint = node_state.endpoint(tunnel)
            if self.state.endpoints.get(tunnel.name) != endpoint:
                self.kept.soon(replace(self.state, endpoints={**self.state.endpoints, tunnel.name: endpoint}))

    async def _reset_loop(self) -> None:
        """Periodically reset tunnels that receive nothing, as after an edge reboot.

        Replies without a connection mark are rerouted through a tunnel that still works.
        """
        while True:
            await self._clock.sleep(REVIVE_EVERY_S)
            with self._problems.contained("silent tunnels"):
                await self._reset_silent_tunnels()

    async def _reset_silent_tunnels(self) -> None:
        base = self.state.base
        devices = {node_state.device_name(self._config, tunnel): tunnel for tunnel in base.tunnels}
        await self._reviver.look({d: self._peer_updates(t, None, base.keepalive_s) for d, t in devices.items()})
        self._problems.exactly(ENDPOINT, self._reviver.unresolved)
        silent = frozenset(tunnel.name for device, tunnel in devices.items() if device in self._reviver.silent)
        if silent != self._silent:
            self._log("silent edges changed", silent=sorted(silent), of=len(base.tunnels))
            self._silent = silent
            self.shell.wake.set()
            self._announce_wake.set()

    def _peer_updates(self, tunnel: Tunnel, present: PeerState | None, keepalive_s: int) -> list[PeerUpdate]:
        """Return the WireGuard updates that make the edge's peer, now in state `present`, match `tunnel`.

        AllowedIPs are only added, because replacing them drops packets.
        """
        endpoint, allowed_ips = node_state.endpoint(tunnel), node_state.everywhere(tunnel)
        if present is None:
            return [PeerUpdate(tunnel.public_key, allowed_ips, endpoint=endpoint, keepalive_s=keepalive_s)]
        known = endpoint in (self.state.endpoints.get(tunnel.name), present.endpoint)
        missing = allowed_ips - present.allowed_ips
        keepalive = None if (present.keepalive_s or 0) == keepalive_s else keepalive_s
        if known and not missing and keepalive is None:
            return []
        return [PeerUpdate(tunnel.public_key, missing, endpoint=None if known else endpoint, keepalive_s=keepalive)]

    async def check(self, found: KernelState | None) -> tuple[Precondition, ...]:
        """Run the gateway's readiness checks and return their results.

        Also schedules a check of the prefixes that BIRD exports, if one is due.
        """
        try:
            self._preconditions = await self._check(found)
        except DataplaneError as error:
            self._preconditions = (Precondition("kernel", False, str(error)),)
        if await self._needs_read_back():
            self._announce_wake.set()
        return self._preconditions

    async def _check(self, found: KernelState | None) -> tuple[Precondition, ...]:
        lan = self._config.lan.interface or self._lan_device
        names = ["net.ipv4.ip_forward", IPV6_FORWARDING, IPVS_REROUTE]
        for device in ("all", *([lan] if lan else [])):
            names += [f"net.ipv4.conf.{device}.rp_filter", f"net.ipv4.conf.{device}.src_valid_mark"]
        wanted, actual = self._wanted.kernel, found or await self.shell.reconciler.read_all()
        sysctls = self.shell.kernel.sysctls.read(names)
        ours = node_state.ours(self._config, self.state.base)
        foreign = await self._foreign.look(ours)
        base = self.state.base
        own = {address.cidr.split("/")[0]: address.device for address in actual.addresses}
        self._lan_device, self._local_addresses = own.get(self._config.lan.address), frozenset(own)
        self._links = actual.links
        changes = marks.must_change(self._config, base, actual.links)  # in the next pass
        self._mark_faults = () if changes else marks.overlap(self._config, actual.links)
        return (
            Precondition(TUNNEL_KNOWN, bool(base.tunnels), "" if base.tunnels else "no tunnel is known yet"),
            Precondition("marks", not self._marks_error, self._marks_error),
            *(disabled_ipv6(self.shell.kernel.sysctls, self.devices()) if node_state.speaks_ipv6(base) else ()),
            scoped(check.forwarding(sysctls, node_state.speaks_ipv6(base)), lambda: check.forwarding(sysctls, False)),
            check.tunnels(actual, wanted),
            scoped(check.routes(actual, wanted), lambda: check.routes(actual, node_state.without_ipv6(wanted))),
            scoped(check.rules(actual, wanted), lambda: check.rules(actual, node_state.without_ipv6(wanted))),
            check.in_place("nft", actual.nft, self.shell.wanted().kernel.nft, "bgplb's nft rules"),
            check.foreign_marks(ours, actual.rules, foreign),
            *([check.ipvs_answers(sysctls)] if IPVS_REROUTE in sysctls else []),
            *([check.lan_reverse_path(sysctls, lan)] if lan else []),
            check.store_loss(base.on_store_loss, self._config.lease.ttl_ms),
            Precondition("lan-address", lan is not None, "" if lan else f"no interface has {self._config.lan.address}"),
            Precondition("bird", "bird" not in self._problems, self._problems.get("bird")),
        )

    _links: frozenset[Link] | None = None
    """The host's interfaces at the last check."""
    _lan_device: str | None = None
    _local_addresses: frozenset[str] = frozenset()
    """All addresses of this host. They are never probed: one would always reply, even if another gateway claims it."""

    # ---- announcing ------------------------------------------------------------------------------------------------

    async def _needs_read_back(self) -> bool:
        """Return whether BIRD must be queried again for the prefixes it exports, which is slow with many pools."""
        if self._clock.now() >= self._read_back_s or self.reports.is_stale(self._preconditions):
            return True
        try:
            return not await self.shell.applier.undisturbed()
        except BirdError:
            return True

    async def _announce_loop(self) -> None:
        while True:
            try:
                async with asyncio.timeout(TICK_S):
                    await self._announce_wake.wait()
            except TimeoutError:
                self._progress += 1
                continue
            self._announce_wake.clear()
            self._progress += 1
            if self._synced and self.state.base.tunnels and not await self._announce():
                await self._clock.sleep(RETRY_S)
                self._announce_wake.set()

    async def _announce(self) -> bool:
        """Apply the desired announcements and report what BIRD exports. Returns False if a retry is needed."""
        pools = dict(self._pools)
        try:
            applied = await self.shell.applier.announce(node_state.announcements(pools, self.isolated()))
        except Exception as error:  # noqa: BLE001 - reported and retried
            self._report_pools(pools, None, brief(error))
            return False
        self._announced = frozenset(pool.pool for pool in applied.pools if pool.announced)
        self._read_back_s = self._clock.now() + READ_BACK_EVERY_S
        self._report_pools(pools, applied, "")
        return True

    # ---- reporting -------------------------------------------------------------------------------------------------

    def _lan_targets(self) -> set[str]:
        """Return the cluster LAN addresses to probe: the configured targets and peers, except this host's own."""
        return (
            {*self._config.lan.targets, *self.state.base.lan_peers} - {self._config.lan.address} - self._local_addresses
        )

    def readings(self) -> NodeReadings:
        """Return the handshake times and the number of tunnel resets, for metrics."""
        names = {node_state.device_name(self._config, tunnel): tunnel.name for tunnel in self.state.base.tunnels}
        handshakes = {names[device]: stamp for device, stamp in self._reviver.handshakes.items() if device in names}
        return NodeReadings(handshakes, self._reviver.revived)

    def report(self) -> None:
        """Publish this gateway's readiness, LAN reachability and problems to etcd."""
        lan, targets = self._config.lan, len(self._lan_targets())
        configured = {*lan.targets} - {lan.address}
        handshakes_s = self.readings().handshakes
        report = node_report(
            self.shell, self._reach, targets, configured, self._silent, leaving=self._leaving, handshakes_s=handshakes_s
        )
        self.shell.tell(report)

    def _report_pools(self, pools: dict[str, NodePool], applied: Applied | None, error: str) -> None:
        self.reports.publish(pools, applied, error, self._preconditions, node_state.prefixes(self.state.pools))

    def _service_changed(self, pool: str) -> None:
        result, error = self._services.result(pool)
        self._log("health check", pool=pool, result=str(result), error=error)
        self.reports.republish(pool)
