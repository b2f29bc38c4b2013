"""Assembles and runs the orchestrator daemon."""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import structlog
from prometheus_client import CollectorRegistry
from prometheus_client.core import Metric

from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.daemon.admin import AdminServer
from orchestrator.daemon.admin_client import CommandRefused
from orchestrator.daemon.clock import BootClock
from orchestrator.daemon.hardening import make_folder
from orchestrator.daemon.http import HttpServer
from orchestrator.daemon.instance import Instance
from orchestrator.daemon.process import DONE, VERSION, first_end, new_id, until_signalled
from orchestrator.daemon.registry import Collected, common_metrics
from orchestrator.daemon.store_identity import recollection
from orchestrator.leader.metrics import MeasuredInterpreter
from orchestrator.status import page, view
from orchestrator.store.connect import open_store
from orchestrator.store.election import ROLE
from orchestrator.store.keys import Keys
from orchestrator.store.port import Refused, StoreChanged
from orchestrator.wiring.replica import Replica

REFUSED_PAUSE_S = 2.0


class Lives:
    """Restarts the orchestrator's core (`Replica`) in-process when etcd refuses its requests or was replaced.

    Cached state is valid for one store only, so each replica starts from what is on disk. Until the new one (`living`)
    has registered, queries are answered by the previous one (`shown`), along with the error.
    """

    def __init__(self, make: Callable[[], Replica]) -> None:
        self._make = make
        self.living = self.shown = make()
        self.trouble = ""
        """Why no replica is running; empty while one is."""

    async def run(self) -> None:
        """Run one `Replica` at a time until cancelled, replacing it if etcd rejects it or the store was replaced.

        An error in the first registration in etcd is raised, so that startup fails.
        """
        await self.living.register()
        while True:
            try:
                self.shown, self.trouble = self.living, ""
                await self.living.run()
            except (Refused, StoreChanged) as error:
                await self._replace_replica(str(error))

    async def _replace_replica(self, reason: str) -> None:
        """Create a new replica, retrying until it has registered."""
        self.living.log.warning("the store refuses", reason=reason)
        while True:
            self.trouble = reason
            self.living = self._make()
            await self.living.clock.sleep(REFUSED_PAUSE_S)
            try:
                await self.living.register()
            except Refused as error:
                reason = str(error)
            else:
                return

    def ready(self) -> str:
        """Return why the daemon is not ready, for /readyz, or an empty string if it is."""
        return self.trouble or self.shown.ready()

    def _readable(self) -> Replica:
        """Return the replica to query. Raises CommandRefused if a newer version wrote the store."""
        if error := self.shown.recollection.unsupported:
            raise CommandRefused(f"etcd has data that this version can't read: {error}")
        return self.shown

    async def dump(self, request: Mapping[str, Any]) -> object:
        """Answer the admin socket's `dump` command with the state machines and their history."""
        return await self._readable().dump(request)

    async def status(self, request: Mapping[str, Any]) -> object:
        """Answer the admin socket's `status` command with the cluster status, including any error from etcd."""
        return await self._readable().status(self.trouble)

    async def page(self) -> bytes:
        """Return the encoded data for the live status web page: the cluster status and recent history."""
        return await self.shown.page(self.trouble)

    async def addresses(self, request: Mapping[str, Any]) -> object:
        """Answer the admin socket's `addresses` command with the address allocations of the requested pool."""
        return await self._readable().addresses(request)

    async def etcd(self, _request: Mapping[str, Any]) -> object:
        """Answer the admin socket's `etcd` command with the number of etcd members and the unreachable ones.

        This is separate from `status`, because detecting a dead member takes 0.7 s.
        """
        silent = await self.shown.store.silent_members()
        return {"members": len(self.shown.config.etcd.endpoints), "silent": list(silent)}

    async def version(self, _request: Mapping[str, Any]) -> object:
        """Answer the admin socket's `version` command with this daemon's version, role, name and output schema."""
        return {"schema": view.SCHEMA, "version": VERSION, "role": ROLE, "name": self.shown.config.name}

    def metrics(self) -> Iterable[Metric]:
        """Return the Prometheus metrics of the replica that currently answers queries."""
        return self.shown.metrics()


async def main(config: OrchestratorConfig) -> int:
    """Run an orchestrator until a signal arrives, then resign leadership."""
    stop, clock = until_signalled(), BootClock()
    instance = Instance(config.state_dir, new_id)
    store, keys, registry = open_store(config.etcd, clock), Keys(config.etcd.prefix), CollectorRegistry()
    interpreter = MeasuredInterpreter(store, keys, clock, registry)
    remembered = recollection(config.state_dir, keys, keys.meta)
    supervisor = Lives(lambda: Replica(config, store, clock, instance.id, interpreter, remembered))
    handlers = {
        "dump": supervisor.dump,
        "status": supervisor.status,
        "etcd": supervisor.etcd,
        "addresses": supervisor.addresses,
        "version": supervisor.version,
    }
    admin = AdminServer(config.admin_socket, handlers)
    registry.register(Collected(supervisor.metrics))
    registry.register(Collected(partial(common_metrics, config.etcd)))
    site = page.LivePage(supervisor.page, config.http.page_names, clock).reply if config.http.page else None
    http = HttpServer(config.http.listen, registry, supervisor.ready, clock, site) if config.http.listen else None
    try:
        with suppress(OSError):  # on failure, binding the socket reports the error
            make_folder(config.run_dir)
        await admin.start()
        if http is not None:
            await http.start()
        structlog.get_logger().info("started", version=VERSION, instance=instance.id)
        await first_end(
            asyncio.create_task(stop.wait(), name="signal"), asyncio.create_task(supervisor.run(), name="replica")
        )
    finally:
        await supervisor.living.leave()
        await admin.close()
        if http is not None:
            await http.close()
        await store.close()
        instance.close()
    return DONE
