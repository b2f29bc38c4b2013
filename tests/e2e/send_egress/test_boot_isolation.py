"""Tenants are isolated from a compute node's boot, in the guest kernel on virtual time."""

import json
import sys

import pytest
from bgplb_lab import usermode

WITHIN_S = 900.0
pytestmark = [pytest.mark.root, pytest.mark.timeout(WITHIN_S + 60)]


def test_no_packet_of_a_tenant_leaves_a_booting_node_before_its_agent_runs(tmp_path):
    record = tmp_path / "leaks.json"
    code = usermode.run(
        (sys.executable, "-m", "tests.e2e.send_egress.boot_isolation", str(record)), tmp_path, print, WITHIN_S
    )
    assert code == 0, (tmp_path / "said").read_text().splitlines()[-1]
    assert json.loads(record.read_text()) == {"at boot": 0, "with the agent": 0, "without the routes": 6}
