"""Orchestrators as processes on a real etcd, and their manifests."""

import asyncio
import signal
import subprocess
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import yaml

from tests.support.daemons.box import BGPLB, REPOSITORY, Daemon

Manifest = dict[str, Any]


class OrchestratorProcesses:
    """`etcd` is a list of endpoints, or gives a user's section `etcd`. `settings` add to every configuration."""

    def __init__(self, folder: Path, etcd: list[str] | Callable[[str], object], **settings: object) -> None:
        self.folder, self._etcd, self._settings = folder, etcd, settings
        self.running: dict[str, Daemon] = {}

    def start(self, name: str, program: Iterable[str] = BGPLB, **changes: object) -> Daemon:
        etcd = self._etcd(f"bgplb-orchestrator-{name}") if callable(self._etcd) else {"endpoints": self._etcd}
        own = {"name": name, "etcd": etcd, "http": {"listen": None}}
        own |= {"state_dir": str(self.folder / f"state-{name}"), "run_dir": str(self.folder / "run")}
        config, log = self.folder / f"{name}.yaml", self.folder / f"{name}.log"
        config.write_text(yaml.safe_dump(own | self._settings | changes))
        with log.open("ab") as out:
            command = *program, "orchestrator", "--config", str(config)
            process = subprocess.Popen(command, cwd=REPOSITORY, stdin=subprocess.DEVNULL, stdout=out, stderr=out)
        self.running[name] = Daemon(process, log)
        return self.running[name]

    def kill(self, name: str) -> None:
        self.running.pop(name).terminate(10, signal.SIGKILL)

    def check(self) -> None:
        """Assert that none has exited."""
        for name, daemon in self.running.items():
            assert daemon.process.poll() is None, f"{name} ended:\n{self.errors(name)}"

    def errors(self, name: str) -> str:
        """The last errors in the log, and its last lines."""
        lines = self.running[name].log.read_text().splitlines()
        return "\n".join([line for line in lines[:-20] if '"level": "error"' in line][-3:] + lines[-20:])

    def close(self) -> None:
        for name in list(self.running):
            self.kill(name)


def manifest(kind: str, name: str, **spec: object) -> Manifest:
    return {"apiVersion": "networking.example.net/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def edge_gateway(name: str = "group", number: int = 1, gateways: Iterable[str] = ("gw-a", "gw-b")) -> Manifest:
    edge = {"name": f"edge-{number}", "endpoint": f"203.0.113.{number}", "asn": 64512}
    return manifest("EdgeGateway", name, edges=[edge], gateways=list(gateways), gatewayASN=64513)


def write_manifests(parent: Path, objects: Iterable[Manifest]) -> str:
    """Create a manifest folder, and return its path."""
    (folder := parent / "manifests").mkdir()
    (folder / "all.yaml").write_text(yaml.safe_dump_all(objects))
    return str(folder)


@asynccontextmanager
async def in_background(*work: Any) -> AsyncIterator[None]:
    """Run these during the block, and report any that fails."""
    tasks = [asyncio.create_task(each) for each in work]
    try:
        yield
        for task in tasks:
            if task.done():
                task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
