"""Creates, updates and deletes the specs in etcd to match the intent: the manifests from a folder or Kubernetes."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import chain

from fsm.desired import MAX_EDGES, MAX_GATEWAYS, allocate, needs_ipv6
from fsm.effects import Write
from fsm.features import PER_FAMILY_HEALTH
from fsm.kinds import KINDS
from fsm.listing import few
from fsm.overlap import PrefixIndex
from fsm.places import DesiredPlace, SpecPlace
from fsm.policy.table import PolicyState
from fsm.records import (
    TUNNEL_KNOWN,
    AgentBase,
    EdgeGatewaySpec,
    EdgeReport,
    EgressPolicySpec,
    Identity,
    NodeReport,
    PoolSpec,
)
from fsm.types import PoolState
from fsm.wording import shown
from orchestrator.config.problems import Problem
from orchestrator.intent import session_addresses
from orchestrator.intent.loader import Intent
from orchestrator.intent.skipped import RETAINED
from orchestrator.leader import egress
from orchestrator.store.cache import Knowledge, Stated
from orchestrator.store.keys import (
    DRAIN_KIND,
    EDGE_GATEWAY_KIND,
    EGRESS_POLICY_KIND,
    IDENTITY_KIND,
    NETWORK_GATEWAY_KIND,
    POOL_KIND,
)

Named = tuple[str, str]
"""(kind, name)"""


class IntentKeeper:
    """Computes the writes that make the specs in etcd match the latest valid manifests, from a folder or Kubernetes.

    With a folder, an object is deleted only if this leader saw it present and then removed. An empty, unreadable or
    half-written folder deletes nothing, and a new leader only reports objects that its folder lacks. With Kubernetes
    only explicit deletions count, and a new leader carries them out too.
    """

    def __init__(self) -> None:
        self._intent: Intent | None = None
        self._seen: set[Named] = set()
        self._gone: set[Named] = set()
        self._files: dict[Named, str] = {}
        """The file in which each object was last seen."""
        self._retained: Mapping[Named, str] = {}
        self._doubtful: Mapping[Named, str] = {}
        """Absent objects whose removal may be an accident, with the reason. Only a prune request deletes them."""
        self._missing_cache: tuple[Mapping[str, object], tuple[Named, ...]] | None = None
        self._valid = False
        self.problems: tuple[str, ...] = ()

    def offer(self, intent: Intent) -> None:
        """Adopt newly loaded manifests, unless they are invalid as a whole. A rejected object keeps its stored spec."""
        self._missing_cache = None
        self.problems = tuple(str(problem) for problem in (*intent.problems, *chain(*intent.refused.values())))
        self._valid = intent.ok
        if not intent.ok:
            return
        present = _names(intent)
        going = self._seen - present if intent.deleting is None else intent.deleting
        self._retained = intent.retained()
        self._files |= {**intent.origins, **self._retained}
        self._doubtful = _doubtful(intent, going - self._gone - self._retained.keys(), self._files)
        self._gone = (self._gone | going).difference(present, self._retained, self._doubtful)
        self._seen |= present
        self._intent = intent

    def forget(self) -> None:
        """Forget observed manifest removals when leadership changes: a leader acts only on those of its own term."""
        self._seen = self._present()
        self._gone = set(self._intent.deleting or ()) if self._intent is not None else set()
        self._missing_cache = None

    def withdraw(self) -> None:
        """Discard the loaded manifests because their source is unavailable. The specs in etcd stay unchanged."""
        self._intent, self.problems, self._valid = None, (), False
        self._retained, self._doubtful = {}, {}
        self.forget()

    @property
    def readable(self) -> bool:
        """Whether manifests are loaded and the latest load was valid."""
        return self._intent is not None and self._valid

    def prune(self, known: Knowledge, now_ms: int = 0, *, cause: str = "pruned") -> tuple[Write, ...]:
        """Return the writes that delete stored objects missing from the manifests, for `manifests apply --prune`."""
        return tuple(_deletion(known, kind, name, cause, now_ms) for kind, name in self.missing(known))

    def conflicts(self, known: Knowledge) -> tuple[Problem, ...]:
        """Return a problem for each manifest change that cannot be applied, or not yet.

        These are a changed gatewayRef, a prefix that another pool still holds, a session address that is in use, and a
        removal that may be accidental.
        """
        pools, accepted = self._intent.pools if self._intent else (), known.pool_specs()
        refused = []
        for pool in pools:
            if _changes_group(pool, accepted.get(pool.name), known):
                text = f"{accepted[pool.name].gateway_ref!r} as before; to change it, delete the pool first"
                refused.append(_problem(pool.name, "spec.gatewayRef", f"value {pool.gateway_ref!r}", text))
        waiting = self._waiting(pools, known).items()
        gone = (
            _problem(name, "spec.addresses", "", f"as before until {few(others)} is gone") for name, others in waiting
        )
        if self._intent is not None and any(pool.session_addresses for pool in pools):
            in_use = _session_conflicts(self._intent, self._desired_pools(self._intent, known), known)
            refused += (each.problem(self._files.get((POOL_KIND, each.pool), "")) for each in in_use)
        return (*refused, *gone, *self._not_deleted(known))

    def _not_deleted(self, known: Knowledge) -> Iterator[Problem]:
        """Yield a problem, naming the file, for each object kept in service although its file is skipped or empty."""
        specs = known.accepted()
        for kind, name in sorted((*self._retained, *self._doubtful)):
            if name not in specs[kind] or _is_deleting(specs[kind][name]):
                continue
            if file := self._retained.get((kind, name)):
                yield Problem(file, f"{kind}/{name}", "", "", RETAINED)
            else:
                text = f"not deleted, because {self._doubtful[kind, name]}; 'bgplb manifests apply --prune' deletes it"
                yield Problem("", f"{kind}/{name}", "", "", text)

    def _desired_pools(self, intent: Intent, known: Knowledge) -> list[PoolSpec]:
        """Return the pools in the manifests, plus stored pools that stay in service without a valid manifest.

        A pool likewise keeps the locator of a NetworkGateway that stays in service without its manifest.
        """
        kept = {*self._retained, *self.missing(known)}
        locators = {
            g.pool: g.locator for name, g in known.network_gateways().items() if (NETWORK_GATEWAY_KIND, name) in kept
        }
        unchanged = kept.union(intent.refused)
        pools = {
            name: spec
            for name, spec in known.pool_specs().items()
            if (POOL_KIND, name) in unchanged and not spec.deleted
        }
        for pool in intent.pools:
            orphaned = pool.name in locators and not pool.locator
            pools[pool.name] = replace(pool, locator=locators[pool.name]) if orphaned else pool
        return list(pools.values())

    def _waiting(self, pools: Iterable[PoolSpec], known: Knowledge) -> dict[str, set[str]]:
        """Map each existing pool whose update must wait to the pools that still hold its new prefixes.

        A holder is being deleted, is missing from the folder, or is waiting itself. Without the wait, the edges would
        get one prefix for two pools, and the higher epoch would take it from a pool that is serving traffic.
        """
        intent = self._intent or Intent()
        intended = {pool.name: pool for pool in intent.pools if (POOL_KIND, pool.name) not in intent.refused}
        living = {name: spec for name, spec in known.pool_specs().items() if name in known.pools}
        keeping = {
            name: spec
            for name, spec in living.items()
            if spec.deleted or name not in intended or _changes_group(intended[name], spec, known)
        }
        changing = [(pool, living[pool.name]) for pool in pools if pool.name in living]
        found: dict[str, set[str]] = {}
        while keeping:
            waiting = {name: others for name, others in _blocking_pools(changing, keeping).items() if name not in found}
            found |= waiting
            keeping = {name: living[name] for name in waiting}
        return found

    def missing(self, known: Knowledge) -> tuple[Named, ...]:
        """Return the (kind, name) of objects in etcd that the manifests lack but that are not deleted automatically.

        This leader either did not observe their removal, or suspects that it was accidental.
        """
        if self._intent is None:
            return ()
        specs, cached = known.accepted(), self._missing_cache
        if cached is None or any(cached[0].get(kind) is not found for kind, found in specs.items()):
            accepted = {(kind, n) for kind, found in specs.items() for n, s in found.items() if not _is_deleting(s)}
            lacking = tuple(sorted(accepted - self._present() - self._gone - self._retained.keys()))
            cached = self._missing_cache = (specs, lacking)  # needed on every reconcile pass
        return cached[1]

    def _deletion_cause(self, who: Named) -> str:
        if self._intent is not None and self._intent.deleting is not None:
            return "deleted through the Kubernetes API"
        return f"manifest removed (was in {self._files[who]})" if who in self._files else "manifest removed"

    def _present(self) -> set[Named]:
        return _names(self._intent) if self._intent is not None else set()

    def writes(self, known: Knowledge, now_ms: int = 0) -> tuple[Write, ...]:
        """Return the writes that make the specs in etcd match the loaded manifests."""
        if self._intent is None:
            return tuple(egress.accepted(known, (), (), now_ms=now_ms))  # policies still follow their nodes
        wanted: list[Write] = []
        groups, pools = known.groups(), known.pool_specs()
        desired = self._desired_pools(self._intent, known)
        if in_use := _session_conflicts(self._intent, desired, known):
            desired = session_addresses.without(desired, in_use)
        for group in self._intent.edge_gateways:
            before = groups.get(group.name)
            leaving = _still_carrying(known, before, group.gateways) if before else ()
            gateways = (*group.gateways, *leaving)
            slots = allocate(before.slots if before else {}, gateways, MAX_GATEWAYS)
            numbers = allocate(_edge_numbers(before), (edge.name for edge in group.edges), MAX_EDGES)
            ipv6 = needs_ipv6(pool for pool in desired if pool.gateway_ref == group.name)
            ipv6 = ipv6 or bool(before and before.ipv6 and not _can_drop_ipv6(group, known))
            spec = replace(group, gateways=gateways, leaving=leaving, slots=slots, edge_numbers=numbers, ipv6=ipv6)
            if spec != before:
                wanted.append(Write(SpecPlace(EDGE_GATEWAY_KIND, group.name), spec))
        pairs = ((pool, pools.get(pool.name)) for pool in desired)
        changed = [pool for pool, before in pairs if pool != before and not _changes_group(pool, before, known)]
        waiting = self._waiting(changed, known) if changed else {}
        wanted += [Write(SpecPlace(POOL_KIND, pool.name), pool) for pool in changed if pool.name not in waiting]
        wanted += egress.accepted(
            known, self._intent.network_gateways, self._intent.egress_policies, self._gone, now_ms
        )
        specs = known.accepted()
        wanted += [
            _deletion(known, kind, name, self._deletion_cause((kind, name)))
            for kind, name in sorted(self._gone)
            if kind != EGRESS_POLICY_KIND and name in specs[kind] and not _is_deleting(specs[kind][name])
        ]
        return tuple(wanted)


def _session_conflicts(
    intent: Intent, pools: Collection[PoolSpec], known: Knowledge
) -> list[session_addresses.Conflict]:
    groups = {**known.groups(), **{group.name: group for group in intent.edge_gateways}}
    return session_addresses.conflicts(pools, groups.values(), known.pool_specs(), known.identities().values())


def _doubtful(intent: Intent, absent: Iterable[Named], files: Mapping[Named, str]) -> dict[Named, str]:
    """Return {object: reason} for the `absent` objects that may have been removed from the manifests by accident.

    Either the object's file became empty, or the object may be in a skipped file that could not be searched.
    """
    empty = {each.file for each in intent.skipped if each.empty}
    unsearched = next((each for each in intent.skipped if each.objects is None), None)
    reasons = {}
    for who in absent:
        if files.get(who) in empty:
            reasons[who] = f"{files[who]} became empty"
        elif unsearched is not None:
            reasons[who] = f"it may be in {unsearched.file} ({unsearched.reason})"
    return reasons


def _problem(pool: str, field: str, value: str, allowed: str) -> Problem:
    return Problem("", f"{POOL_KIND}/{pool}", field, value, allowed)


def _is_deleting(spec: Stated) -> bool:
    if isinstance(spec, EgressPolicySpec):
        return spec.state == PolicyState.TERMINATING
    return isinstance(spec, PoolSpec | EdgeGatewaySpec) and spec.deleted


def _deletion(known: Knowledge, kind: str, name: str, cause: str, now_ms: int = 0) -> Write:
    """Return the write that deletes a spec from etcd, or marks it as deleted if it needs teardown first."""
    spec = known.accepted()[kind][name]
    if isinstance(spec, PoolSpec):
        spec = replace(spec, deleted_by=shown(cause))
    if isinstance(spec, EgressPolicySpec):
        return egress.transition(known, spec, egress.DELETION, now_ms)
    left = replace(spec, deleted=True) if isinstance(spec, PoolSpec | EdgeGatewaySpec) else None
    return Write(SpecPlace(kind, name), left)


def _names(intent: Intent) -> set[Named]:
    """Return the (kind, name) of every object in the manifests, including rejected ones."""
    stated: Mapping[str, Iterable[Stated]] = {
        POOL_KIND: intent.pools,
        EDGE_GATEWAY_KIND: intent.edge_gateways,
        NETWORK_GATEWAY_KIND: intent.network_gateways,
        EGRESS_POLICY_KIND: intent.egress_policies,
    }
    return {(kind, spec.name) for kind, specs in stated.items() for spec in specs} | set(intent.refused)


def _blocking_pools(
    changing: Iterable[tuple[PoolSpec, PoolSpec]], keeping: Mapping[str, PoolSpec]
) -> dict[str, set[str]]:
    """For each (new, old) spec in `changing`, find the pools in `keeping` that overlap an added prefix."""
    holders: dict[str, set[str]] = {}
    for name, spec in keeping.items():
        for prefix in spec.addresses:
            holders.setdefault(prefix, set()).add(name)
    index = PrefixIndex(holders)
    found: dict[str, set[str]] = {}
    for pool, before in changing:
        new = (index.holders(prefix) for prefix in set(pool.addresses) - set(before.addresses))
        if others := set[str]().union(*new) - {pool.name}:
            found[pool.name] = others
    return found


def _edge_numbers(before: EdgeGatewaySpec | None) -> dict[str, int]:
    """Return each edge's tunnel address index from the stored EdgeGateway spec; empty if there is no spec yet."""
    return {edge.name: before.edge_number(edge.name) for edge in before.edges} if before else {}


def _can_drop_ipv6(group: EdgeGatewaySpec, known: Knowledge) -> bool:
    """Return whether IPv6 can be removed from the group's tunnels: every edge agent must report health per family.

    An older edge agent would declare a gateway dead if it lost its IPv6 addresses a moment before the edge did.
    """
    agents = (known.agents.get(("edge", edge.name)) for edge in group.edges)
    return all(agent is not None and PER_FAMILY_HEALTH in agent.capabilities for agent in agents)


def _still_carrying(known: Knowledge, before: EdgeGatewaySpec, named: Collection[str]) -> tuple[str, ...]:
    """Return the gateways removed from the manifest that keep their tunnels because they carry or drain a pool."""
    taken_out = [gateway for gateway in before.gateways if gateway not in named]
    if not taken_out:
        return ()  # nearly always: no need to look at a thousand pools
    carrying: set[str | None] = set()
    for record in chain.from_iterable(records.values() for records in known.records.values()):
        reports = known.said_by_edges(record.id, (e.name for e in before.edges)).values()
        settled = record.state == PoolState.ACTIVE_HEALTHY and not any(report.lingering for report in reports)
        carrying |= {record.owner, record.target, None if settled else record.previous}
        carrying |= {report.owner for report in reports if not report.removed}
    return tuple(gateway for gateway in taken_out if gateway in carrying)


def _changes_group(pool: PoolSpec, before: PoolSpec | None, known: Knowledge) -> bool:
    """Whether an existing pool changes its gatewayRef, which would leave its routes on the old edges."""
    return before is not None and before.gateway_ref != pool.gateway_ref and pool.name in known.pools


def finished(known: Knowledge) -> tuple[Write, ...]:
    """Return the writes that remove deleted EIPPool and EdgeGateway specs from etcd once their teardown is complete."""
    done: list[SpecPlace] = []
    needed: set[str] = set()
    for type_, kind in KINDS.items():
        for name, spec in known.specs_of(type_).items():
            if spec.deleted and name not in known.records[type_]:
                done.append(SpecPlace(kind.spec_kind, name))
            else:
                needed.add(spec.gateway_ref)
    over = [name for name, group in known.groups().items() if group.deleted and name not in needed]
    return tuple(Write(place, None) for place in (*done, *(SpecPlace(EDGE_GATEWAY_KIND, name) for name in over)))


def identities(known: Knowledge) -> tuple[Write, ...]:
    """Return the writes that store each agent's WireGuard key, LAN address and sync certificate, if new or changed."""
    before = known.identities()
    writes: list[Write] = []
    for (role, name), agent in known.agents.items():
        identity = Identity(role, name, agent.public_key, agent.lan_address, sync_certificate=agent.sync_certificate)
        if agent.public_key and before.get((role, name)) != identity:
            writes.append(Write(SpecPlace(IDENTITY_KIND, f"{role}.{name}"), identity))
    return tuple(writes)


def departed(known: Knowledge) -> tuple[Write, ...]:
    """Return the writes that delete the identity (public key) and drain records of agents that no EdgeGateway lists.

    An agent keeps its identity while it is registered, because it may be listed again at any time.
    """
    named = _named(known)
    drops = [Write(SpecPlace(DRAIN_KIND, name), None) for name in known.drains() if ("node", name) not in named]
    for role, name in known.identities():
        if (role, name) not in named and (role, name) not in known.agents:
            drops.append(Write(SpecPlace(IDENTITY_KIND, f"{role}.{name}"), None))
    return tuple(drops)


def let_go(known: Knowledge) -> tuple[DesiredPlace, ...]:
    """Return the desired-state keys that can be deleted: those of removed agents that report having no tunnel left.

    An offline agent keeps its empty desired state, so that it removes its tunnels when it returns.
    """
    named = _named(known)
    empty = [(place, (place.role, place.agent)) for place, base in known.bases.items() if base == AgentBase()]
    gone = {agent for _, agent in empty if agent not in named and agent in known.agents}
    return tuple(place for place, agent in empty if agent in gone and _without_tunnels(known.reports.get(agent)))


def _named(known: Knowledge) -> set[tuple[str, str]]:
    groups = known.groups().values()
    edges = {("edge", edge.name) for group in groups for edge in group.edges}
    return edges | {("node", gateway) for group in groups for gateway in group.gateways}


def _without_tunnels(report: EdgeReport | NodeReport | None) -> bool:
    if isinstance(report, NodeReport):
        return any(found.name == TUNNEL_KNOWN and not found.ok for found in report.preconditions)
    return report is not None and not report.gateways
