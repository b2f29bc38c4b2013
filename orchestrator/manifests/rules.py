"""Validates manifest objects against each other. When two objects conflict, the newer one is rejected.

Each rule reports only the first conflict of a field, so that time and errors grow linearly with the objects.
A new rule about pools must also be known to `orchestrator.kube.inputs.source`, which leaves out unaffected ones.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter

from fsm.overlap import PrefixIndex, Span, intersects, span
from fsm.text import name_list
from fsm.types import PROFILES
from orchestrator.config.problems import Problem, path_text, quoted, split_path
from orchestrator.manifests.manifests import EdgeGateway, EIPPool, NamespacedMetadata, NetworkGateway, Object

ObjectRef = tuple[str, str]
"""(kind, name), as in a manifest."""


@dataclass(frozen=True, slots=True)
class Violation:
    """A validation error found by checking the manifest object `ref` against the other objects.

    `path` is the field, with lists indexed from 0 as in `spec.edges.0.name`. `other` is the older object that `ref`
    conflicts with, if any; the message `allowed` then names that object.
    """

    ref: ObjectRef
    path: str
    value: str
    allowed: str
    other: ObjectRef | None = None

    def problem(self, origins: Mapping[ObjectRef, str]) -> Problem:
        """Convert this violation to a printable error. `origins` supplies the file names of the objects involved."""
        location = f" in {origins[self.other]}" if self.other is not None and origins.get(self.other) else ""
        origin, field = origins.get(self.ref, ""), path_text(split_path(self.path))
        return Problem(origin, "/".join(self.ref), field, quoted(self.value), self.allowed + location)


@dataclass(frozen=True, slots=True)
class Admitted:
    """The manifest objects that passed cross-object validation, and the violations of those that were rejected."""

    objects: tuple[Object, ...]
    refused: Mapping[ObjectRef, tuple[Violation, ...]] = field(default_factory=dict)


class _Claims:
    """Disjoint ranges of addresses or ports, each with a label and the object that has it."""

    def __init__(self) -> None:
        self._sorted: list[tuple[Span, str, Object]] = []

    def conflict(self, requested: Span) -> tuple[str, Object] | None:
        """Return the label and holder of a claim that overlaps `requested`, if there is one."""
        at = bisect_right(self._sorted, requested, key=itemgetter(0))
        neighbors = self._sorted[max(at - 1, 0) : at + 1]
        return next(((label, holder) for claim, label, holder in neighbors if intersects(claim, requested)), None)

    def add(self, requested: Span, label: str, holder: Object) -> None:
        """Claim a range that has no conflict."""
        self._sorted.insert(bisect_right(self._sorted, requested, key=itemgetter(0)), (requested, label, holder))


def object_ref(obj: Object) -> ObjectRef:
    """Return a manifest object's (kind, name). The name of a namespaced object is NAMESPACE.NAME."""
    metadata = obj.metadata
    namespace = f"{metadata.namespace}." if isinstance(metadata, NamespacedMetadata) else ""
    return obj.kind, namespace + metadata.name


def display_name(obj: Object) -> str:
    """Return a manifest object's identifier for messages, as KIND/NAME."""
    return "/".join(object_ref(obj))


def admit(objects: Sequence[Object], known: Collection[str], lease_ttl_ms: int) -> Admitted:
    """Split manifest objects, given oldest first, into accepted and rejected ones. The older object wins a conflict.

    Validation repeats without the rejected objects, because one conflict can hide another.
    """
    remaining, refused = list(objects), dict[ObjectRef, tuple[Violation, ...]]()
    while found := list(find_violations(remaining, known, lease_ttl_ms)):
        rejected = {each.ref for each in found}
        for each in found:
            if each.other not in rejected:  # ignore conflicts with rejected objects
                refused[each.ref] = (*refused.get(each.ref, ()), each)
        remaining = [obj for obj in remaining if object_ref(obj) not in refused]
    return Admitted(tuple(remaining), refused)


def find_violations(objects: Sequence[Object], group_names: Collection[str], lease_ttl_ms: int) -> Iterator[Violation]:
    """Yield the conflicts, broken references and timing errors among manifest objects, which are given oldest first.

    `group_names` names the EdgeGateways that pools may refer to, including invalid ones. BFD detection must be faster
    than `lease_ttl_ms`, the orchestrator's lease.
    """
    pools = [obj for obj in objects if isinstance(obj, EIPPool)]
    groups = [obj for obj in objects if isinstance(obj, EdgeGateway)]
    egress_gateways = [obj for obj in objects if isinstance(obj, NetworkGateway) and obj.spec.pool_ref]
    yield from _reference_violations(pools, group_names)
    yield from _overlap_violations(pools)
    yield from _port_violations(pools)
    yield from _range_violations(objects)
    yield from _member_violations(groups)
    yield from _egress_gateways(egress_gateways, pools)
    yield from _egress_failover(objects)
    for group in groups:
        profile = PROFILES[group.spec.failover.profile]
        detection_ms = profile.interval_ms * profile.multiplier
        if detection_ms >= lease_ttl_ms:
            text = f"a profile whose detection time, here {detection_ms} ms, is below lease.ttl_ms, {lease_ttl_ms} ms"
            yield Violation(object_ref(group), "spec.failover.profile", group.spec.failover.profile, text)


def _egress_gateways(gateways: Sequence[NetworkGateway], pools: Sequence[EIPPool]) -> Iterator[Violation]:
    """Yield an error for each NetworkGateway that shares its pool, SRv6 locator or tenant prefixes with an older one.

    It is also an error if the pool is missing or has more than one address per IP version.
    """
    by_name = {pool.metadata.name: pool for pool in pools}
    users: dict[str, NetworkGateway] = {}
    locators, inner = _Claims(), _Claims()
    for gateway in gateways:
        spec = gateway.spec
        pool = by_name.get(spec.pool_ref)
        addresses = [prefix for _, prefix in pool.spec.prefixes] if pool is not None else []
        families = {":" in text for text in addresses if text.endswith("/128" if ":" in text else "/32")}
        if not addresses or len(families) < len(addresses):
            text = "the name of an EIPPool with one address, or one of each family, and nothing else"
            yield Violation(object_ref(gateway), "spec.poolRef", spec.pool_ref, text)
        if (older := users.setdefault(spec.pool_ref, gateway)) is not gateway:
            text = f"a pool that {display_name(older)} has not taken"
            yield Violation(object_ref(gateway), "spec.poolRef", spec.pool_ref, text, object_ref(older))
        blocks = [(inner, f"spec.inner.{index}", block) for index, block in enumerate(spec.inner)]
        for claims, path, prefix in ((locators, "spec.egressSID", spec.egress_sid), *blocks):
            if other := claims.conflict(span(prefix)):
                text = f"a prefix that does not overlap {other[0]} of {display_name(other[1])}"
                yield Violation(object_ref(gateway), path, prefix, text, object_ref(other[1]))
            else:
                claims.add(span(prefix), prefix, gateway)


def _egress_failover(objects: Sequence[Object]) -> Iterator[Violation]:
    """Yield a violation for the newer of a NetworkGateway and its pool, if that may use several gateways at once."""
    pools = {
        obj.metadata.name: (age, obj)
        for age, obj in enumerate(objects)
        if isinstance(obj, EIPPool) and (obj.spec.failover == "PerEdge" or obj.spec.spread > 1)
    }
    for age, gateway in enumerate(objects):
        if isinstance(gateway, NetworkGateway) and gateway.spec.pool_ref in pools:
            pool_age, pool = pools[gateway.spec.pool_ref]
            if pool.spec.spread > 1:
                field, value, allowed, reason = "spread", str(pool.spec.spread), "1", "egress needs a single gateway"
            else:
                field, value, allowed = "failover", pool.spec.failover, "Automatic or Manual"
                reason = "egress needs all edges to use the same gateway"
            if pool_age > age:
                text = f"{allowed}, because {reason} and this is the pool of {display_name(gateway)}"
                yield Violation(object_ref(pool), f"spec.{field}", value, text, object_ref(gateway))
            else:
                text = f"a pool without {field}: {value}, because {reason}, unlike {display_name(pool)}"
                yield Violation(object_ref(gateway), "spec.poolRef", gateway.spec.pool_ref, text, object_ref(pool))


def _reference_violations(pools: Sequence[EIPPool], group_names: Collection[str]) -> Iterator[Violation]:
    text = f"the name of an EdgeGateway ({name_list(group_names, 'there is none')})"
    for pool in pools:
        if pool.spec.gateway_ref not in group_names:
            yield Violation(object_ref(pool), "spec.gatewayRef", pool.spec.gateway_ref, text)


def _overlap_violations(pools: Sequence[EIPPool]) -> Iterator[Violation]:
    """Yield a violation for the later-created of two EIPPools whose addresses overlap. Runs in O(n log n)."""
    entries = [(span(text), age, index, text) for age, pool in enumerate(pools) for index, text in pool.spec.prefixes]
    entries.sort(key=lambda e: (e[0][0], e[0][1], -e[0][2], e[1]))
    widest: tuple[Span, int, int, str] | None = None
    for entry in entries:
        if widest is None or not intersects(entry[0], widest[0]):
            widest = entry
        elif entry[1] != widest[1]:
            older, newer = sorted((entry, widest), key=lambda e: e[1])
            _, age, index, prefix = newer
            holder = pools[older[1]]
            text = f"a prefix that does not overlap {older[3]} of {display_name(holder)}"
            yield Violation(object_ref(pools[age]), f"spec.addresses.{index}", prefix, text, object_ref(holder))


def _port_violations(pools: Sequence[EIPPool]) -> Iterator[Violation]:
    """Yield a violation for each port mapping that claims a port which an older pool maps on the same edges."""
    taken: defaultdict[tuple[str, str, str], _Claims] = defaultdict(_Claims)
    for pool in pools:
        free = []
        for index, mapping in enumerate(each.record() for each in pool.spec.port_mappings):
            claims = taken[pool.spec.gateway_ref, mapping.address, mapping.protocol]
            ports = mapping.version, mapping.port, mapping.end_port
            if other := claims.conflict(ports):
                text = f"ports that do not overlap {other[0]} of {display_name(other[1])}"
                path = f"spec.portMappings.{index}.port"
                yield Violation(object_ref(pool), path, str(mapping.port), text, object_ref(other[1]))
            else:
                free.append((claims, ports, mapping.label))
        if len(free) == len(pool.spec.port_mappings):  # a rejected pool takes no port from a later one
            for claims, ports, label in free:
                claims.add(ports, label, pool)


def reserved_ranges(group: EdgeGateway) -> Iterator[tuple[str, str]]:
    """Yield the field and prefix of each range of an EdgeGateway that no pool may overlap."""
    yield "tunnel.ipv4", group.spec.tunnel.ipv4
    yield "tunnel.ipv6", group.spec.tunnel.ipv6
    yield "tunnel.probe.ipv4", group.spec.tunnel.probe.ipv4
    yield "tunnel.probe.ipv6", group.spec.tunnel.probe.ipv6


def _range_violations(objects: Sequence[Object]) -> Iterator[Violation]:
    """Yield a violation for the newer of an EdgeGateway and a pool with addresses in its tunnel or probe range."""
    ranges = [
        (age, group, label, text)
        for age, group in enumerate(objects)
        if isinstance(group, EdgeGateway)
        for label, text in reserved_ranges(group)
    ]
    oldest_group = {text: (age, group, label) for age, group, label, text in reversed(ranges)}
    oldest_pool: dict[str, tuple[int, EIPPool, str]] = {}
    index = PrefixIndex({text: {text} for text in oldest_group})
    for age, pool in enumerate(objects):
        if not isinstance(pool, EIPPool):
            continue
        for position, address in pool.spec.prefixes:
            for text in sorted(index.holders(address)):
                oldest_pool.setdefault(text, (age, pool, address))
                group_age, group, label = oldest_group[text]
                if group_age < age:
                    allowed = f"a prefix that does not overlap {text}, spec.{label} of {display_name(group)}"
                    yield Violation(object_ref(pool), f"spec.addresses.{position}", address, allowed, object_ref(group))
    for age, group, label, text in ranges:
        if (older := oldest_pool.get(text)) and older[0] < age:
            allowed = f"a prefix that does not overlap {older[2]} of {display_name(older[1])}"
            yield Violation(object_ref(group), f"spec.{label}", text, allowed, object_ref(older[1]))


def _member_violations(groups: Sequence[EdgeGateway]) -> Iterator[Violation]:
    """Yield a violation for each edge or gateway that is listed in more than one EdgeGateway.

    A host can belong to only one, because its tunnels are numbered per EdgeGateway.
    """
    owners: dict[tuple[str, str], EdgeGateway] = {}
    for group in groups:
        names = [("edge", f"spec.edges.{i}.name", edge.name) for i, edge in enumerate(group.spec.edges)]
        names += [("gateway", f"spec.gateways.{i}", name) for i, name in enumerate(group.spec.gateways or ())]
        for role, path, name in names:
            owner = owners.setdefault((role, name), group)
            if owner is not group:
                text = f"a name that is not taken already by {display_name(owner)}"
                yield Violation(object_ref(group), path, name, text, object_ref(owner))
