"""The egress controller: SRv6 encapsulation on a compute node, decapsulation and SNAT on a gateway."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

from birdctl.errors import BirdError
from dataplane.conntrack.control import Status
from dataplane.diff import CreateLink, SetLink
from dataplane.errors import DataplaneError
from dataplane.model import KernelState
from dataplane.probe.lan import Reach
from fsm.places import DesiredPlace
from fsm.records import AgentBase, Attachment, EgressReport, GatewayEgress, Precondition, WayOut
from fsm.types import Feature
from orchestrator.agents.controller import Duty, Wanted
from orchestrator.agents.node import egress_routes, preconditions
from orchestrator.agents.node import egress_state as project
from orchestrator.agents.node.egress_state import EgressState, Outside
from orchestrator.agents.persistence import Kept
from orchestrator.agents.problems import NARROW, PORTS, SET_ASIDE, NoRetry
from orchestrator.agents.runtime import Shell
from orchestrator.config.egress import Egress, TenantNetwork
from orchestrator.store.port import Change
from orchestrator.store.records import decode

ASK_EVERY_MS, ASK_WHOLE_EVERY_MS = 50, 1000
"""Intervals of the small and the full-size probes to the fabric router."""
ASTRAY = NoRetry(f"{SET_ASIDE}, tenants of")
"""Problem key for tenants whose return SID was rejected."""
BROKEN_ATTACHMENT = NoRetry(f"{SET_ASIDE}, attachment")
LOOK_EVERY_S, SOON_S = 1.0, 0.2
"""How often BIRD is polled for the fabric session while it is up, and while it is down."""
ORPHAN_AFTER_S = 30.0
"""How long state that etcd does not list is kept. After a restore, the leader needs time to publish it again."""
DEFER_S = 5.0
"""The longest time for which back-to-back reconcile passes can delay the report of a missing route."""
ROUTER_SILENT = "the fabric's router does not answer"


class TenantEgress(Duty):
    """Installs the SRv6 routes for tenants' outbound traffic, and reports which of them are in the kernel.

    `outside` returns a gateway's uplink, or None on a node without tunnels. `reach` and `whole` probe the fabric router
    with small and full-size packets. `joined` tells whether the BGP session with that router is up or not needed.
    `sharing` returns the status of conntrack sync.
    """

    types = frozenset({"egress", "tenant"})
    feature = Feature.EGRESS

    def __init__(
        self,
        shell: Shell,
        config: Egress,
        outside: Callable[[], Outside | None],
        reach: Reach,
        whole: Reach,
        joined: Callable[[], Awaitable[bool]],
        sharing: Callable[[], Status | None],
        state: EgressState,
        save: Callable[[EgressState], None],
    ) -> None:
        self.shell, self._config, self._uplink = shell, config, outside
        self.kept = Kept(state, save, shell.problems)
        self.networks = list(config.tenants)
        """The current attachments; updated in place."""
        self._gateways, self._tenants = dict(state.gateways), dict(state.tenants)
        self._probe, self._full_size_probe, self._sync_status = reach, whole, sharing
        self._read_session, self._session_up = joined, False
        reach.on_change = self._fabric_changed
        self._synced = self._probing = False
        self._inputs: tuple[object, ...] = ()
        self._wanted = Wanted(whole=False)
        self._broken_vrfs: frozenset[str] = frozenset()
        self._attachments: tuple[Attachment, ...] = tuple(replace(a, route="") for a in project.attachments(config))
        self._error = ""
        self._verified_s = float("-inf")
        self._orphaned_s: dict[tuple[str, str], float] = {}

    def told(self, place: DesiredPlace, change: Change) -> None:
        """Validate and record an etcd update or deletion of a gateway's SNAT config or a tenant's egress route."""
        if change.value is None:
            (self._gateways if place.type == "egress" else self._tenants).pop(place.name, None)
        elif place.type == "egress":
            gateway = decode(change.value, GatewayEgress, change.key)
            project.check_gateway(gateway)
            self._gateways[place.name] = gateway
        else:
            tenant = decode(change.value, WayOut, change.key)
            project.check_way_out(tenant)
            self._tenants[place.name] = tenant

    def heard(self, base: AgentBase | None) -> None:
        """Validate and persist the egress state received from etcd, and start a reconcile pass if it changed."""
        first, self._synced = not self._synced, True
        gateways, faults = project.sound(self._config, self._gateways)
        self.shell.problems.exactly(ASTRAY, faults)
        state = replace(self.kept.state, gateways=gateways, tenants=dict(self._tenants))
        if first or state != self.kept.state:
            self.kept.soon(state)
            self.shell.wake.set()

    def set_attachments(self, networks: tuple[TenantNetwork, ...]) -> None:
        """Replace the list of tenant networks attached to this node, and start a reconcile pass if it changed."""
        if networks != self._config.tenants:
            self.shell.log("attachments changed", before=len(self.networks), now=len(networks))
            self._config = self._config.model_copy(update={"tenants": networks})
            self.networks[:] = networks
            self._remember_tables()
            self.shell.wake.set()

    async def begin(self) -> None:
        """Save the tenants' VRF table numbers before routes are written there, so the routes can be removed later."""
        self._remember_tables()

    def _remember_tables(self, actual: KernelState | None = None) -> None:
        """Persist the numbers of the VRF routing tables that may contain bgplb's routes.

        A removed tenant network's table stays listed until the kernel state `actual` shows no such route in it.
        """
        state = self.kept.state
        tables = set(state.tables)
        if actual is not None:
            tables &= {route.table for route in actual.routes if route.ours}
        tables |= {network.table for network in self.networks}
        if tables != set(state.tables):
            self.kept.soon(replace(state, tables=tuple(sorted(tables))))

    def observe(self) -> None:
        """Drop the gateway SNAT configs and tenant egress routes that etcd has not listed for ORPHAN_AFTER_S.

        The etcd watch misses a deletion if the agent was down or etcd was restored.
        """
        shell, link, now = self.shell, self.shell.link, self.shell.clock.now()
        if link is None or link.refusal or not link.mirror.ready.is_set():
            self._orphaned_s = {}
            return
        if not self._synced and self.kept.state.tables and self._uplink() is None and self._config.address is None:
            shell.on_desired(())  # a compute node without policies gets no update, but must still clean up
        held = [*(("egress", name) for name in self._gateways), *(("tenant", name) for name in self._tenants)]
        unlisted = (each for each in held if link.mirror.get(shell.keys.desired("node", shell.name, *each)) is None)
        self._orphaned_s = {each: self._orphaned_s.get(each, now) for each in unlisted if self._synced}
        expired = [each for each, since_s in self._orphaned_s.items() if now - since_s >= ORPHAN_AFTER_S]
        for type_, name in expired:
            shell.log("removing egress state that etcd no longer lists", object=f"{type_}/{name}")
            (self._gateways if type_ == "egress" else self._tenants).pop(name)
        if expired:
            self.heard(None)

    def wanted(self) -> Wanted:
        """Return the desired kernel state for egress, omitting routes into broken VRFs to protect other tenants."""
        state, uplink = self.kept.state, self._uplink()
        inputs = state, uplink, self._config, self._broken_vrfs
        if inputs != self._inputs:
            self._inputs = inputs
            kernel = project.kernel_state(self._config, state, uplink)
            routes = frozenset(route for route in kernel.routes if route.device not in self._broken_vrfs)
            self._wanted = Wanted(replace(kernel, routes=routes), project.tables(self._config).union(state.tables))
        return self._wanted

    async def prepare(self) -> None:
        """Create the egress interface, and report tenant networks whose VRF or interface is unusable."""
        errors = {}
        if wanted := self.wanted().kernel.links:
            netlink = self.shell.kernel.netlink
            links = {link.name: link for link in (await netlink.read(())).links}
            missing = [link for link in wanted if link.name not in links]
            await netlink.apply(op for link in missing for op in (CreateLink(link), SetLink(link)))
            errors = {each.vrf: error for each in self.networks if (error := egress_routes.link_error(each, links))}
            usable = {(link.name, link.vrf_table) for link in links.values() if link.up}
            self._broken_vrfs = frozenset(each.vrf for each in self.networks if (each.vrf, each.table) not in usable)
        self.shell.problems.say(BROKEN_ATTACHMENT, "; ".join(errors.values()))

    def blocks(self) -> tuple[str, ...]:
        """Source prefixes of the tenants' connections, for conntrack sync."""
        return project.inner_blocks(self.kept.state)

    async def check(self, found: KernelState | None) -> tuple[Precondition, ...]:
        """Check that the tenants' egress routes are installed and the fabric MTU suffices, and return both results.

        The result is empty until the node has a NetworkGateway or an egress policy.
        """
        in_use = bool(self._gateways or self._tenants)
        if not in_use:
            self.shell.problems.clear(NARROW)
        if not (in_use or self.kept.state.tables or self._attachments):
            return ()
        try:
            actual = found or await self.shell.reconciler.read_all()
        except DataplaneError as error:
            self._error = str(error)
            return (Precondition("egress", False, str(error)),) if in_use else ()
        self._verify(actual)
        if not in_use:
            return ()
        wanted, device, mtu = self.wanted().kernel, self._config.interface, self._config.mtu
        self.shell.problems.say(NARROW, project.narrow(self._config, actual))
        fits = not _unanswered(self._full_size_probe) or not self._probe.reached()
        return preconditions.egress(actual, wanted), preconditions.fabric_mtu(actual, device, mtu, fits)

    def _verify(self, actual: KernelState) -> None:
        wanted, now = replace(self.wanted().kernel, nft=self.shell.wanted().kernel.nft), self.shell.clock.now()
        error = egress_routes.node_error(self._config, wanted, actual) if self.networks else ""
        behind = bool(error) or not wanted.routes <= actual.routes
        if behind and self.shell.wake.is_set() and now - self._verified_s < DEFER_S:
            return  # an update arrived during this pass; the next pass applies it
        found = egress_routes.verified(self._config, self.kept.state, wanted, actual, self._attachments)
        self._attachments = tuple(  # a VRF that appeared during this pass has no return route yet
            replace(each, error=each.error or f"no route into VRF {net.vrf}") if net.vrf in self._broken_vrfs else each
            for each, net in zip(found, self.networks, strict=True)
        )
        cut_off = self._probing and self._tenants and _unanswered(self._probe) and _unanswered(self._full_size_probe)
        self._error, self._verified_s = error or (ROUTER_SILENT if cut_off else ""), now
        self._remember_tables(actual)

    def _fabric_changed(self) -> None:
        """Publish the agent's status immediately when the SRv6 fabric's router or its BGP session goes down or up."""
        if not self._probe.reached():
            self._session_up = False  # the session goes down too, and returns later than the probe replies
        for duty in self.shell.duties:
            duty.report()

    def lacking(self) -> tuple[str, ...]:
        """Why this gateway cannot receive tenants' packets from the fabric; empty if it can."""
        if not self._gateways or not self._probe.judged():
            return ()
        if not self._probe.reached():
            return (ROUTER_SILENT,)
        return () if self._session_up else ("the fabric's router has no session with this gateway",)

    async def run(self) -> None:
        """Probe the fabric router while tenants depend on it, and poll the BGP session with it."""
        self._probe.start()
        self._full_size_probe.start()
        while True:
            targets = [self._config.router] if self._gateways or self._tenants else []
            self._probe.watch(targets, ASK_EVERY_MS)
            self._full_size_probe.watch(targets, ASK_WHOLE_EVERY_MS)
            self._probing, before = bool(targets), self._session_up
            with suppress(BirdError):  # the pool controller reports an unreachable BIRD
                self._session_up = await self._read_session()
            if self._session_up != before:
                self._fabric_changed()
            await self.shell.clock.sleep(LOOK_EVERY_S if self._session_up else SOON_S)

    def report(self) -> None:
        """Publish this node's tenant networks with their installed routes, and any shortage of SNAT ports."""
        crowded = project.crowded(self._sync_status()) if self._gateways else ""
        self.shell.problems.say(PORTS, crowded)
        address = self._config.locator.partition("/")[0]
        self.shell.tell(EgressReport(self._attachments, crowded, address, error=self._error), "egress", "node")

    async def close(self) -> None:
        """Stop probing and flush the state file. Routes stay in place."""
        self._probe.close()
        self._full_size_probe.close()
        await self.kept.settle()


def _unanswered(probe: Reach) -> bool:
    return probe.judged() and not probe.reached()
