"""Which modules each daemon loads. They are most of its idle memory."""

import json
import subprocess
import sys

import pytest
import yaml

LOADED = """
import asyncio, json, sys
from orchestrator.cli.environment import Environment
from orchestrator.cli.main import app
from orchestrator.process import hardening

hardening.harden = lambda privileges: None
asyncio.Runner.run = lambda runner, main: print(json.dumps(sorted(sys.modules))) or 0
app(sys.argv[1:], obj=Environment(is_root=lambda: True))
"""
"""Runs a daemon's command up to the start of its event loop."""

UNUSED = {
    *("aiohttp", "apprise", "attr", "bgplb_lab", "kubernetes", "pygments", "pyroute2", "requests", "rich", "sqlite3"),
    *("unittest", "orchestrator.doctor", "orchestrator.kube"),
    *("dns", "orchestrator.pki", "orchestrator.site", "orchestrator.verify"),
}
LEADER = {"orchestrator.leader.loop", "orchestrator.manifests", "orchestrator.notify", "transitions"}
AGENT = {"orchestrator.agent", "dataplane.netlink.link_requests", "dataplane.netlink.route_writer"}
NEEDED = {
    "orchestrator": LEADER,
    "edge-agent": AGENT | {"orchestrator.edge.failover"},
    "node-agent": AGENT | {"orchestrator.gateway.controller", "transitions"},
}
"""These must be loaded at the start: later, a package upgrade may have replaced their files."""


def output(program, *arguments):
    done = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("role", NEEDED)
def test_daemon_loads_its_own_modules_at_the_start_and_no_others(role, tmp_path):
    settings = {"name": "host", "etcd": {"endpoints": ["http://127.0.0.1:2379"]}}
    if role == "node-agent":
        settings["lan"] = {"address": "10.10.0.11"}
    (config := tmp_path / "config.yaml").write_text(yaml.safe_dump(settings))
    modules = set(json.loads(output(LOADED, role, "--config", config)))
    assert modules & UNUSED.union(*NEEDED.values()) == NEEDED[role]


def test_console_log_has_tracebacks_without_rich_which_can_still_be_imported():
    program = """
import sys
from orchestrator.cli.imports import import_structlog_without_rich
import_structlog_without_rich()
from orchestrator.process import log
log.configure("info", "console", role="edge", name="host", stream=sys.stdout)
try:
    1 / 0
except ZeroDivisionError:
    log.log_internal_error()
assert "rich" not in sys.modules
import rich
"""
    assert "Traceback (most recent call last)" in output(program)
