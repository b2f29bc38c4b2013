"""What an orchestrator replica answers from its cache of etcd, and how current that cache is."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from prometheus_client.core import Metric

from fsm.ports import Clock
from fsm.text import printable
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.leader.loop import LeaderLoop
from orchestrator.leader.metrics import ReplicaSnapshot, replica_metrics, report_metrics
from orchestrator.process.admin import requested_history
from orchestrator.process.admin_client import CommandRefused
from orchestrator.status import fsm_dump, view
from orchestrator.status.availability import confirmed_gateways
from orchestrator.status.document import EtcdStatus, RawStatus, Status
from orchestrator.status.egress import inner_addresses, policy_states
from orchestrator.status.page import HistoryCache, encode_status
from orchestrator.status.records import Reader
from orchestrator.status.server_views import ServerViews
from orchestrator.status.servers import dump_servers
from orchestrator.status.verdict import STALE_CACHE_MS, with_verdict
from orchestrator.store.cache import StoreCache
from orchestrator.store.discovery import voter_names
from orchestrator.store.identity.generation import StoreIdentity
from orchestrator.store.mirror import Mirror
from orchestrator.store.port import Store
from orchestrator.store.schema.keys import Keys
from orchestrator.store.session.election import Election
from orchestrator.store.session.renewals import Renewals
from orchestrator.tasks.idle import Pace

if TYPE_CHECKING:
    from orchestrator.kube.controller import Controller

MAX_LIVE_AGE_MS = 2000
MAX_CHEAP_DUMP_KEYS = 10_000
_RENEWAL_JITTER_MS = 25


@dataclass(frozen=True, slots=True)
class Freshness:
    """Tells how far a replica's cache of etcd can be relied on."""

    mirror: Mirror
    renewals: Renewals
    watch_pace: Pace
    clock: Clock
    renew_every_ms: int

    def age_ms(self) -> int:
        """Return the age of the cached etcd state, or -1 before etcd has been read."""
        age_s = self.mirror.age(self.clock.now())
        return round(age_s * 1000) if self.mirror.ready.is_set() else -1

    def seen_s(self) -> float:
        """Return when the cached etcd state was last known to be current."""
        return self.clock.now() - max(0.0, min(self.mirror.age(self.clock.now()), 1e9))

    def unrenewed(self) -> list[str]:
        """Return the daemons whose heartbeat is awaited after a start or stall. Meanwhile the cache proves nothing."""
        return self.renewals.pending(self.clock.now())

    def is_live(self) -> bool:
        return 0 <= self.age_ms() <= MAX_LIVE_AGE_MS and not self.unrenewed()

    async def wait_for_due_renewal(self) -> None:
        """While the watch rests, the cache is a second old just before each renewal, which clients find too old."""
        if self.watch_pace.is_idle and self.age_ms() > self.renew_every_ms - _RENEWAL_JITTER_MS:
            await self.clock.sleep(2 * _RENEWAL_JITTER_MS / 1000)


@dataclass(kw_only=True, slots=True)
class ReplicaQueries:
    """Answers the admin socket, the live page and Prometheus for one replica, whether it leads or not."""

    config: OrchestratorConfig
    store: Store
    store_identity: StoreIdentity
    keys: Keys
    clock: Clock
    wall_ms: Callable[[], int]
    mirror: Mirror
    cache: StoreCache
    freshness: Freshness
    election: Election
    loop: LeaderLoop
    kubernetes: Controller | None
    history: HistoryCache
    servers: ServerViews = field(default_factory=ServerViews)
    refusal: str = ""
    """The error with which etcd ended the replica, if it did."""

    async def dump(self, request: Mapping[str, Any]) -> object:
        """Answer the admin command `{"cmd": "dump", "history": N}` with the state machines and their history.

        Runs in a thread, like `status`: with a thousand pools it would otherwise delay a failover. With
        `"if_cheap": true`, a long history is refused, because encoding it would hold up the event loop.
        """
        if request.get("if_cheap") and requested_history(request) and len(self.mirror.snapshot()) > MAX_CHEAP_DUMP_KEYS:
            raise CommandRefused("the history is long; read it from etcd")
        await self.freshness.wait_for_due_renewal()
        build = partial(
            fsm_dump.dump,
            self.mirror.snapshot(),
            self.keys,
            revision=self.mirror.revision,
            age_ms=self.freshness.age_ms(),
            history=requested_history(request),
            now_ms=self.wall_ms(),
        )
        return await asyncio.to_thread(build) | dump_servers(self.servers.records(), requested_history(request))

    async def addresses(self, request: Mapping[str, Any]) -> object:
        """Handle `{"cmd": "addresses", "pool": NAME}`: list the pool's address allocations."""
        if self.kubernetes is None:
            raise CommandRefused("address allocations exist only in a cluster ('kubernetes' in orchestrator.yaml)")
        from orchestrator.kube.api.client import ApiError

        await self.loop.catch_up_fully()
        name = str(request.get("pool", ""))
        if name not in self.cache.pool_specs():
            raise CommandRefused(f"there is no EIPPool {printable(name, 70)}; 'bgplb status' lists all")
        try:
            return await self.kubernetes.addresses(name)
        except ApiError as error:
            raise CommandRefused(f"cannot query the API server: {error}") from None

    async def status(self, problem: str, ask_edge: bool = False, only: Collection[str] = ()) -> object:
        """Return the cluster status for `bgplb status`. `problem` is an extra problem to include, or empty.

        A client that needs `only` some pools spares the work for the others.
        """
        await self.freshness.wait_for_due_renewal()
        await self.loop.catch_up_fully()
        return await asyncio.to_thread(self._status_builder(problem, ask_edge, only))

    async def status_with_verdict(self, problem: str, etcd: EtcdStatus) -> Status:
        """Return the cluster status with its `verdict`. `etcd` is the answer to the admin command of that name."""
        await self.loop.catch_up_fully()
        build_status = self._status_builder(problem)
        return await asyncio.to_thread(lambda: with_verdict(build_status() | {"etcd": etcd}))

    async def etcd_status(self) -> EtcdStatus:
        """Ask etcd's members which of them answer and, with several servers, which of them vote."""
        members = len(self.config.etcd.endpoints)
        if not self.sees_several_servers():
            return {"members": members, "silent": list(await self.store.silent_members())}
        silent, voters = await asyncio.gather(self.store.silent_members(), voter_names(self.store))
        return {"members": members, "silent": list(silent), "voters": voters}

    def leader_name(self) -> str | None:
        """Return the leader according to the cached etcd state, or None if there is none."""
        stored = self.mirror.get(self.keys.leader)
        leader = Reader({stored.key: stored}, self.keys).one(stored.key, dict) if stored is not None else None
        return None if leader is None else leader.get("name")

    def sees_several_servers(self) -> bool:
        """Return whether the cached etcd state is current, and has independent edges."""
        self.loop.catch_up()
        return self.freshness.is_live() and any(group.independent_edges for group in self.cache.groups().values())

    async def page(self, problem: str, etcd: EtcdStatus | None = None) -> bytes:
        """Return the encoded data for the live status web page: the cluster status and recent history."""
        await self.loop.catch_up_fully()
        build_status, items = self._status_builder(problem), self.mirror.snapshot()
        records = [record for records in self.cache.records.values() for record in records.values()]
        servers = self.servers.records()

        def encode() -> bytes:
            now_ms = self.wall_ms()
            events, pools = (
                self.history.events(items, records, now_ms),
                self.history.availability(items, records, now_ms),
            )
            status = build_status()
            if etcd is not None:
                status["etcd"] = etcd
            return encode_status(status, events, self.config.name, now_ms, pools, servers)

        return await asyncio.to_thread(encode)

    def _status_builder(
        self, problem: str, ask_edge: bool = True, only: Collection[str] = ()
    ) -> Callable[[], RawStatus]:
        """Snapshot the cached etcd state, and return a thread-safe function that builds the cluster status from it.

        With `ask_edge`, the view of the edge on this host replaces stale data.
        """
        self.loop.catch_up()
        build = partial(
            view.status,
            self.mirror.snapshot(),
            self.keys,
            self.cache.snapshot(),
            now_s=self.freshness.seen_s(),
            revision=self.mirror.revision,
            age_ms=self.freshness.age_ms(),
            unrenewed=self.freshness.unrenewed(),
            refusal=self.refusal,
            only=only,
            now_ms=self.wall_ms(),
            problems=(
                *dict.fromkeys(filter(None, (self.store_identity.refusal, problem, self.store_identity.save_error))),
                *self.loop.problems(),
                *(self.kubernetes.problems() if self.kubernetes is not None else ()),
            ),
        )
        return self.servers.completing(
            build, ask_edge and not problem and not 0 <= self.freshness.age_ms() <= STALE_CACHE_MS
        )

    def unready_reason(self) -> str:
        """Return why the replica is not ready, for /readyz, or an empty string if it is."""
        waiting = "" if self.mirror.ready.is_set() else "the store was not read yet"
        return self.store_identity.refusal or waiting

    def report_metrics(self) -> Iterable[Metric]:
        self.loop.catch_up()
        return report_metrics(
            StoreCache(self.keys, 0.0) if self.freshness.unrenewed() else self.cache, self.freshness.seen_s()
        )

    def metrics(self) -> Iterable[Metric]:
        self.loop.catch_up()
        age_s = self.mirror.age(self.clock.now())
        cache = self.cache
        return replica_metrics(
            ReplicaSnapshot(
                is_leader=self.election.leads(self.clock.now()),
                takeovers=self.election.takeovers,
                store_age_s=None if age_s == float("inf") else age_s,
                refused=bool(self.store_identity.refusal),
                repairs=self.mirror.repairs,
                reloads=self.mirror.reloads,
                epoch=cache.epoch_counter,
                requests_waiting=sum(not request.answer for request in cache.requests.values()),
                problems=len(self.loop.problems()),
                wall_ms=self.wall_ms,
                pools=cache.pools,
                edge_reports=lambda pool: cache.edge_pool_reports(pool.id, pool.edges).values(),
                tenants=inner_addresses(cache),
                optional_pools=[name for name, spec in cache.pool_specs().items() if spec.optional],
                policy_states=policy_states(cache),
                confirmed_gateways=()
                if self.freshness.unrenewed()
                else confirmed_gateways(cache, self.freshness.seen_s()),
            )
        )
