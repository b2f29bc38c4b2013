"""The leader's work outside the state machines: specs, agents' tunnel configuration and operator requests."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

from fsm.derived import Derived
from fsm.health.path_mtu import path_mtu
from fsm.keys import DesiredKey, MachineId, RequestKey
from fsm.pool.desired import AgentId, tunnel_configs, tunnel_inputs
from fsm.pool.effects import Write
from fsm.pool.view import PoolView
from fsm.records import EdgeReport, Request, TunnelConfig
from fsm.records.backends import CONFIRM_VERB
from fsm.records.claims import RELEASE_VERB
from fsm.shards import machine_name, pool_name
from fsm.text import attributed
from fsm.types import END_CONNECTIONS_VERB, HANDOVER_VERB, PING_VERB
from orchestrator.leader import deleted_pools, egress
from orchestrator.leader.address_lists import GatewayFilters, ListDistributor
from orchestrator.leader.backlog import Backoff
from orchestrator.leader.claims import expire_claims, release_claim
from orchestrator.leader.epochs import last_epoch
from orchestrator.leader.intent import (
    IntentReconciler,
    departed_agent_writes,
    finished_deletions,
    identity_writes,
    obsolete_config_keys,
)
from orchestrator.leader.lans import with_lans
from orchestrator.leader.leader_status import status_writes
from orchestrator.leader.reconciler import PoolReconciler
from orchestrator.leader.requests import PRUNE, Decision, EndConnections, RequestExpiry, decide, refuse
from orchestrator.leader.shutdowns import ShutdownTracker
from orchestrator.leader.transactions import Batch
from orchestrator.store.cache import StoreCache
from orchestrator.store.claims import ClaimBook
from orchestrator.store.schema.keys import Keys

REQUEST_RETENTION_S = 3600.0
MIN_RETAINED_REQUESTS = 200
"""This many of the newest requests never expire: they are the audit trail."""

PING_RETENTION_S = 60.0
"""An answered ping that is still there was left by a client that died."""

REQUEST_BATCH_SIZE = 50
"""Requests handled per reconcile pass, so that a flood of them cannot delay a failover."""

CONFIG_SUBJECT = "manifests and tunnel configs"

PRUNE_BATCH_SIZE = 100
"""Objects deleted per transaction; etcd allows 128 operations."""


class Housekeeping:
    """Builds the leader's etcd writes for specs, agents' tunnel configuration and replies to operator requests."""

    def __init__(
        self,
        cache: StoreCache,
        keys: Keys,
        intent: IntentReconciler,
        reconciler: PoolReconciler,
        backoff: Backoff,
        problems: Callable[[], Sequence[str]],
        claims: ClaimBook | None = None,
    ) -> None:
        self._cache, self._intent, self._reconciler, self._problems = cache, intent, reconciler, problems
        self._backoff, self._claims = backoff, claims or ClaimBook()
        self.shutdowns = ShutdownTracker(cache)
        self._keys, self.expiry = keys, RequestExpiry()
        self._lists = ListDistributor(cache)
        self.gateway_filters = GatewayFilters(cache)
        self._answered_s: dict[str, float] = {}
        self.handover: tuple[Request, int] | None = None
        """A request for a handover that `process_requests` has left unanswered, and its revision."""
        self._pool_inputs = Derived[str, object](tunnel_inputs)
        self._tunnel_inputs: object = None
        self._tunnels: dict[str, dict[AgentId, TunnelConfig]] = {}

    def config_batches(self, now: float, flapping: Collection[str]) -> list[Batch]:
        """Return batches that update specs, the leader's status, and agents' public keys and tunnel configuration.

        An exception is recorded and yields no batch, so that the pools are still reconciled.
        """
        try:
            batches = self._config_batches(flapping) + deleted_pools.expire(self._cache, self._reconciler.wall_ms())
        except Exception as error:  # noqa: BLE001 - whatever it is: a failover must not wait for it
            self._backoff.record_failure(CONFIG_SUBJECT, f"{type(error).__name__}: {error}", now, internal=True)
            return []
        self._backoff.record_success(CONFIG_SUBJECT)
        return batches

    def _config_batches(self, flapping: Collection[str]) -> list[Batch]:
        wall_ms = self._reconciler.wall_ms()
        expire_claims(self._claims, wall_ms)
        is_readable = not _has_unreadable_spec(self._cache)
        specs = self._intent.writes(self._cache, wall_ms)
        on_gateways = self.gateway_filters.list_keys()
        intended = self._lists.with_lists(specs, self._intent.address_lists, on_gateways, may_delete=is_readable)
        shutdowns = self.shutdowns.phases
        status = status_writes(self._cache, self._problems(), flapping, wall_ms, shutdowns, self._intent.folder)
        if not is_readable:
            # It would look deleted, and its tunnels or prefixes would be removed. Its manifest may still repair it.
            drills = (Write(key, None) for key in self._cache.drills)
            return [Batch((write,)) for write in (*intended, *status, *drills)]
        intended, surveys = with_lans(self._cache, intended, wall_ms)
        restored = {write.key for write in intended}
        gone = [deletion for deletion in finished_deletions(self._cache) if deletion.key not in restored]
        writes: list[Write] = [*intended, *identity_writes(self._cache), *gone, *departed_agent_writes(self._cache)]
        writes += egress.desired_writes(self._cache)
        writes += self.gateway_filters.writes()
        writes += status
        stored = self._cache.tunnel_configs
        desired: dict[DesiredKey, TunnelConfig] = {}
        reports = {name: report for (_, name), report in self._cache.reports.items() if isinstance(report, EdgeReport)}
        for group in self._cache.groups().values():  # one that is being deleted, too: its pools may not be gone yet
            mtu = path_mtu(group, reports, self._cache.route_mtu(group))
            for agent, config in self._tunnel_configs()[group.name].items():
                survey = surveys.get((group.name, agent))
                desired[DesiredKey(*agent, "group", group.name)] = replace(config, path_mtu=mtu, lan_survey=survey)
        # A removed agent gets an empty configuration: a missing key removes no tunnel, and the agent may be offline.
        members = {(key.role, key.agent) for key in desired}
        desired |= {key: TunnelConfig() for key in stored if (key.role, key.agent) not in members}
        writes += [Write(key, config) for key, config in desired.items() if stored.get(key) != config]
        left = [key for key in stored if key not in desired]
        # Drill keys are deleted at once, so that an agent that starts later does not repeat the drill.
        writes += [Write(key, None) for key in (*left, *obsolete_config_keys(self._cache), *self._cache.drills)]
        return [Batch((write,)) for write in writes]

    def _tunnel_configs(self) -> Mapping[str, Mapping[AgentId, TunnelConfig]]:
        """Return the agents' configuration by group. It lists every prefix, so it is built only after a change."""
        groups, pools, identities = self._cache.groups(), self._cache.pool_specs(), self._cache.identities()
        if (inputs := (groups, self._pool_inputs.of(pools), identities)) != self._tunnel_inputs:
            self._tunnels = {
                name: tunnel_configs(group, [pool for pool in pools.values() if pool.gateway_ref == name], identities)
                for name, group in groups.items()
            }
        self._tunnel_inputs = inputs
        return self._tunnels

    def process_requests(self, views: Mapping[MachineId, PoolView], now: float) -> tuple[list[Batch], bool]:
        """Process pending operator requests, oldest first and at most one per pool, gateway or policy in each call.

        Returns the batches of etcd writes with their effects and replies, and whether any requests are still waiting.
        """
        waiting = False
        batches: list[Batch] = []
        subjects: set[str] = set()
        counter = last_epoch(self._cache)
        self.expiry.retain(self._cache.requests)
        for request in sorted((x for x in self._cache.requests.values() if not x.answer), key=lambda r: r.at_ms):
            key = self._keys.request(request.id)
            revision = self._cache.mod_revision(key)
            self.expiry.observe(request, revision, now)
            may_share_key = request.verb in (CONFIRM_VERB, RELEASE_VERB)
            subject = request.verb if may_share_key else pool_name(request.subject)
            ending = EndConnections(request, self._cache, views) if request.verb == END_CONNECTIONS_VERB else None
            affected = {subject, *(pool_name(each.name) for each in (ending.records if ending else ()))}
            if subjects & affected or len(subjects) >= REQUEST_BATCH_SIZE:
                waiting = True
                continue
            subjects |= affected
            if self.expiry.has_expired(request, now):  # a client that still waits sends it again
                batch = Batch((Write(RequestKey(request.id), None),))
            elif request.verb == PING_VERB:
                batch = Batch((_reply_write(request, "a leader is running"),))
            elif request.verb == HANDOVER_VERB:
                self.handover = request, revision
                continue
            elif request.verb == PRUNE:
                batch, more = self._prune(request)
                waiting |= more
            else:
                try:
                    *others, last = ending.decisions() if ending else [self._decide(request, views)]
                    for decision in others:
                        batch, counter = self._execute(request, decision, views, now, counter)
                        batches.append(replace(batch, unchanged=(*batch.unchanged, (key, revision))))
                    batch, counter = self._execute(request, last, views, now, counter)
                except Exception as error:  # noqa: BLE001 - one failing request must not block the others
                    reason = f"{type(error).__name__}: {error}"
                    self._backoff.record_failure(f"request {request.id}", reason, now, internal=True)
                    text = f"the leader failed at it: {reason}; its log says where"
                    batch = Batch((_reply_write(request, text),))
            # Nothing is committed if the client has withdrawn the request in the meantime.
            batches.append(replace(batch, unchanged=(*batch.unchanged, (key, revision))))
            waiting |= batch.more
        return batches + self._delete_old_requests(now), waiting

    def _delete_old_requests(self, now: float) -> list[Batch]:
        answered = sorted((x for x in self._cache.requests.values() if x.answer), key=lambda r: r.at_ms)
        self._answered_s = {each.id: self._answered_s.get(each.id, now) for each in answered}
        pings = [each.id for each in answered if each.verb == PING_VERB]
        others = [each.id for each in answered if each.verb != PING_VERB]
        surplus = others[: max(len(others) - MIN_RETAINED_REQUESTS, 0)]
        old = [id_ for id_ in pings if now - self._answered_s[id_] > PING_RETENTION_S]
        old += [id_ for id_ in surplus if now - self._answered_s[id_] > REQUEST_RETENTION_S]
        return [Batch((Write(RequestKey(id_), None),)) for id_ in old]

    def _decide(self, request: Request, views: Mapping[MachineId, PoolView]) -> Decision:
        if request.verb == RELEASE_VERB:
            return release_claim(request, self._claims, self._cache, self._intent, self._keys)
        return decide(request, self._cache, views)

    def _execute(
        self, request: Request, decision: Decision, views: Mapping[MachineId, PoolView], now: float, counter: int
    ) -> tuple[Batch, int]:
        """Execute an operator's request. Returns its etcd writes, including the reply, and the new epoch counter."""
        batch: Batch | None = None
        if decision.event or decision.record:
            pool = decision.record.id if decision.record else MachineId("pool", machine_name(request.subject))
            view = views[pool]
            batch, counter = self._reconciler.reconcile(pool, view, now, counter, decision.event, decision.record)
            if batch is None:
                decision = refuse(f"pool {request.subject}: nothing to do")
        no_effect = decision.accepted and not decision.has_effect
        answer = _reply_write(replace(request, no_effect=no_effect), decision.answer, decision.accepted)
        body = batch or Batch(())
        if decision.more:
            return replace(body, writes=(*body.writes, *decision.writes), more=True), counter
        return replace(body, writes=(*body.writes, *decision.writes, answer)), counter

    def _prune(self, request: Request) -> tuple[Batch, bool]:
        """Return the next batch that deletes stored objects missing from the manifests, and whether more follow.

        The answer is committed with the last deletions, so an answered request is complete even if the leader changes.
        """
        if not self._intent.is_loaded:
            text = "the leader has no good reading of its folder of manifests; see 'bgplb status'"
            return Batch((_reply_write(request, text),)), False
        cause = attributed("pruned", request.by or "unknown", request.reason)
        writes = self._intent.prune(self._cache, self._reconciler.wall_ms(), cause=cause)
        if len(writes) > PRUNE_BATCH_SIZE:
            return Batch(writes[:PRUNE_BATCH_SIZE]), True
        names = ", ".join(f"{kind}/{name}" for kind, name in self._intent.missing(self._cache))
        return Batch((*writes, _reply_write(request, f"deletes {names or 'nothing'}", True))), False


def _reply_write(request: Request, text: str, accepted: bool = False) -> Write:
    return Write(RequestKey(request.id), replace(request, answer=text, accepted=accepted))


def _has_unreadable_spec(cache: StoreCache) -> bool:
    """Whether the store has an object from the manifests that cannot be decoded."""
    accepted = cache.accepted_specs()
    tails = (key.split("/")[-3:] for key in cache.problems)
    return any(head == "spec" and kind in accepted and name not in accepted[kind] for head, kind, name in tails)
