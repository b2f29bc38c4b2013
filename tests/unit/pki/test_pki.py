"""`bgplb pki`: openssl accepts the certificates, existing ones are kept, and they are renewed in time."""

import json
import subprocess
import time
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path

import pytest
from cryptography import x509
from typer.testing import CliRunner

from orchestrator.cli.main import app
from orchestrator.client.errors import ExitCode
from orchestrator.config.sections import Etcd
from orchestrator.pki.folder import Folder
from orchestrator.process.registry import common_metrics

MEMBER, AGENTS = ("--member", "etcd-1=10.99.0.11"), ("--edge", "edge-1", "--node", "gw-a")
ALL_PRINCIPALS = (*MEMBER, *AGENTS, "--orchestrator", "orch-1", "--operator", "alice")
USERS = ["bgplb-edge-edge-1", "bgplb-node-gw-a", "bgplb-operator-alice", "bgplb-orchestrator-orch-1"]
FILES = [*USERS, "ca", "etcd-1", "root"]


def pki(*words: str, folder: Path) -> tuple[int, str]:
    done = CliRunner().invoke(app, ["pki", *words, "--folder", str(folder)])
    return done.exit_code, done.output


def openssl(*words: str) -> str:
    return subprocess.run(["openssl", *words], capture_output=True, text=True, check=True).stdout


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    made = tmp_path / "pki"
    assert pki("init", folder=made)[0] == 0
    assert pki("issue", *ALL_PRINCIPALS, folder=made)[0] == 0
    return made


def test_pki_issues_certificates_that_openssl_verifies(folder: Path) -> None:
    assert sorted(path.stem for path in folder.glob("*.pem")) == FILES
    assert {path.stat().st_mode & 0o777 for path in folder.glob("*.key")} == {0o600}
    assert folder.stat().st_mode & 0o777 == 0o700
    for name in FILES:
        believed = openssl("verify", "-x509_strict", "-CAfile", f"{folder}/ca.pem", f"{folder}/{name}.pem")
        assert believed == f"{folder}/{name}.pem: OK\n"
    text = openssl("x509", "-noout", "-text", "-in", f"{folder}/etcd-1.pem")
    assert "IP Address:10.99.0.11" in text


def test_renew_members_gives_only_members_the_shared_common_name(folder: Path) -> None:
    authority = Folder(folder).authority(datetime.now(UTC), 825)
    for name, text in authority.issue("etcd-1", "etcd-1", [x509.IPAddress(ip_address("10.99.0.11"))]).items():
        (folder / name).write_text(text)
    assert "etcd-1" not in pki("renew", folder=folder)[1]
    assert "etcd-1" in pki("renew", "--members", folder=folder)[1]
    assert "etcd-1" not in pki("renew", "--members", folder=folder)[1]
    subjects = {name: openssl("x509", "-noout", "-subject", "-in", f"{folder}/{name}.pem") for name in FILES}
    assert [name for name, subject in subjects.items() if "bgplb-etcd-member" in subject] == ["etcd-1"]


def test_pki_keeps_existing_keys_and_certificates(folder: Path) -> None:
    before = {path.name: path.read_bytes() for path in folder.iterdir()}
    code, said = pki("init", folder=folder)
    assert code == ExitCode.REFUSED
    assert "invalidate" in said
    assert pki("issue", *ALL_PRINCIPALS, "--node", "gw-b", folder=folder) == (
        0,
        f"{folder}/bgplb-node-gw-b.pem and .key\n",
    )
    assert {name: (folder / name).read_bytes() for name in before} == before


def test_pki_reports_and_renews_expiring_certificates(folder: Path) -> None:
    assert pki("status", folder=folder)[0] == 0
    assert pki("renew", folder=folder) == (0, "no certificate expires within 90 days\n")
    assert pki("renew", "--within", "900", "--days", "20", folder=folder)[0] == 0
    code, said = pki("status", "-o", "json", folder=folder)
    assert code == ExitCode.CHECK_FAILED
    days = {each["name"]: each["days"] for each in json.loads(said)["certificates"]}
    assert days.pop("ca") > 3600, "the authority stays: everybody knows it"
    assert set(days.values()) == {19}
    assert pki("renew", folder=folder)[0] == 0
    assert pki("status", folder=folder)[0] == 0


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        (["issue", "--member", "etcd-1"], ExitCode.BAD_INPUT, "must be NAME=ADDRESS, such as etcd-1=10.99.0.11"),
        (["issue", "--edge", "../edge"], ExitCode.BAD_INPUT, "not a name"),
        (["issue", "--member", "../x=10.0.0.1"], ExitCode.BAD_INPUT, "not a name"),
    ],
)
def test_pki_rejects_invalid_arguments(folder: Path, words: list[str], code: int, text: str) -> None:
    found, said = pki(*words, folder=folder)
    assert (found, text in said) == (code, True), said


def test_pki_renew_extends_a_ca_that_has_ended(tmp_path: Path) -> None:
    Folder(tmp_path).create_ca(datetime(2010, 1, 1, tzinfo=UTC), 3650)
    assert pki("issue", *MEMBER, folder=tmp_path)[0] == 0
    assert "ca.pem: extended" in pki("renew", folder=tmp_path)[1]
    assert openssl("verify", "-x509_strict", "-CAfile", f"{tmp_path}/ca.pem", f"{tmp_path}/root.pem").endswith("OK\n")


def test_pki_without_a_ca_suggests_pki_init(tmp_path: Path) -> None:
    for word in ("issue", "renew"):
        code, said = pki(word, folder=tmp_path)
        assert code == ExitCode.NOT_FOUND
        assert "'bgplb pki init' creates one" in said


def test_certificate_expiry_is_exported_as_a_metric(folder: Path) -> None:
    section = Etcd(
        endpoints=("https://10.99.0.11:2379",),
        ca=folder / "ca.pem",
        cert=folder / "bgplb-edge-edge-1.pem",
        key=folder / "bgplb-edge-edge-1.key",
    )
    samples = [sample for metric in common_metrics(section) for sample in metric.samples]
    left_days = {Path(s.labels["file"]).name: (s.value - time.time()) / 86400 for s in samples if "file" in s.labels}
    assert {name: round(days) for name, days in left_days.items()} == {"ca.pem": 3650, "bgplb-edge-edge-1.pem": 825}
    section.cert.write_text("nonsense")  # type: ignore[union-attr]
    assert len([s for m in common_metrics(section) for s in m.samples]) == len(samples) - 1


def test_pki_status_reports_a_file_that_is_not_a_certificate(folder: Path) -> None:
    (folder / "old.pem").write_text("nonsense")
    code, said = pki("status", folder=folder)
    assert (code, "old.pem is not a PEM certificate" in said) == (ExitCode.BAD_INPUT, True), said
