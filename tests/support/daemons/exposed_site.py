"""A server's control plane with exposed ports: etcd and an orchestrator as processes, and fake agents."""

import asyncio
import threading
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from ipaddress import ip_address
from itertools import zip_longest
from pathlib import Path

from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError
from orchestrator.client.status import fetch_status
from tests.support.daemons.fake_agents import FakeAgents
from tests.support.daemons.orchestrators import OrchestratorProcesses, edge_gateway, manifest, write_manifests
from tests.support.etcd.cluster import need_etcd, patient_store, running
from tests.support.waiting import until


@dataclass
class ExposedSite:
    """`folder` takes the place of /etc/bgplb."""

    folder: Path
    orchestrators: OrchestratorProcesses

    @property
    def config(self):
        return self.folder / "orchestrator.yaml"

    def is_served(self, pools):
        with suppress(BgplbError):
            status = fetch_status(Environment(etc=self.folder, run=self.folder / "run"), None, None, None)
            return [each["state"] for each in status["pools"]] == ["ActiveHealthy"] * pools
        return False


def exposure(number, label):
    address, port = str(ip_address("10.79.0.1") + number), 8000 + number
    return manifest(
        "EIPPool",
        f"expose-tcp-{port}",
        gatewayRef="group",
        addresses=[f"{address}/32"],
        aggregate=f"{address}/32",
        portMappings=[{"protocol": "TCP", "port": port, "to": address}],
        forwards=[{"address": address, "protocol": "TCP", "port": port, "to": "192.168.1.20", "masquerade": True}],
        **({"label": label} if label else {}),
    )


@contextmanager
def agents_in_thread(endpoints):
    stop = threading.Event()

    async def run():
        store = patient_store(endpoints)
        agents = asyncio.create_task(FakeAgents(store, ("gw-a", "gw-b")).run())
        await asyncio.to_thread(stop.wait)
        agents.cancel()
        await asyncio.wait([agents])
        await store.close()

    thread = threading.Thread(target=lambda: asyncio.run(run()))
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@contextmanager
def exposed_site(folder, exposures, labels=()):
    need_etcd()
    objects = [edge_gateway(), *(exposure(*each) for each in zip_longest(range(exposures), labels))]
    with ExitStack() as stack:
        endpoints = stack.enter_context(running(1)).endpoints
        processes = OrchestratorProcesses(folder, endpoints, manifests=write_manifests(folder, objects))
        stack.enter_context(closing(processes)).start("orch-1")
        stack.enter_context(agents_in_thread(endpoints))
        site = ExposedSite(folder, processes)
        site.config.write_text((folder / "orch-1.yaml").read_text())
        try:
            until(lambda: site.is_served(exposures), "the pools are served", 60 + exposures / 5, 0.5)
        except BaseException as error:
            error.add_note(processes.errors("orch-1"))
            raise
        yield site
