"""The units of deploy/systemd: accepted by systemd, and in step with what the daemons keep and the commands are."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
import typer.main

from orchestrator.cli.main import app
from orchestrator.process.hardening import EDGE, NODE, ORCHESTRATOR, Privileges
from tests.support.pinned import unavailable

pytestmark = pytest.mark.smoke

FOLDER = Path(__file__).resolve().parents[3] / "deploy" / "systemd"
UNITS = sorted(FOLDER.glob("*.service"))
DAEMONS = {"orchestrator": ORCHESTRATOR, "edge-agent": EDGE, "node-agent": NODE}
MOUNTS = re.compile(
    r"^(Protect(System|Home|Proc|Kernel\w+|ControlGroups|Hostname|Clock)|Private\w+|\w+Paths|ProcSubset)=", re.M
)
"""Directives that give a service a mount namespace of its own (systemd.exec(5))."""


def setting(text: str, name: str) -> list[str]:
    return re.findall(rf"^{name}=(.*)$", text, re.M)


@pytest.mark.slow
@pytest.mark.parametrize("unit", sorted(FOLDER.glob("bgplb-*")), ids=lambda unit: unit.name)
def test_systemd_analyze_accepts_each_unit(unit: Path, tmp_path: Path) -> None:
    if shutil.which("systemd-analyze") is None:
        unavailable("needs systemd-analyze")
    for each in FOLDER.glob("bgplb-*"):  # the programs may not be installed here
        text = re.sub(
            r"^ExecStart(=\S+|Pre=bgplb)",
            lambda found: found[0].split("=")[0] + "=/bin/true",
            each.read_text(),
            flags=re.M,
        )
        (tmp_path / each.name).write_text(text)
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(tmp_path / unit.name)],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


@pytest.mark.parametrize(("role", "privileges"), DAEMONS.items(), ids=DAEMONS)
def test_systemd_unit_grants_exactly_the_daemons_capabilities(role: str, privileges: Privileges) -> None:
    text = (FOLDER / f"bgplb-{role}.service").read_text()
    (listed,) = setting(text, "CapabilityBoundingSet")
    wanted = {f"CAP_{each.name}" for each in privileges.always | privileges.on_demand}
    dropping = {"CAP_SETPCAP"} if wanted else set()
    assert set(listed.split()) == wanted | dropping


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_systemd_unit_restarts_promptly_and_disables_core_dumps(unit: Path) -> None:
    text = unit.read_text()
    wanted = {"Restart": "always", "RestartSec": "1", "LimitCORE": "0", "UMask": "0077", "NoNewPrivileges": "yes"}
    if unit.stem in ("bgplb-join", "bgplb-renew"):  # started on demand
        wanted = {**wanted, "Restart": "on-failure", "CapabilityBoundingSet": "", "ProtectSystem": "strict"}
        del wanted["RestartSec"]
    if unit.stem == "bgplb-backup":  # it may read everything, and write nothing
        wanted |= {"CapabilityBoundingSet": "CAP_DAC_READ_SEARCH", "ProtectSystem": "strict"}
        assert not setting(text, "ReadWritePaths")
    if unit.stem in ("bgplb-isolation", "bgplb-backup", "bgplb-revoke"):  # they run once
        del wanted["Restart"], wanted["RestartSec"]
    if unit.stem == "bgplb-etcd":  # a removed member ends
        wanted |= {"Restart": "on-failure", "RestartSec": "3"}
    if unit.stem == "bgplb-server":  # it ends on a single server
        wanted |= {"Restart": "on-failure", "RestartSec": "5"}
    assert {name: setting(text, name) for name in wanted} == {name: [value] for name, value in wanted.items()}


@pytest.mark.parametrize("role", ["edge-agent", "node-agent", "bird"])
def test_systemd_units_preserve_announcements_across_a_restart(role: str) -> None:
    text = (FOLDER / f"bgplb-{role}.service").read_text()
    assert setting(text, "RuntimeDirectoryPreserve") == ["yes"]
    if role != "bird":
        assert setting(text, "KillMode") == ["process"], "wireguard-go would die with its agent"


def test_node_agent_can_tell_a_restart_from_a_stop() -> None:
    text = (FOLDER / "bgplb-node-agent.service").read_text()
    assert (setting(text, "RestartKillSignal"), setting(text, "KillSignal")) == (["SIGHUP"], [])


@pytest.mark.parametrize("unit", ["edge-agent", "node-agent", "bird"])
def test_data_path_units_have_high_cpu_priority(unit: str) -> None:
    """wireguard-go has what its agent has; the weight says the same where control groups share the processor."""
    text = (FOLDER / f"bgplb-{unit}.service").read_text()
    assert (setting(text, "Nice"), setting(text, "CPUWeight")) == (["-15"], ["2800"])


@pytest.mark.parametrize(
    ("role", "needed"),
    [
        ("node-agent", "bgplb-bird.service etcd.service bgplb-orchestrator.service nftables.service"),
        ("edge-agent", "bgplb-bird.service nftables.service"),
        ("orchestrator", "etcd.service bgplb-etcd.service"),
    ],
)
def test_systemd_units_are_ordered_to_stop_before_their_dependencies(role: str, needed: str) -> None:
    after = " ".join(setting((FOLDER / f"bgplb-{role}.service").read_text(), "After")).split()
    assert {"network.target", *needed.split()} <= set(after)


def test_a_rejected_bird_configuration_does_not_fail_the_units_start() -> None:
    """BIRD then exits at once, which may fail the start job of any other type."""
    assert setting((FOLDER / "bgplb-bird.service").read_text(), "Type") == ["simple"]


def test_node_agent_unit_has_no_private_mount_namespace() -> None:
    assert MOUNTS.findall((FOLDER / "bgplb-node-agent.service").read_text()) == []
    assert MOUNTS.findall((FOLDER / "bgplb-edge-agent.service").read_text()), "the look must see something"


def test_systemd_units_run_only_bgplb_commands_that_exist() -> None:
    root = typer.main.get_command(app)
    for role in DAEMONS:
        (start,) = setting((FOLDER / f"bgplb-{role}.service").read_text(), "ExecStart")
        assert start.split()[1] in root.commands  # type: ignore[attr-defined]
    (start,) = setting((FOLDER / "bgplb-bird.service").read_text(), "ExecStart")
    assert start == "/usr/sbin/bird -f -c /run/bgplb/bird/bird.conf -s /run/bgplb/bird.ctl"


def test_etcd_collects_garbage_early_but_has_no_memory_limit_that_a_large_site_would_reach() -> None:
    text = (FOLDER / "etcd.service.d/bgplb.conf").read_text()
    assert setting(text, "Environment") == ["GOGC=50"]
