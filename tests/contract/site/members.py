"""A site whose etcd members are real processes on loopback, started the way etcd.service starts them."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest
import yaml
from bgplb_lab.control import wait_for
from typer.testing import CliRunner

from dataplane.host.programs import path_of
from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from orchestrator.config.files import parse
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.sections import Etcd
from orchestrator.process.clock import BootClock
from orchestrator.site.etcd.members import check_restart
from orchestrator.site.host_bundle import bundle_files
from orchestrator.site.setup.bundle import read_bundle
from orchestrator.store.connect import read_credentials
from orchestrator.store.etcd.cluster import is_healthy, open_cluster
from orchestrator.store.schema.keys import Keys
from tests.support.etcd.cluster import need_etcd

BGPLB = str(Path(sys.executable).with_name("bgplb"))
WAIT_S = 90.0
KEYS = Keys("/bgplb/v1/")


class LoopbackSite:
    """Orchestrator number N is named orch-N. The agents exist only as credentials."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.file = folder / "site.yaml"
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        (folder / "manifests").mkdir()
        (folder / "manifests/web.yaml").write_text(CliRunner().invoke(app, ["config", "example", "manifests"]).stdout)

    def address(self, number: int) -> str:
        """etcd's ports are fixed, so each test process has its own loopback addresses."""
        return f"127.{1 + os.getpid() // 256 % 254}.{os.getpid() % 256}.{number}"

    def url(self, number: int, port: int = 2379) -> str:
        return f"https://{self.address(number)}:{port}"

    def describe(self, members: int) -> None:
        hosts = [{"name": f"orch-{n}", "address": self.address(n)} for n in range(1, members + 1)]
        gateways = [{"name": "gw-a", "address": "10.10.0.11"}, {"name": "gw-b", "address": "10.10.0.12"}]
        self.file.write_text(yaml.safe_dump({"orchestrators": hosts, "edges": ["edge-1"], "gateways": gateways}))

    def apply(self, *options: str) -> str:
        done = CliRunner().invoke(app, ["site", "apply", str(self.file), *options], catch_exceptions=False)
        assert done.exit_code == 0, done.output
        return done.output

    def install(self, host: str) -> Path:
        """Write the files of a host's bundle, and return their folder."""
        etc = self.folder / host
        for name, file in bundle_files(read_bundle(self.folder / f"machines/{host}.yaml"), etc).items():
            (etc / name).parent.mkdir(parents=True, exist_ok=True)
            (etc / name).write_bytes(file.content)
            (etc / name).chmod(0o600)
        return etc

    def gateway(self) -> Etcd:
        """Return the `etcd` section of gw-a's current bundle."""
        return parse((self.install("gw-a") / "node-agent.yaml").read_bytes(), NodeAgentConfig, "gw-a").etcd

    def join(self, number: int) -> None:
        """Do for etcd what `site join` does."""
        asyncio.run(check_restart(Environment(), read_bundle(self.folder / f"machines/orch-{number}.yaml")))
        self.install(f"orch-{number}")
        self.stop(number)
        self.start(number)

    def start(self, number: int, program: str | Path = "") -> None:
        etc = self.folder / f"orch-{number}"
        text = (etc / "etcd.env").read_text().replace("//127.0.0.1:", f"//{self.address(100)}:")
        settings = dict(line.split("=", 1) for line in text.splitlines())
        settings["ETCD_DATA_DIR"] = str(etc / "data")
        # All loopback connections come from 127.0.0.1, which is in no member's certificate.
        settings["ETCD_EXPERIMENTAL_PEER_SKIP_CLIENT_SAN_VERIFICATION"] = "true"
        command = ["sh", "-c", '"$0" etcd prepare && exec "$1"', BGPLB, str(path_of("etcd"))]
        if program:  # in the place of Debian's, where `etcd prepare` finds it too
            swap = f'mount --bind "$0" {path_of("etcd")} && exec "$@"'
            command = ["unshare", "--mount", "sh", "-c", swap, str(program), *command]
        with (etc / "log").open("ab") as log:
            self.processes[number] = subprocess.Popen(
                command, env=os.environ | settings, stdout=log, stderr=log, start_new_session=True
            )

    def stop(self, number: int, how: signal.Signals = signal.SIGTERM) -> None:
        if process := self.processes.pop(number, None):
            with suppress(ProcessLookupError):
                os.killpg(process.pid, how)
            process.wait(WAIT_S)

    def wait_serving(self, *numbers: int) -> None:
        login = read_credentials(self.gateway())

        def ready() -> bool | None:
            assert all(self.processes[n].poll() is None for n in numbers), "a member exited"
            return all(asyncio.run(is_healthy(self.url(n), BootClock(), login)) for n in numbers) or None

        wait_for(f"members {numbers} to serve", ready, WAIT_S)

    def close(self) -> None:
        for number in list(self.processes):
            self.stop(number, signal.SIGKILL)
        for log in sorted(self.folder.glob("*/log")):
            print(log, log.read_text()[-3000:], sep="\n")


@pytest.fixture
def site(tmp_path: Path) -> Iterator[LoopbackSite]:
    need_etcd()
    with closing(LoopbackSite(tmp_path)) as made:
        yield made


def assert_gateway_is_confined(site: LoopbackSite, number: int) -> None:
    async def permissions() -> list[bool]:
        async with open_cluster([site.url(number)], BootClock(), read_credentials(site.gateway())) as cluster:
            return [await cluster.may_read(KEYS.agent("node", name)) for name in ("gw-a", "gw-b")]

    site.wait_serving(number)
    assert asyncio.run(permissions()) == [True, False]
