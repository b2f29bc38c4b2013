"""bgplb and what it is measured beside, for real: one round, and what VRRP does not promise."""

import os
import shutil
import signal

import pytest
from bgplb_lab import control
from bgplb_lab.benchmarks import rivals, rivals_bench
from bgplb_lab.benchmarks.rivals import READY_TIMEOUT_S
from bgplb_lab.demo import OWNER
from bgplb_lab.faults.services import processes_in
from bgplb_lab.lab import Lab

from tests.support.lab.lifecycle import need_prerequisites, running_lab
from tests.support.pinned import unavailable
from tests.support.waiting import until

LAB_ID = f"r{os.getpid()}"
pytestmark = [pytest.mark.alone, pytest.mark.chaos]


@pytest.fixture(autouse=True)
def need_keepalived():
    if shutil.which("keepalived", path=control.SERVICE_PATH) is None:
        unavailable("needs keepalived")


@pytest.mark.timeout(300)
@pytest.mark.benchmark
def test_rivals_benchmark_measures_each_system_against_its_own_baseline() -> None:
    need_prerequisites()
    document = rivals_bench.bench(LAB_ID, print, 1)
    assert list(document["ways"]) == [way.name for way in rivals.failover_systems()]
    for name, (turn,) in document["ways"].items():
        assert (0 if name == "bgplb" else 0.5) < turn["outage_ms"] / turn["floor_ms"] < 2, (name, turn)
        assert turn["move_lost"] < turn["move_sent"] / 100, (name, turn)
    ((ours,), (keepalived,), (bird,)) = document["ways"].values()
    assert ours["move_lost"] == 0
    assert ours["lan_ms"] < keepalived["lan_ms"]
    assert bird["lan_ms"] is None, "plain BIRD does not look whether packets pass"


def test_hung_keepalived_owner_keeps_its_address_beside_the_new_owner() -> None:
    way = next(way for way in rivals.failover_systems() if way.name == "keepalived")
    with running_lab(Lab(LAB_ID, print, way.topology)) as lab:
        way.ready(lab)
        for pid in processes_in(lab.pid(OWNER), "keepalived"):
            os.kill(pid, signal.SIGSTOP)
        both = set(rivals.GATEWAYS)
        until(lambda: rivals.vip_holders(lab) == both, "two owners", READY_TIMEOUT_S)
