"""Measures the controller in a large cluster. `make figures` prints the results beside their targets.

A real API server, etcd and orchestrators as processes, fake agents, and no MetalLB: that is not ours to measure.
"""

import argparse
import asyncio
import json
import os
import re
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.json import Decoder

from orchestrator.kube.api.client import Api
from orchestrator.kube.api.informer import Informer
from orchestrator.kube.api.resources import GROUPS, NETWORK_GATEWAYS, POLICIES, POOLS, Object, Resource
from orchestrator.kube.crds import KINDS, definition
from orchestrator.kube.services.service import POOL_ANNOTATION
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import Store
from tests.support.agents.fakes import RealClock
from tests.support.daemons.fake_agents import KEYS, FakeAgents
from tests.support.daemons.orchestrators import (
    OrchestratorProcesses,
)
from tests.support.etcd.cluster import running
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.kubernetes.kubectl import GROUP, OURS
from tests.support.waiting import eventually

LEAVE = replace(POLICIES, namespace="default")
BASELINE_GROUP = "baseline.example.net"
BASELINE = replace(LEAVE, api_version=f"{BASELINE_GROUP}/v1alpha1")
BATCH_SIZE = 16
LIMIT_S = 600.0


class MeasuredCluster(OrchestratorProcesses):
    """A cluster and orchestrators beside it."""

    def __init__(
        self, folder: Path, kubernetes: ControlPlane, store: Store, endpoints: list[str], crowd: FakeAgents
    ) -> None:
        config = kubernetes.kubeconfig()
        super().__init__(folder, endpoints, kubernetes={"kubeconfig": str(config), "vpc_label": ""})
        self.store, self.crowd, self.api = store, crowd, Api(config)

    def memory_mb(self, name: str) -> float:
        """The process's memory use, according to the kernel."""
        status = Path(f"/proc/{self.running[name].process.pid}/status").read_text()
        return int(re.findall(r"VmRSS:\s+(\d+) kB", status)[0]) / 1024

    async def apply(self, resource: Resource, name: str, part: str = "", **body: Any) -> None:
        """Apply an object server-side, as a user would."""
        metadata = {"name": name} | body.pop("metadata", {})
        head = {"apiVersion": resource.api_version, "kind": resource.kind, "metadata": metadata}
        path = "/".join(filter(None, (resource.path, name, part)))
        await self.api.apply(path, head | body, "kubectl")

    async def calls(self) -> dict[str, float]:
        """The API server's count of writes by kind, without those that it makes itself."""
        text = (await self.api.call("GET", "/metrics")).decode()
        found: dict[str, float] = {}
        for labels, count in re.findall(r"^apiserver_request_total(\{.*\}) (.*)$", text, re.MULTILINE):
            verb, kind = (re.findall(f'{label}="([^"]*)"', labels)[0] for label in ("verb", "resource"))
            if verb in ("APPLY", "PATCH", "POST", "PUT", "DELETE") and kind not in ("leases", "ipaddresses"):
                found[f"{verb} {kind}"] = found.get(f"{verb} {kind}", 0) + float(count)
        return found


async def run_concurrently(count: int, make: Callable[[int], Awaitable[None]]) -> None:
    """Run all calls with limited concurrency."""
    gate = asyncio.Semaphore(BATCH_SIZE)

    async def one(number: int) -> None:
        async with gate:
            await make(number)

    await asyncio.gather(*(one(number) for number in range(count)))


def prefix(number: int, change: int = 0) -> str:
    """A pool's prefix. `change` selects the other half of its range."""
    return f"10.{number // 256}.{number % 256}.{128 * change}/25"


async def create_objects(deployment: MeasuredCluster, pools: int, services: int) -> None:
    """Create the objects that users and MetalLB would have created."""
    await deployment.apply(GROUPS, "group", spec=GROUP)

    async def pool(number: int) -> None:
        spec = {"aggregate": "10.0.0.0/8", "addresses": [prefix(number)], "gatewayRef": "group"}
        await deployment.apply(POOLS, f"pool-{number}", spec=spec)

    async def service(number: int) -> None:
        at, name = number % pools, f"shop-{number}"
        spec = {"type": "LoadBalancer", "ports": [{"port": 80}], "allocateLoadBalancerNodePorts": False}
        spec |= {"loadBalancerClass": "metallb.io/metallb"}
        await deployment.apply(OURS, name, spec=spec, metadata={"annotations": {POOL_ANNOTATION: f"pool-{at}"}})
        ingress = [{"ip": f"10.{at // 256}.{at % 256}.{1 + number // pools}"}]
        await deployment.apply(OURS, name, "status", status={"loadBalancer": {"ingress": ingress}})

    await run_concurrently(pools, pool)
    await run_concurrently(services, service)


async def settled(deployment: MeasuredCluster, pools: int) -> None:
    """Wait until every pool is served, all statuses are published, and writes have stopped."""

    async def served() -> bool:
        items = json.loads(await deployment.api.call("GET", POOLS.path))["items"]
        return sum(bool(each.get("status", {}).get("owner")) for each in items) == pools

    before: dict[str, float] = {}

    async def quiet() -> bool:
        nonlocal before
        last, before = before, await deployment.calls()
        return before == last

    async def done() -> bool:
        return await quiet() and await served()  # listing thousands of pools would slow down the writes

    await eventually(done, "all pools are served and nothing is written any more", LIMIT_S, 3.0)
    # A long list keeps the API server busy and delays the fake agents' heartbeats, which causes more status writes.
    before = {}
    await eventually(quiet, "nothing is written after the list", LIMIT_S, pools / 1000)


async def changes(deployment: MeasuredCluster, tries: int, priority: int = 100) -> list[float]:
    """Milliseconds from the apply of one pool until etcd has it. `priority`: one that no pool has yet."""
    found = []
    for number in range(tries):
        name, wanted = f"pool-{number}", priority + number
        spec = {"aggregate": "10.0.0.0/8", "addresses": [prefix(number)], "gatewayRef": "group"}
        begin = time.monotonic()
        await deployment.apply(POOLS, name, spec=spec | {"serviceAllocation": {"priority": wanted}})
        while True:
            kv = await deployment.store.get(KEYS.spec("EIPPool", name))
            if kv is not None and json.loads(kv.value).get("priority") == wanted:
                break
            await asyncio.sleep(0.002)
        found.append((time.monotonic() - begin) * 1000)
        await asyncio.sleep(0.3)
    return found


async def takeover(deployment: MeasuredCluster, old: str, new: str) -> float:
    """Seconds from the death of a leader until a change that is applied at that moment is in etcd, by the next one."""
    deployment.start(new)
    await asyncio.sleep(5)
    deployment.kill(old)
    (took_ms,) = await changes(deployment, 1, 500)
    return took_ms / 1000


async def measure(
    deployment: MeasuredCluster, pools: int, services: int, rest_s: float, only_changes: bool = False
) -> AsyncIterator[tuple[str, str, str]]:
    """Yield (label, measurement, target) as each result becomes available."""
    deployment.start("orch-1")
    begin = time.monotonic()
    await create_objects(deployment, pools, services)
    await settled(deployment, pools)
    yield f"{pools} pools and {services} Services made, served and told", f"{time.monotonic() - begin:.0f} s", ""
    yield "memory of the leader", f"{deployment.memory_mb('orch-1'):.0f} MB", "< 300 MB" if pools <= 1000 else ""
    took = await changes(deployment, 20)
    figure = f"{statistics.median(took):.0f} ms, worst of {len(took)}: {max(took):.0f} ms"
    yield "one pool changed until etcd has it", figure, "<= 40 ms"
    if only_changes:
        return
    await settled(deployment, pools)
    before = await deployment.calls()
    await asyncio.sleep(rest_s)
    after = await deployment.calls()
    yield f"writes in {rest_s:.0f} s at rest", f"{sum(after.values()) - sum(before.values()):.0f}", "0"
    spec = {"type": "LoadBalancer", "ports": [{"port": 80}], "allocateLoadBalancerNodePorts": False}
    await run_concurrently(100, lambda number: deployment.apply(OURS, f"theirs-{number}", spec=spec))
    await asyncio.sleep(5)
    more = sum((await deployment.calls()).values()) - sum(after.values()) - 100
    yield "writes for 100 Services that name no pool", f"{more:.0f}", "0"
    took_s = await takeover(deployment, "orch-1", "orch-2")
    yield "a change that is made when the leader dies, until the next one has taken it", f"{took_s:.1f} s", "< 10 s"
    await settled(deployment, pools)
    yield "memory of the next leader", f"{deployment.memory_mb('orch-2'):.0f} MB", "< 300 MB"


async def tenants(deployment: MeasuredCluster, count: int, rounds: int) -> AsyncIterator[tuple[str, str, str]]:
    """Time the status updates of `count` policies after a failover, alternating with the same writes sent directly.

    The baseline writes to a copy of the CRD in another API group, which the leader ignores. Both sides have the same
    status and field managers, and end when a watch has delivered the last update.
    """

    async def create(resource: Resource, number: int) -> None:
        await deployment.apply(
            resource, f"tenant-{number}", spec={"vpcRef": f"vpc-{number}", "vpcAttachmentRef": "lan"}
        )

    async def copy_status(number: int) -> None:
        name = f"tenant-{number}"
        head = {"apiVersion": BASELINE.api_version, "kind": BASELINE.kind, "metadata": {"name": name}}
        status = product.objects["default", name].status
        await deployment.api.apply(f"{BASELINE.path}/{name}/status", head | {"status": status})

    async def timed(action: Awaitable[None], watch: Informer[Object], gateway: str) -> float:
        async def done() -> bool:
            return sum(each.status.get("servingGatewayNode") == gateway for each in watch.objects.values()) == count

        begin = time.monotonic()
        await action
        await eventually(done, f"all policies name {gateway}", LIMIT_S, 0.05)
        return time.monotonic() - begin

    crd = definition(next(kind for kind in KINDS if kind.name == POLICIES.kind), BASELINE_GROUP)
    await deployment.api.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", body=crd)
    deployment.start("orch-1")
    await deployment.apply(GROUPS, "group", spec=GROUP)
    spec = {"aggregate": "10.0.0.0/8", "addresses": ["10.0.0.1/32"], "gatewayRef": "group"}
    await deployment.apply(POOLS, "out", spec=spec)
    await deployment.apply(NETWORK_GATEWAYS, "one", spec={"poolRef": "out", "egressSID": "2001:db8:50a1::/48"})
    for resource in (LEAVE, BASELINE):
        await run_concurrently(count, partial(create, resource))
    product, baseline = (
        Informer(deployment.api, each, Decoder(Object).decode, RealClock(), lambda *_: None)
        for each in (LEAVE, BASELINE)
    )
    watches = [asyncio.create_task(each.run()) for each in (product, baseline)]
    ratios = []
    try:
        await settled(deployment, 1)
        owner = deployment.crowd.owners()["out"] or ""
        await timed(run_concurrently(count, copy_status), baseline, owner)
        for number in range(1, rounds + 1):
            dead, owner = owner, "gw-b" if owner == "gw-a" else "gw-a"
            before = sum((await deployment.calls()).values())
            took_s = await timed(deployment.crowd.cut(dead), product, owner)
            await deployment.crowd.cut()
            await asyncio.sleep(2)  # the leader must be idle during the baseline
            writes = sum((await deployment.calls()).values()) - before
            bare_s = await timed(run_concurrently(count, copy_status), baseline, owner)
            ratios.append(took_s / bare_s)
            figure = f"{took_s:.1f} s, {writes:.0f} writes; baseline {bare_s:.1f} s; load {os.getloadavg()[0]:.1f}"
            yield f"failover {number}", figure, ""
    finally:
        for watch in watches:
            watch.cancel()
        await asyncio.gather(*watches, return_exceptions=True)
    figure = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    yield f"status of {count} policies after a failover, median ratio to the baseline", figure, "<= 1.5"


@asynccontextmanager
async def deployed(folder: Path) -> AsyncIterator[MeasuredCluster]:
    """Run the whole deployment until the block ends."""
    kubernetes = ControlPlane()
    with running(1) as etcd:
        store = EtcdStore(etcd.endpoints, RealClock())
        agents = FakeAgents(store, ("gw-a", "gw-b"))
        crowd = asyncio.create_task(agents.run())
        try:
            await asyncio.to_thread(kubernetes.start)
            await asyncio.to_thread(kubernetes.install_crds)
            deployment = MeasuredCluster(folder, kubernetes, store, etcd.endpoints, agents)
            try:
                yield deployment
            finally:
                deployment.close()
                await deployment.api.close()
        finally:
            crowd.cancel()
            await asyncio.gather(crowd, return_exceptions=True)
            await store.close()
            await asyncio.to_thread(kubernetes.close)


async def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pools", type=int, default=1000)
    parser.add_argument("--services", type=int, default=5000)
    parser.add_argument("--rest", type=float, default=60.0, help="seconds in which nothing may be written")
    parser.add_argument("--only-changes", action="store_true", help="stop after timing the change of one pool")
    parser.add_argument("--policies", type=int, default=0, help="measure a failover of so many policies, and only that")
    parser.add_argument("--rounds", type=int, default=5, help="failovers to measure with --policies")
    wanted = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        async with deployed(Path(folder)) as deployment:
            everything = measure(deployment, wanted.pools, wanted.services, wanted.rest, wanted.only_changes)
            policies = tenants(deployment, wanted.policies, wanted.rounds)
            async for what, figure, bar in policies if wanted.policies else everything:
                print(f"{what}: {figure}" + (f" (wanted: {bar})" if bar else ""), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
