"""The doctor's checks across all hosts, and its support archive."""

import json
import tarfile
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from fsm.records import AgentRecord, EdgeReport, PathFault
from orchestrator.doctor.members import check_all_hosts
from orchestrator.store.schema.records import decode
from tests.support.cli.fakes import KEYS, NOON_MS, FakeSite
from tests.support.cli.fixtures import Run
from tests.support.cli.stored_site import days, register


def findings_by_part(bgplb: Run) -> dict[str, tuple[str, str]]:
    """The severity and text of the last finding for each part."""
    return {
        one["part"]: (one["word"], one["text"])
        for one in json.loads(bgplb("doctor", "--all", "-o", "json").stdout)["findings"]
    }


def test_doctor_all_shows_each_daemons_version_and_certificate_expiry(cli_site: FakeSite, bgplb: Run) -> None:
    for name, left in {"gw-a": 400, "gw-b": 6}.items():
        register(cli_site, "node", name, certificate_ends_ms=days(left))
    register(cli_site, "edge", "edge-1", certificate_ends_ms=days(-2))
    found = findings_by_part(bgplb)
    ends = {left: f"{datetime.fromtimestamp(days(left) / 1000, UTC):%Y-%m-%d}" for left in (400, 6, -2)}
    assert found["node gw-a"] == ("ok", f"version 0.8.0, certificate valid until {ends[400]}")
    assert found["node gw-b"] == ("ok", f"version 0.8.0, certificate valid until {ends[6]}"), "it warns by itself"
    assert found["edge edge-1"][0] == "FAIL"
    assert f"expired on {ends[-2]}" in found["edge edge-1"][1]


def test_doctor_all_shows_an_edges_forwarding_fault_once_with_its_fix(cli_site: FakeSite, bgplb: Run) -> None:
    key, fault = KEYS.host_report("edge", "edge-1"), PathFault("dropped", "chain x drops", certain=False, fix="ufw y")
    cli_site.put(key, replace(decode(cli_site.server.items[key].value, EdgeReport, key), faults=(fault,)))
    findings = json.loads(bgplb("doctor", "--all", "-o", "json").stdout)["findings"]
    found = [(one["part"], one["word"], one["cure"]) for one in findings if fault.detail in one["text"]]
    assert found == [("edge edge-1", "FAIL", "ufw y")]


def test_doctor_all_warns_of_mixed_versions(cli_site: FakeSite, bgplb: Run) -> None:
    assert "versions" not in findings_by_part(bgplb)
    register(cli_site, "node", "gw-b", version="0.7.0")
    assert findings_by_part(bgplb)["versions"] == ("warn", "gw-b: 0.7.0, most have 0.8.0")


@pytest.mark.parametrize(
    ("digests", "word", "text"),
    [
        (("aa", "aa", "aa"), "ok", "identical on 3 of 3 orchestrators"),
        (("aa", "aa", "bb"), "FAIL", "orch-3 has different manifests from orch-1: they take effect if it is elected"),
        (("aa", "bb", "bb"), "FAIL", "orch-2, orch-3 has different manifests from orch-1"),
        (("aa", "", "aa"), "FAIL", "orch-2 can't use its folder: as leader it would change nothing"),
    ],
)
def test_doctor_all_compares_the_orchestrators_manifests(
    cli_site: FakeSite, bgplb: Run, digests: tuple[str, ...], word: str, text: str
) -> None:
    for number, digest in enumerate(digests, 1):
        name = f"orch-{number}"
        cli_site.put(
            KEYS.agent("orchestrator", name), AgentRecord(name, "orchestrator", "i", "0.8.0", manifests=digest)
        )
        cli_site.put(KEYS.heartbeat("orchestrator", name), b"{}")
        cli_site.store.heartbeat_keys = [*cli_site.store.heartbeat_keys, KEYS.heartbeat("orchestrator", name)]
    assert findings_by_part(bgplb)["manifests"][0] == word
    assert text in findings_by_part(bgplb)["manifests"][1]


def test_doctor_all_is_skipped_without_etcd(cli_site: FakeSite, bgplb: Run) -> None:
    cli_site.store.reachable = False
    assert findings_by_part(bgplb)["all"][0] == "skipped"


def test_support_bundle_has_diagnostics_and_no_secret(cli_site: FakeSite, bgplb: Run) -> None:
    path, secret = cli_site.folder / "case.tar.gz", cli_site.folder / "password"
    secret.write_text("marker-of-a-password")
    secret.chmod(0o600)
    login = f"username: alice, password_file: {secret}"
    (cli_site.folder / "cli.yaml").write_text(f"etcd: {{endpoints: ['http://127.0.0.1:1'], {login}}}\n")
    done = bgplb("doctor", "--bundle", str(path))
    assert done.exit_code == 0
    assert path.stat().st_mode & 0o777 == 0o600
    with tarfile.open(path) as tar:
        files = {member.name: tar.extractfile(member).read().decode() for member in tar}  # type: ignore[union-attr]
    assert json.loads(files["case/status.json"])["pools"][0]["owner"] == "gw-a"
    assert json.loads(files["case/history.json"])["machines"][0]["history"]
    assert json.loads(files["case/configuration/cli.json"])["etcd"]["endpoints"] == ["http://127.0.0.1:1"]
    assert json.loads(files["case/findings.json"])["failed"] == 0
    assert json.loads(files["case/status.json"])["pools"][0]["prefixes"][0].startswith("public-ipv4-")
    assert "lo" in files["case/kernel/links.json"]
    assert not [name for name, text in files.items() if "marker-of-a-password" in text]


def test_support_bundle_in_a_missing_folder_exits_3(cli_site: FakeSite, bgplb: Run) -> None:
    done = bgplb("doctor", "--bundle", str(cli_site.folder / "nowhere" / "case.tar.gz"))
    assert done.exit_code == 3
    assert "there is no folder" in done.stderr


def test_doctor_all_accepts_an_older_daemons_status_without_agents() -> None:
    """While etcd is down, the status comes from that daemon, which has no list of agents."""
    result: dict[str, object] = {
        "verdict": {"word": "OK", "text": "1 of 1 pools served.", "reasons": []},
        "leader": None,
        "edges": [],
    }
    assert [finding.part for finding in check_all_hosts(result, NOON_MS)] == ["pools"]
