"""Kernel WireGuard and kube-proxy's IPVS mode, in the lab's own kernel (User-Mode Linux)."""

import sys

import pytest
from bgplb_lab import usermode

from tests.vm.conftest import assert_passed, read
from tests.vm.inside import RESULTS

WITHIN_S = 1200.0

pytestmark = [pytest.mark.root, pytest.mark.timeout(WITHIN_S + 60)]


@pytest.mark.parametrize("job", ["wireguard", "failover", pytest.param("kube-proxy", marks=pytest.mark.chaos)])
def test_the_job_passes_with_kernel_wireguard(job: str) -> None:
    record = RESULTS / f"{job}.xml"
    record.unlink(missing_ok=True)
    assert usermode.run((sys.executable, "-m", "tests.vm.inside", job), RESULTS, print, WITHIN_S) == 0
    assert_passed(job, read(record))
