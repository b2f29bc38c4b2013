"""Tenant traffic is unaffected by a rolling upgrade of all daemons, and by the rollback."""

import json
import sys
from pathlib import Path

import pytest
from bgplb_lab import usermode

from tests.support.lab.versions import other_version
from tests.support.pinned import pinned
from tests.support.releases import PREVIOUS

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(1500)]
WITHIN_S = 1200.0


def test_no_tenant_loses_a_packet_in_an_upgrade_or_downgrade(tmp_path: Path) -> None:
    pinned(usermode.KERNEL)
    record = tmp_path / "results" / "upgrade.json"
    argv = (
        sys.executable,
        "-m",
        "tests.e2e.send_egress.upgrading",
        other_version(tmp_path / "other", PREVIOUS),
        str(record),
    )
    assert usermode.run(argv, record.parent, print, WITHIN_S) == 0
    there, back = json.loads(record.read_text())
    for way in (there, back):
        assert way["probes"] > 1000
        assert (way["missed"], way["lost"], way["reset"], way["hung"]) == (0, 0, 0, 0), way
