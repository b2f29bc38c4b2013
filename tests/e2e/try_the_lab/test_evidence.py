"""A test that fails in a real lab leaves its evidence, and does not disturb the next test."""

import json
from pathlib import Path

import pytest

from tests.support.lab.lifecycle import need_machine
from tests.support.runners.inner_pytest import run_pytest

pytestmark = [pytest.mark.alone, pytest.mark.lab]

TESTS = """\
import pytest
from bgplb_lab import verify
from bgplb_lab.faults import catalog
from bgplb_lab.probes import Prober
from tests.support.lab.fixtures import healthy, no_leftover_measurements, whole_lab

pytestmark = pytest.mark.alone

def test_first(whole_lab, healthy):
    Prober(whole_lab)
    catalog.inject(whole_lab, "agent-kill", "gw-b")
    assert healthy["owner"] == "nobody"

def test_next(whole_lab, healthy):
    assert not catalog.active_faults(whole_lab)
    assert [row for row in verify.run_traffic_tests(whole_lab) if not row.ok] == []
"""


def test_failed_lab_test_keeps_logs_status_and_history_and_leaves_no_prober_running(tmp_path):
    need_machine()
    (tmp_path / "test_inner.py").write_text(TESTS)
    output, summary = run_pytest(tmp_path, "-p", "tests.support.runners.evidence")
    assert "1 failed, 1 passed" in output
    at_failure, at_removal = (Path(summary["evidence"], "test_inner", name) for name in ("test_first.call", "."))
    for folder in (at_failure, at_removal):
        (lab,) = folder.glob("lab-*")
        assert json.loads((lab / "status.json").read_text())["pools"][0]["owner"] == "gw-a"
        assert "ActiveHealthy" in (lab / "history.json").read_text()
        assert "started" in (lab / "gw-b/log/node-agent.log").read_text()
        assert {path.suffix for path in lab.rglob("*") if path.is_file()} == {".json", ".log"}
