"""The controller interface (`Controller`) and the desired host state that a controller produces (`DesiredState`).

Each controller handles one type of resource, such as pools. The agent runtime (`AgentRuntime`) merges the desired state
of all its controllers and applies it to the kernel and BIRD.
"""

from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeVar

from dataplane.model import Address, KernelState
from dataplane.nft.rules import parts_of, ruleset_of
from fsm.keys import DesiredKey
from fsm.records import PathFault, Precondition, TunnelConfig
from orchestrator.store.port import Change

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class BirdFragment:
    """A fragment of BIRD configuration. `peers` names the peers of the BGP sessions that it defines."""

    name: str
    text: str
    peers: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class DesiredState:
    """A controller's desired state for the kernel and BIRD."""

    kernel: KernelState = field(default_factory=KernelState)
    tables: frozenset[int] = frozenset()
    """Routing tables in which the controller has routes."""
    bird: tuple[BirdFragment, ...] = ()
    leased: frozenset[Address] = frozenset()
    """Addresses with a lifetime, managed by self-fencing. The reconciler neither adds nor removes them."""
    pending_prefixes: frozenset[str] = frozenset()
    """Prefixes whose existing routes are kept although they are not in the desired state yet."""
    is_complete: bool = True
    """False while the desired state is incomplete. No interface, route or rule is removed in that case."""


class Controller:
    """Base class of agent controllers. Every hook defaults to a no-op; most subclasses set `types` and `desired_state`."""

    types: frozenset[str] = frozenset()
    """The record types that this controller handles: TYPE in the store key `desired/ROLE/AGENT/TYPE/NAME`."""
    feature = ""
    """The `Feature` that its failed preconditions and impairments affect; empty if they affect every pool."""
    resync_interval_s = 10
    """Maximum number of seconds between reconcile passes."""

    @property
    def progress(self) -> int:
        """A progress counter for the liveness check. It increases while the controller's loops run."""
        return 0

    def on_update(self, key: DesiredKey, change: Change) -> None:
        """Record an update of desired state without applying it. Raises ValueError or RecordError if it is invalid."""

    def on_batch_end(self, tunnel_config: TunnelConfig | None) -> None:
        """Handle the end of a batch of desired state updates from etcd.

        If the batch changed the agent's tunnel config, `tunnel_config` is the new config. Otherwise it is None.
        """

    async def setup(self) -> None:
        """Initialise the controller. Called once, before the first reconcile pass."""

    async def prepare(self) -> None:
        """At the start of each pass, create what the reconciler cannot, such as tunnel interfaces."""

    def desired_state(self) -> DesiredState:
        """Return the desired state. If it is large and unchanged, return the same object, which compares faster."""
        return DesiredState()

    async def after_apply(self) -> None:
        """Do the controller's remaining work in a reconcile pass, after the kernel and BIRD have been updated."""

    def impairments(self) -> Sequence[str]:
        """Return a message for each defect of this gateway that affects clients; empty if there is none.

        Such defects make pools move to a healthier gateway, if there is one.
        """
        return ()

    def faults(self) -> Sequence[PathFault]:
        """Return the faults in the host's forwarding path. Set `AgentRuntime.wake` on a change to have them reported."""
        return ()

    async def check(self, found: KernelState | None) -> Sequence[Precondition]:
        """Run this controller's readiness checks after a reconcile pass, and return their results.

        `found` is the current kernel state, or None if it must be reread.
        """
        return ()

    def observe(self) -> None:
        """Poll the state that this controller monitors. Called every second and before each reconcile pass."""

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
    """Merge the desired states in `states`, keyed by controller name, and return the result and conflict messages.

    If two controllers define the same object, such as a route, differently, the first one wins.
    """
    states = {controller: part for controller, part in states.items() if part != DesiredState()} or states
    if len(states) == 1:
        return next(iter(states.values())), {}
    resolver = _ConflictResolver()
    kernels = {controller: part.kernel for controller, part in states.items()}
    rules = resolver.resolve("rule", {d: ((replace(r, table=0), r) for r in k.rules) for d, k in kernels.items()})
    kernel = KernelState(
        links=frozenset(resolver.resolve("interface", {d: ((x.name, x) for x in k.links) for d, k in kernels.items()})),
        addresses=frozenset(address for kernel in kernels.values() for address in kernel.addresses),
        routes=frozenset(resolver.resolve("route", {d: ((r.key, r) for r in k.routes) for d, k in kernels.items()})),
        rules=frozenset(rules),
        sysctls=dict(
            resolver.resolve("sysctl", {d: ((i[0], i) for i in k.sysctls.items()) for d, k in kernels.items()})
        ),
        nft=_merge_rulesets(resolver, {controller: k.nft for controller, k in kernels.items() if k.nft is not None}),
    )
    parts = states.values()
    merged = DesiredState(
        kernel,
        tables=frozenset(table for part in parts for table in part.tables),
        bird=tuple(resolver.resolve("BIRD fragment", {d: ((b.name, b) for b in p.bird) for d, p in states.items()})),
        leased=frozenset(address for part in parts for address in part.leased),
        pending_prefixes=frozenset(prefix for part in parts for prefix in part.pending_prefixes),
        is_complete=all(part.is_complete for part in parts),
    )
    return merged, resolver.conflicts


def _merge_rulesets(resolver: "_ConflictResolver", rulesets: Mapping[str, str]) -> str | None:
    """Merge the controllers' nftables rulesets into one table; rules in a shared chain keep the controllers' order."""
    if len(rulesets) < 2:
        return next(iter(rulesets.values()), None)
    parts = {controller: parts_of(ruleset) for controller, ruleset in rulesets.items()}
    chains = resolver.resolve("nft chain", {controller: parsed[0].items() for controller, parsed in parts.items()})
    return ruleset_of(chains, [rule for _, rules in parts.values() for rule in rules])


class _ConflictResolver:
    """Resolves conflicts between controllers that define the same kernel or BIRD object differently.

    `conflicts` maps each such object to a message that names both controllers.
    """

    def __init__(self) -> None:
        self.conflicts: dict[str, str] = {}

    def resolve(self, kind: str, definitions: Mapping[str, Iterable[tuple[Hashable, T]]]) -> list[T]:
        """Return one definition per object from `definitions`, which maps controllers to (object key, definition) pairs.

        The first definition wins. A later one that differs is recorded in `conflicts`.
        """
        winners: dict[Hashable, tuple[str, T]] = {}
        for controller, pairs in definitions.items():
            for key, value in pairs:
                owner, first = winners.setdefault(key, (controller, value))
                if first != value:
                    text = f"{owner} and {controller} conflict: {first} versus {value}; {owner} takes precedence"
                    self.conflicts[f"{kind} {key}"] = text
        return [value for _, value in winners.values()]
