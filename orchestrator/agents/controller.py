"""The controller interface (`Duty`) and the desired host state that a controller produces (`Wanted`).

Each controller handles one type of resource, such as pools. The agent runtime (`Shell`) merges the desired state of all
its controllers and applies it to the kernel and BIRD.
"""

from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeVar

from dataplane.model import Address, KernelState
from dataplane.nft.rules import parts_of, ruleset_of
from fsm.places import DesiredPlace
from fsm.records import AgentBase, PathFault, Precondition
from orchestrator.store.port import Change

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class BirdPart:
    """A fragment of BIRD configuration. `peers` names the peers of the BGP sessions that it defines."""

    name: str
    text: str
    peers: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Wanted:
    """A controller's desired state for the kernel and BIRD."""

    kernel: KernelState = field(default_factory=KernelState)
    tables: frozenset[int] = frozenset()
    """Routing tables in which the controller has routes."""
    bird: tuple[BirdPart, ...] = ()
    lent: frozenset[Address] = frozenset()
    """Addresses with a lifetime, managed by self-fencing. The reconciler neither adds nor removes them."""
    awaited: frozenset[str] = frozenset()
    """Prefixes whose existing routes are kept although they are not in the desired state yet."""
    whole: bool = True
    """False while the desired state is incomplete. No interface, route or rule is removed in that case."""


class Duty:
    """Base class of agent controllers. Every hook defaults to a no-op; most subclasses set `types` and `wanted`."""

    types: frozenset[str] = frozenset()
    """The record types that this controller handles: TYPE in the store key `desired/ROLE/AGENT/TYPE/NAME`."""
    feature = ""
    """The `Feature` that its failed preconditions and impairments affect; empty if they affect every pool."""
    beats = 10
    """Maximum number of seconds between reconcile passes."""

    @property
    def turns(self) -> int:
        """A progress counter for the liveness check. It increases while the controller's loops run."""
        return 0

    def told(self, place: DesiredPlace, change: Change) -> None:
        """Record an update of desired state without applying it. Raises ValueError or RecordError if it is invalid."""

    def heard(self, base: AgentBase | None) -> None:
        """Handle the end of a batch of desired state updates from etcd.

        If the batch changed the agent's tunnel config, `base` is the new config. Otherwise it is None.
        """

    async def begin(self) -> None:
        """Initialise the controller. Called once, before the first reconcile pass."""

    async def prepare(self) -> None:
        """At the start of each pass, create what the reconciler cannot, such as tunnel interfaces."""

    def wanted(self) -> Wanted:
        """Return the desired state. If it is large and unchanged, return the same object, which compares faster."""
        return Wanted()

    async def act(self) -> None:
        """Do the controller's remaining work in a reconcile pass, after the kernel and BIRD have been updated."""

    def lacking(self) -> Sequence[str]:
        """Return a message for each defect of this gateway that affects clients; empty if there is none.

        Such defects make pools move to a healthier gateway, if there is one.
        """
        return ()

    def faults(self) -> Sequence[PathFault]:
        """Return the faults in the host's forwarding path. Set `Shell.wake` on a change to have them reported."""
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


def together(wanted: Mapping[str, Wanted]) -> tuple[Wanted, dict[str, str]]:
    """Merge the desired states in `wanted`, keyed by controller name, and return the result and conflict messages.

    If two controllers define the same object, such as a route, differently, the first one wins.
    """
    wanted = {controller: part for controller, part in wanted.items() if part != Wanted()} or wanted
    if len(wanted) == 1:
        return next(iter(wanted.values())), {}
    claims = _Claims()
    kernels = {controller: part.kernel for controller, part in wanted.items()}
    rules = claims.of("rule", {d: ((replace(r, table=0), r) for r in k.rules) for d, k in kernels.items()})
    kernel = KernelState(
        links=frozenset(claims.of("interface", {d: ((x.name, x) for x in k.links) for d, k in kernels.items()})),
        addresses=frozenset(address for kernel in kernels.values() for address in kernel.addresses),
        routes=frozenset(claims.of("route", {d: ((r.key, r) for r in k.routes) for d, k in kernels.items()})),
        rules=frozenset(rules),
        sysctls=dict(claims.of("sysctl", {d: ((i[0], i) for i in k.sysctls.items()) for d, k in kernels.items()})),
        nft=_merge_rulesets(claims, {controller: k.nft for controller, k in kernels.items() if k.nft is not None}),
    )
    parts = wanted.values()
    merged = Wanted(
        kernel,
        tables=frozenset(table for part in parts for table in part.tables),
        bird=tuple(claims.of("BIRD fragment", {d: ((b.name, b) for b in p.bird) for d, p in wanted.items()})),
        lent=frozenset(address for part in parts for address in part.lent),
        awaited=frozenset(prefix for part in parts for prefix in part.awaited),
        whole=all(part.whole for part in parts),
    )
    return merged, claims.disputed


def _merge_rulesets(claims: "_Claims", rulesets: Mapping[str, str]) -> str | None:
    """Merge the controllers' nftables rulesets into one table; rules in a shared chain keep the controllers' order."""
    if len(rulesets) < 2:
        return next(iter(rulesets.values()), None)
    parts = {controller: parts_of(ruleset) for controller, ruleset in rulesets.items()}
    chains = claims.of("nft chain", {controller: found[0].items() for controller, found in parts.items()})
    return ruleset_of(chains, [rule for _, rules in parts.values() for rule in rules])


class _Claims:
    """Resolves conflicts between controllers that define the same kernel or BIRD object differently.

    `disputed` maps each such object to a message that names both controllers.
    """

    def __init__(self) -> None:
        self.disputed: dict[str, str] = {}

    def of(self, kind: str, claimed: Mapping[str, Iterable[tuple[Hashable, T]]]) -> list[T]:
        """Return one definition per object from `claimed`, which maps controllers to (object key, definition) pairs.

        The first definition wins. A later one that differs is recorded in `disputed`.
        """
        winners: dict[Hashable, tuple[str, T]] = {}
        for controller, pairs in claimed.items():
            for key, value in pairs:
                owner, first = winners.setdefault(key, (controller, value))
                if first != value:
                    text = f"{owner} and {controller} conflict: {first} versus {value}; {owner} takes precedence"
                    self.disputed[f"{kind} {key}"] = text
        return [value for _, value in winners.values()]
