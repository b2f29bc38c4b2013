"""The trials of the kernel's features, in the guest kernel, which has all that egress needs."""

import json
import sys

import pytest
from bgplb_lab import usermode

from dataplane.kernel_needs import GATEWAY, TENANTS

pytestmark = [pytest.mark.slow, pytest.mark.root]


def test_a_kernel_that_carries_egress_passes_its_trials(tmp_path):
    record = tmp_path / "missing.json"
    program = sys.executable, "-m", "tests.support.kernel.feature_oracle", str(record)
    assert usermode.run(program, tmp_path, print, 120) == 0, (tmp_path / "said").read_text()
    needed = {each.name for role in (GATEWAY, TENANTS) for each in (*role.required, *role.optional)}
    assert needed.isdisjoint(json.loads(record.read_text()))
