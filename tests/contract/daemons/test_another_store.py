"""Real daemons keep traffic flowing when etcd is wiped, restored from a backup, or replaced.

The edge agent starts from saved state, so that the kernel has a route that must not move.
"""

import json
import shutil
import time
from collections.abc import Callable
from typing import Any

import pytest

from orchestrator.store.schema.keys import Keys
from tests.support.agents.fakes import WEB
from tests.support.daemons.box import BGPLB, PYTHON, Box, Daemon, need
from tests.support.daemons.replicas import MANIFESTS
from tests.support.daemons.saved_state import write_saved_state

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(600)]

KEYS = Keys()
EDGE = KEYS.agent("edge", "edge-agent")
WRITE_MANY = """
import http.client
etcd = http.client.HTTPConnection("127.0.0.1", 2379)
for _ in range(60):
    etcd.request("POST", "/v3/kv/put", '{"key": "L2Vsc2V3aGVyZQ==", "value": "eA=="}')
    assert etcd.getresponse().read()
"""
HELD = 3
"""The edge's accepted epoch after `write_saved_state`."""


class SmallSite:
    """An etcd, an orchestrator and an edge agent that know each other."""

    def __init__(self, box: Box) -> None:
        need("etcd", "etcdctl", "wireguard-go")
        self.box = box
        self.etcd = box.etcd()
        (box.folder / "manifests").mkdir()
        (box.folder / "manifests" / "all.yaml").write_text(MANIFESTS.replace("edge-1", "edge-agent"))
        self.deciding = box.config("orchestrator", manifests=str(box.folder / "manifests"))
        self.orchestrator = box.bgplb("orchestrator", self.deciding)
        box.wait(lambda: self.orchestrator.events("leadership began"), "a leader")
        write_saved_state(box, "edge-agent")
        self.steering = box.config("edge-agent")
        self.edge = box.bgplb("edge-agent", self.steering)
        box.wait(lambda: EDGE in box.stored(), "the edge: " + self.edge.log.read_text())
        box.wait(self.steers, "the route: " + self.edge.log.read_text())

    def steers(self) -> bool:
        return "dev bgplb-g0" in self.box.run("ip", "route", "show", WEB[0]).stdout

    def stored(self, key: str) -> Any:
        """A key's value, while an etcd answers."""
        done = self.box.run("etcdctl", "get", "--print-value-only", key, check=False)
        return json.loads(done.stdout) if done.stdout.strip() else None

    def stop_etcd(self) -> None:
        self.etcd.process.kill()
        self.etcd.process.wait(10)

    def start_etcd(self, *arguments: str) -> None:
        folder = self.box.folder / "etcd"
        self.etcd = self.box.start("etcd", f"--data-dir={folder}", "--log-level=error", *arguments, name="etcd")
        self.box.wait(lambda: self.box.run("etcdctl", "get", "x", check=False).returncode == 0, "etcd", 30)

    def restart_agent(self) -> Daemon:
        """Kill and restart the edge agent."""
        self.edge.process.kill()
        self.edge.process.wait(10)
        self.edge = self.box.bgplb("edge-agent", self.steering)
        return self.edge

    def assert_rejected(self) -> None:
        """Check that edge and orchestrator reject the store, also after a restart, and that nothing moved."""
        self.box.wait(lambda: (self.stored(EDGE) or {}).get("refuses"), "the edge: " + self.edge.log.read_text(), 30)
        log = self.orchestrator.log
        self.box.wait(lambda: self.orchestrator.events("store rejected"), "it refuses: " + log.read_text(), 30)
        self.assert_last_state_shown()
        self.orchestrator.process.kill()
        self.orchestrator.process.wait(10)
        self.orchestrator = self.box.bgplb("orchestrator", self.deciding)
        self.box.wait(lambda: self.orchestrator.events("store rejected"), "the orchestrator refuses")
        self.restart_agent()
        self.box.wait(lambda: self.edge.events("store rejected"), "the edge refuses", 20)
        assert self.steers()
        # A backup has the leader of its time in it, until that lease ends.
        self.box.wait(lambda: self.stored(KEYS.leader) is None, "nobody to lead")
        assert self.stored(KEYS.host_report("edge", "edge-agent")) is None

    def assert_last_state_shown(self) -> None:
        """Assert that the replica keeps serving its last good state, and reports why the store is rejected."""
        assert self.orchestrator.process.poll() is None
        done = self.box.run(*BGPLB, "status", "--socket", "/run/bgplb/orchestrator.sock", "-o", "json", check=False)
        status = json.loads(done.stdout)
        assert [pool["name"] for pool in status["pools"]] == ["web"]
        assert any("'bgplb store accept'" in problem for problem in status["problems"])

    def accept(self) -> None:
        """Run `store accept`, and check that there is a leader, the edge applies commands, and all epochs are new."""
        done = self.box.run(*BGPLB, "store", "accept", "--edge", "edge-agent", "--config", str(self.deciding))
        assert f"edge edge-agent: highest epoch {HELD}" in done.stdout
        assert "all registered daemons have accepted it" in done.stdout
        self.box.wait(lambda: self.orchestrator.events("leadership began"), "a leader", 30)
        self.box.wait(lambda: self.stored(KEYS.host_report("edge", "edge-agent")), "the edge reports", 30)
        assert self.stored(KEYS.epoch_counter) >= HELD
        assert self.steers()


def write_many(deployment: SmallSite) -> None:
    """Advance the revision as much as a shared etcd does in a second or two."""
    deployment.box.run(PYTHON, "-c", WRITE_MANY)


def wipe_etcd(deployment: SmallSite) -> None:
    deployment.stop_etcd()
    shutil.rmtree(deployment.box.folder / "etcd")
    deployment.start_etcd()


def restore_old_backup(deployment: SmallSite) -> None:
    """Restore a backup that predates the edge's latest state."""
    backup = deployment.box.folder / "backup.db"
    deployment.box.run("etcdctl", "snapshot", "save", str(backup))
    write_many(deployment)
    time.sleep(1.0)  # some heartbeats, which are how the edge knows
    deployment.stop_etcd()
    folder = deployment.box.folder / "etcd"
    shutil.rmtree(folder)
    deployment.box.run("etcdctl", "snapshot", "restore", str(backup), f"--data-dir={folder}")
    deployment.start_etcd()


def replace_cluster(deployment: SmallSite) -> None:
    """Another cluster behind the same address, with a history that is longer."""
    deployment.stop_etcd()
    shutil.rmtree(deployment.box.folder / "etcd")
    deployment.start_etcd("--initial-cluster-token=another")
    write_many(deployment)
    write_many(deployment)


@pytest.mark.parametrize("lose", [wipe_etcd, restore_old_backup, replace_cluster], ids=lambda lose: lose.__name__)
def test_replaced_store_is_rejected_without_traffic_loss_until_accepted(
    box: Box, lose: Callable[[SmallSite], None]
) -> None:
    deployment = SmallSite(box)
    lose(deployment)
    deployment.assert_rejected()
    deployment.accept()
    deployment.restart_agent()
    deployment.box.wait(lambda: deployment.edge.events("registered"), "the edge again")
    assert not deployment.edge.events("store rejected"), "and it remembers the new one"
    assert deployment.steers()
