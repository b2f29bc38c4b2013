"""bgplb's side: a real etcd, the orchestrator as a process, the real backup of etcd's keys, and fake agents."""

import asyncio
import subprocess
from datetime import UTC, datetime
from uuid import uuid4

import yaml

from orchestrator.site.backup.archive import FORMAT, Backup, EtcdContent, Header
from orchestrator.site.backup.create import durable_keys, transition_revisions
from orchestrator.site.backup.restore import load_keys
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.version import RELEASE
from tests.contract.kubernetes.recovery_model.egress_agents import GATEWAYS, EgressAgents
from tests.support.agents.fakes import RealClock
from tests.support.daemons.box import BGPLB
from tests.support.daemons.fake_agents import KEYS, FakeAgents
from tests.support.daemons.orchestrators import (
    OrchestratorProcesses,
)
from tests.support.etcd.cluster import EtcdCluster


class Server:
    def __init__(self, folder, kubeconfig, on_route):
        self._folder, self._on_route = folder, on_route
        self._etcd = EtcdCluster(1, ("--unsafe-no-fsync",))
        self._tasks, self._store = [], None
        own = {"run_dir": str(self._etcd.folder / "run"), "kubernetes": {"kubeconfig": str(kubeconfig)}}
        own |= {"lease": {"ttl_ms": 6000, "stale_after_ms": 4000}}  # a starting API server takes all CPUs
        self._orchestrators = OrchestratorProcesses(folder, self._etcd.endpoints, **own)
        (folder / "cli.yaml").write_text(yaml.safe_dump({"etcd": {"endpoints": self._etcd.endpoints}}))

    async def start(self, backup=None):
        """Start etcd and the agents."""
        await asyncio.to_thread(self._etcd.start_all)
        store = self._store = EtcdStore(self._etcd.endpoints, RealClock())
        if backup is not None:
            await load_keys(store, backup, str(uuid4()), datetime.now(UTC))
        self.agents, self.egress = FakeAgents(store, GATEWAYS), EgressAgents(store, self._on_route)
        self._tasks = [asyncio.create_task(each.run()) for each in (self.agents, self.egress, self.egress.mirror)]
        await self.egress.mirror.ready.wait()

    def start_orchestrator(self):
        self._orchestrators.start("orch-1")

    def kill_orchestrator(self):
        self._orchestrators.close()

    def crashes(self):
        """The orchestrator's exit, and the unexpected exceptions that it has survived."""
        for task in filter(asyncio.Task.done, self._tasks):
            task.result()
        lines = (self._folder / "orch-1.log").read_text().splitlines()
        if any(each.process.poll() is not None for each in self._orchestrators.running.values()):
            return [f"the orchestrator has exited: {lines[-3:]}"]
        return [line for line in lines if "failed to reconcile" in line or "restarting the Kubernetes" in line]

    async def command(self, *words):
        command = [*BGPLB, *words, "--config", self._folder / "cli.yaml"]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, f"bgplb {' '.join(words)}: {done.stdout}{done.stderr}"
        return done.stdout

    async def back_up(self):
        items = (await self._store.list(KEYS.prefix)).items
        content = EtcdContent(durable_keys(items), {}, transition_revisions(items))
        return Backup(Header(FORMAT, RELEASE, datetime.now(UTC)), content, {})

    async def restore(self, backup):
        """Replace the server. The orchestrator stays stopped."""
        await self._stop_clients()
        self._etcd.kill(0)
        self._etcd.wipe(0)
        await self.start(backup)

    async def _stop_clients(self):
        self.kill_orchestrator()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._store is not None:
            await self._store.close()

    async def close(self):
        await self._stop_clients()
        self._etcd.close()
