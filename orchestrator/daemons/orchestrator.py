"""Assembles and runs the orchestrator daemon."""

import asyncio
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec
import structlog
from prometheus_client import CollectorRegistry
from prometheus_client.core import Metric

from fsm.ports import Clock
from fsm.records import AgentRecord
from fsm.records.host import MAX_WARNINGS, HostWarning
from fsm.records.servers import CAPABILITY
from orchestrator.build import package_field
from orchestrator.config import page
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.daemons.manifest_source import sync_warnings
from orchestrator.daemons.page_switch import PageSwitch
from orchestrator.daemons.replica import Replica
from orchestrator.daemons.replica_queries import ReplicaQueries
from orchestrator.daemons.sender_process import reuse_ping_sender, run_jobs
from orchestrator.daemons.server_watch import server_watch
from orchestrator.dns.machines import Publisher, server_metrics
from orchestrator.dns.watch import ServerWatch
from orchestrator.leader.metrics import InstrumentedWriter
from orchestrator.notify import acknowledging, receivers, state
from orchestrator.notify.notifier import Notifier
from orchestrator.process.admin import AdminServer, Command
from orchestrator.process.admin_client import CommandRefused
from orchestrator.process.clock import BootClock, wall_ms
from orchestrator.process.etcd_warnings import EtcdSpace, RoleEnforcement
from orchestrator.process.exposition import CallbackCollector
from orchestrator.process.hardening import make_folder
from orchestrator.process.host_warnings import HostMonitor
from orchestrator.process.http import HttpServer
from orchestrator.process.instance import Instance
from orchestrator.process.process import DONE, VERSION, new_id, shutdown_event, wait_first
from orchestrator.process.registry import common_metrics
from orchestrator.process.store_identity import load_store_identity
from orchestrator.status.document import SCHEMA, EtcdStatus, Status
from orchestrator.status.mute import MAX_MUTE_S
from orchestrator.status.server_views import ServerViews
from orchestrator.status.verdict import STALE_CACHE_MS
from orchestrator.store.cache import StoreCache
from orchestrator.store.connect import open_store
from orchestrator.store.port import Refused, Store, StoreChanged
from orchestrator.store.schema.keys import Keys
from orchestrator.store.session.election import ROLE

REFUSED_RETRY_S = 2.0
MEMBERS_INTERVAL_S = 3.0
"""How often the notifier asks etcd's members while all of them answer."""


class ReplicaSupervisor:
    """Restarts the orchestrator's core (`Replica`) in-process when etcd refuses its requests or was replaced.

    Cached state is valid for one store only, so each replica starts from what is on disk. Until the new one (`current`)
    has registered, queries are answered by the previous one (`serving`), along with the error.
    """

    def __init__(self, factory: Callable[[], Replica]) -> None:
        self._factory = factory
        self.current = self.serving = factory()
        self.error = ""
        """Why no replica is running; empty while one is."""

    async def run(self) -> None:
        """Run one `Replica` at a time until cancelled, replacing it if etcd rejects it or the store was replaced.

        An error in the first registration in etcd is raised, so that startup fails.
        """
        await self.current.register()
        while True:
            try:
                self.serving, self.error = self.current, ""
                await self.current.run()
            except (Refused, StoreChanged) as error:
                self.serving.queries.refusal = str(error) if isinstance(error, Refused) else ""
                await self._replace_replica(str(error))

    async def _replace_replica(self, reason: str) -> None:
        """Create a new replica, retrying until it has registered."""
        self.current.log.warning("the store refuses", reason=reason)
        while True:
            self.error = reason
            self.current = self._factory()
            await self.current.clock.sleep(REFUSED_RETRY_S)
            try:
                await self.current.register()
            except Refused as error:
                reason = str(error)
            else:
                return

    def unready_reason(self) -> str:
        """Return why the daemon is not ready, for /readyz, or an empty string if it is."""
        return self.error or self.serving.queries.unready_reason()

    def _readable(self) -> ReplicaQueries:
        """Return the serving replica's queries. Raises CommandRefused if a newer version wrote the store."""
        if error := self.serving.store_identity.unsupported:
            raise CommandRefused(f"etcd has data that this version can't read: {error}")
        return self.serving.queries

    async def dump(self, request: Mapping[str, Any]) -> object:
        return await self._readable().dump(request)

    async def status(self, request: Mapping[str, Any]) -> object:
        if not isinstance(only := request.get("pools", []), list):
            raise CommandRefused("pools is a list of names")
        return await self._readable().status(self.error, request.get("ask_edge") is True, only)

    async def page(self) -> bytes:
        """Return the encoded data for the live status web page: the cluster status and recent history."""
        queries = self.serving.queries
        return await queries.page(self.error, await self.etcd({}) if queries.sees_several_servers() else None)

    async def addresses(self, request: Mapping[str, Any]) -> object:
        return await self._readable().addresses(request)

    async def etcd(self, _request: Mapping[str, Any]) -> EtcdStatus:
        """Count etcd's members and name the silent ones. Not part of `status`: detecting a dead member takes 0.7 s."""
        return await self.serving.queries.etcd_status()

    async def version(self, _request: Mapping[str, Any]) -> object:
        return {"schema": SCHEMA, "version": VERSION, "role": ROLE, "name": self.serving.config.name} | package_field()

    def metrics(self) -> Iterable[Metric]:
        queries = self.serving.queries
        return chain(queries.metrics(), queries.report_metrics(), server_metrics(queries.servers.records()))


class _WatchedSite:
    """The notifier's view of the site, through whichever replica answers queries."""

    def __init__(self, supervisor: ReplicaSupervisor) -> None:
        self._supervisor = supervisor
        self._members_due_s = 0.0
        self._assessed: tuple[object, Status] | None = None
        """While the site is idle, the last status and what it was built from."""

    def leads(self) -> bool:
        replica = self._supervisor.serving
        return self.store_is_current() and replica.election.leads(replica.clock.now())

    def follows(self) -> bool:
        replica = self._supervisor.serving
        return self.store_is_current() and replica.queries.leader_name() not in (None, replica.config.name)

    def store_is_current(self) -> bool:
        replica = self._supervisor.serving
        usable = not self._supervisor.unready_reason() and replica.store_identity.unsupported is None
        return usable and replica.mirror.age(replica.clock.now()) * 1000 <= STALE_CACHE_MS

    def current_cache(self) -> StoreCache | None:
        replica = self._supervisor.serving
        if not self.store_is_current():
            return None
        replica.loop.catch_up()
        return None if replica.cache.has_deferred else replica.cache

    def registered(self) -> Iterable[AgentRecord]:
        self._supervisor.serving.loop.catch_up()
        return self._supervisor.serving.cache.agents.values()

    async def assessed(self) -> Status:
        replica = self._supervisor.serving
        members = len(replica.config.etcd.endpoints)
        silent: tuple[str, ...] = ()
        if members > 1 and replica.clock.now() >= self._members_due_s:
            silent = await replica.store.silent_members()
            self._members_due_s = 0.0 if silent else replica.clock.now() + MEMBERS_INTERVAL_S
        error = self._supervisor.error
        silenced = replica.mirror.get(replica.keys.notifications)
        unrenewed = replica.freshness.unrenewed()
        inputs = replica.idle_version(), silenced, unrenewed, silent, error, replica.queries.servers.records()
        if self._assessed and replica.pace.is_idle and self._assessed[0] == inputs:
            return self._assessed[1]
        status = await replica.queries.status_with_verdict(error, {"members": members, "silent": list(silent)})
        self._assessed = (inputs, status) if replica.pace.is_idle and not error else None
        return status


def _notifier(
    config: OrchestratorConfig, folder: Path, supervisor: ReplicaSupervisor, store: Store, clock: Clock
) -> Notifier:
    key = Keys(config.etcd.prefix).notifications
    shared = state.SharedState(config.state_dir / state.FILE, store, key, lambda: supervisor.serving.mirror.get(key))
    site = _WatchedSite(supervisor)
    notifier = Notifier(config.name, folder / receivers.FILE, site, shared, run_jobs, clock, wall_ms, new_id)
    notifier.pace = lambda: supervisor.serving.pace
    return notifier


def _server_watch(
    config: OrchestratorConfig, folder: Path, supervisor: ReplicaSupervisor, notifier: Notifier
) -> ServerWatch:
    site, replica = _WatchedSite(supervisor), supervisor.serving
    publisher = Publisher(
        config.name, replica.store, replica.keys, site.leads, lambda: supervisor.serving.session.lease_id
    )
    servers = server_watch(config, folder, site.current_cache, site.registered, notifier, replica.clock, publisher)
    notifier.succeeds = servers.succeeds
    return servers


async def _notify_command(notifier: Notifier, request: Mapping[str, Any]) -> object:
    """Answer the admin socket's `notify` command: `{"test": NAME or null}` sends a test, and adds the `results`."""
    results = await notifier.test(request["test"]) if "test" in request else []
    return notifier.report() | {"results": msgspec.to_builtins(results)}


async def _mute_command(notifier: Notifier, request: Mapping[str, Any]) -> object:
    """Answer the admin socket's `mute` command: `{"seconds": N}` mutes notifications, and 0 ends that."""
    seconds = request.get("seconds")
    if type(seconds) is not int or not 0 <= seconds <= MAX_MUTE_S:
        raise CommandRefused(f"seconds is a whole number of 0 to {MAX_MUTE_S}")
    await notifier.mute(seconds)
    return notifier.report()


async def _acknowledge_command(notifier: Notifier, request: Mapping[str, Any]) -> object:
    try:
        return {"ids": await notifier.acknowledge(msgspec.convert(request, acknowledging.Request))}
    except msgspec.ValidationError as error:
        raise CommandRefused(str(error)) from None
    except (LookupError, OverflowError) as error:
        return {"not_found" if isinstance(error, LookupError) else "refused": str(error)}


def _admin_commands(supervisor: ReplicaSupervisor, site: PageSwitch, notifier: Notifier | None) -> dict[str, Command]:
    handlers: dict[str, Command] = {
        "dump": supervisor.dump,
        "status": supervisor.status,
        "etcd": supervisor.etcd,
        "addresses": supervisor.addresses,
        "version": supervisor.version,
        "page": site.reload,
    }
    if notifier is not None:
        handlers["notify"] = partial(_notify_command, notifier)
        handlers["mute"] = partial(_mute_command, notifier)
        handlers["acknowledge"] = partial(_acknowledge_command, notifier)
    return handlers


async def _until_stopped(stop: asyncio.Event, notifier: Notifier | None) -> None:
    await stop.wait()
    if notifier is not None:
        await notifier.drain()


def _with_pod_ipv6(listen: str) -> str:
    """Let 0.0.0.0 mean both IP versions in a cluster whose primary one is IPv6, over which the kubelet probes."""
    host, _, port = listen.rpartition(":")
    is_ipv6_cluster = ":" in os.environ.get("KUBERNETES_SERVICE_HOST", "")
    return f":{port}" if is_ipv6_cluster and host == "0.0.0.0" else listen  # noqa: S104 - as configured


async def main(config: OrchestratorConfig, folder: Path | None = None, *, private_http: bool = False) -> int:
    """Run an orchestrator until a signal arrives, then resign leadership.

    `folder` holds its configuration file, and with it the receivers of notifications and the live page's switch.
    """
    stop, clock = shutdown_event(), BootClock()
    instance = Instance(config.state_dir, new_id)
    store, keys, registry = open_store(config.etcd, clock), Keys(config.etcd.prefix), CollectorRegistry()
    interpreter = InstrumentedWriter(store, keys, clock, registry)
    store_identity = load_store_identity(config.state_dir, keys, keys.meta)
    roles = RoleEnforcement(store, clock) if config.etcd.has_login else None
    space = EtcdSpace(store, config.etcd, clock)
    host = HostMonitor(
        config, wall_ms, store.status, forwards=False, more=sync_warnings, etcd_roles=roles, etcd_space=space
    )
    servers: ServerWatch | None = None
    views = ServerViews(lambda: servers.records() if servers else (), lambda: servers.local_view() if servers else None)

    def warnings() -> tuple[HostWarning, ...]:
        return (*host.warnings, *(servers.warnings() if servers else ()))[:MAX_WARNINGS]

    def capabilities() -> tuple[str, ...]:
        return (*host.capabilities, *servers.capabilities(), CAPABILITY) if servers else host.capabilities

    def new_replica() -> Replica:
        replica = Replica(config, store, clock, instance.id, interpreter, store_identity, folder)
        replica.registration.host_warnings = warnings
        replica.registration.configured = capabilities
        replica.queries.servers = views
        replica.idle.must_write_less = lambda: space.keeps_history
        replica.loop.on_step_up = lambda cache: servers.learn_servers(cache) if servers else None
        return replica

    supervisor = ReplicaSupervisor(new_replica)
    site = PageSwitch(config.http, folder and folder / page.FILE, supervisor.page, supervisor.unready_reason, clock)
    notifier = None if folder is None else _notifier(config, folder, supervisor, store, clock)
    handlers = _admin_commands(supervisor, site, notifier)
    if folder is not None and notifier is not None:
        servers = _server_watch(config, folder, supervisor, notifier)
        handlers["dns"] = servers.report
    admin = AdminServer(config.admin_socket, handlers)
    registry.register(CallbackCollector(supervisor.metrics))
    registry.register(CallbackCollector(partial(common_metrics, config.etcd)))
    http = None
    if listen := _with_pod_ipv6(config.http.listen or ""):
        http = HttpServer(listen, registry, supervisor.unready_reason, clock, site.reply, private=private_http)
    try:
        with suppress(OSError):  # on failure, binding the socket reports the error
            make_folder(config.run_dir)
        await site.reload({})
        await admin.start()
        if http is not None:
            await http.start()
        structlog.get_logger().info("started", version=VERSION, instance=instance.id)
        await wait_first(
            asyncio.create_task(_until_stopped(stop, notifier), name="signal"),
            asyncio.create_task(supervisor.run(), name="replica"),
            asyncio.create_task(host.run(clock, lambda: supervisor.serving.pace.is_idle), name="host warnings"),
            asyncio.create_task(reuse_ping_sender(), name="ping sender"),
            *([asyncio.create_task(site.run(), name="page")] if folder is not None else []),
            *([asyncio.create_task(notifier.run(), name="notifier")] if notifier is not None else []),
            *([asyncio.create_task(servers.run(), name="servers")] if servers is not None else []),
        )
    finally:
        await supervisor.current.resign()
        await admin.close()
        await site.close()
        if http is not None:
            await http.close()
        await store.close()
        instance.close()
    return DONE
