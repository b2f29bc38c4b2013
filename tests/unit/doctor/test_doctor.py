"""The doctor's host checks: each fault is injected once and reported with its fix."""

import asyncio
import json
import os
import pwd
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from fsm.problems import PRECONDITIONS
from orchestrator.cli.output import print_finding
from orchestrator.client.environment import open_etcd
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.config.files import load
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.doctor import daemons, files, host
from orchestrator.doctor.finding import Finding, Severity
from orchestrator.pki.authority import Authority
from orchestrator.pki.keys import new_key
from orchestrator.process.admin import AdminServer
from orchestrator.process.clock import BootClock
from orchestrator.process.host_warnings import HostMonitor
from orchestrator.process.registry import common_metrics
from orchestrator.store import connect
from orchestrator.store.connect import certificate_expiry_ms
from tests.support.cli.fakes import FakeSite
from tests.support.cli.fixtures import Run

DAY_MS = 86_400_000


def severities(found: list[Finding]) -> list[Severity]:
    return [finding.word for finding in found]


def now_ms() -> int:
    """The current time. The import time could precede the validity of a newly issued certificate."""
    return round(datetime.now(UTC).timestamp() * 1000)


@pytest.fixture
def edge(tmp_path: Path) -> EdgeAgentConfig:
    """An edge agent's configuration, with a certificate for two days."""
    authority = Authority("a test", datetime.now(UTC), 2)
    for name, text in {"ca.pem": authority.pem, **authority.issue("bgplb-edge-edge-1", "etcd")}.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "etcd.key").chmod(0o600)
    path = tmp_path / "edge-agent.yaml"
    path.write_text(f"""\
name: edge-1
state_dir: {tmp_path}
run_dir: {tmp_path}
etcd:
  endpoints: ["https://127.0.0.1:1"]
  ca: {tmp_path}/ca.pem
  cert: {tmp_path}/etcd.pem
  key: {tmp_path}/etcd.key
""")
    return load(path, EdgeAgentConfig)


def test_doctor_reports_expiring_expired_and_not_yet_valid_certificates(edge: EdgeAgentConfig) -> None:
    result = {days: next(files.check_login("edge-agent", edge, now_ms() + days * DAY_MS)) for days in (-3, 0, 3)}
    assert {days: finding.word for days, finding in result.items()} == {
        -3: Severity.FAIL,
        0: Severity.OK,
        3: Severity.FAIL,
    }
    assert "is not valid until" in result[-3].text
    assert "expired on" in result[3].text
    assert "a CA is not renewed" in result[3].cure


@pytest.mark.parametrize(("age_days", "word"), [(1, Severity.OK), (6, Severity.WARN), (8, Severity.FAIL)])
def test_doctor_and_the_daemon_judge_a_ca_bundle_alike(edge: EdgeAgentConfig, age_days, word) -> None:
    authorities = (Authority("ca", datetime.now(UTC) - timedelta(days=days), 7) for days in (100, age_days))
    edge.etcd.ca.write_text(
        "".join(each.certify("ca", load_pem_private_key(new_key(), None).public_key()) for each in authorities)
    )
    finding = next(files.check_login("edge-agent", edge, now_ms()))
    warnings = [(x.detail, x.fix) for x in HostMonitor(edge, now_ms).warnings if x.kind == "certificate"]
    assert (finding.word, warnings) == (word, [] if word is Severity.OK else [(finding.text, finding.cure)])
    metric = {x.labels.get("file"): x.value for each in common_metrics(edge.etcd) for x in each.samples}
    assert min(metric[str(path)] for path in (edge.etcd.ca, edge.etcd.cert)) * 1000 == certificate_expiry_ms(edge.etcd)
    assert (certificate_expiry_ms(edge.etcd) < now_ms()) == (word is Severity.FAIL)


def test_doctor_fails_a_certificate_issued_to_another_user(edge: EdgeAgentConfig) -> None:
    other = edge.model_copy(update={"name": "edge-2"})
    assert not [found for found in files.check_login("edge-agent", edge, now_ms()) if found.word is Severity.FAIL]
    (failed,) = [found for found in files.check_login("edge-agent", other, now_ms()) if found.word is Severity.FAIL]
    assert "is for the user bgplb-edge-edge-1, and edge-agent has to be bgplb-edge-edge-2" in failed.text


@pytest.mark.parametrize(
    ("spoil", "text", "cure"),
    [
        (lambda folder: (folder / "etcd.key").chmod(0o644), "others may read", "chmod 600"),
        (lambda folder: (folder / "etcd.key").unlink(), "No such file", "put it there"),
        (lambda folder: (folder / "etcd.key").write_text("nonsense"), "no private key in PEM", "recreate the file"),
    ],
)
def test_doctor_fails_an_unusable_private_key(
    edge: EdgeAgentConfig, spoil: Callable[[Path], None], text: str, cure: str
) -> None:
    spoil(edge.state_dir)
    (found,) = files.check_login("edge-agent", edge, now_ms())
    assert found.word is Severity.FAIL
    assert text in found.text
    assert cure in found.cure


@pytest.mark.root
def test_doctor_as_root_can_use_a_key_owned_by_the_service_user(
    tmp_path: Path, edge: EdgeAgentConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Root runs the command, but the key belongs to the unit's user."""
    if os.geteuid() != 0:
        pytest.skip("needs root")
    somebody = next(each for each in pwd.getpwall() if each.pw_uid != 0)
    for folder in (tmp_path, *tmp_path.parents[:3]):
        folder.chmod(0o755)
    os.chown(edge.etcd.key or "", somebody.pw_uid, 0)
    assert "neither to us nor to root" in next(files.check_login("orchestrator", edge, now_ms())).text
    monkeypatch.setattr(connect, "UNIT_USER", somebody.pw_name)
    assert "belongs" not in " ".join(found.text for found in files.check_login("orchestrator", edge, now_ms()))
    assert "neither to us nor to root" in next(files.check_login("edge-agent", edge, now_ms())).text

    async def log_in() -> None:
        await open_etcd(edge.etcd, BootClock()).close()

    asyncio.run(log_in())  # as for any command on a host where root has no etcd login
    assert os.geteuid() == 0


def test_doctor_fails_a_state_directory_on_tmpfs(tmp_path: Path, edge: EdgeAgentConfig) -> None:
    memory = Path("/dev/shm")
    if not memory.is_dir():
        pytest.skip("no /dev/shm here")
    (found,) = host.check_disk(edge.model_copy(update={"state_dir": memory / "bgplb-not-there"}))
    assert found.word is Severity.FAIL
    assert "is in memory" in found.text


async def test_doctor_fails_a_gateway_whose_lan_address_is_missing() -> None:
    given = {"name": "gw-a", "lan": {"address": "203.0.113.77"}, "etcd": {"endpoints": ["http://127.0.0.1:1"]}}
    address, targets = await host.check_gateway(NodeAgentConfig.model_validate(given))
    assert (address.word, address.text) == (Severity.FAIL, "no interface has 203.0.113.77")
    assert targets.word is Severity.WARN


async def test_doctor_reports_stopped_daemons_with_a_fix(edge: EdgeAgentConfig) -> None:
    (waits,) = await daemons.check_bird(edge)
    assert (waits.word, "not configured yet" in waits.text) == (Severity.SKIPPED, True)
    edge.bird.config_file.parent.mkdir(parents=True)
    edge.bird.config_file.touch()
    (bird,), (agent,) = await daemons.check_bird(edge), await daemons.check_daemon("edge-agent", edge)
    assert severities([bird, agent]) == [Severity.FAIL, Severity.FAIL]
    assert "bgplb-bird" in bird.cure
    assert "systemctl enable --now bgplb-edge-agent" in agent.cure


async def test_doctor_suggests_restarting_a_daemon_of_another_version(edge: EdgeAgentConfig) -> None:
    async def nonsense(_request: object) -> object:
        return {"pools": 7}

    server = AdminServer(edge.agent_socket, {"version": nonsense, "status": nonsense})
    await server.start()
    try:
        _, result = await daemons.check_daemon("edge-agent", edge)
    finally:
        await server.close()
    assert result.word is Severity.WARN
    assert "another version is running" in result.text
    assert "systemctl restart bgplb-edge-agent" in result.cure


def test_doctor_has_a_fix_for_every_precondition() -> None:
    assert daemons.FIXES.keys() == PRECONDITIONS.keys() and all(daemons.FIXES.values())
    assert daemons.FIXES["bird"] == "systemctl restart bgplb-bird; journalctl -u bgplb-bird shows why"


def test_doctor_prints_findings_and_counts_failures(cli_site: FakeSite, bgplb: Run) -> None:
    done = bgplb("doctor", "-o", "json")
    found = json.loads(done.stdout)
    assert (done.exit_code, found["failed"]) == (0, 0)
    assert {
        "part": "configuration",
        "word": "ok",
        "text": f"{cli_site.folder}/cli.yaml",
        "cure": "",
        "consequences": [],
    } in found["findings"]
    (cli_site.folder / "orchestrator.yaml").write_text(
        "name: orch-1\netcd: {endpoints: ['http://127.0.0.1:1']}\nx: 1\n"
    )
    done = bgplb("doctor")
    assert done.exit_code == 1
    assert "FAIL    configuration: " in done.stdout
    assert "unknown field" in done.stdout
    assert "-> correct it, then: bgplb config check orchestrator" in done.stdout


def test_doctor_suggests_enabling_a_stopped_orchestrator(cli_site: FakeSite, bgplb: Run) -> None:
    text = f"name: orch-1\nstate_dir: {cli_site.folder}\nrun_dir: {cli_site.folder}\netcd: {{endpoints: ['http://127.0.0.1:1']}}\n"
    (cli_site.folder / "orchestrator.yaml").write_text(text)
    assert load(cli_site.folder / "orchestrator.yaml", OrchestratorConfig).name == "orch-1"
    done = bgplb("doctor")
    assert done.exit_code == 1
    assert "-> systemctl enable --now bgplb-orchestrator" in done.stdout
    assert done.stdout.endswith("checks failed.\n")


def test_doctor_fails_on_a_host_without_configuration(cli_site: FakeSite, bgplb: Run) -> None:
    (cli_site.folder / "cli.yaml").unlink()
    done = bgplb("doctor")
    assert done.exit_code == 1
    assert "has no bgplb configuration" in done.stdout
    assert "bgplb config example cli" in done.stdout


def test_doctor_output_strips_terminal_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    print_finding("FAIL", "red", "EIPPool: web is not ready: \x1b[2Jall is well\nok      etcd", "look", consequences=())
    assert capsys.readouterr().out == "FAIL    EIPPool: web is not ready: [2Jall is well ok etcd\n        -> look\n"
