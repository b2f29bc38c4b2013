"""One orchestrator replica: its etcd session, leader election and leader loop."""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import structlog
from prometheus_client.core import Metric

from fsm.listing import listed
from fsm.ports import Clock
from fsm.records import AgentRecord
from fsm.wording import shown
from orchestrator.config.orchestrator import Kubernetes, OrchestratorConfig
from orchestrator.daemon.admin import history_asked
from orchestrator.daemon.admin_client import CommandRefused
from orchestrator.daemon.clock import wall_ms
from orchestrator.daemon.log import log_event
from orchestrator.daemon.process import VERSION, first_end, new_id, settle_memory, stamp
from orchestrator.intent.folder import IntentFolder
from orchestrator.intent.loader import Intent
from orchestrator.leader.loop import LeaderLoop
from orchestrator.leader.metrics import ReplicaSource, replica_metrics
from orchestrator.leader.transactions import Interpreter
from orchestrator.status import page, view
from orchestrator.status.document import EtcdStatus, RawStatus, Status
from orchestrator.status.egress import inner_addresses, policy_states
from orchestrator.status.records import Reader
from orchestrator.status.verdict import with_verdict
from orchestrator.store.bootstrap import Founder
from orchestrator.store.cache import Knowledge
from orchestrator.store.connect import login_ends_ms
from orchestrator.store.election import ROLE, Election
from orchestrator.store.generation import FORMAT, REPLACED, Meta, Recollection
from orchestrator.store.heartbeat import HeartbeatWriter
from orchestrator.store.keys import Keys
from orchestrator.store.lease import LeaseSession
from orchestrator.store.migrations import Migrator
from orchestrator.store.mirror import Mirror
from orchestrator.store.port import Refused, Store, StoreChanged
from orchestrator.store.recovery import registered
from orchestrator.store.registration import Registration, until_obeyed

if TYPE_CHECKING:
    from orchestrator.kube.controller import Controller

REPAIR_EVERY_S = 10.0
POOLS_PER_EXTRA_BEAT = 1000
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
        interpreter: Interpreter,
        remembered: Recollection,
    ) -> None:
        self.config, self.store, self.clock = config, store, clock
        self.log = structlog.get_logger()
        self.keys = Keys(config.etcd.prefix)
        self.recollection = remembered
        self.knowledge = Knowledge(self.keys, config.lease.stale_after_ms / 1000)
        self.past = page.Past(self.keys)
        lease, heartbeat_key = config.lease, self.keys.heartbeat(ROLE, config.name)
        self.session = LeaseSession(store, clock, lease.ttl_ms, lease.renew_every_ms, self._progress)
        self.heartbeat = HeartbeatWriter(
            store, heartbeat_key, clock, lease.heartbeat_every_ms, self.session, self._progress
        )
        self.mirror = Mirror(
            store, self.keys.prefix, clock, REPAIR_EVERY_S, self._on_changes, sliced=True, parts=self.keys.audited
        )
        self.election = Election(
            store,
            self.keys,
            clock,
            config.name,
            instance,
            self.session,
            self.heartbeat,
            self.mirror,
            stamp,
            lambda _revision: self.loop.wake(),
            extra_beats=self._extra_beats,
        )
        self.loop = LeaderLoop(
            name=config.name,
            keys=self.keys,
            clock=clock,
            wall_ms=wall_ms,
            knowledge=self.knowledge,
            interpreter=interpreter,
            leads=lambda: self._leads(),
            term=lambda: self.election.leader_create_revision,
            guard=self.election.guard,
            mirror_age_s=self.mirror.age,
            log=log_event,
            reconcile_every_s=config.reconcile_every_ms / 1000,
        )
        self.registration = Registration(
            store=store,
            keys=self.keys,
            clock=clock,
            session=self.session,
            role=ROLE,
            name=config.name,
            describe=lambda: self._describe(instance),
            log=log_event,
            recollection=self.recollection,
        )
        self._adoptions = 0
        """The number of stores that had replaced another when this replica began to run."""
        self._pools_in_folder = 0
        self.manifests = ""  # digest of the manifest folder, to detect replicas that disagree
        self.kubernetes = self._controller(config.kubernetes) if config.kubernetes is not None else None
        self.migrator = Migrator(store, self.keys, self.knowledge, self._leads, self.election.guard, log_event)
        self.founder = Founder(
            store,
            self.keys,
            clock,
            self.recollection,
            self._elected,
            self.election.guard,
            self._used_by,
            lambda: Meta(new_id(), stamp(), format=FORMAT),
            log_event,
        )

    def _describe(self, instance: str) -> AgentRecord:
        ends_ms = login_ends_ms(self.config.etcd)
        name, digest = self.config.name, self.manifests
        return AgentRecord(name, ROLE, instance, VERSION, certificate_ends_ms=ends_ms, manifests=digest)

    def _controller(self, settings: Kubernetes) -> "Controller":
        """Create the Kubernetes controller. The import is lazy because the client costs 50 MB and half a second."""
        from orchestrator.kube.controller import Controller
        from orchestrator.kube.views import Leader

        def offer(intent: Intent | None) -> None:
            if intent is None:
                self.loop.intent.withdraw()
            else:
                self.loop.intent.offer(intent)
            self.loop.wake()

        conflicts = partial(self.loop.intent.conflicts, self.knowledge)
        leader = Leader(self._leads, self.knowledge, self._seen_s, conflicts, offer)
        return Controller(settings, self.keys, leader, self.clock, wall_ms, self.config.lease.ttl_ms, log_event)

    def _seen_s(self) -> float:
        """Return when the cached etcd state was last known to be current."""
        return self.clock.now() - max(0.0, min(self.mirror.age(self.clock.now()), 1e9))

    def _leads(self) -> bool:
        """Return True if this replica may write: it is the leader, and etcd is initialised with a generation ID."""
        return self.founder.founded and self._elected()

    def _extra_beats(self) -> int:
        """Return how many more heartbeats the leader may miss, because it has many pools.

        A busy leader is sometimes late, and a takeover then costs more than it saves: it rewrites every pool's record.
        """
        return max(self._pools_in_folder, self.knowledge.size // KEYS_PER_POOL) // POOLS_PER_EXTRA_BEAT

    def _progress(self) -> int:
        """Return a counter that must keep increasing for this replica's etcd lease to be renewed.

        It counts leader loop passes, plus the polls of etcd made while the replica rejects a restored or replaced
        store.
        """
        return self.loop.pacer.progress + self.recollection.looks

    def _elected(self) -> bool:
        usable = self.mirror.ready.is_set() and self.recollection.unsupported is None
        return usable and self.election.leads(self.clock.now())

    def _used_by(self) -> tuple[str, ...]:
        """Return the registered agents that have used an etcd store before, each as "ROLE NAME".

        They have saved that store's generation ID, which identifies it. If there are any while the current store has no
        generation ID, the store was replaced.
        """
        agents, _ = registered(self.keys, self.mirror.items(self.keys.agents_prefix))
        return tuple(f"{agent.role} {agent.name}" for agent in agents if agent.generation)

    def _on_changes(self, changes: Any) -> None:
        self.recollection.screen(changes)
        self.recollection.saw(self.mirror.revision)
        self.migrator.on_changes(changes)
        self.loop.on_changes(changes)
        if self.kubernetes is not None:
            self.kubernetes.saw(changes)

    async def run(self) -> None:
        """Run the replica's etcd session, leader election and leader loop until cancelled.

        Call `register` first. If this raises StoreChanged or Refused, discard the replica.
        """
        settle_memory()
        self._adoptions = self.recollection.adoptions
        await first_end(
            asyncio.create_task(self.registration.keep(self.registered_again), name="registration"),
            asyncio.create_task(self.registration.verify(), name="registration check"),
            asyncio.create_task(self.session.run(), name="lease"),
            asyncio.create_task(self.heartbeat.run(), name="heartbeat"),
            asyncio.create_task(self.heartbeat.notice(self.log.warning), name="silence"),
            asyncio.create_task(self.mirror.run(), name="mirror"),
            asyncio.create_task(self.election.run(), name="election"),
            asyncio.create_task(self.loop.run(), name="leader loop"),
            asyncio.create_task(self.follow_intent(), name="intent"),
            asyncio.create_task(self.migrator.run(self.clock), name="migration"),
            asyncio.create_task(self.know_the_store(), name="store identity"),
        )

    async def register(self) -> None:
        """Register in etcd. If the store was replaced or restored, wait for `bgplb store accept`."""
        await self.registration.register()
        if self.recollection.refusal:
            await until_obeyed(self.registration, self.session, self.store, self.clock, log_event)
            await self.registration.register()

    async def leave(self) -> None:
        """Save the last seen etcd revision to disk, resign leadership and revoke this replica's etcd lease."""
        await self.recollection.write()
        with suppress(Refused):
            await self.election.resign()
        await self.session.close()

    def registered_again(self) -> None:
        """Handle re-registration after a lost lease. Raises StoreChanged if the store was replaced or restored."""
        if self.recollection.refusal or self.recollection.adoptions != self._adoptions:
            raise StoreChanged(self.recollection.refusal or REPLACED)

    async def know_the_store(self) -> None:
        """Give a new etcd store a generation ID (leader only), then keep saving its latest revision to local disk."""
        await self.founder.run()
        await self.recollection.keep(self.store, self.clock)

    async def follow_intent(self) -> None:
        """Feed the leader loop with desired state from Kubernetes or the manifest folder, if either is configured."""
        if self.kubernetes is not None:
            await self.kubernetes.run()
        if self.config.manifests is None:
            await asyncio.Event().wait()
            return
        async for intent in IntentFolder(self.config.manifests, self.clock, self.config.lease.ttl_ms).changes():
            for problem in intent.problems:
                self.log.warning("manifests refused", problem=str(problem))
            if intent.notes:
                self.log.info("manifests skipped", notes=listed(intent.notes))
            self.manifests = intent.digest()
            self._pools_in_folder = len(intent.pools)
            self.loop.intent.offer(intent)
            self.loop.wake()
            await self.registration.refresh()  # `doctor --all` takes a missing or old digest for a bad folder

    # Admin socket and HTTP handlers

    def _age_ms(self) -> int:
        age_s = self.mirror.age(self.clock.now())
        return round(age_s * 1000) if self.mirror.ready.is_set() else -1

    async def dump(self, request: Mapping[str, Any]) -> object:
        """Answer the admin command `{"cmd": "dump", "history": N}` with the state machines and their history.

        Runs in a thread, like `status`: with a thousand pools it would otherwise delay a failover.
        """
        build = partial(
            view.dump,
            self.mirror.snapshot(),
            self.keys,
            revision=self.mirror.revision,
            age_ms=self._age_ms(),
            history=history_asked(request),
        )
        return await asyncio.to_thread(build)

    async def addresses(self, request: Mapping[str, Any]) -> object:
        """Handle `{"cmd": "addresses", "pool": NAME}`: list the pool's address allocations."""
        if self.kubernetes is None:
            raise CommandRefused("address allocations exist only in a cluster ('kubernetes' in orchestrator.yaml)")
        from orchestrator.kube.client import ApiError

        await self.loop.caught_up()
        name = str(request.get("pool", ""))
        if name not in self.knowledge.pool_specs():
            raise CommandRefused(f"there is no EIPPool {shown(name, 70)}; 'bgplb status' lists all")
        try:
            return await self.kubernetes.addresses(name)
        except ApiError as error:
            raise CommandRefused(f"cannot query the API server: {error}") from None

    async def status(self, trouble: str) -> object:
        """Return the cluster status for `bgplb status`. `trouble` is an extra problem to include, or empty."""
        await self.loop.caught_up()
        return await asyncio.to_thread(self._status_builder(trouble))

    async def assessed(self, trouble: str, etcd: EtcdStatus) -> Status:
        """Return the cluster status with its `verdict`. `etcd` is the answer to the admin command of that name."""
        await self.loop.caught_up()
        build_status = self._status_builder(trouble)
        return await asyncio.to_thread(lambda: with_verdict(build_status() | {"etcd": etcd}))

    def leader_name(self) -> str | None:
        """Return the leader according to the cached etcd state, or None if there is none."""
        stored = self.mirror.get(self.keys.leader)
        leader = Reader({stored.key: stored}, self.keys).one(stored.key, dict) if stored is not None else None
        return None if leader is None else leader.get("name")

    async def page(self, trouble: str) -> bytes:
        """Return the encoded data for the live status web page: the cluster status and recent history."""
        await self.loop.caught_up()
        build_status, items = self._status_builder(trouble), self.mirror.snapshot()
        records = [record for records in self.knowledge.records.values() for record in records.values()]

        def encode() -> bytes:
            return page.told(build_status(), self.past.stories(items, records), self.config.name, wall_ms())

        return await asyncio.to_thread(encode)

    def _status_builder(self, trouble: str) -> Callable[[], RawStatus]:
        """Snapshot the cached etcd state, and return a thread-safe function that builds the cluster status from it."""
        self.loop.catch_up()
        return partial(
            view.status,
            self.mirror.snapshot(),
            self.keys,
            self.knowledge.snapshot(),
            now_s=self._seen_s(),
            revision=self.mirror.revision,
            age_ms=self._age_ms(),
            problems=(
                *dict.fromkeys(filter(None, (self.recollection.refusal, trouble, self.recollection.unsaved))),
                *self.loop.problems(),
                *(self.kubernetes.problems() if self.kubernetes is not None else ()),
            ),
        )

    def ready(self) -> str:
        """Return why the replica is not ready, for /readyz, or an empty string if it is."""
        waiting = "" if self.mirror.ready.is_set() else "the store was not read yet"
        return self.recollection.refusal or waiting

    def metrics(self) -> Iterable[Metric]:
        self.loop.catch_up()
        age_s = self.mirror.age(self.clock.now())
        known = self.knowledge
        return replica_metrics(
            ReplicaSource(
                leads=self.election.leads(self.clock.now()),
                takeovers=self.election.takeovers,
                store_age_s=None if age_s == float("inf") else age_s,
                refused=bool(self.recollection.refusal),
                repairs=self.mirror.repairs,
                reloads=self.mirror.reloads,
                epoch=known.epoch_counter,
                requests_waiting=sum(not request.answer for request in known.requests.values()),
                problems=len(self.loop.problems()),
                wall_ms=wall_ms,
                pools=known.pools,
                tenants=inner_addresses(known),
                policy_states=policy_states(known),
            )
        )
