"""Probes a compute node's egress paths from a stand-in tenant: through SRv6, both translations, to an edge and back.

Each target has a source address of its own, by which a policy rule selects the route to the target's SID. The cost
depends on the number of gateways, and not on the tenants.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter

from dataplane.errors import DataplaneError
from dataplane.host.traffic import Traffic
from dataplane.model import FABRIC_RULE, TABLE_MAIN, KernelState, Route, Rule, canonical
from dataplane.probe.encapsulated import EncapsulatedPings
from dataplane.probe.tenant import HOST_STATE, TABLE, VRF, StandInTenant
from fsm.egress import srv6
from fsm.numbers import RouteTable, table_overlap
from fsm.records import EgressRoute
from fsm.records.egress import MAX_UNANSWERED, PathResult
from fsm.types import Probe
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.agent.problems import NoRetry
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.egress import Egress, TenantNetwork
from orchestrator.egress.state import DEFAULT_PREFIXES, DEVICE, LAST_RESORT_METRIC, EgressState, ProbeTarget

INTERVAL_S = 1.0
DOUBTFUL_AFTER, FAILING_AFTER, PROVEN_AFTER = 2, 5, 3
"""Rounds in a row without a reply, and those with one that a gateway needs before it can take a pool from another.

A fault that all gateways share begins and ends for each within a round, so none looks better than another.
"""
PROBLEM = "path probes"


@dataclass
class _History:
    """Counts rounds instead of time, so that a stall of this process is no outage."""

    needed: int
    answered: int = 0
    missed: int = 0
    result: Probe = Probe.UNKNOWN

    def add(self, answered: bool) -> None:
        self.answered, self.missed = (self.answered + 1, 0) if answered else (0, self.missed + 1)
        if self.answered >= self.needed:
            self.result = Probe.PASSING
        elif self.missed >= FAILING_AFTER:
            self.result = Probe.FAILING
        elif (self.result, answered) == (Probe.FAILING, True) or (
            self.result is Probe.PASSING and self.missed >= DOUBTFUL_AFTER
        ):
            self.result = Probe.DOUBTFUL


class PathProbes(Controller):
    """Maintains the stand-in and its routes, and pings `targets`. `on_change` is called when a result changes."""

    def __init__(
        self,
        runtime: AgentRuntime,
        config: Egress,
        targets: Callable[[], Sequence[ProbeTarget]],
        on_change: Callable[[], None],
        tenant: StandInTenant,
        return_tables: Collection[int] = (),
    ) -> None:
        self._runtime, self._config, self._wanted, self._on_change = runtime, config, targets, on_change
        self._tenant, self._may_exist = tenant, True
        self._overlap = table_overlap(RouteTable.PROBES, {"one from tables.first": return_tables})
        self._prepared: Sequence[ProbeTarget] = ()
        self._installed: Sequence[ProbeTarget] = ()
        self._desired = DesiredState()
        self._histories: dict[tuple[str, str, str], _History] = {}

    async def prepare(self) -> None:
        """Create the stand-in. If that fails, the tenants' routes are reconciled without it."""
        targets, netlink = self._wanted(), self._runtime.kernel.netlink
        with self._runtime.problems.capture(PROBLEM):
            if targets and self._overlap:
                raise DataplaneError(f"they need the routing tables from {TABLE}, but {self._overlap}: renumber it")
            if targets:
                self._may_exist = True
                await self._tenant.ensure(netlink, [target.source for target in targets])
            elif self._may_exist:
                await self._tenant.remove(netlink)
                self._may_exist = False
        targets = () if self.error else targets
        if targets != self._prepared:
            self._prepared, self._desired = targets, _desired_state(self._config, targets)

    def desired_state(self) -> DesiredState:
        return self._desired

    async def after_apply(self) -> None:
        self._installed = self._prepared

    @property
    def error(self) -> str:
        """Why no probes can be sent; empty if they can."""
        return self._runtime.problems.get(PROBLEM)

    def results(self) -> tuple[PathResult, ...]:
        known = ((key, history.result) for key, history in self._histories.items() if history.result != Probe.UNKNOWN)
        return tuple(PathResult(*key, str(result)) for key, result in known)

    async def run(self) -> None:
        while True:
            targets, before = self._installed, self.results()
            self._tenant.send({target.source: target.destinations for target in targets})
            await self._runtime.clock.sleep(INTERVAL_S)
            answered = self._tenant.answered()
            fresh = {target.key: _History(PROVEN_AFTER if target.gateway else 1) for target in targets}
            self._histories = {key: self._histories.get(key, history) for key, history in fresh.items()}
            for target in targets:
                self._histories[target.key].add(target.source in answered)
            if self.results() != before:
                failing = [
                    " ".join(filter(None, key)) for key, x in self._histories.items() if x.result is Probe.FAILING
                ]
                self._runtime.log("path probes", failing=failing)
                self._on_change()

    async def close(self) -> None:
        self._tenant.close()


def without_probes(state: EgressState, blocked: Collection[str]) -> EgressState:
    """Return a gateway's state without the probes' addresses in the inner prefixes that are `blocked`.

    A gateway whose firewall passes pings but no connections must fail the probes, or it would keep the pool.
    """
    gateways = dict(state.gateways)
    for name, spec in state.gateways.items():
        if families := {canonical(block)[1] for block in spec.inner if block in blocked}:
            probes = {each for each in (*spec.probes, *spec.direct_probes) if canonical(each)[1] in families}
            gateways[name] = replace(spec, tenants={x: sid for x, sid in spec.tenants.items() if x not in probes})
    return replace(state, gateways=gateways)


def _desired_state(config: Egress, targets: Sequence[ProbeTarget]) -> DesiredState:
    if not targets:
        return DesiredState()
    replies = f"{srv6.sid(config.locator, srv6.PROBE_REPLIES)}/128"
    routes = {Route(replies, TABLE_MAIN, VRF.name, encap=f"seg6local End.DT46 {TABLE}")}
    routes |= {Route(prefix, TABLE, kind="unreachable", metric=LAST_RESORT_METRIC) for prefix in DEFAULT_PREFIXES}
    rules = set()
    for target in targets:
        source, family = canonical(target.source)
        routes |= {Route(each, target.table, DEVICE, encap=f"seg6 {target.sid}") for each in target.destinations}
        rules.add(Rule(family, FABRIC_RULE, target.table, source=source))
    kernel = KernelState(
        HOST_STATE.links, HOST_STATE.addresses, frozenset(routes), frozenset(rules), HOST_STATE.sysctls
    )
    return DesiredState(kernel, frozenset({TABLE, *(target.table for target in targets)}))


ROUTINE_PER_ROUND, SUSPECTS_PER_ROUND = 2, 6
"""Each check leaves a conntrack entry on the gateway and the edge for 30 s, so a healthy node makes few."""
REST_ROUNDS = 3
"""The least rounds from one check of an address to the next, unless a miss has yet to be confirmed."""
SPOT_PROBLEM = NoRetry("spot checks")
Tenants = Mapping[TenantNetwork, EgressRoute]


@dataclass(eq=False)
class _Check:
    inner: str
    interface: str
    path: ProbeTarget
    """The stand-in's path to the same egress SID."""
    last_round: int = -REST_ROUNDS
    missed: int = 0


class SpotChecks(Controller):
    """Finds faults beyond a compute node that stop only one tenant, such as a gateway's ban of its inner address.

    Checks the addresses of `tenants` in turn. Suspects go first: those that missed, or send and receive nothing.

    `traffic` reads the counters of interfaces. `on_change` is called when `unanswered` changes.

    A spot check pings the edge from a tenant's own inner address, so the reply must reach that tenant's SID. A round
    checks a fixed number of addresses, however many tenants there are. After a first miss, further ones count only if a
    control is answered: the same ping from the stand-in tenant's address. Faults that all tenants share are left to the
    path probes.
    """

    def __init__(
        self,
        runtime: AgentRuntime,
        tenants: Callable[[], Tenants],
        targets: Callable[[], Sequence[ProbeTarget]],
        on_change: Callable[[], None],
        pings: EncapsulatedPings,
        traffic: Callable[[Iterable[str]], Mapping[str, Traffic]],
    ) -> None:
        self._runtime = runtime
        self._tenants = tenants
        self._targets = targets
        self._on_change = on_change
        self._pings = pings
        self._traffic = traffic
        self._inputs: tuple[Tenants, Sequence[ProbeTarget]] = {}, ()
        self._checks: list[_Check] = []
        self._counters: Mapping[str, Traffic] = {}
        self._round = 0

    def unanswered(self) -> tuple[str, ...]:
        """Return the inner addresses that fail while their control passes."""
        return tuple(check.inner for check in self._checks if check.missed >= FAILING_AFTER)[:MAX_UNANSWERED]

    async def after_apply(self) -> None:
        if (inputs := (self._tenants(), self._targets())) != self._inputs:
            self._inputs = inputs
            identity = attrgetter("inner", "interface", "path")
            known = {identity(check): check for check in self._checks}
            self._checks = [known.get(identity(check), check) for check in _checks(*inputs)]

    async def run(self) -> None:
        while True:
            sent: list[_Check] = []
            with self._runtime.problems.capture(SPOT_PROBLEM):
                sent = self._send()
            await self._runtime.clock.sleep(INTERVAL_S)
            before = self.unanswered()
            self._count(sent, self._pings.answered())
            if self.unanswered() != before:
                self._runtime.log("spot checks", unanswered=self.unanswered())
                self._on_change()

    def _send(self) -> list[_Check]:
        if not self._checks:
            self._pings.close()
        self._round += 1
        chosen = self._choose()
        for check in chosen:
            self._ping(check.inner, check.path)
            check.last_round = self._round
        # Controls go last, so that a rate limit on the way drops them before it drops a tenant's ping.
        for path in {check.path for check in chosen if check.missed}:
            self._ping(path.inner, path)
        return chosen

    def _ping(self, source: str, path: ProbeTarget) -> None:
        for edge in path.destinations:
            self._pings.send(path.sid, source, edge)

    def _choose(self) -> list[_Check]:
        starved = self._starved_interfaces()
        doubtful, suspects, rested = list[_Check](), list[_Check](), list[_Check]()
        for check in sorted(self._checks, key=attrgetter("last_round")):
            if 0 < check.missed < FAILING_AFTER:
                doubtful.append(check)
            elif self._round - check.last_round >= REST_ROUNDS:
                (suspects if check.missed or check.interface in starved else rested).append(check)
        doubtful.sort(key=attrgetter("missed"), reverse=True)  # many misses at once must not delay the first verdict
        return [*doubtful, *suspects][:SUSPECTS_PER_ROUND] + rested[:ROUTINE_PER_ROUND]

    def _starved_interfaces(self) -> set[str]:
        """Return the interfaces whose tenants have sent packets since the last round, and got none."""
        before = self._counters
        self._counters = self._traffic({check.interface for check in self._checks})
        return {
            name
            for name, now in self._counters.items()
            if (old := before.get(name)) and now.received_packets > old.received_packets
            if now.sent_packets == old.sent_packets
        }

    def _count(self, sent: Iterable[_Check], answered: set[str]) -> None:
        for check in sent:
            if check.inner in answered:
                check.missed = 0
            elif check.path.inner in answered or not check.missed:
                check.missed += 1
            elif check.missed < FAILING_AFTER:
                check.missed = 0  # the fault is shared

    async def close(self) -> None:
        self._pings.close()


def _checks(tenants: Tenants, targets: Sequence[ProbeTarget]) -> Iterator[_Check]:
    """Yield a check for each inner address whose egress SID the stand-in probes too."""
    paths = {target.sid: target for target in targets if not target.gateway}
    for network, route in tenants.items():
        for prefix in route.inner:
            if path := paths.get(srv6.sid(route.locator, srv6.EGRESS_IPV6 if ":" in prefix else srv6.EGRESS_IPV4)):
                yield _Check(prefix.partition("/")[0], network.interface, path)
