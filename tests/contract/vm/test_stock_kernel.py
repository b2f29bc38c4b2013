"""Tests kernel features that the host may lack, in a VM with Debian's kernel. It belongs to `make vm`."""

import pytest

from tests.contract.vm.conftest import JOB_WITHIN_S, Case, assert_passed
from tests.contract.vm.inside import JOBS

pytestmark = [pytest.mark.vm, pytest.mark.timeout(JOB_WITHIN_S * len(JOBS))]


# An API server is too slow here, and `conntrack` needs a guest with 1 GB.
@pytest.mark.parametrize("job", [job for job in JOBS if job not in ("kube-proxy", "conntrack")])
def test_vm_job_passes_on_the_stock_kernel(ran: dict[str, list[Case]], job: str) -> None:
    assert_passed(job, ran[job])
