"""The controller interface (`Controller`) and the desired host state that a controller produces (`DesiredState`).

Each controller handles one type of resource, such as pools. The agent runtime (`AgentRuntime`) merges the desired state
of all its controllers and applies it to the kernel and BIRD.
"""

from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache

from dataplane.model import Address, KernelState, Route
from dataplane.nft.rules import assembled, outline_of
from fsm.keys import DesiredKey
from fsm.records import PathFault, Precondition, TunnelConfig
from orchestrator.agent.rules.requests import RuleSource
from orchestrator.store.port import Change


@dataclass(frozen=True, slots=True)
class BirdFragment:
    """A fragment of BIRD configuration. `peers` names the peers of the BGP sessions that it defines."""

    name: str
    text: str
    peers: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class DesiredState:
    kernel: KernelState = field(default_factory=KernelState)
    tables: frozenset[int] = frozenset()
    """Routing tables in which the controller has routes."""
    bird: tuple[BirdFragment, ...] = ()
    leased: frozenset[Address] = frozenset()
    """Addresses that expire in the kernel unless their controller renews them. The reconciler leaves them alone."""
    pending_prefixes: frozenset[str] = frozenset()
    """Prefixes whose existing routes are kept although they are not in the desired state yet."""
    is_complete: bool = True
    """False while the desired state is incomplete. No interface, route or rule is removed in that case."""
    rules: RuleSource | None = field(default=None, compare=False)
    """What the nftables rules are for. Without it they are the host's own, and nothing is loaded without them."""


class Controller:
    """A part of an agent that manages one type of resource. Every hook does nothing by default.

    A reconcile pass calls `prepare`, applies `desired_state`, and then calls `after_apply`, `check` and `report`.
    """

    types: frozenset[str] = frozenset()
    """The record types that this controller handles: TYPE in the store key `desired/ROLE/AGENT/TYPE/NAME`."""
    feature = ""
    """The `Feature` that its failed preconditions and impairments affect; empty if they affect every pool."""
    resync_interval_s = 10
    """Maximum number of seconds between reconcile passes, unless the site is idle."""

    @property
    def progress(self) -> int:
        """A progress counter for the liveness check. It increases while the controller's loops run."""
        return 0

    def on_update(self, key: DesiredKey, change: Change) -> None:
        """Record an update of desired state without applying it. Raises ValueError or RecordError if it is invalid."""

    def on_batch_end(self, tunnel_config: TunnelConfig | None) -> None:
        """Handle the end of a batch of updates. `tunnel_config` is None unless the batch changed it."""

    async def setup(self) -> None:
        """Called once, before the first reconcile pass."""

    async def prepare(self) -> None:
        """At the start of each pass, create what the reconciler cannot, such as tunnel interfaces."""

    def desired_state(self) -> DesiredState:
        """Return the desired state. If it is large and unchanged, return the same object, which compares faster."""
        return DesiredState()

    async def after_apply(self) -> None:
        """Do the controller's remaining work in a reconcile pass, after the kernel and BIRD have been updated."""

    def impairments(self) -> Sequence[str]:
        """Return this gateway's defects that affect clients. They move pools to a healthier gateway, if any."""
        return ()

    def faults(self) -> Sequence[PathFault]:
        """Return the host's forwarding faults. Set `AgentRuntime.wake` on a change to have them reported."""
        return ()

    async def check(self, observed: KernelState | None) -> Sequence[Precondition]:
        """Return the results of the readiness checks. `observed` is the kernel state, or None if it must be reread."""
        return ()

    def observe(self) -> None:
        """Poll the state that this controller monitors. Called at each tick and before each reconcile pass."""

    def report_sections(self) -> Sequence[object]:
        """Return this controller's parts of the gateway's report. The type of each selects a field of `NodeReport`."""
        return ()

    def report(self) -> None:
        """Publish the observed state to the store. Called after each reconcile pass."""

    async def run(self) -> None:
        """Run background tasks, such as the failover path. Started after the first reconcile pass."""

    async def close(self) -> None:
        """Stop the controller, leaving the host's network configuration in place."""


def merge_desired(states: Mapping[str, DesiredState]) -> tuple[DesiredState, dict[str, str]]:
    """Merge the controllers' desired states, given by controller name. Also returns a message for each conflict.

    If two controllers define the same object, such as a route, differently, the first one wins.
    """
    states = {controller: part for controller, part in states.items() if part != DesiredState()} or states
    if len(states) == 1:
        return next(iter(states.values())), {}
    nft, conflicts = _merge_rulesets(tuple((c, s.kernel.nft) for c, s in states.items() if s.kernel.nft is not None))
    others = [part for part in states.values() if part != DesiredState(KernelState(nft=part.kernel.nft))]
    if len(others) == 1:  # the rest are only nft rules, so thousands of routes need no comparison
        return replace(others[0], kernel=replace(others[0].kernel, nft=nft)), dict(conflicts)
    resolver = _ConflictResolver()
    kernels = {controller: part.kernel for controller, part in states.items()}
    links = resolver.resolve("interface", {c: ((x.name, x) for x in k.links) for c, k in kernels.items()})
    routes = _merge_routes(states, resolver)
    rules = resolver.resolve("rule", {c: ((replace(r, table=0), r) for r in k.rules) for c, k in kernels.items()})
    sysctls = resolver.resolve("sysctl", {c: ((s[0], s) for s in k.sysctls.items()) for c, k in kernels.items()})
    kernel = KernelState(
        links=frozenset(links),
        addresses=frozenset(address for kernel in kernels.values() for address in kernel.addresses),
        routes=routes,
        rules=frozenset(rules),
        sysctls=dict(sysctls),
        nft=nft,
    )
    parts = states.values()
    merged = DesiredState(
        kernel,
        tables=frozenset(table for part in parts for table in part.tables),
        bird=tuple(resolver.resolve("BIRD fragment", {c: ((b.name, b) for b in s.bird) for c, s in states.items()})),
        leased=frozenset(address for part in parts for address in part.leased),
        pending_prefixes=frozenset(prefix for part in parts for prefix in part.pending_prefixes),
        is_complete=all(part.is_complete for part in parts),
    )
    return merged, resolver.conflicts | conflicts


def _merge_routes(states: Mapping[str, DesiredState], resolver: _ConflictResolver) -> frozenset[Route]:
    """Controllers that each have their own tables cannot conflict, which spares comparing thousands of routes."""
    parts = {controller: part for controller, part in states.items() if part.kernel.routes}
    tables = [table for part in parts.values() for table in part.tables]
    if all(part.tables for part in parts.values()) and len(tables) == len(set(tables)):
        return frozenset[Route]().union(*(part.kernel.routes for part in parts.values()))
    return frozenset(resolver.resolve("route", {c: ((r.key, r) for r in s.kernel.routes) for c, s in parts.items()}))


@lru_cache(maxsize=1)  # a pool move changes routes, and leaves the rules as they are
def _merge_rulesets(rulesets: tuple[tuple[str, str], ...]) -> tuple[str | None, dict[str, str]]:
    """Merge (controller, ruleset) pairs into one table, and return conflicts too. A shared chain keeps their order."""
    if len(rulesets) < 2:
        return (rulesets[0][1] if rulesets else None), {}
    resolver = _ConflictResolver()
    parts = {controller: outline_of(ruleset) for controller, ruleset in rulesets}
    declared = {name: [(chain, (chain, hook)) for chain, hook in part.hooks.items()] for name, part in parts.items()}
    hooks = dict(resolver.resolve("nft chain", declared))
    return assembled(hooks, list(parts.values())), resolver.conflicts


class _ConflictResolver:
    """Picks one of several definitions of a kernel or BIRD object. `conflicts` has a message if they differ."""

    def __init__(self) -> None:
        self.conflicts: dict[str, str] = {}

    def resolve[T](self, kind: str, definitions: Mapping[str, Iterable[tuple[Hashable, T]]]) -> list[T]:
        """Return the first definition of each object. `definitions` maps controllers to (object key, definition)."""
        winners: dict[Hashable, tuple[str, T]] = {}
        for controller, pairs in definitions.items():
            for key, value in pairs:
                owner, first = winners.setdefault(key, (controller, value))
                if first != value:
                    text = f"{owner} and {controller} conflict: {first} versus {value}; {owner} takes precedence"
                    self.conflicts[f"{kind} {key}"] = text
        return [value for _, value in winners.values()]
