"""Validates operator requests against the current state and turns them into pool events or store writes."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from math import inf

from fsm.egress.table import PolicyEvent, PolicyState, Trigger
from fsm.health.local_traffic import gained_services, gains_endpoints, service_names, unserved_services
from fsm.health.standby import lost_node, lost_on
from fsm.keys import DesiredKey, MachineId, SpecKey
from fsm.pool.affinity import backend_of, on_same_lan
from fsm.pool.effects import Write
from fsm.pool.events import Event, MoveReason, PoolEvent
from fsm.pool.finishing import end_on_request
from fsm.pool.handover import handover_obstacle
from fsm.pool.selection import candidates, is_automatic, reachable_gateways
from fsm.pool.view import PoolView
from fsm.records import FailureDrill, GatewayDrain, PoolRecord, Request
from fsm.records.backends import CONFIRM_VERB
from fsm.records.finishing import Finishing
from fsm.shards import machine_name, pool_name, selects, shard_label
from fsm.text import attributed, name_list
from fsm.types import MANUAL, PING_VERB, POOL_VERBS, REQUEST_LIFETIME_S, STABLE, PoolState, Probe
from orchestrator.leader import devices, egress, server_requests
from orchestrator.leader.egress import forget_writes
from orchestrator.store.cache import StoreCache
from orchestrator.store.schema.keys import DRAIN_KIND

PRUNE = "prune"
_FORGET_BATCH_SIZE = 100
FOLLOWED_S = 30.0
"""For this long after a pool has followed its backend, a drain means the gateway that it has left."""
DRILL_DURATION_MS = 5000
"""How long a drill silences a gateway: well above any profile's detection time, yet only a brief disruption."""


@dataclass(frozen=True, slots=True)
class Decision:
    """The reply to an operator's request and, if it is accepted, its effects.

    `event` and `record` apply to one state machine, by default the request's; `writes` holds any other changes.
    """

    accepted: bool
    answer: str
    event: Event | None = None
    record: PoolRecord | None = None
    writes: tuple[Write, ...] = ()
    more: bool = False
    """Not all writes fit into one transaction: commit these, do not reply yet, and decide again."""

    @property
    def has_effect(self) -> bool:
        return bool(self.event or self.record or self.writes)


def refuse(answer: str) -> Decision:
    """Return a decision that rejects an operator's request; `answer` tells the operator why and what to do."""
    return Decision(False, answer)


def decide(request: Request, cache: StoreCache, views: Mapping[MachineId, PoolView]) -> Decision:
    if request.verb in ("gateway-drain", "gateway-undrain"):
        return _drain_or_undrain(request, cache, views)
    if request.verb in server_requests.VERBS:
        answer, write = server_requests.decide_server(request, cause_of(request), cache)
        return Decision(True, answer, writes=(write,)) if write else refuse(answer)
    if request.verb == CONFIRM_VERB:
        answer, writes = devices.confirm(request, cache)
        return Decision(bool(writes), answer, writes=writes)
    if request.verb == "gateway-silence":
        return _drill(request, cache)
    if request.verb == "egress-reassign":
        return _reassign(request, cache)
    if request.verb == "egress-forget":
        return _forget_node(request, cache)
    if request.verb not in POOL_VERBS:
        return refuse(f"unknown request {request.verb!r}")
    name, pool = machine_name(request.subject), pool_name(request.subject)
    record, view = cache.pools.get(name), views.get(MachineId("pool", name))
    shards = cache.shard_records(pool)
    labels = name_list(shard_label(each.name) for each in shards)
    if record is None or view is None:
        known = labels if shards else name_list(set(map(pool_name, cache.pools)))
        return refuse(f"no {'shard' if shards else 'pool'} {request.subject}; there are: {known}")
    if record.state == PoolState.TERMINATING or record not in shards:
        return refuse(f"{_title(record, view)} is being deleted")
    if request.verb in ("drain", "move"):
        if len(shards) > 1 and request.subject == pool:
            return refuse(f"pool {pool} is spread over several gateways; {request.verb} one of its shards: {labels}")
        return _already_followed(request, record, view) or _move(request, record, view, _followers(cache, record, view))
    if len(shards) > 1 and request.subject != pool:
        return refuse(f"{request.verb} applies to all shards of a pool; name {pool} instead")
    return _next_change([_for_shard(request, each, views[each.id]) for each in shards])


def _for_shard(request: Request, record: PoolRecord, view: PoolView) -> Decision:
    if request.verb == "hold":
        return _hold(request, record)
    if request.verb == "accept":
        return _accept_loss(record, view)
    return _release(request, record, view)


def _next_change(decisions: list[Decision]) -> Decision:
    """Return the decision for the first shard that is still to be changed. The reply is committed with the last."""
    changes = [each for each in decisions if each.record]
    return replace(changes[0], more=len(changes) > 1) if changes else decisions[0]


def _title(record: PoolRecord, view: PoolView) -> str:
    return f"shard {shard_label(record.name)}" if view.siblings else f"pool {record.name}"


def _labels(cache: StoreCache, records: Iterable[PoolRecord]) -> list[str]:
    return [shard_label(each.name) if cache.shards_of([each.id]) else each.name for each in records]


def _followers(cache: StoreCache, record: PoolRecord, view: PoolView) -> list[str]:
    """Return the pools that share this one's backend and gateway, and that may move by themselves."""
    if view.spec is None or view.spec.manual or (backend := backend_of(view.spec)) is None:
        return []
    specs = cache.specs_of("pool")
    beside = (x.name for x in cache.pools.values() if x.owner == record.owner and x.state in STABLE and x is not record)
    pools = (specs[name] for name in beside if name in specs and backend_of(specs[name]) == backend)
    return [each.name for each in on_same_lan(view.spec, pools, view.group, cache.pools) if not each.manual]


def _already_followed(request: Request, record: PoolRecord, view: PoolView) -> Decision | None:
    """Accept a move that the pool has made with its backend, so that a script can move such pools one by one."""
    gateway = record.target or record.owner
    if record.move_reason != MoveReason.AFFINITY or record.last_move.get("to") != gateway:
        return None
    recent = bool(record.moves_s) and view.now_s - record.moves_s[-1] < FOLLOWED_S
    if request.target == gateway or (request.target is None and recent):
        return Decision(True, f"{_title(record, view)} has followed the other pools of its backend to {gateway}")
    return None


def _move(request: Request, record: PoolRecord, view: PoolView, followers: list[str]) -> Decision:
    manual_failover = record.state == PoolState.STRANDED and not is_automatic(record, view)
    if record.state not in STABLE and not manual_failover:
        hints = {PoolState.HELD: "release it first", PoolState.STRANDED: "it fails over once a gateway is ready"}
        hint = hints.get(PoolState(record.state), "wait for it to settle")
        return refuse(f"{_title(record, view)} is {record.state}: {hint}")
    # If the owner is dead, allow every target that automatic failover would, including degraded ones.
    ready = (reachable_gateways if manual_failover else candidates)(record, view, (record.owner,))
    if request.target == record.owner:
        return refuse(f"{_title(record, view)} is on {record.owner} already")
    if request.target in view.placement.excluded:
        allowed = name_list(view.gateways.keys() - view.placement.excluded)
        text = f"{_title(record, view)} may not use {request.target}, only {allowed}"
        return refuse(f"{text}; 'bgplb expose PORTS --via GATEWAYS' changes that (docs/guides/backup-line.md)")
    if request.target is not None and request.target not in view.gateways:
        return refuse(f"no gateway {request.target}; there are: {name_list(view.gateways)}")
    if request.target is not None and request.target not in ready:
        reasons = ", ".join(view.gateways[request.target].not_ready)
        return refuse(f"{request.target} is not ready: {reasons or view.gateways[request.target].health}")
    if not ready:
        return refuse(f"no other gateway is ready to take {_title(record, view)}; see 'bgplb status'")
    target = request.target or ready[0]
    owner, missing = view.gateways.get(record.owner or ""), unserved_services(view.spec, target)
    if owner is not None and owner.ready and gains_endpoints(view.spec, target, owner.name):
        lacks = f"{target} has no ready endpoint of {gained_services(view.spec, target, owner.name)}"
        return refuse(f"{lacks} (externalTrafficPolicy: Local); run a pod there, or drain {owner.name} first")
    answer = f"{_title(record, view)} moves from {record.owner} to {target}"
    if missing:
        answer += f"; warning: {target} has no ready endpoint of {service_names(missing)}, so clients get nothing"
    if view.group and view.placement.tier(target) > view.placement.tier(record.owner) and is_automatic(record, view):
        answer += f", a backup, and returns after {view.group.failback_delay_s} s unless you hold it"
    if followers and not request.alone:
        answer += f", and with it the other pools of its backend that work there: {name_list(followers)}"
    reason = MoveReason.REQUESTED_ALONE if request.alone else MoveReason.REQUESTED
    name = PoolEvent.CANDIDATE_READY if manual_failover else PoolEvent.MOVE_WANTED
    event = Event(name, cause_of(request), target=target, degraded=not view.gateways[target].usable, reason=reason)
    return Decision(True, answer, event)


def _hold(request: Request, record: PoolRecord) -> Decision:
    if record.hold_request or record.state == PoolState.HELD:
        return refuse(f"pool {pool_name(record.name)} is held already: {record.hold_request or 'by its manifest'}")
    held = replace(record, hold_request=cause_of(request))
    stable = record.state in (*STABLE, PoolState.PENDING, PoolState.STRANDED)
    when = "now" if stable else "at the end of the move that is under way"
    return Decision(True, f"pool {pool_name(record.name)} is held {when}", record=held)


def _release(request: Request, record: PoolRecord, view: PoolView) -> Decision:
    if not record.hold_request:
        if view.spec is not None and view.spec.hold:
            return refuse(f"pool {pool_name(record.name)} is held by its manifest: set hold to false there")
        return refuse(f"pool {pool_name(record.name)} is not held")
    by_manifest = view.spec is not None and view.spec.hold
    suffix = "; its manifest still holds it" if by_manifest else ""
    ends = record.state == PoolState.HELD and not by_manifest
    event = Event(PoolEvent.HOLD_RELEASED, cause_of(request)) if ends else None
    return Decision(True, f"pool {pool_name(record.name)} is released{suffix}", event, replace(record, hold_request=""))


def _accept_loss(record: PoolRecord, view: PoolView) -> Decision:
    """Stop expecting the standbys that the pool has lost. One that returns is expected again."""
    if view.group is not None and lost_node(record, view.group):
        answer = f"pool {pool_name(record.name)} no longer expects a second gateway"
        return Decision(True, answer, record=replace(record, had_second_node=False))
    lost = lost_on(record, view.spec, view.gateways) if view.spec is not None else ()
    if lost:
        remaining = tuple(name for name in record.service_passed_on if name not in lost)
        answer = f"pool {pool_name(record.name)} no longer expects its service on {name_list(lost)}"
        return Decision(True, answer, record=replace(record, service_passed_on=remaining))
    owner = view.gateways.get(record.owner or "")
    if owner is None or owner.service in (Probe.FAILING, Probe.DOUBTFUL, Probe.UNKNOWN):
        return refuse(
            f"pool {pool_name(record.name)} has no owner on which its health check passes; see 'bgplb status'"
        )
    if gone := [name for name, gateway in view.gateways.items() if not gateway.heartbeat_fresh]:
        return refuse(f"{name_list(gone)} is not reporting; if it is gone for good, see 'bgplb gateway remove --help'")
    return Decision(True, f"pool {pool_name(record.name)} has not lost its service on any gateway; nothing changed")


def _drain_or_undrain(request: Request, cache: StoreCache, views: Mapping[MachineId, PoolView]) -> Decision:
    gateways = {name for group in cache.groups().values() for name in group.gateways}
    key, drained = SpecKey(DRAIN_KIND, request.subject), request.subject in cache.drains()
    if request.subject not in gateways:
        return refuse(f"no gateway {request.subject}; there are: {name_list(gateways)}")
    if request.verb == "gateway-drain":
        drain = GatewayDrain(request.subject, request.reason, request.by)
        owned = [record for record in cache.pools.values() if record.owner == request.subject]
        names = name_list(_labels(cache, owned), "no pool")
        is_alone = all(len(x.gateways) == 1 for x in cache.groups().values() if request.subject in x.gateways)
        if owned and (is_alone or all(each.id in views and len(views[each.id].gateways) == 1 for each in owned)):
            which = "gateway" if is_alone else "gateway that its pools may use"
            text = f"{request.subject} is the only {which}, so no other can take {names}; nothing was changed"
            return refuse(f"{text}. Add a gateway, or reboot without a drain: clients are cut off until it is back")
        answer = f"gateway {request.subject} takes no new pools; it has {names} to hand over"
        if stuck := [each for each in owned if each.id in views and handover_obstacle(each, views[each.id])]:
            answer += f"; the drain cannot finish while {name_list(_labels(cache, stuck))} cannot move"
        return Decision(True, answer, writes=() if drained else (Write(key, drain),))
    cordon = next(filter(None, (group.cordoned.get(request.subject) for group in cache.groups().values())), "")
    if cordon:
        answer = f"gateway {request.subject} stays drained while {cordon}"
        return Decision(True, answer, writes=(Write(key, None),)) if drained else refuse(answer)
    if not drained:
        return refuse(f"gateway {request.subject} is not drained")
    return Decision(True, f"gateway {request.subject} may carry pools again", writes=(Write(key, None),))


def _drill(request: Request, cache: StoreCache) -> Decision:
    """Accept a request to simulate a gateway's failure, provided it carries pools, all healthy and with a standby."""
    gateway = request.subject
    owned = [record for record in cache.pools.values() if gateway in (record.owner, record.target)]
    if not owned:
        return refuse(f"gateway {gateway} carries no pool, so a drill would test nothing")
    for record in owned:
        if record.state != PoolState.ACTIVE_HEALTHY or record.standby is None:
            state = "has no standby" if record.state == PoolState.ACTIVE_HEALTHY else f"is {record.state}"
            if any(condition.type == MANUAL for condition in record.conditions):
                state = "has no automatic failover (failover: Manual)"
            return refuse(f"pool {record.name} {state}: a drill would cause an outage; see 'bgplb status'")
    key = DesiredKey("node", gateway, "drill", "silence")
    names, seconds = name_list(_labels(cache, owned)), DRILL_DURATION_MS // 1000
    answer = f"gateway {gateway} simulates a failure for {seconds} s; it carries {names}"
    return Decision(True, answer, writes=(Write(key, FailureDrill(DRILL_DURATION_MS)),))


def _reassign(request: Request, cache: StoreCache) -> Decision:
    """Decide a request to move an egress policy to another NetworkGateway: the only way to change an assignment."""
    policies, gateways = cache.egress_policies(), cache.network_gateways()
    policy, label = policies.get(request.subject), request.subject.replace(".", "/", 1)
    if policy is None:
        return refuse(f"no policy {label}; there are: {name_list(name.replace('.', '/', 1) for name in policies)}")
    if request.target is None or request.target not in gateways:
        return refuse(f"no NetworkGateway {request.target}; there are: {name_list(gateways)}")
    if request.target == policy.gateway:
        return refuse(f"policy {label} is already assigned to {request.target}")
    if policy.state == PolicyState.TERMINATING:
        return refuse(f"policy {label} is being deleted")
    trigger = Trigger(PolicyEvent.REASSIGNED, cause_of(request), request.target)
    write = egress.transition(cache, policy, trigger, request.at_ms)
    before = f" instead of {policy.gateway}: its connections break" if policy.gateway else ""
    return Decision(True, f"policy {label} is assigned to {request.target}{before}", writes=(write,))


def _forget_node(request: Request, cache: StoreCache) -> Decision:
    """Accept or reject an operator's request to remove a decommissioned compute node from all egress policies."""
    node = request.subject
    if node in cache.attachments:
        return refuse(f"node {node} still reports; remove its attachments from egress.tenants instead")
    policies = cache.egress_policies().values()
    affected = [p for p in policies if node in p.places or any(item.node == node for item in p.retired)]
    released = forget_writes(cache, node)
    if not affected and not released:
        return refuse(f"no policy has a route on {node}; see 'bgplb egress status'")
    trigger = Trigger(PolicyEvent.NODE_FORGOTTEN, f"{node}: {cause_of(request)}", node)
    writes = tuple(egress.transition(cache, item, trigger, request.at_ms) for item in affected[:_FORGET_BATCH_SIZE])
    answer = f"node {node} is removed from all policies" if affected else f"no inner address is held for {node} now"
    return Decision(True, answer, writes=(*writes, *released), more=len(affected) > len(writes))


def cause_of(request: Request) -> str:
    return attributed(request.verb, request.by, request.reason)


POOLS_PER_PASS = 100


class EndConnections:
    """Decides an operator's request to end the connections that remain with former owners.

    One pass over such a request. It changes all `records` at once, since a gateway may have left every pool.
    """

    def __init__(self, request: Request, cache: StoreCache, views: Mapping[MachineId, PoolView]) -> None:
        self._request, self._cache, self._views = request, cache, views
        self._gateways = {name for group in cache.groups().values() for name in group.gateways}
        named = [record for record in cache.pools.values() if selects(request.subject, record.name)]
        is_gateway = request.subject in self._gateways and (not named or request.target == request.subject)
        self._is_known = is_gateway or bool(named)
        self._gateway = request.subject if is_gateway else request.target
        self._where = (
            f"on {request.subject}" if is_gateway else f"of {request.subject} on {self._gateway or 'former owners'}"
        )
        records = cache.pools.values() if is_gateway else named
        self.records = [each for each in records if self._former(each) and each.id in views][:POOLS_PER_PASS]

    def _former(self, record: PoolRecord) -> tuple[Finishing, ...]:
        return tuple(each for each in record.finishing if self._gateway in (None, each.gateway))

    def decisions(self) -> list[Decision]:
        """Return at least one. Several may take several transactions, so the reply then waits for the next pass."""
        if not self._is_known:
            known = name_list({*map(pool_name, self._cache.pools), *self._gateways})
            return [refuse(f"no pool or gateway {self._request.subject}; there are: {known}")]
        if self._gateway is not None and self._gateway not in self._gateways:
            return [refuse(f"no gateway {self._gateway}; there are: {name_list(self._gateways)}")]
        done = Decision(True, f"no connections {self._where} remain")
        changes = []
        for record in self.records:
            event = end_on_request(self._former(record), self._views[record.id], cause_of(self._request))
            changes.append(replace(done, event=event, record=record, more=len(self.records) > 1))
        return changes or [done]


class RequestExpiry:
    """Decides whether somebody still waits for an operator's request, using only the leader's own clock.

    The times at which this leader first saw each request, or its latest ping.

    A client first writes a ping, and replaces it with the request once the leader has answered. That answer proves how
    recent the request is, however long etcd or a leader was away. etcd's leases cannot: a restart renews them.
    """

    def __init__(self) -> None:
        self._seen_s: dict[str, float] = {}
        self._ping_revisions: dict[str, int] = {}
        self._term = 0

    def begin_term(self, term: int, found: Collection[str]) -> None:
        """Expire the requests that a new leader finds in etcd. `term` is the revision at which it was elected."""
        self._term, self._seen_s, self._ping_revisions = term, dict.fromkeys(found, -inf), {}

    def retain(self, ids: Collection[str]) -> None:
        self._seen_s = {id_: seen_s for id_, seen_s in self._seen_s.items() if id_ in ids}
        self._ping_revisions = {id_: revision for id_, revision in self._ping_revisions.items() if id_ in ids}

    def observe(self, request: Request, revision: int, now: float) -> None:
        """Note an unanswered request. A ping that is answered again after a failed commit keeps its first time."""
        if request.verb == PING_VERB and self._ping_revisions.get(request.id) != revision:
            self._ping_revisions[request.id], self._seen_s[request.id] = revision, now
        self._seen_s.setdefault(request.id, now if revision > self._term else -inf)

    def has_expired(self, request: Request, now: float) -> bool:
        return now - self._seen_s[request.id] > REQUEST_LIFETIME_S
