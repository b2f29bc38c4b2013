"""One orchestrator replica: its etcd session, leader election and leader loop.

`replica_queries` has what it answers to the admin socket, the live page and Prometheus.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import structlog

from fsm.ports import Clock
from fsm.records import AgentRecord, Request
from fsm.text import limit_problems
from fsm.types import HANDOVER_VERB
from orchestrator.config.orchestrator import Kubernetes, OrchestratorConfig
from orchestrator.daemons.manifest_source import ManifestSource
from orchestrator.daemons.replica_queries import Freshness, ReplicaQueries
from orchestrator.leader.compaction import Compactor
from orchestrator.leader.edge_answers import EdgeAnswers
from orchestrator.leader.gaps import GapRecorder
from orchestrator.leader.handover import Handover
from orchestrator.leader.idle import IdleCoordinator, RollCall
from orchestrator.leader.loop import LeaderLoop
from orchestrator.leader.overloads import record_overloads
from orchestrator.leader.transactions import TransactionWriter
from orchestrator.leader.upgrades import TurnResponder
from orchestrator.manifests.folder import IntentFolder
from orchestrator.manifests.loader import Intent
from orchestrator.migrations.store import Migrator
from orchestrator.process.clock import boot_id, wall_ms
from orchestrator.process.log import log_event
from orchestrator.process.process import VERSION, new_id, tune_gc, utc_timestamp, wait_first
from orchestrator.status.document import Status
from orchestrator.status.page import HistoryCache
from orchestrator.store.cache import Job, StoreCache
from orchestrator.store.connect import certificate_expiry_ms, has_changed_since, slow_watch
from orchestrator.store.identity.generation import FORMAT, REPLACED, Meta, StoreIdentity
from orchestrator.store.identity.recovery import StoreInitialiser, decode_registrations
from orchestrator.store.mirror import Mirror
from orchestrator.store.port import Refused, Store, StoreChanged
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import encode
from orchestrator.store.session.election import ROLE, Election
from orchestrator.store.session.heartbeat import HeartbeatWriter
from orchestrator.store.session.lease import LeaseSession
from orchestrator.store.session.registration import Registration, wait_until_accepted
from orchestrator.store.session.renewals import Renewals
from orchestrator.tasks.idle import Pace

if TYPE_CHECKING:
    from orchestrator.kube.controller import Controller

REPAIR_INTERVAL_S = 10.0
LAST_CHECKPOINT_TIMEOUT_S = 0.2
POOLS_PER_EXTRA_HEARTBEAT = 1000
KEYS_PER_POOL = 8
"""With two gateways and one edge: its spec, its record, and the desired state and report of each."""


class Replica:
    """One orchestrator replica: it watches etcd, and runs the leader loop while elected."""

    def __init__(
        self,
        config: OrchestratorConfig,
        store: Store,
        clock: Clock,
        instance: str,
        interpreter: TransactionWriter,
        store_identity: StoreIdentity,
        etc: Path | None = None,
    ) -> None:
        self.config, self.store, self.clock = config, store, clock
        self.log = structlog.get_logger()
        self.keys = Keys(config.etcd.prefix)
        self.store_identity = store_identity
        self.cache = StoreCache(self.keys, config.lease.stale_after_ms / 1000)
        lease = config.lease
        self.session = LeaseSession(store, clock, lease.ttl_ms, lease.renew_every_ms, self._progress, self._on_renewed)
        self.pace = Pace()
        self._watch_pace = Pace(self.pace)
        slow_watch(store, self.keys.leader, self.pace)
        slow_watch(store, self.keys.prefix, self._watch_pace)
        self.heartbeat = self._heartbeat_writer()
        self._renewals = Renewals(self.keys, self.heartbeat, lease.stale_after_ms / 1000, self._watch_pace)
        self.mirror = self._store_mirror()
        self.mirror.on_progress = self._on_watch_progress
        self.freshness = Freshness(self.mirror, self._renewals, self._watch_pace, clock, lease.renew_every_ms)
        self.election = self._election(instance)
        self.gaps = self._gap_recorder()
        self.loop = self._leader_loop(interpreter)
        self.loop.pacer.pace = self.pace
        self.loop.hand_over = self._handover().answer
        self._manifests = ManifestSource(etc, self.keys.shared_files, self.loop.intent)
        self.idle = self._idle_coordinator()
        self._turns = self._turn_responder()
        self.registration = self._registration(instance)
        self._adoptions = 0
        """The number of stores that had replaced another when this replica began to run."""
        self._pools_in_folder = 0
        self.manifests_digest = ""  # digest of the manifest folder, to detect replicas that disagree
        self.kubernetes = self._controller(config.kubernetes) if config.kubernetes is not None else None
        self.migrator = Migrator(store, self.keys, self.cache, self._is_leader, self.election.guard, log_event)
        self.founder = self._initialiser()
        self.queries = self._queries()

    def _heartbeat_writer(self) -> HeartbeatWriter:
        return HeartbeatWriter(
            self.store,
            self.keys.heartbeat(ROLE, self.config.name),
            self.clock,
            self.config.lease.heartbeat_every_ms,
            self.session,
            self._progress,
            pace=self.pace,
            stale_after_ms=self.config.lease.stale_after_ms,
        )

    def _store_mirror(self) -> Mirror:
        return Mirror(
            self.store,
            self.keys.prefix,
            self.clock,
            REPAIR_INTERVAL_S,
            self._on_changes,
            sliced=True,
            parts=self.keys.audit_prefixes,
            always=self.keys.single_keys,
        )

    def _election(self, instance: str) -> Election:
        return Election(
            self.store,
            self.keys,
            self.clock,
            self.config.name,
            instance,
            self.session,
            self.heartbeat,
            self.mirror,
            utc_timestamp,
            lambda _revision: self.loop.wake(),
            extra_beats=self._extra_heartbeats,
        )

    def _gap_recorder(self) -> GapRecorder:
        return GapRecorder(
            name=self.config.name,
            boot_id=boot_id(),
            store=self.store,
            keys=self.keys,
            cache=self.cache,
            clock=self.clock,
            wall_ms=wall_ms,
            stored=self.mirror.get,
            term=lambda: self.election.term if self._is_leader() else 0,
            guard=self.election.guard,
            is_live=self.freshness.is_live,
            on_live=lambda: self.loop.pacer.schedule([Job.PERIODIC]),
            pace=self._watch_pace,
        )

    def _leader_loop(self, writer: TransactionWriter) -> LeaderLoop:
        return LeaderLoop(
            name=self.config.name,
            keys=self.keys,
            clock=self.clock,
            wall_ms=wall_ms,
            cache=self.cache,
            writer=writer,
            leads=lambda: self._is_leader(),
            term=lambda: self.election.term,
            guard=self.election.guard,
            mirror_age_s=self.mirror.age,
            log=log_event,
            reconcile_interval_s=self.config.reconcile_every_ms / 1000,
            coverage=self.gaps.coverage,
        )

    def _handover(self) -> Handover:
        return Handover(
            name=self.config.name,
            store=self.store,
            keys=self.keys,
            cache=self.cache,
            election=self.election,
            stored=self.mirror.get,
            seen_s=self.freshness.seen_s,
            save=self.gaps.save,
            log=log_event,
        )

    def _idle_coordinator(self) -> IdleCoordinator:
        return IdleCoordinator(
            store=self.store,
            keys=self.keys,
            cache=self.cache,
            clock=self.clock,
            session=self.session,
            pace=self.pace,
            leads=self._is_leader,
            guard=self.election.guard,
            health=lambda: (
                self.loop.lasting_health() if self.freshness.is_live() and not self.gaps.is_overdue() else None
            ),
            is_live=self.freshness.is_live,
            roll_call=RollCall(self.keys, self.clock, self.heartbeat, self._is_leader),
            on_wake=lambda: self.loop.pacer.schedule([Job.HEALTH]),
        )

    async def _compact(self) -> None:
        if self.config.compact_etcd == "never":
            await asyncio.Event().wait()
        await Compactor(
            store=self.store,
            prefix=self.keys.prefix,
            mirror=self.mirror,
            clock=self.clock,
            leads=self._is_leader,
            includes_others=self.config.compact_etcd == "all",
            log=log_event,
        ).run()

    def _edge_answers(self) -> EdgeAnswers:
        return EdgeAnswers(
            store=self.store,
            keys=self.keys,
            cache=self.cache,
            clock=self.clock,
            pace=self.pace,
            stored=self.mirror.get,
            leads=self._is_leader,
            guard=self.election.guard,
            lease=lambda: self.session.lease_id,
        )

    def _turn_responder(self) -> TurnResponder:
        async def status() -> Status:
            return await self.queries.status_with_verdict("", await self.queries.etcd_status())

        return TurnResponder(
            store=self.store,
            keys=self.keys,
            clock=self.clock,
            stored=self.mirror.get,
            status=status,
            leads=self._is_leader,
            guard=self.election.guard,
            lease=lambda: self.session.lease_id,
        )

    def _registration(self, instance: str) -> Registration:
        return Registration(
            store=self.store,
            keys=self.keys,
            clock=self.clock,
            session=self.session,
            role=ROLE,
            name=self.config.name,
            describe=lambda: self._describe(instance),
            log=log_event,
            store_identity=self.store_identity,
            pace=self.pace if self.config.lease.allows_idle else None,
        )

    def _initialiser(self) -> StoreInitialiser:
        return StoreInitialiser(
            self.store,
            self.keys,
            self.clock,
            self.store_identity,
            self._is_elected,
            self.election.guard,
            self._agents_with_generation,
            self._new_site,
            log_event,
        )

    def _queries(self) -> ReplicaQueries:
        return ReplicaQueries(
            config=self.config,
            store=self.store,
            store_identity=self.store_identity,
            keys=self.keys,
            clock=self.clock,
            wall_ms=wall_ms,
            mirror=self.mirror,
            cache=self.cache,
            freshness=self.freshness,
            election=self.election,
            loop=self.loop,
            kubernetes=self.kubernetes,
            history=HistoryCache(self.keys),
        )

    def _new_site(self) -> Meta:
        """Raises ConfigError. Only the store shows that a site is new: a pod keeps no state of its own."""
        self.config.etcd.require_protection()
        return Meta(new_id(), utc_timestamp(), format=FORMAT)

    def _describe(self, instance: str) -> AgentRecord:
        ends_ms = certificate_expiry_ms(self.config.etcd)
        record = AgentRecord(self.config.name, ROLE, instance, VERSION, capabilities=(HANDOVER_VERB,))
        return replace(record, certificate_ends_ms=ends_ms, manifests=self.manifests_digest)

    def _controller(self, settings: Kubernetes) -> Controller:
        """Create the Kubernetes controller. The import is lazy because the client costs 50 MB and half a second."""
        from orchestrator.kube.controller import Controller
        from orchestrator.kube.views import LeaderHandle

        def offer(intent: Intent | None) -> None:
            if intent is None:
                self.loop.intent.clear()
            else:
                self.loop.intent.submit(intent)
            self.loop.wake()

        async def send(request: Request) -> None:
            await self.store.put(self.keys.request(request.id), encode(request))

        conflicts = partial(self.loop.intent.conflicts, self.cache)
        leader = LeaderHandle(
            self._is_leader,
            self.cache,
            self.freshness.seen_s,
            conflicts,
            offer,
            send,
            self.freshness.unrenewed,
            self.loop.claims,
        )
        ttl_ms, publish = self.config.lease.ttl_ms, self.loop.publish_source_problems
        return Controller(settings, self.keys, leader, self.clock, wall_ms, ttl_ms, log_event, publish)

    def _is_leader(self) -> bool:
        """Return True if this replica may write: it is the leader, and etcd is initialised with a generation ID."""
        return self.founder.is_initialised and self._is_elected()

    def _extra_heartbeats(self) -> int:
        """Return how many more heartbeats the leader may miss, because it has many pools.

        A busy leader is sometimes late, and a takeover then costs more than it saves: it rewrites every pool's record.
        """
        return max(self._pools_in_folder, self.cache.size // KEYS_PER_POOL) // POOLS_PER_EXTRA_HEARTBEAT

    def _progress(self) -> int:
        """Count leader loop passes, and polls of a rejected store. The lease is renewed only while this increases."""
        return self.loop.pacer.progress + self.store_identity.checks

    def _is_elected(self) -> bool:
        usable = self.mirror.ready.is_set() and self.store_identity.unsupported is None
        return usable and self.election.leads(self.clock.now())

    def _agents_with_generation(self) -> tuple[str, ...]:
        """Return the registered agents that have used an etcd store before, each as "ROLE NAME".

        They have saved that store's generation ID, which identifies it. If there are any while the current store has no
        generation ID, the store was replaced.
        """
        agents, _ = decode_registrations(self.keys, self.mirror.items(self.keys.agents_prefix))
        return tuple(f"{agent.role} {agent.name}" for agent in agents if agent.generation)

    def _on_renewed(self, _remaining_s: float) -> None:
        """On an idle site, let renewals stand in for the watch's progress requests, if they share its connection.

        With independent edges, even a short gap tells the leader that they may have acted in its absence.
        """
        can_rest = (
            self.pace.is_idle
            and len(self.config.etcd.endpoints) == 1
            and self._is_leader()
            and self.freshness.is_live()
        )
        can_rest = can_rest and not has_changed_since(self.store, self.mirror.revision)
        if can_rest and not any(group.independent_edges for group in self.cache.groups().values()):
            self.mirror.confirm(self.clock.now())
            self._watch_pace.slow_down()
        else:
            self._watch_pace.wake()

    def _on_watch_progress(self, now_s: float) -> None:
        self._renewals.on_watch_progress(now_s)
        if self.pace.is_idle:
            self.cache.heartbeats.keep_contact(now_s)

    def _on_changes(self, changes: Any) -> None:
        self.store_identity.check_changes(changes)
        self.store_identity.observe_revision(self.mirror.revision)
        self.migrator.on_changes(changes)
        self._manifests.on_changes(changes)
        self.loop.on_changes(changes)
        self.idle.on_changes(changes)
        self._turns.on_changes(changes)
        self._renewals.on_changes(changes, self.clock.now())
        if self.kubernetes is not None:
            self.kubernetes.on_changes(changes)

    async def run(self) -> None:
        """Run the replica's etcd session, leader election and leader loop until cancelled.

        Call `register` first. If this raises StoreChanged or Refused, discard the replica.
        """
        tune_gc()
        self._adoptions = self.store_identity.adoptions
        await wait_first(
            asyncio.create_task(self.registration.maintain(self.on_reregistered), name="registration"),
            asyncio.create_task(self.registration.verify(), name="registration check"),
            asyncio.create_task(self.session.run(), name="lease"),
            asyncio.create_task(self.heartbeat.run(), name="heartbeat"),
            asyncio.create_task(self.heartbeat.log_outages(self.log.warning), name="silence"),
            asyncio.create_task(self.mirror.run(), name="mirror"),
            asyncio.create_task(self.election.run(), name="election"),
            asyncio.create_task(self.loop.run(), name="leader loop"),
            asyncio.create_task(self.gaps.run(), name="gaps"),
            asyncio.create_task(record_overloads(self.gaps), name="overloads"),
            asyncio.create_task(self.idle.run(), name="idle"),
            asyncio.create_task(self._edge_answers().run(), name="edge answers"),
            asyncio.create_task(self._turns.run(), name="upgrade turns"),
            asyncio.create_task(self.watch_intent(), name="intent"),
            asyncio.create_task(self.migrator.run(self.clock), name="migration"),
            asyncio.create_task(self._compact(), name="compaction"),
            asyncio.create_task(self.maintain_store_identity(), name="store identity"),
        )

    async def register(self) -> None:
        """Register in etcd. If the store was replaced or restored, wait for `bgplb store accept`."""
        await self.registration.register()
        if self.store_identity.refusal:
            await wait_until_accepted(self.registration, self.session, self.store, self.clock, log_event)
            await self.registration.register()

    async def resign(self) -> None:
        """Save the last seen etcd revision to disk, resign leadership and revoke this replica's etcd lease."""
        await self.store_identity.persist()
        with suppress(TimeoutError):
            await asyncio.wait_for(self.gaps.save(), LAST_CHECKPOINT_TIMEOUT_S)
        with suppress(Refused):
            await self.election.resign()
        await self.session.close()

    def on_reregistered(self) -> None:
        """Handle re-registration after a lost lease. Raises StoreChanged if the store was replaced or restored."""
        if self.store_identity.refusal or self.store_identity.adoptions != self._adoptions:
            raise StoreChanged(self.store_identity.refusal or REPLACED)

    async def maintain_store_identity(self) -> None:
        """Give a new etcd store a generation ID (leader only), then keep saving its latest revision to local disk."""
        await self.founder.run()
        await self.store_identity.maintain(self.store, self.clock, self.pace)

    async def watch_intent(self) -> None:
        """Feed the leader loop with desired state from Kubernetes or the manifest folder, if either is configured."""
        if self.kubernetes is not None:
            await self.kubernetes.run()
        if self.config.manifests is None:
            await asyncio.Event().wait()
            return
        folder = IntentFolder(self.config.manifests, self.clock, self.config.lease.ttl_ms, lambda: self.pace.is_idle)
        await self._manifests.run(folder, self.mirror.ready, self._submit)

    async def _submit(self, intent: Intent) -> None:
        for problem in intent.problems:
            self.log.warning("manifests refused", problem=str(problem))
        if intent.notes:
            self.log.info("manifests skipped", notes=limit_problems(intent.notes))
        self.manifests_digest = intent.digest()
        self._pools_in_folder = len(intent.pools)
        if intent.ok and not self._manifests.is_shared:
            self.loop.intent.folder.digest = self.manifests_digest
        self.loop.intent.submit(intent)
        self.loop.wake()
        await self.registration.refresh()  # `doctor --all` takes a missing or old digest for a bad folder

    def idle_version(self) -> tuple[int, int]:
        """Return a value that changes whenever an idle site's status may have, and at least with each own heartbeat."""
        return self.idle.changes, self.heartbeat.seq
