"""Builds the JSON output of `bgplb status` from an etcd snapshot. No I/O.

The CLI reads the snapshot from etcd; a daemon's admin socket takes it from the daemon's cache. An unreadable record is
skipped and listed under `problems`.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from fsm.health.gateway import HealthSnapshot
from fsm.records import PoolRecord, PoolSpec
from fsm.records.backends import is_name
from fsm.records.forwarding import to_each_target
from fsm.shards import pool_name
from fsm.text import limit_problems, name_list
from fsm.types import STALE_AFTER_MS
from orchestrator.status.availability import Availability
from orchestrator.status.backends import session_address_notes, split_notes, uneven_spread_notes
from orchestrator.status.certificates import add_remembered_dates
from orchestrator.status.document import (
    SCHEMA,
    RawStatus,
)
from orchestrator.status.egress import egress_notes, summary, unchecked_nodes
from orchestrator.status.exposure_warnings import hidden_client_warnings, open_pool_warnings, second_port_warnings
from orchestrator.status.finishing import counted_remainders
from orchestrator.status.host_warnings import add_host_warnings
from orchestrator.status.hosts import (
    add_lans,
    daemon_status,
    duplicate_problems,
    edge_status,
    gateway_statuses,
    lan_warnings,
    orchestrator_statuses,
    server_statuses,
    unknown_gateway_notes,
)
from orchestrator.status.mtu import too_big_notes
from orchestrator.status.mute import acknowledgements, mute_notes
from orchestrator.status.pools import pool_status, unreadable_pools
from orchestrator.status.records import Reader
from orchestrator.status.shards import nest_shards
from orchestrator.status.telemetry import add_telemetry
from orchestrator.store.cache import StoreCache
from orchestrator.store.identity.generation import Meta
from orchestrator.store.port import Change, KeyValue
from orchestrator.store.schema.keys import Keys


def cache_from_snapshots(earlier: Mapping[str, KeyValue], later: Mapping[str, KeyValue], keys: Keys) -> StoreCache:
    """Decode two etcd snapshots, taken `stale_after_ms` apart, into a cache that shows which agents are alive.

    `later` is at time 0 on the cache's clock. An agent is fresh if its heartbeat changed between them, stale if it did
    not, and expired if it has none. This relies only on etcd revisions, never on another host's clock.
    """
    stale_after_s = STALE_AFTER_MS / 1000
    cache = StoreCache(keys, stale_after_s)
    for items, at_s in (({key: earlier[key] for key in earlier if key in later}, -stale_after_s), (later, 0.0)):
        changes = (Change(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.lease) for kv in items.values())
        cache.apply(changes, at_s)
        cache.heartbeats.end_idle(at_s)
    return cache


def status(
    items: Mapping[str, KeyValue],
    keys: Keys,
    cache: StoreCache,
    *,
    now_s: float = 0.0,
    revision: int,
    age_ms: int,
    problems: Iterable[str] = (),
    unrenewed: Sequence[str] = (),
    refusal: str = "",
    now_ms: int = 0,
    only: Collection[str] = (),
) -> RawStatus:
    """Return the `bgplb status` JSON for the pools, gateways, edges and daemons in the etcd snapshot `items`.

    `cache` is the decoded form of `items`, and `now_s` the time on its clock up to which it is current. `problems` adds
    errors that are not in the store, such as rejected manifests. `unrenewed` is the result of `Renewals.pending`.
    `now_ms` is the Unix time, by which certificates expire. With `only`, other pools than these may be left out.
    """
    reader, snapshot = Reader(items, keys), cache.health_snapshot(now_s)
    groups, specs = sorted(cache.groups().values(), key=lambda group: group.name), cache.specs_of("pool")
    records, availability = dict(sorted(cache.pools.items())), Availability(cache, snapshot)
    unreadable = unreadable_pools({key: items[key] for key in cache.problems if key in items}, keys)
    shown = [x for x in records if not only or unreadable or pool_name(x) in only or _has_host_name(specs.get(x))]
    edges = [
        edge_status(name, group, snapshot, cache.route_mtu(group))
        for group in groups
        for name in sorted(edge.name for edge in group.edges)
    ]
    document: RawStatus = {
        "schema": SCHEMA,
        "store": {"revision": revision, "age_ms": age_ms, "generation": _generation(reader)},
        "leader": _leader(reader),
        "orchestrators": orchestrator_statuses(cache, now_s),
        "agents": [daemon_status(agent, cache, now_s) for _, agent in sorted(cache.agents.items())],
        "pools": [pool_status(records[name], specs.get(name), cache.groups(), availability) for name in shown],
        "gateways": [
            each for group in groups for each in gateway_statuses(group, cache, snapshot, records, availability)
        ],
        "edges": edges,
        "tenants": summary(cache),
    }
    if servers := server_statuses(cache, document["leader"]):
        document["servers"] = servers
    _mark_unrenewed(document, cache, unrenewed)
    add_remembered_dates(document, cache.identities(), now_ms)
    _add_spread(nest_shards(document), cache)
    _add_remaining_connections(document)
    if refusal:
        document["store"]["refusal"] = refusal
    add_telemetry(document, reader)
    all_problems = [*problems, *_stored_problems(reader, cache, snapshot)]
    if unreadable:
        document["unreadable_pools"] = unreadable
    if waiting := cache.pool_specs().keys() - records.keys() - set(unreadable):
        all_problems.append(f"accepted, waiting for a leader: pool {name_list(waiting)}")
    if all_problems:
        document["problems"] = limit_problems(all_problems)
    if notes := [*mute_notes(items.get(keys.notifications)), *limit_problems(_pool_notes(cache, records, snapshot))]:
        document["notes"] = notes
    if acknowledged := acknowledgements(items.get(keys.notifications)):
        document["acknowledged"] = acknowledged
    add_lans(document, cache)
    reported = ((name, x.warnings) for (_, name), x in sorted(cache.agents.items()))
    of_ports = (*second_port_warnings(cache, document["pools"]), *hidden_client_warnings(cache))
    return add_host_warnings(document, (*reported, *lan_warnings(cache), *of_ports, *open_pool_warnings(cache)))


def _has_host_name(spec: PoolSpec | None) -> bool:
    """The site's warnings need the addresses of such a pool's names."""
    return spec is not None and any(is_name(each.to) for each in to_each_target(spec.forwards))


def _stored_problems(reader: Reader, cache: StoreCache, snapshot: HealthSnapshot) -> list[str]:
    problems = [*reader.problems, *cache.problems.values(), *cache.leader_status().problems]
    refusing = ((role, name, agent.refuses) for (role, name), agent in sorted(cache.agents.items()) if agent.refuses)
    problems += [f"{role} {name} rejects this store: {reason}" for role, name, reason in refusing]
    reports = ((name, snapshot.node_reports.get(name)) for name in sorted(snapshot.nodes))
    problems += [f"gateway {name}: {problem}" for name, report in reports if report for problem in report.problems]
    return [*problems, *duplicate_problems(reader, cache.agents), *unchecked_nodes(cache)]


def _pool_notes(cache: StoreCache, records: Mapping[str, PoolRecord], snapshot: HealthSnapshot) -> list[str]:
    return [
        *split_notes(cache.specs_of("pool").values(), records, cache.groups()),
        *session_address_notes(cache.pool_specs().values()),
        *uneven_spread_notes(cache.pool_specs().values()),
        *too_big_notes(cache, snapshot),
        *egress_notes(cache),
        *unknown_gateway_notes(cache),
    ]


def _add_spread(document: RawStatus, cache: StoreCache) -> None:
    specs = cache.pool_specs()
    for pool in document["pools"]:
        if (spec := specs.get(pool["name"])) and spec.spread > 1:
            pool["spread"] = spec.spread


def _add_remaining_connections(document: RawStatus) -> None:
    counts = {each.gateway: each.connections for each in counted_remainders(document["pools"])}
    for gateway in document["gateways"]:
        if connections := counts.get(gateway["name"]):
            gateway["remaining_connections"] = connections


def _mark_unrenewed(document: RawStatus, cache: StoreCache, unrenewed: Sequence[str]) -> None:
    """Mark what dates from before a start or stall of this orchestrator, or from before a restart of an agent."""
    if unrenewed:
        document["unrenewed"] = list(unrenewed)
        for pool in document["pools"]:
            pool["observed"] = False
    for role, hosts in (("edge", document["edges"]), ("node", document["gateways"])):
        for host in hosts:
            if cache.has_outdated_reports(role, host["name"]):
                host.setdefault("unproven", []).append("its agent has restarted, and has not renewed all reports yet")


def _generation(reader: Reader) -> str | None:
    meta = reader.one(reader.keys.meta, Meta)
    return meta.generation if meta is not None else None


def _leader(reader: Reader) -> dict[str, str | None] | None:
    leader = reader.one(reader.keys.leader, dict)
    return {"name": leader.get("name"), "since": leader.get("since")} if leader is not None else None
