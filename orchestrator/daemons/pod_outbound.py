"""The outbound agent: a DaemonSet's pod that steers its node's outbound pods by the status of the EIPPools.

It only reads from the API server. The leader learns of its state from the pod's readiness.
"""

import asyncio
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path

import msgspec
import structlog
from prometheus_client import CollectorRegistry

from dataplane.errors import DataplaneError
from dataplane.nft.pod_outbound import Hold, PodGroup
from fsm.ports import Clock
from orchestrator.agent.pod_routes import by_next_hop, refusing
from orchestrator.agent.worker import WorkerPods
from orchestrator.kube.api.client import Api
from orchestrator.kube.api.informer import Informer
from orchestrator.kube.api.resources import POOLS, SERVICES, BasicMetadata, Resource
from orchestrator.kube.inputs.pods import AGENT_NAMESPACE, AGENT_SET, PODS, RUNNING, read_pod
from orchestrator.kube.services.new_pods import NodePods, node_pods
from orchestrator.kube.services.service import read_service
from orchestrator.process.clock import BootClock
from orchestrator.process.http import HttpServer
from orchestrator.process.process import DONE, shutdown_event, wait_first
from orchestrator.tasks.main_loops import main_loop
from orchestrator.tasks.tasks import wait_for_event

RESYNC_S = 2.0
"""The interval at which rules that another program has removed are restored."""
WAITING_S = 0.5
"""The same while a pod waits for its rules, which on a gateway another agent installs."""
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
        on_node, services = f"spec.nodeName={node},{RUNNING}", partial(read_service, group=api.group)
        self._pods = Informer(api, PODS, read_pod, clock, self._on_change, selector=on_node)
        self._services = Informer(api, SERVICES, services, clock, self._on_change, selector="spec.type=LoadBalancer")
        self._local: NodePods | None = None
        self._is_stale = True
        """Whether `_local` must be computed again."""
        self._groups: list[PodGroup] = []
        self._hold: Hold | None = None
        self._problem = "the EIPPools have not been read yet"

    def _on_change(self, _old: object, _new: object) -> None:
        self._is_stale = True
        self._wake.set()

    def unready_reason(self) -> str:
        """Why new or listed pods are not steered; empty if they are."""
        return self._problem or self._pools.error or self._pods.error or self._services.error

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
            asyncio.create_task(self._pods.run(), name="pods"),
            asyncio.create_task(self._services.run(), name="Services"),
            asyncio.create_task(self._loop(), name="rules"),
        )
        if self._uninstalled:
            await self._worker.apply([])
        elif self._local is not None and not self._local.has_outbound:
            await self._worker.apply(self._groups)  # the node may have left the DaemonSet, and would hold all new pods

    @main_loop()
    async def _loop(self) -> None:
        while True:
            await wait_for_event(self._wake, WAITING_S if self._hold and self._hold.waiting else RESYNC_S)
            self._wake.clear()
            if not self._pools.listed or not all(each.listed or each.error for each in (self._pods, self._services)):
                continue
            if self._is_stale and self._pods.listed:
                self._local = node_pods(self._pods.objects.values(), self._services.objects.values())
                self._is_stale = False
            try:
                problem = "; ".join(await self._apply())
            except (DataplaneError, OSError, ValueError) as error:
                problem = str(error)
            if problem != self._problem:
                log = structlog.get_logger()
                log.warning("outbound pods are not served", reason=problem) if problem else log.info("ready")
                self._problem = problem

    async def _apply(self) -> list[str]:
        if self._uninstalled:
            return await self._worker.apply([])
        self._groups, self._hold = list(_groups(self._pools.objects.items(), self._node)), None
        if self._local is not None:
            steered = {address for group in self._groups for address in group.addresses}
            if self._local.outbound - steered:
                steered |= await self._worker.steered_by_gateway()
            self._hold = self._local.hold(steered)
        return await self._worker.apply(self._groups, self._hold)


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
