"""Builds the desired configuration (intent) from custom resources.

Each object is accepted or rejected separately. Accepted configuration is removed only when its object is deleted.
"""

from collections import Counter
from collections.abc import Collection, Container, Iterable, Mapping
from dataclasses import dataclass, field, replace

from pydantic import ValidationError

from fsm.derived import changed_keys
from fsm.overlap import PrefixIndex, intersects, span
from fsm.records import PoolSpec
from orchestrator.config.problems import Problem, quoted
from orchestrator.kube.api.informer import ObjectKey
from orchestrator.kube.api.resources import GROUPS, NETWORK_GATEWAYS, POLICIES, POOLS, Json, Node, Object, Resource
from orchestrator.kube.metallb.address_ranges import shrink
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.manifests import limits, rules
from orchestrator.manifests.loader import Intent, ValidationCache, read_objects
from orchestrator.manifests.manifests import EdgeGateway, EIPPool, NetworkGateway
from orchestrator.manifests.rules import ObjectRef
from orchestrator.status.exposure_warnings import is_open

FINALIZER = "networking.example.net/bgplb"
"""Blocks an object's deletion until it has been removed from etcd and the edges."""
WITHOUT_FINALIZER = frozenset({NETWORK_GATEWAYS.kind, POLICIES.kind})
"""Kinds that need no teardown before deletion. Such an object counts as deleted when it is absent."""


def key_of(obj: Object) -> str:
    """The object's name in etcd: NAMESPACE.NAME, or NAME if it is cluster-scoped."""
    metadata = obj.metadata
    return f"{metadata.namespace}.{metadata.name}" if metadata.namespace else metadata.name


@dataclass(frozen=True, slots=True)
class AcceptedNames:
    """The names of the custom resources whose specs the leader has stored in etcd, and their registered gateways."""

    names: Collection[ObjectRef] = ()
    gateways: Mapping[str, Collection[str]] = field(default_factory=dict)
    """For each EdgeGateway, the gateways whose agents are registered."""


def build_intent(
    pools: Iterable[Object],
    groups: Iterable[Object],
    nodes: Iterable[Node],
    accepted: AcceptedNames,
    lease_ttl_ms: int,
    parse_cache: ValidationCache | None = None,
    egress_objects: Iterable[tuple[Resource, Object]] = (),
) -> Intent:
    """Validate the cluster's objects and build the desired configuration. `parse_cache` caches parsed manifests.

    An EIPPool or EdgeGateway is included only if it has bgplb's finalizer or is already in etcd (`accepted`); otherwise
    its deletion could be missed. NetworkGateways and NetworkEgressPolicies need no finalizer: `egress_objects` must
    list them all, and those missing from it are deleted.
    """
    labels = {node.metadata.name: node.metadata.labels for node in nodes}
    objects = [(POOLS, each) for each in pools] + [(GROUPS, each) for each in groups] + list(egress_objects)

    def precedence(entry: tuple[Resource, Object]) -> tuple[bool, str, ObjectRef]:
        """Accepted objects come first, because creation timestamps have a resolution of only one second."""
        resource, obj = entry
        ref = resource.kind, key_of(obj)
        return ref not in accepted.names, obj.metadata.creation_timestamp, ref

    objects.sort(key=precedence)
    manifests: list[Json] = []
    present = {(resource.kind, key_of(each)) for resource, each in objects}
    deleting = {key for key in accepted.names if key[0] in WITHOUT_FINALIZER and key not in present}
    unmatched: dict[ObjectRef, Problem] = {}
    for resource, each in objects:
        key = (resource.kind, key_of(each))
        if each.metadata.deletion_timestamp is not None:
            deleting.add(key)
        elif FINALIZER in each.metadata.finalizers or key in accepted.names or key[0] in WITHOUT_FINALIZER:
            spec = each.spec
            if resource is GROUPS and isinstance(selector := spec.get("nodeSelector"), dict):
                chosen = select_nodes(selector, labels, accepted.gateways.get(each.metadata.name, ()))
                if chosen:
                    spec = {name: each for name, each in spec.items() if name != "nodeSelector"} | {"gateways": chosen}
                else:  # an unresolved selector is rejected, whereas an empty list would remove every gateway
                    text = "labels that match at least one Node"
                    unmatched[key] = Problem("", "/".join(key), "spec.nodeSelector", quoted(str(selector)), text)
            manifests.append(manifest_of(resource, each, spec))
    intent = read_objects([("", value) for value in manifests], lease_ttl_ms, parse_cache)
    refused = {key: (unmatched[key],) if key in unmatched else problems for key, problems in intent.refused.items()}
    return replace(intent, refused=refused, deleting=frozenset(deleting))


def refuse_open_pools(intent: Intent, accepted: Mapping[str, PoolSpec]) -> Intent:
    """Refuse pools that would newly let every namespace take ports of the servers' address.

    Admission cannot do this, because only etcd knows the pools that a rebuilt cluster had before.
    """
    opened = {pool.name for pool in intent.pools if is_open(pool)}
    opened -= {name for name in opened if name in accepted and is_open(accepted[name])}
    if not opened:
        return intent
    text = "with sharedPorts, the namespaces that may take them, as in {namespaces: [default]}"
    problems = {
        (POOLS.kind, name): (Problem("", f"{POOLS.kind}/{name}", "spec.serviceAllocation", "", text),)
        for name in opened
    }
    pools = tuple(pool for pool in intent.pools if pool.name not in opened)
    return replace(intent, pools=pools, refused={**intent.refused, **problems})


def apply_usage(intent: Intent, used: AddressesInUse | None, accepted: Mapping[str, PoolSpec]) -> Intent:
    """Adjust the desired configuration for the addresses that Services use.

    A prefix removed from a pool stays in it, unavailable to other pools, while any of its addresses is in use. An
    unused pool without `advertise_when_empty` is flagged as empty. While usage is unknown (`used` is None), each pool
    keeps the prefixes and the empty flag of its spec in etcd (`accepted`).
    """
    pools = [_with_usage(pool, used, accepted.get(pool.name)) for pool in intent.pools]
    held = [(prefix, span(prefix), pool.name) for pool in pools if pool.leaving for prefix in pool.addresses]
    if not held:
        return replace(intent, pools=tuple(pools))
    refused = dict(intent.refused)
    eligible = []
    for pool in pools:
        spans = [span(prefix) for prefix in pool.addresses]
        others = (each for each in held if each[2] != pool.name)
        conflict = next((each for each in others if any(intersects(each[1], own) for own in spans)), None)
        if conflict is None:
            eligible.append(pool)
            continue
        prefix, _, holder = conflict
        text = f"must not overlap {prefix}, which EIPPool/{holder} has until no Service uses it"
        refused[POOLS.kind, pool.name] = (Problem("", f"{POOLS.kind}/{pool.name}", "spec.addresses", "", text),)
        eligible += [accepted[pool.name]] if pool.name in accepted else []
    return replace(intent, pools=tuple(eligible), refused=refused)


def _with_usage(pool: PoolSpec, used: AddressesInUse | None, before: PoolSpec | None) -> PoolSpec:
    if (
        before
        and before.addresses != pool.addresses
        and not before.deleted
        and not set(before.addresses) <= set(pool.addresses)
    ):
        addresses, leaving = shrink(before.addresses, pool.addresses, used)
        pool = replace(pool, addresses=addresses, leaving=leaving)
    if pool.advertise_when_empty or pool.locator:  # an egress pool has no Services, but is in use
        return pool
    if used is None:
        empty = before is not None and before.empty
    else:
        empty = not any(used.count(span(prefix)) for prefix in pool.addresses)
    return pool if empty == pool.empty else replace(pool, empty=empty)


def select_nodes(
    selector: Mapping[str, str], labels: Mapping[str, Mapping[str, str]], present: Collection[str]
) -> list[str]:
    """Return the sorted names of the Nodes whose `labels` match an EdgeGateway's node selector.

    A registered gateway (`present`) that has no Node object is included too, so that restoring the cluster from an old
    backup causes no failover.
    """
    chosen = {name for name, has in labels.items() if all(has.get(key) == value for key, value in selector.items())}
    return sorted(chosen | {name for name in present if name not in labels})


def manifest_of(resource: Resource, obj: Object, spec: Json) -> Json:
    """Reduce an API object to a manifest, without server-generated metadata or status."""
    metadata = {"name": obj.metadata.name}
    if obj.metadata.namespace:
        metadata["namespace"] = obj.metadata.namespace
    return {"apiVersion": resource.api_version, "kind": resource.kind, "metadata": metadata, "spec": spec}


class PoolIndex:
    """Validates a change to the cluster's objects without looking at every EIPPool again.

    The cluster's EIPPools by prefix. BFD detection must be faster than `lease_ttl_ms`.

    Most pools are *independent*: valid by themselves, and out of reach of every rule in `orchestrator.manifests.rules`.
    The index finds the others, and only those go through `build_intent`. It never rejects anything itself.
    """

    def __init__(self, lease_ttl_ms: int) -> None:
        self._lease_ttl_ms = lease_ttl_ms
        self._objects: Mapping[ObjectKey, Object] = {}
        self._names: list[str] = []
        self._specs: dict[str, PoolSpec] = {}
        """The pools that are valid by themselves, whether accepted or not."""
        self._prefixes = PrefixIndex[str]({})
        self._group_prefixes = Counter[str]()
        self._special: set[str] = set()
        """The pools that are invalid, map ports, lack the finalizer or are being deleted."""
        self._overlapping: set[str] = set()
        self._parsed, self._parsed_without_pools = ValidationCache(), ValidationCache()

    def build_intent(
        self,
        pools: Mapping[ObjectKey, Object],
        groups: Collection[Object],
        nodes: Collection[Node],
        accepted: AcceptedNames,
        accepted_pools: Container[str],
        egress_objects: Collection[tuple[Resource, Object]],
    ) -> Intent:
        """Return what `source.build_intent` would for the snapshot `pools`. `accepted` need not list the pools."""
        self._update(pools)
        ttl_ms, gateways = self._lease_ttl_ms, [each for each in egress_objects if each[0] == NETWORK_GATEWAYS]
        others = build_intent((), groups, nodes, accepted, ttl_ms, self._parsed_without_pools, gateways)
        dependent = self._dependent(others)
        names = {*accepted.names, *((POOLS.kind, name) for name in dependent if name in accepted_pools)}
        objects, accepted = [pools["", name] for name in dependent], replace(accepted, names=names)
        intent = build_intent(objects, groups, nodes, accepted, ttl_ms, self._parsed, egress_objects)
        specs = {**self._specs, **dict.fromkeys(dependent), **{pool.name: pool for pool in intent.pools}}
        return replace(intent, pools=tuple(filter(None, map(specs.get, self._names))))

    def _dependent(self, others: Intent) -> Collection[str]:
        """Return the pools that a rule or limit may concern. `others` is the result of validating without pools."""
        most_prefixes = max(self._group_prefixes.values(), default=0)
        if len(self._specs) > limits.MAX_POOLS or most_prefixes > limits.MAX_GROUP_PREFIXES:
            return self._names
        found = self._special | self._overlapping
        groups = {group.name for group in others.edge_gateways}
        groups |= {name for kind, name in others.refused if kind == GROUPS.kind}
        if self._group_prefixes.keys() - groups:
            found |= {name for name, spec in self._specs.items() if spec.gateway_ref not in groups}
        for _, parsed in self._parsed_without_pools.values():
            if isinstance(parsed, EdgeGateway):
                found |= self._holders(prefix for _, prefix in rules.reserved_ranges(parsed))
            elif isinstance(parsed, NetworkGateway) and parsed.spec.pool_ref in self._specs:
                found.add(parsed.spec.pool_ref)
        return found

    def _update(self, pools: Mapping[ObjectKey, Object]) -> None:
        before, self._objects = self._objects, pools
        changed, prefixes = changed_keys(before, pools), set[str]()
        for key in changed:
            name, old, new = key[1], before.get(key), pools.get(key)
            if old is None or new is None or old.spec != new.spec:
                prefixes.update(self._remove(name), self._add(new) if new is not None else ())
            self._special.discard(name)
            if new is not None and _is_special(new, self._specs.get(name)):
                self._special.add(name)
        if any(key not in before or key not in pools for key in changed):
            self._names = sorted(name for _, name in pools)
        self._group_prefixes = +self._group_prefixes
        self._find_overlaps(self._holders(prefixes))

    def _find_overlaps(self, names: set[str]) -> None:
        """Decide again which of these pools overlap another. A prefix is looked up once, however many pools have it."""
        prefixes = {prefix for name in names for prefix in self._specs[name].addresses}
        shared = {prefix for prefix in prefixes if len(self._prefixes.holders(prefix)) > 1}
        self._overlapping -= names
        self._overlapping |= {name for name in names if not shared.isdisjoint(self._specs[name].addresses)}

    def _add(self, pool: Object) -> tuple[str, ...]:
        """Index a pool if it is valid by itself, and return the prefixes that were added."""
        try:
            spec = EIPPool.model_validate(manifest_of(POOLS, pool, pool.spec)).record()
        except ValidationError:
            return ()
        self._specs[spec.name] = spec
        self._group_prefixes[spec.gateway_ref] += len(spec.addresses)
        for prefix in spec.addresses:
            self._prefixes.add(prefix, spec.name)
        return spec.addresses

    def _remove(self, name: str) -> tuple[str, ...]:
        """Remove a pool from the index, and return the prefixes that it had."""
        if (spec := self._specs.pop(name, None)) is None:
            return ()
        self._overlapping.discard(name)
        self._group_prefixes[spec.gateway_ref] -= len(spec.addresses)
        for prefix in spec.addresses:
            self._prefixes.discard(prefix, name)
        return spec.addresses

    def _holders(self, prefixes: Iterable[str]) -> set[str]:
        return {name for prefix in prefixes for name in self._prefixes.holders(prefix)}


def _is_special(pool: Object, spec: PoolSpec | None) -> bool:
    in_service = FINALIZER in pool.metadata.finalizers and pool.metadata.deletion_timestamp is None
    return spec is None or bool(spec.port_mappings) or not in_service
