"""Kernel WireGuard and kube-proxy's IPVS mode, in the lab's own kernel (User-Mode Linux)."""

import os
import sys
from pathlib import Path

import pytest
from bgplb_lab import cluster, usermode

from tests.contract.vm.conftest import assert_passed, read
from tests.contract.vm.inside import RESULTS
from tests.support.pinned import pinned

WITHIN_S = 1200.0

pytestmark = [pytest.mark.slow, pytest.mark.early, pytest.mark.root, pytest.mark.timeout(WITHIN_S + 60)]


@pytest.mark.parametrize(
    "job",
    [
        pytest.param("wireguard", marks=pytest.mark.smoke),
        "line-probes",
        "failover",
        "ipvs-takeover",
        pytest.param("kube-proxy", marks=pytest.mark.chaos),
    ],
)
def test_vm_job_passes_with_kernel_wireguard(job: str) -> None:
    record = RESULTS / f"{job}.xml"
    record.unlink(missing_ok=True)
    for name in cluster.PINNED if job == "kube-proxy" else ():
        pinned(name)  # the guest has no network
    cache = f"XDG_CACHE_HOME={os.environ.get('XDG_CACHE_HOME') or Path.home() / '.cache'}"
    assert (
        usermode.run(
            ("env", cache, sys.executable, "-m", "tests.contract.vm.inside", job),
            RESULTS,
            print,
            WITHIN_S,
            real_time=job == "kube-proxy",
        )
        == 0
    )
    assert_passed(job, read(record))


def test_a_host_with_1_gb_gets_a_larger_conntrack_table(monkeypatch):
    monkeypatch.setattr(usermode, "MEMORY", "1G")
    test_vm_job_passes_with_kernel_wireguard("conntrack")
