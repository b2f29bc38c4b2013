"""The outbound agent: a DaemonSet's pod that steers its node's outbound pods by the status of the EIPPools.

It only reads from the API server. The leader learns of its state from the pod's readiness.
"""

import asyncio
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec
import structlog
from prometheus_client import CollectorRegistry

from dataplane.errors import DataplaneError
from dataplane.nft.pod_outbound import PodGroup
from fsm.ports import Clock
from orchestrator.agents.pod_routes import by_next_hop, refusing
from orchestrator.agents.worker import WorkerPods
from orchestrator.daemon.clock import BootClock
from orchestrator.daemon.http import HttpServer
from orchestrator.daemon.process import DONE, shutdown_event, wait_first
from orchestrator.kube.api.client import Api
from orchestrator.kube.api.informer import Informer
from orchestrator.kube.api.resources import POOLS, BasicMetadata, Resource
from orchestrator.kube.inputs.pods import AGENT_NAMESPACE, AGENT_SET
from orchestrator.store._main_loops import main_loop
from orchestrator.store.tasks import wait_for_event

RESYNC_S = 2.0
"""The interval at which rules that another program has removed are restored."""
_DAEMON_SETS = Resource("apps/v1", "DaemonSet", "daemonsets", AGENT_NAMESPACE)


class _Pod(msgspec.Struct, frozen=True):
    address: str
    node: str
    refused: str = ""


class _Outbound(msgspec.Struct, frozen=True, rename="camel"):
    next_hops: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()
    pods: tuple[_Pod, ...] = ()


class _Status(msgspec.Struct, frozen=True):
    outbound: _Outbound = _Outbound()


class _Object(msgspec.Struct, frozen=True):
    """An EIPPool or the DaemonSet."""

    metadata: BasicMetadata = BasicMetadata()
    status: _Status = _Status()


class OutboundAgent:
    """Keeps its rules while the API server is unreachable and when it stops, unless its DaemonSet has been deleted."""

    def __init__(self, api: Api, clock: Clock, node: str, worker: WorkerPods) -> None:
        self._node, self._worker, self._wake = node, worker, asyncio.Event()
        read = msgspec.json.Decoder(_Object).decode
        self._pools = Informer(api, POOLS, read, clock, self._on_change)
        self._own = Informer(api, _DAEMON_SETS, read, clock, self._on_change, selector=f"metadata.name={AGENT_SET}")
        self._problem = "the EIPPools have not been read yet"

    def _on_change(self, _old: _Object | None, _new: _Object | None) -> None:
        self._wake.set()

    def unready_reason(self) -> str:
        """Why new or listed pods are not steered; empty if they are."""
        return self._problem or self._pools.error

    @property
    def _uninstalled(self) -> bool:
        """The open watch reports the deletion even if the agent's rights are deleted at the same time."""
        own = self._own.get(AGENT_SET)
        return self._own.listed and (own is None or own.metadata.deletion_timestamp is not None)

    async def run(self, stop: asyncio.Event) -> None:
        await wait_first(
            asyncio.create_task(stop.wait(), name="stop"),
            asyncio.create_task(self._pools.run(), name="pools"),
            asyncio.create_task(self._own.run(), name="DaemonSet"),
            asyncio.create_task(self._loop(), name="rules"),
        )
        if self._uninstalled:
            await self._worker.apply([])

    @main_loop()
    async def _loop(self) -> None:
        while True:
            await wait_for_event(self._wake, RESYNC_S)
            self._wake.clear()
            if not self._pools.listed:
                continue
            try:
                groups = [] if self._uninstalled else list(_groups(self._pools.objects.items(), self._node))
                problem = "; ".join(await self._worker.apply(groups))
            except (DataplaneError, OSError, ValueError) as error:
                problem = str(error)
            if problem != self._problem:
                log = structlog.get_logger()
                log.warning("outbound pods are not served", reason=problem) if problem else log.info("ready")
                self._problem = problem


def _groups(pools: Iterable[tuple[tuple[str, str], _Object]], node: str) -> Iterator[PodGroup]:
    for _, pool in sorted(pools, key=lambda item: item[0]):
        outbound = pool.status.outbound
        own = [pod for pod in outbound.pods if pod.node == node]
        yield from by_next_hop((pod.address for pod in own), outbound.next_hops, outbound.excluded)
        yield from refusing((pod.refused for pod in own), outbound.excluded)


async def main(node: str, listen: str, kubeconfig: Path | None, group: str) -> int:
    """Run the agent until SIGTERM. `listen` is the ADDRESS:PORT of /readyz."""
    api, clock, worker = Api(kubeconfig, group), BootClock(), WorkerPods()
    agent = OutboundAgent(api, clock, node, worker)
    server = HttpServer(listen, CollectorRegistry(), agent.unready_reason, clock)
    await server.start()
    try:
        await agent.run(shutdown_event())
    finally:
        await server.close()
        await worker.close()
        await api.close()
    return DONE
