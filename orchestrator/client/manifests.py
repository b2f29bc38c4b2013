"""Compares manifests with the specs in etcd, describes the differences, and waits until the leader has applied them."""

import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, dataclass, fields, is_dataclass
from itertools import islice, product
from typing import Any

from pydantic.alias_generators import to_camel

from dataplane.range_text import format_ranges
from fsm.access import union, without
from fsm.egress.table import PolicyState
from fsm.keys import DesiredKey
from fsm.records import (
    EdgeGatewaySpec,
    EdgeSpec,
    EgressPolicySpec,
    HealthCheck,
    Identity,
    NetworkGatewaySpec,
    PoolRecord,
    PoolSpec,
)
from fsm.records.address_lists import LIST_TYPE, ListRef, Lists, PackedList, Ranges
from fsm.records.cluster import PortRange
from fsm.records.forwarding import RATE_PERIODS_S, Forward, PortMapping, PortRule
from fsm.records.outbound import Outbound
from fsm.records.specs import LabelRequirement
from orchestrator.client.environment import Environment
from orchestrator.config.cli import CliConfig
from orchestrator.config.problems import cap_problems
from orchestrator.config.yaml_text import escaped
from orchestrator.manifests.loader import Intent
from orchestrator.manifests.manifests import INHERITING, OPEN
from orchestrator.manifests.session_addresses import conflicts
from orchestrator.manifests.skipped import RETAINED_MESSAGE
from orchestrator.store.cache import ManifestSpec
from orchestrator.store.port import Store
from orchestrator.store.schema import keys
from orchestrator.store.schema.records import RecordError, decode

ACCEPT_TIMEOUT_S = 10.0
POLL_S = 0.2
_SpecsByKind = tuple[Iterable[ManifestSpec], ...]


@dataclass(frozen=True, slots=True)
class ManifestDiff:
    """The differences between a manifest folder and the objects that the leader has stored in etcd.

    Objects are named KIND/NAME. `changed` also lists the differing fields, and `missing` objects are only in etcd.
    """

    new: tuple[str, ...]
    changed: Mapping[str, tuple[str, ...]]
    missing: tuple[str, ...]
    retained: tuple[str, ...] = ()
    """One message for each object in force that only a skipped file defines. Such an object is not `missing`."""
    conflicts: tuple[str, ...] = ()
    """One error for each session address that the leader leaves out, because it is in use."""


def address_conflicts(
    intent: Intent,
    stored: Mapping[str, PoolSpec],
    identities: Collection[Identity],
    stored_groups: Iterable[EdgeGatewaySpec] = (),
    records: Mapping[str, PoolRecord] | None = None,
) -> tuple[str, ...]:
    """Return an error for each session address of the manifests that is in use. `stored` are the pools in force."""
    declared = {pool.name: pool for pool in intent.pools}
    holders = (x.with_assigned(stored[x.name].assigned_addresses) for x in intent.pools if x.name in stored)
    declared |= {pool.name: pool for pool in holders if len(set(pool.session_addresses)) == len(pool.session_addresses)}
    learned = {group.name: group for group in stored_groups}
    groups = [group.with_lans_of(learned.get(group.name)) for group in intent.edge_gateways]
    found = conflicts({**stored, **declared}.values(), groups, stored, identities, records)
    problems = [each.problem(intent.origins.get(("EIPPool", each.pool), "")) for each in found if each.pool in declared]
    return tuple(map(str, cap_problems(problems)))


async def compare(store: Store, cli: CliConfig, intent: Intent) -> ManifestDiff:
    """Return how the manifests differ from the specs in etcd. Deleted specs count as absent."""
    prefix = keys.Keys(cli.etcd.prefix).specs_prefix
    stored = {kv.key.removeprefix(prefix): kv for kv in (await store.list(prefix)).items}

    def specs[T](kind: str, record: type[T]) -> list[T]:
        return [decode(kv.value, record, kv.key) for name, kv in stored.items() if name.startswith(f"{kind}/")]

    pools = {pool.name: pool for pool in specs(keys.POOL_KIND, PoolSpec) if not pool.deleted}
    stored_groups = [group for group in specs(keys.EDGE_GATEWAY_KIND, EdgeGatewaySpec) if not group.deleted]
    groups = [group.as_declared() for group in stored_groups]
    policies = [
        EgressPolicySpec(policy.name, policy.vpc, policy.attachment)
        for policy in specs(keys.EGRESS_POLICY_KIND, EgressPolicySpec)
        if policy.state != PolicyState.TERMINATING
    ]
    gateways = specs(keys.NETWORK_GATEWAY_KIND, NetworkGatewaySpec)
    applied: _SpecsByKind = (map(PoolSpec.without_assigned, pools.values()), groups, gateways, policies)
    with_egress = [each for each in intent.network_gateways if each.locator]  # the others are not stored
    declared: _SpecsByKind = (intent.pools, intent.edge_gateways, with_egress, intent.egress_policies)
    kinds = keys.POOL_KIND, keys.EDGE_GATEWAY_KIND, keys.NETWORK_GATEWAY_KIND, keys.EGRESS_POLICY_KIND
    accepted, desired = (
        {f"{kind}/{spec.name}": spec for kind, found in zip(kinds, side, strict=True) for spec in found}
        for side in (applied, declared)
    )
    for each in intent.network_gateways:
        if (name := f"{keys.NETWORK_GATEWAY_KIND}/{each.name}") in accepted:
            desired[name] = each
    retained = {name: file for ref, file in intent.retained().items() if (name := "/".join(ref)) in stored}
    # A folder's pool may take over the session address of one that it deletes.
    surviving = {*desired, *retained}
    remaining_pools = {name: pool for name, pool in pools.items() if f"{keys.POOL_KIND}/{name}" in surviving}
    identities = specs(keys.IDENTITY_KIND, Identity)
    records = await _pool_records(store, cli) if any(len(group.lans) > 1 for group in stored_groups) else {}
    lists = {each.digest: each for each in intent.address_lists.values()}
    in_force = {ref.digest for pool in pools.values() for each in pool.port_mappings for ref in each.lists}
    lists |= await _stored_lists(store, cli, stored_groups, in_force - lists.keys())
    return ManifestDiff(
        new=tuple(sorted(set(desired) - set(accepted))),
        changed={
            name: spec_changes(accepted[name], desired[name], lists)
            for name in sorted(set(desired) & set(accepted))
            if desired[name] != accepted[name]
        },
        missing=tuple(sorted(set(accepted) - set(desired) - set(retained))),
        retained=tuple(escaped(f"{file}: {name}: {RETAINED_MESSAGE}") for name, file in sorted(retained.items())),
        conflicts=address_conflicts(intent, remaining_pools, identities, stored_groups, records),
    )


async def _pool_records(store: Store, cli: CliConfig) -> dict[str, PoolRecord]:
    listed = await store.list(keys.Keys(cli.etcd.prefix).machines_prefix)
    return {record.name: record for record in (decode(kv.value, PoolRecord, kv.key) for kv in listed.items)}


async def _stored_lists(store: Store, cli: CliConfig, groups: Iterable[EdgeGatewaySpec], wanted: set[str]) -> Lists:
    """Return those of the AddressLists with the digests `wanted` that an edge has a readable copy of."""
    found: dict[str, Ranges] = {}
    for digest, edge in product(wanted, (edge for group in groups for edge in group.edges)):
        key = keys.Keys(cli.etcd.prefix).path(DesiredKey("edge", edge.name, LIST_TYPE, digest))
        if digest not in found and (kv := await store.get(key)):
            with suppress(RecordError, ValueError):
                found[digest] = decode(kv.value, PackedList, key).unpack(digest)
    return found


async def wait_until_applied(
    env: Environment, store: Store, cli: CliConfig, intent: Intent, *, pruned: bool
) -> ManifestDiff:
    """Poll until the specs in etcd match the manifests or ACCEPT_TIMEOUT_S passes, and return what still differs."""
    deadline_s = env.clock.now() + ACCEPT_TIMEOUT_S
    while True:
        remaining = await compare(store, cli, intent)
        done = not remaining.new and not remaining.changed and (not pruned or not remaining.missing)
        if done or env.clock.now() >= deadline_s:
            return remaining
        await env.clock.sleep(POLL_S)


MAX_LISTED_RANGES = 20
"""Of those that the AddressLists of a port mapping gain, and of those that they lose."""

PATHS: Mapping[type, Mapping[str, str | None]] = {
    PoolSpec: {
        "aggregate_ipv6": "aggregateIPv6",
        "avoid_buggy_ips": "avoidBuggyIPs",
        "namespaces": "serviceAllocation.namespaces",
        "namespace_selectors": "serviceAllocation.namespaceSelectors",
        "service_selectors": "serviceAllocation.serviceSelectors",
        "priority": "serviceAllocation.priority",
        "open_ports": f"annotations.{OPEN}",
        "inheriting_ports": f"annotations.{INHERITING}",
        "hiding_ports": "hiddenByChoice",
        **dict.fromkeys(("manual", "per_edge", "assigned_addresses")),
    },
    EdgeGatewaySpec: {
        "gateway_asn": "gatewayASN",
        "mtu": "tunnel.mtu",
        "max_mtu": "tunnel.maxMtu",
        "keepalive_s": "tunnel.keepaliveSeconds",
        "port_base": "tunnel.portBase",
        "tunnel_ipv4": "tunnel.ipv4",
        "tunnel_ipv6": "tunnel.ipv6",
        "probe_ipv4": "tunnel.probe.ipv4",
        "probe_ipv6": "tunnel.probe.ipv6",
        "hold_time_s": "bgp.holdTimeSeconds",
        "profile": "failover.profile",
        "decided_by": "failover.decidedBy",
        "preempt": "failover.preempt",
        "preempt_delay_s": "failover.preemptDelaySeconds",
        "on_store_loss": "failover.onStoreLoss",
        "suspect_action": "failover.suspectAction",
        "drain_linger_ms": "failover.drainLingerMilliseconds",
        "connection_drain_s": "failover.connectionDrainSeconds",
        "failback_delay_s": "failover.failbackDelaySeconds",
        "backups": "backupGateways",
        "session_ranges": "sessionAddressRanges",
        "declared_lans": "lans",
        "lans": None,
        "devices": None,
    },
    NetworkGatewaySpec: {"pool": "poolRef", "locator": "egressSID", "max_connections": "maxConnectionsPerTenant"},
    EgressPolicySpec: {"vpc": "vpcRef", "attachment": "vpcAttachmentRef"},
    HealthCheck: {"interval_s": "intervalSeconds", "tls": None},
    PortMapping: {"client_connections": "limit.connections", **dict.fromkeys(("client_rate", "client_rate_period_s"))},
    Forward: {"check_interval_s": "checkIntervalSeconds", "backup": "backup.to", "backup_port": "backup.toPort"},
    Outbound: {"services": "allowServices", **dict.fromkeys(("hosts", "edge"))},
}
"""The manifest's path of each field that is not simply its name in camel case. `_derived` replaces those with None."""


def spec_changes(before: object, after: object, lists: Lists) -> tuple[str, ...]:
    """Return a line for each changed value, and for each item that a list gains (+) or loses (-)."""
    return tuple(map(escaped, _changes("", before, after, lists)))


def manifest_fields(record: Any) -> dict[str, Any]:
    """Return a record's values by their path in the manifest."""
    paths = PATHS.get(type(record), {})
    named = ((paths.get(x.name, to_camel(x.name)), getattr(record, x.name)) for x in fields(record) if x.compare)
    return {path: value for path, value in named if path} | _derived(record)


def _derived(record: object) -> dict[str, Any]:
    match record:
        case PoolSpec():
            return {"failover": "Manual" if record.manual else "PerEdge" if record.per_edge else "Automatic"}
        case HealthCheck():
            return {"scheme": "HTTPS" if record.tls else "HTTP"}
        case PortMapping():
            unit = next(name for name, seconds in RATE_PERIODS_S.items() if seconds == record.client_rate_period_s)
            rate = f"{record.client_rate}/{unit}" if record.client_rate else ""
            return {"protocol": record.protocol.upper(), "limit.rate": rate}
        case Forward() | PortRange():
            return {"protocol": record.protocol.upper()}
        case Outbound():
            return {
                "sources": tuple(each.source for each in record.hosts),
                "addresses": tuple(dict.fromkeys(each.to for each in record.hosts)),
                "masquerade": bool(record.edge),
                "publicAddresses": tuple(dict.fromkeys(each.to for each in record.edge if each.to)),
            }
    return {}


def _changes(path: str, before: Any, after: Any, lists: Lists) -> Iterator[str]:
    if before == after:
        return
    if isinstance(before, Mapping):
        for name in dict.fromkeys((*before, *after)):
            yield from _changes(f"{path}[{name}].gateways", before.get(name, ()), after.get(name, ()), lists)
    elif isinstance(before, tuple):
        yield from _item_changes(path, before, after, lists)
    elif is_dataclass(before) and is_dataclass(after):
        old = manifest_fields(before)
        for name, value in manifest_fields(after).items():
            field = f"{path}.{name}".removeprefix(".")
            if isinstance(before, PortMapping) and name in ("allowLists", "denyLists"):
                yield from _list_changes(field, old[name], value, before.version, lists)
            else:
                yield from _changes(field, old[name], value, lists)
    else:
        yield f"{path}: {_text(before)} -> {_text(after)}"


def _item_changes(path: str, before: Sequence[Any], after: Sequence[Any], lists: Lists) -> Iterator[str]:
    old, new = ({_identity(item): item for item in items} for items in (before, after))
    yield from (f"{path}: - {_text(item)}" for name, item in old.items() if name not in new)
    for name, item in new.items():
        yield from _changes(f"{path}[{name}]", old[name], item, lists) if name in old else [f"{path}: + {_text(item)}"]
    if [name for name in old if name in new] != [name for name in new if name in old]:
        yield f"{path}: now in the order {', '.join(new)}"


def _identity(item: object) -> str:
    """Return what tells an item from the others of its list, even after its other fields have changed."""
    if isinstance(item, PortMapping) and not item.address and item.version == 6:
        return f"{item.label} over IPv6"
    return item.label if isinstance(item, PortRule) else item.name if isinstance(item, EdgeSpec) else _text(item)


def _list_changes(
    path: str, before: Sequence[ListRef], after: Sequence[ListRef], version: int, lists: Lists
) -> Iterator[str]:
    """Yield the AddressLists that are added or dropped, and the ranges that they gain or lose together."""
    yield from _item_changes(path, [x.name for x in before], [x.name for x in after], lists)
    old_refs = {each.name: each for each in before}
    for each in after:
        if (old_ref := old_refs.get(each.name, each)) != each:
            yield f"{path}[{each.name}]: other content, {old_ref.ranges} -> {each.ranges} ranges"
    if before != after and all(each.digest in lists for each in (*before, *after)):
        old, new = (union(*(lists[each.digest] for each in refs)) for refs in (before, after))
        for sign, ranges in (("-", without(old, new)), ("+", without(new, old))):
            yield from (f"{path}: {sign} {x}" for x in islice(format_ranges(ranges, version), MAX_LISTED_RANGES))
            if (more := ranges.count(version) - MAX_LISTED_RANGES) > 0:
                yield f"{path}: {sign} {more:,} more ranges"


def _text(value: Any) -> str:
    """Format a value in YAML's flow style."""
    if isinstance(value, ListRef):
        return value.name
    if isinstance(value, LabelRequirement):
        return f"{value.key} {value.operator} {_text(value.values)}"
    if isinstance(value, tuple):
        return f"[{', '.join(map(_text, value))}]"
    if is_dataclass(value):
        return f"{{{', '.join(f'{name}: {_text(each)}' for name, each in _given_fields(value).items())}}}"
    return "(none)" if value in (None, "") else value if isinstance(value, str) else json.dumps(value)


def _given_fields(record: Any) -> dict[str, Any]:
    """Return the `manifest_fields` that are neither empty nor at their default."""
    required = [each.name for each in fields(record) if each.default is MISSING and each.default_factory is MISSING]
    defaults = manifest_fields(type(record)(**{name: getattr(record, name) for name in required}))
    defaults |= dict.fromkeys(map(to_camel, required), "")
    return {name: value for name, value in manifest_fields(record).items() if value != defaults[name]}
