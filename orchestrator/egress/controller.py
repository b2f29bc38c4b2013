"""The egress controller: SRv6 encapsulation on a compute node, decapsulation and SNAT on a gateway."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple, replace
from functools import partial

from birdctl.errors import BirdError
from dataplane.diff import CreateLink, SetLink
from dataplane.errors import DataplaneError
from dataplane.model import KernelState
from dataplane.probe.lan import LanProbe
from dataplane.probe.tenant import TABLE as PROBE_TABLE
from dataplane.sync.control import SyncStatus
from dataplane.sync.translations import delete_translations
from fsm.hold_down import HoldDown
from fsm.keys import DesiredKey
from fsm.records import Attachment, EgressReport, EgressRoute, GatewayEgress, PathFault, Precondition, TunnelConfig
from fsm.types import Feature, Probe
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.problems import FABRIC_MTU, PORTS, REJECTED, NoRetry
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.agent.store_session import StoreSession
from orchestrator.config.egress import Egress, TenantNetwork
from orchestrator.egress import recovery, tenant_checks
from orchestrator.egress import state as project
from orchestrator.egress.collisions import SourceNat, TenantCollisions
from orchestrator.egress.flows import Ledger, release
from orchestrator.egress.limits import TenantLimits, over_limit
from orchestrator.egress.probes import PathProbes, SpotChecks, without_probes
from orchestrator.egress.requests import egress_source
from orchestrator.egress.state import EgressState, ProbeTarget
from orchestrator.egress.tenant_checks import TenantFirewall
from orchestrator.gateway import preconditions
from orchestrator.gateway.state import Uplink
from orchestrator.store.port import Change
from orchestrator.store.schema.records import decode
from orchestrator.tasks.periodic import Periodic

PROBE_INTERVAL_MS, FULL_SIZE_PROBE_INTERVAL_MS = 50, 1000
"""Intervals of the small and the full-size probes to the fabric router."""
INVALID_TENANTS = NoRetry(f"{REJECTED}, tenants of")
"""Problem key for tenants whose return SID was rejected."""
BROKEN_ATTACHMENT = NoRetry(f"{REJECTED}, attachment")
POLL_UP_S, POLL_DOWN_S = 1.0, 0.2
"""How often BIRD is polled for the fabric session while it is up, and while it is down."""
ORPHAN_AFTER_S = 30.0
"""How long state that etcd does not list is kept. After a restore, the leader needs time to publish it again."""
DEFER_S = 5.0
"""The longest time for which back-to-back reconcile passes can delay the report of a missing route."""
RESCAN_S = 30.0
"""How often a gateway deletes the replicas of released addresses that a slower peer may have sent since."""
ROUTER_SILENT = "the fabric's router does not answer"
NEVER_PASSED = (
    "its probes have never had a reply: let it forward from vrf-bgplb as from a tenant's VRF, and let the "
    "edge answer pings from its tunnels"
)


class TenantEgress(Controller):
    """Installs the SRv6 routes for tenants' outbound traffic, and reports which of them are in the kernel.

    `uplink` returns a gateway's uplink, or None on a node without tunnels. `probe` and `full_size_probe` probe the
    fabric router with small and full-size packets. `read_session` tells whether the BGP session with that router is up
    or not needed. `sync_status` returns the status of conntrack sync.
    """

    types = frozenset({"egress", "tenant"})
    feature = Feature.EGRESS

    def __init__(
        self,
        runtime: AgentRuntime,
        config: Egress,
        uplink: Callable[[], Uplink | None],
        probe: LanProbe,
        full_size_probe: LanProbe,
        read_session: Callable[[], Awaitable[bool]],
        sync_status: Callable[[], SyncStatus | None],
        state: EgressState,
        save: Callable[[EgressState], None],
    ) -> None:
        self.runtime, self._config, self._uplink = runtime, config, uplink
        if state.probes_count is None:
            state = replace(state, probes_count=not state.tenants)
        self.persisted = PersistedState(Ledger(config, state).recorded(), save, runtime.problems)
        self._use_state()
        self._prepared = self._ledger
        self._scanned: tuple[object, float] = None, float("-inf")
        """What the last search for outdated translations was based on, and its time."""
        self._flushed: Mapping[str, int] = {}
        self._unfiltered_vrfs: set[str] = set()
        self._occupied: frozenset[int] = frozenset()
        """The tables of present and removed attachments from which a tenant can still send."""
        self.networks = list(config.tenants)
        """The current attachments; updated in place."""
        self.path_faults: Callable[[], Sequence[PathFault]] = tuple
        """Returns the findings of this host's forwarding checks."""
        self._gateways, self._tenants = dict(state.gateways), dict(state.tenants)
        self._probe, self._full_size_probe, self._sync_status = probe, full_size_probe, sync_status
        self._read_session, self._session_up = read_session, True  # until it is read, so that a restart is no fault
        probe.on_change = self._on_fabric_change
        self._synced = self._probing = False
        self._inputs: tuple[object, ...] = ()
        self._desired = DesiredState(is_complete=False)
        self._broken_vrfs: frozenset[str] = frozenset()
        self._attachments: tuple[Attachment, ...] = project.attachments(config)
        self._error = ""
        self._verified_s = float("-inf")
        self._orphaned = HoldDown[tuple[str, str]]()
        self._unlisted = HoldDown[str]()
        self._gate = recovery.RestoreGate()
        self._applied = self.persisted.state
        self._inheritance: tuple[EgressState | None, EgressReport] = None, EgressReport()
        """A state, and the part of the report that tells a restored store about it."""

    @property
    def _generation(self) -> str:
        session = self.runtime.store_session
        return session.generation if session is not None else ""

    def on_update(self, key: DesiredKey, change: Change) -> None:
        record: recovery.Record | None = None
        if change.value is not None and key.type == "egress":
            project.check_gateway(record := decode(change.value, GatewayEgress, change.key))
        elif change.value is not None:
            project.check_egress_route(record := decode(change.value, EgressRoute, change.key))
        if self._gate.admits((key.type, key.name), record, self._generation):
            self._accept(key.type, key.name, record)

    def _accept(self, type_: str, name: str, record: recovery.Record | None) -> None:
        if record is None:
            (self._gateways if type_ == "egress" else self._tenants).pop(name, None)
        elif isinstance(record, GatewayEgress):
            self._gateways[name] = recovery.without_unverified(record, self._gateways.get(name))
        else:
            self._tenants[name] = record

    def on_batch_end(self, tunnel_config: TunnelConfig | None) -> None:
        """Validate and persist the egress state received from etcd, and start a reconcile pass if it changed."""
        first, self._synced = not self._synced, True
        gateways, errors = project.validate_gateways(self._config, self._gateways)
        self.runtime.problems.replace_all(INVALID_TENANTS, errors)
        inherited = recovery.claim_to_keep(self.persisted.state, gateways, self._generation)
        state = replace(self.persisted.state, gateways=gateways, tenants=dict(self._tenants), inherited=inherited)
        if first or state != self.persisted.state:
            self._save(state)
            self.runtime.wake.set()

    def _save(self, state: EgressState) -> None:
        self.persisted.save_async(Ledger(self._config, state).recorded())
        self._use_state()
        self._save_tables()

    def _use_state(self) -> None:
        self._ledger = Ledger(self._config, self.persisted.state)
        self._admitted = self._ledger.admitted()
        self._targets = project.probe_targets(self._config, self._admitted)

    def probe_targets(self) -> tuple[ProbeTarget, ...]:
        return self._targets

    def routed_networks(self) -> dict[TenantNetwork, EgressRoute]:
        routes = self.routes() or {}
        return {network: routes[network.table] for network in self.networks if network.table in routes}

    def routes(self) -> dict[int, EgressRoute] | None:
        """Return the tenants' routes by VRF table; None while an agent without a state file has yet to learn them."""
        found = {table: route for table, (_, route) in project.routes_by_table(self._config, self._admitted).items()}
        return found if found or self._synced else None

    def source_nat(self) -> SourceNat:
        uplink = self._uplink()
        return SourceNat(self.routes() or {}, tuple(self._admitted.gateways.values()), uplink.tunnels if uplink else ())

    def set_attachments(self, networks: tuple[TenantNetwork, ...]) -> None:
        """Replace the list of tenant networks attached to this node, and start a reconcile pass if it changed."""
        if networks != self._config.tenants:
            self.runtime.log("attachments changed", before=len(self.networks), now=len(networks))
            self._config = self._config.model_copy(update={"tenants": networks})
            self.networks[:] = networks
            self._save(self.persisted.state)
            self.runtime.wake.set()

    async def setup(self) -> None:
        """Save the tenants' VRF table numbers before routes are written there, so the routes can be removed later."""
        self._save_tables()

    def _save_tables(self, actual: KernelState | None = None) -> None:
        """Persist the numbers of the VRF routing tables that may contain bgplb's routes.

        A removed tenant network's table stays listed until the kernel state `actual` shows no such route in it.
        """
        state = self.persisted.state
        tables = set(state.tables)
        if actual is not None:
            tables &= {route.table for route in actual.routes if route.ours}
        tables |= {network.table for network in self.networks}
        tables |= {table for target in self._targets for table in (PROBE_TABLE, target.table)}
        if tables != set(state.tables):
            self.persisted.save_async(replace(state, tables=tuple(sorted(tables))))

    def observe(self) -> None:
        """Drop the gateway SNAT configs and tenant egress routes that etcd has not listed for ORPHAN_AFTER_S.

        The etcd watch misses a deletion if the agent was down or etcd was restored. Inner addresses that vanished
        without a release are released here after RESCAN_S.
        """
        runtime, session, now = self.runtime, self.runtime.store_session, self.runtime.observed_clock.now()
        self._unlisted.track(self._ledger.unlisted, now)
        if addresses := self._unlisted.lasted(RESCAN_S, now):
            self._save(release(self.persisted.state, addresses))
        if session is None or session.refusal or not session.mirror.ready.is_set():
            self._orphaned.clear()
            return
        self._follow_generation(session)
        if not self._synced and self.persisted.state.tables and self._uplink() is None and self._config.address is None:
            runtime.on_desired(())  # a compute node without policies gets no update, but must still clean up
        keys = [*(("egress", name) for name in self._gateways), *(("tenant", name) for name in self._tenants)]
        unlisted = (key for key in keys if session.mirror.get(runtime.keys.desired("node", runtime.name, *key)) is None)
        self._orphaned.track(unlisted if self._synced else (), now)
        expired = self._orphaned.lasted(ORPHAN_AFTER_S, now)
        for type_, name in expired:
            runtime.log("removing egress state that etcd no longer lists", object=f"{type_}/{name}")
            (self._gateways if type_ == "egress" else self._tenants).pop(name)
        if expired:
            self.on_batch_end(None)

    def _follow_generation(self, session: StoreSession) -> None:
        """Report to a new generation of the store, and apply the records that were waiting for it."""
        runtime = self.runtime
        if session.generation != self._inheritance[1].generation:
            runtime.wake.set()
        if due := self._gate.due(session.generation):
            for key, record in due.items():
                if session.mirror.get(runtime.keys.desired("node", runtime.name, *key)) is not None:
                    self._accept(*key, record)
            self.on_batch_end(None)

    def desired_state(self) -> DesiredState:
        """Return the desired kernel state for egress, omitting routes into broken VRFs to protect other tenants."""
        state, uplink = self._admitted, self._uplink()
        if faults := self.path_faults():
            state = without_probes(state, {fault.subject for fault in faults if fault.kind == "dropped"})
        vrfs = self._broken_vrfs, self._unfiltered_vrfs, self._occupied
        inputs = state, self.persisted.state.tables, uplink, self._config, vrfs
        if inputs != self._inputs:
            self._inputs = inputs
            tables = project.tables(self._config).union(self.persisted.state.tables)
            build = partial(self._kernel_state, uplink)
            source = egress_source(self._config, state, build)
            self._desired = DesiredState(build(self._config, state), tables, rules=source)
        return self._desired

    def _kernel_state(self, uplink: Uplink | None, config: Egress, state: EgressState) -> KernelState:
        kernel = project.kernel_state(config, state, uplink)
        routes = frozenset(route for route in kernel.routes if route.device not in self._broken_vrfs)
        routes |= tenant_checks.isolating_routes(self._occupied)
        # Replies arrive on the VRF, but the route to their source leaves by another interface.
        sysctls = {**kernel.sysctls, **dict.fromkeys(map(project.reverse_path_sysctl, self._unfiltered_vrfs), "0")}
        return replace(kernel, routes=routes, sysctls=sysctls)

    async def prepare(self) -> None:
        """Create the egress interface, and report tenant networks whose VRF or interface is unusable."""
        errors, self._prepared = {}, self._ledger
        desired, tables = self.desired_state().kernel.links, set(self.persisted.state.tables) - {PROBE_TABLE}
        if desired or tables:
            netlink = self.runtime.kernel.netlink
            links = {link.name: link for link in (await netlink.read(())).links}
            missing = [link for link in desired if link.name not in links]
            await netlink.apply(op for link in missing for op in (CreateLink(link), SetLink(link)))
            errors = {each.vrf: error for each in self.networks if (error := tenant_checks.link_error(each, links))}
            self._occupied = tenant_checks.occupied_tables(links.values()) & tables
            usable = {(link.name, link.vrf_table) for link in links.values() if link.up}
            self._broken_vrfs = frozenset(each.vrf for each in self.networks if (each.vrf, each.table) not in usable)
        self.runtime.problems.set_or_clear(BROKEN_ATTACHMENT, "; ".join(errors.values()))
        before, self._unfiltered_vrfs = self._unfiltered_vrfs, {each.vrf for each in self.networks} - self._broken_vrfs
        for vrf in before - self._unfiltered_vrfs:
            with suppress(DataplaneError, TimeoutError):  # it may be gone
                await self.runtime.reconciler.release_sysctl(project.reverse_path_sysctl(vrf))

    async def after_apply(self) -> None:
        """Delete the translations that have outlived their rule, and then admit the addresses that waited for that."""
        if self._ledger is not self._prepared:
            return  # the routes may be those of an earlier state; the update has requested another pass
        with self.runtime.problems.capture("translations"):
            ledger, state = self._ledger, self.persisted.state
            await self._delete_outdated(ledger)
            self._applied, self._flushed = state, {name: spec.release for name, spec in state.gateways.items()}
            if ledger.stale_on_node or ledger.stale_on_gateway:
                before = self._admitted
                self._save(ledger.flushed(self.persisted.state))
                await self.persisted.flush()  # before any new rule makes entries that a restart must know of
                if (before.tenants, before.gateways) != (self._admitted.tenants, self._admitted.gateways):
                    self.runtime.wake.set()

    async def _delete_outdated(self, ledger: Ledger) -> None:
        """Search the conntrack table if an address is stale, a public one has changed, or the rules were missing."""
        runtime, state, now = self.runtime, self.persisted.state, self.runtime.clock.now()
        basis = [(spec.addresses, spec.inner) for spec in state.gateways.values()], runtime.reconciler.repairs
        is_due = basis != self._scanned[0] and bool(state.gateways or state.tenants)
        is_due |= any(spec.released for spec in state.gateways.values()) and now - self._scanned[1] >= RESCAN_S
        if is_due or ledger.stale_on_node or ledger.stale_on_gateway:
            desired = runtime.desired_state()
            if desired.kernel.nft is not None or desired.is_complete:
                await runtime.rules.ensure()  # or an old rule could make new entries
            if count := await asyncio.to_thread(delete_translations, *ledger.outdated()):
                runtime.log("outdated translations deleted", count=count)
            self._scanned = basis, now

    def tenant_prefixes(self) -> tuple[str, ...]:
        """Source prefixes of the tenants' connections, for conntrack sync."""
        return project.tenant_prefixes(self.persisted.state)

    async def check(self, observed: KernelState | None) -> tuple[Precondition, ...]:
        """Check the tenants' routes and the fabric's MTU, once the node has a NetworkGateway or an egress policy."""
        in_use = bool(self._gateways or self._tenants)
        if not in_use:
            self.runtime.problems.clear(FABRIC_MTU)
        if not (in_use or self.persisted.state.tables or self._attachments):
            return ()
        try:
            actual = observed or await self.runtime.reconciler.read_all()
        except DataplaneError as error:
            self._error = str(error)
            return (Precondition("egress", False, str(error)),) if in_use else ()
        self._verify(actual)
        if not in_use:
            return ()
        desired, device, mtu = self.desired_state().kernel, self._config.interface, self._config.mtu
        self.runtime.problems.set_or_clear(FABRIC_MTU, project.mtu_warning(self._config, actual))
        fits = not _is_failing(self._full_size_probe) or not self._probe.reached()
        return preconditions.check_egress(actual, desired), preconditions.check_fabric_mtu(actual, device, mtu, fits)

    def _verify(self, actual: KernelState) -> None:
        desired = replace(self.desired_state().kernel, nft=self.runtime.desired_state().kernel.nft)
        now = self.runtime.clock.now()
        error = tenant_checks.node_error(self._config, desired, actual) if self.networks else ""
        behind = bool(error) or not desired.routes <= actual.routes
        if behind and self.runtime.wake.is_set() and now - self._verified_s < DEFER_S:
            return  # an update arrived during this pass; the next pass applies it
        (mode,) = self.runtime.kernel.sysctls.read([tenant_checks.ALL_RP_FILTER]).values() or ("0",)
        found = tenant_checks.verify_attachments(self._config, self._admitted, desired, actual, self._attachments, mode)
        firewall = self.runtime.controller_of(TenantFirewall)
        # A VRF that appeared during this pass has no return route yet.
        errors = {net.table: f"no route into VRF {net.vrf}" for net in self.networks if net.vrf in self._broken_vrfs}
        errors = (firewall.blocked if firewall else {}) | errors
        self._attachments = tuple(
            replace(each, error=each.error or errors[net.table]) if net.table in errors else each
            for each, net in zip(found, self.networks, strict=True)
        )
        probes = self._probe, self._full_size_probe
        is_isolated = self._probing and self._tenants and all(map(_is_failing, probes))
        self._error, self._verified_s = error or (ROUTER_SILENT if is_isolated else ""), now
        self._save_tables(actual)

    def _on_fabric_change(self) -> None:
        """Publish the agent's status immediately when the SRv6 fabric's router or its BGP session goes down or up."""
        if self._probe.has_result() and not self._probe.reached():
            self._session_up = False  # the session goes down too, and returns later than the probe replies
        for controller in self.runtime.controllers:
            controller.report()

    def impairments(self) -> tuple[str, ...]:
        """Why this gateway cannot receive tenants' packets from the fabric; empty if it can."""
        if not self._gateways or not self._probe.has_result():
            return ()
        if not self._probe.reached():
            return (ROUTER_SILENT,)
        return () if self._session_up else ("the fabric's router has no session with this gateway",)

    async def run(self) -> None:
        """Probe the fabric router while tenants depend on it, and poll the BGP session with it."""
        self._probe.start()
        self._full_size_probe.start()
        async for job in Periodic(self.runtime.clock, POLL_DOWN_S):
            targets = [self._config.router] if self._gateways or self._tenants else []
            self._probe.set_targets(targets, PROBE_INTERVAL_MS)
            self._full_size_probe.set_targets(targets, FULL_SIZE_PROBE_INTERVAL_MS)
            self._probing, before = bool(targets), self._session_up
            with suppress(BirdError):  # the pool controller reports an unreachable BIRD
                self._session_up = await self._read_session()
            if self._session_up != before:
                self._on_fabric_change()
            job.interval_s = POLL_UP_S if self._session_up else POLL_DOWN_S

    def report(self) -> None:
        """Publish this node's tenant networks with their installed routes, and any shortage of SNAT ports."""
        port_warning = project.port_usage_warning(self._sync_status()) if self._gateways else ""
        self.runtime.problems.set_or_clear(PORTS, port_warning)
        address, watch = self._config.locator.partition("/")[0], self.runtime.controller_of(TenantCollisions)
        report = replace(
            self._inherited(),
            attachments=self._with_drops(self._attachments),
            crowded=port_warning,
            srv6_address=address,
            outdated=recovery.is_outdated(self._applied, self._generation),
            error=self._error,
            locator=self._config.locator,
            flushing=bool(self._ledger.leaving),
            flushed=self._flushed,
            over_limit=over_limit(self._gateways, self._sync_status()) if self._gateways else (),
            collisions=watch.collisions() if watch else (),
        )
        self.runtime.publish(self._with_paths(report), "egress", "node")

    def _inherited(self) -> EgressReport:
        state, generation = self.persisted.state, self._generation
        if state is not self._inheritance[0] or generation != self._inheritance[1].generation:
            claim, routes = recovery.inherited_claim(state, generation), recovery.inherited_routes(state, generation)
            self._inheritance = state, EgressReport(generation=generation, inherited=claim, inherited_routes=routes)
        return self._inheritance[1]

    def _with_drops(self, attachments: tuple[Attachment, ...]) -> tuple[Attachment, ...]:
        limits = self.runtime.controller_of(TenantLimits)
        usage = {table: each.connections for table, each in (limits.usage() if limits else {}).items() if each.recent}
        limited = {(each.vpc, each.name): usage[each.table] for each in self.networks if each.table in usage}
        return tuple(replace(x, limited=n) if (n := limited.get((x.vpc, x.name))) else x for x in attachments)

    def _with_paths(self, report: EgressReport) -> EgressReport:
        if (probes := self.runtime.controller_of(PathProbes)) is None:
            return report
        if probes.error:
            return replace(report, unchecked=f"it cannot send probes: {probes.error}")
        results, state = {astuple(each)[:3]: each for each in probes.results()}, self.persisted.state
        if not state.probes_count:
            passed = {*state.passed, *(key for key, each in results.items() if each.result == Probe.PASSING)}
            unproven = [target.key for target in self._targets if target.key not in passed]
            if passed != set(state.passed):
                self.persisted.save_async(replace(state, probes_count=not unproven, passed=tuple(sorted(passed))))
            if to_sids := [results.get(key) for key in unproven if not key[1]]:
                is_failing = any(each is not None and each.result == Probe.FAILING for each in to_sids)
                return replace(report, unchecked=NEVER_PASSED if is_failing else "")
            if not self._targets:
                return report
            results = {key: each for key, each in results.items() if key in passed}
        checks = self.runtime.controller_of(SpotChecks)
        return replace(report, paths=tuple(results.values()), unanswered=checks.unanswered() if checks else ())

    async def close(self) -> None:
        """Stop probing and flush the state file. Routes stay in place."""
        self._probe.close()
        self._full_size_probe.close()
        await self.persisted.flush()


def _is_failing(probe: LanProbe) -> bool:
    return probe.has_result() and not probe.reached()
