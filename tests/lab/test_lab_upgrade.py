"""Rolling upgrades from the releases, and the rollback, while a client sends a probe every 2 ms."""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from bgplb_lab import control, observe, standard
from bgplb_lab.demo import READY_TIMEOUT_S
from bgplb_lab.etcdctl import etcdctl
from bgplb_lab.lab import Lab
from bgplb_lab.probes import Prober
from bgplb_lab.topology import LOCAL_PROGRAMS, Auth

from orchestrator.store.identity.generation import FORMAT
from orchestrator.store.schema.keys import Keys
from orchestrator.version import build_version
from tests.compat.releases import PREVIOUS, RELEASES
from tests.compat.surface import json_keys
from tests.lab.lifecycle import running_lab
from tests.lab.test_lab_failover import nothing_lost
from tests.lab.versions import change_all, in_order, other_version

pytestmark = [pytest.mark.root, pytest.mark.lab]
KEYS = Keys()


@contextmanager
def released_site(release: str, folder: Path, kubernetes: bool = False) -> Iterator[Lab]:
    """A lab whose daemons, command line and etcd roles are those of a release."""
    programs = replace(LOCAL_PROGRAMS, bgplb=other_version(folder, release))
    options = standard.Options(auth=Auth.CERTIFICATE, profile=standard.Profile.WAN, kubernetes=kubernetes)
    lab = Lab(f"u{os.getpid()}", print, standard.topology(options, programs))
    lab.programs = programs
    with running_lab(lab):
        observe.wait_settled(lab, READY_TIMEOUT_S)
        yield lab


def versions(lab: Lab) -> set[str]:
    registrations = etcdctl(lab, "get", "--prefix", "--print-value-only", KEYS.agents_prefix)
    return {json.loads(line)["version"] for line in registrations.splitlines()}


def roll(lab: Lab, bgplb: str, machines: list[str]) -> None:
    """Replace every daemon. No probe may be lost, the status must be OK, and the history must continue."""
    before, prober = observe.pool(lab)["history"], Prober(lab)
    change_all(lab, bgplb, machines)
    lab.run_on(lab.topology.orchestrators[0], bgplb, "status", "--wait", "60", timeout_s=90)
    run = prober.stop()
    print(f"{run.counts.lost} of {len(run.sent_ns)} probes lost", flush=True)
    nothing_lost(run)
    after = observe.pool(lab)["history"]
    assert len(after) > len(before) > 0
    for old, new in zip(before, after, strict=False):
        assert all(old[key] == new[key] for key in old.keys() & new.keys())
    lab.run_on(lab.topology.orchestrators[0], bgplb, "history", "check", "--live")
    assert not list(lab.disk_folder.glob("*/lib/*.damaged"))


def upgrade(lab: Lab) -> None:
    assert build_version() not in versions(lab)
    roll(lab, LOCAL_PROGRAMS.bgplb, in_order(lab))
    assert versions(lab) == {build_version()}
    assert json.loads(etcdctl(lab, "get", "--print-value-only", KEYS.meta))["format"] == FORMAT


def agent_json_keys(lab: Lab) -> set[str]:
    """The keys of the agents' local status, down to the depth at which they do not depend on the moment."""
    found = set()
    for name in (*lab.topology.edges, *lab.topology.gateways):
        (socket,) = lab.path_in(name, "/run/bgplb").glob("*.sock")
        status = control.query_socket(str(socket), {"cmd": "status"})
        found |= {key for key in json_keys(status, status["machine"]["role"]) if key.count(".") <= 2}
    return found


@pytest.mark.parametrize(
    ("release", "source"),
    [
        (PREVIOUS, "folder"),
        pytest.param(PREVIOUS, "kubernetes", marks=pytest.mark.chaos),
        *(pytest.param(release, "folder", marks=pytest.mark.chaos) for release in list(RELEASES)[1:-1]),
    ],
)
def test_upgrade_from_a_release_and_rollback_lose_no_probe(tmp_path: Path, release: str, source: str) -> None:
    with released_site(release, tmp_path, kubernetes=source == "kubernetes") as lab:
        previous, keys = versions(lab), agent_json_keys(lab)
        upgrade(lab)
        assert keys <= agent_json_keys(lab)
        roll(lab, lab.programs.bgplb, in_order(lab)[::-1])
        assert versions(lab) == previous


@pytest.mark.chaos
def test_upgrade_from_the_oldest_release_migrates_the_store(tmp_path: Path) -> None:
    with released_site("0.1.0", tmp_path) as lab:
        desired = ("get", "--prefix", "--keys-only", KEYS.desired_all_prefix)
        assert "/base" in etcdctl(lab, *desired)
        upgrade(lab)
        assert "/base" not in etcdctl(lab, *desired)
        lab.run_on(lab.topology.orchestrators[0], LOCAL_PROGRAMS.bgplb, "doctor", "--all")
