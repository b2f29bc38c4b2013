"""The process of the chart's compute pod with real tenants, in the guest kernel on virtual time."""

import sys

import pytest
from bgplb_lab import usermode

WITHIN_S = 900.0
pytestmark = [pytest.mark.root, pytest.mark.timeout(WITHIN_S + 60)]


def test_a_compute_pod_serves_its_tenants_follows_its_values_and_leaves_its_routes(tmp_path):
    code = usermode.run((sys.executable, "-m", "tests.e2e.send_egress.compute_pod"), tmp_path, print, WITHIN_S)
    assert code == 0, (tmp_path / "said").read_text().splitlines()[-1]
