"""`bgplb leader handover`, with orchestrators as processes on a real etcd."""

import json
import signal
import subprocess
from contextlib import closing

import pytest

from tests.support.daemons.box import BGPLB
from tests.support.daemons.orchestrators import OrchestratorProcesses, edge_gateway, write_manifests
from tests.support.releases import install
from tests.support.waiting import until

pytestmark = pytest.mark.slow


class Site(OrchestratorProcesses):
    def join(self, name, **changes):
        self.start(name, **changes)
        until(lambda: self.state(name) == "fresh", f"{name} reports", 60, 0.2)

    def bgplb(self, *words):
        config = self.folder / f"{next(iter(self.running))}.yaml"
        return subprocess.run([*BGPLB, *words, "--config", config], capture_output=True, text=True, timeout=60)

    def status(self):
        return json.loads(self.bgplb("status", "-o", "json").stdout or "{}")

    def state(self, name):
        return next((each["agent"] for each in self.status().get("orchestrators", ()) if each["name"] == name), None)

    def leader(self):
        return (self.status().get("leader") or {}).get("name")

    def refusal(self, *words):
        before, done = self.leader(), self.bgplb("leader", "handover", *words)
        assert self.leader() == before
        return done.returncode, done.stderr.removeprefix("bgplb: ").strip()


@pytest.fixture
def site(tmp_path, etcd):
    with closing(Site(tmp_path, etcd.endpoints, manifests=write_manifests(tmp_path, [edge_gateway()]))) as made:
        yield made


def test_the_named_or_any_orchestrator_takes_over_and_the_history_says_so(site):
    for name in ("orch-1", "orch-2", "orch-3"):
        site.join(name)
    done = site.bgplb("leader", "handover", "--to", "orch-3", "--reason", "new disks")
    assert (done.returncode, done.stdout, site.leader()) == (0, "orch-3 leads instead of orch-1\n", "orch-3")
    assert site.bgplb("leader", "handover", "--to", "orch-3").stdout == "orch-3 is the leader already\n"
    assert site.bgplb("leader", "handover").stdout == "orch-1 leads instead of orch-3\n"
    assert [len(daemon.events("leadership began")) for daemon in site.running.values()] == [2, 0, 1]
    first, second = json.loads(site.bgplb("history", "-o", "json").stdout)["handovers"]
    assert (first["what"], second["what"]) == ("orch-1 -> orch-3", "orch-3 -> orch-1")
    assert first["why"] == f"{second['why']}: new disks"
    assert "orch-1 -> orch-3" in site.bgplb("history").stdout
    site.check()


def test_the_leader_stays_unless_the_successor_is_ready(site, tmp_path):
    site.join("orch-1")
    assert site.refusal() == (6, "orch-1 stays the leader: there is no other orchestrator")
    assert site.refusal("--to", "orch-9") == (4, "there is no orchestrator 'orch-9'; known orchestrators: orch-1")
    (other := tmp_path / "other").mkdir()
    site.join("orch-2", manifests=write_manifests(other, [edge_gateway(gateways=["gw-a"])]))
    assert site.refusal() == (6, "orch-1 stays the leader: orch-2 has other manifests")
    site.running["orch-2"].process.send_signal(signal.SIGSTOP)
    until(lambda: site.state("orch-2") != "fresh", "it is missed", 30, 0.2)
    assert site.refusal("--to", "orch-2") == (6, "orch-1 stays the leader: orch-2 is not reporting")


def test_an_orchestrator_of_0_7_0_neither_gives_nor_takes_but_follows(site, tmp_path):
    old = (install("0.7.0", tmp_path / "old"),)
    site.join("orch-1", program=old)
    site.join("orch-2")
    site.join("orch-3")
    code, text = site.refusal()
    assert (code, "the leader orch-1 runs 0.7.0" in text) == (6, True)
    site.kill("orch-1")
    until(lambda: site.leader() not in (None, "orch-1"), "a new leader", 30, 0.2)
    site.join("orch-1", program=old)
    code, text = site.refusal("--to", "orch-1")
    assert (code, text.endswith("must be upgraded first")) == (6, True)
    before = site.leader()
    assert site.bgplb("leader", "handover").returncode == 0
    assert {before, site.leader()} == {"orch-2", "orch-3"}
    site.kill(before)
    site.kill(site.leader())
    until(lambda: site.leader() == "orch-1", "0.7.0 takes over from a successor", 30, 0.2)


def test_a_repeated_request_says_that_it_changed_nothing(site):
    site.join("orch-1")
    site.join("orch-2")
    for words in ("leader handover --to orch-2", "gateway drain gw-a --no-wait"):
        results = [json.loads(site.bgplb(*words.split(), "-o", "json").stdout) for _ in range(2)]
        assert [each["changed"] for each in results] == [True, False]
