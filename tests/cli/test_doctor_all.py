"""What the doctor finds on all machines at once, and the archive that it packs for others."""

import json
import tarfile
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from fsm.records import AgentRecord, EdgeReport, PathFault
from orchestrator.doctor.members import check_others
from orchestrator.store.records import decode
from tests.cli.conftest import Run
from tests.cli.stand_ins import KEYS, NOON_MS, Stage

Change = Callable[[AgentRecord], AgentRecord]


def say(stage: Stage, role: str, name: str, **changes: object) -> None:
    """An agent registers anew, with something else to say."""
    key = KEYS.agent(role, name)
    record = decode(stage.server.items[key].value, AgentRecord, key)
    stage.put(key, replace(record, **changes))  # type: ignore[arg-type]


def told(bgplb: Run) -> dict[str, tuple[str, str]]:
    """The last finding on each part: its word and its text."""
    return {
        one["part"]: (one["word"], one["text"])
        for one in json.loads(bgplb("doctor", "--all", "-o", "json").stdout)["findings"]
    }


def days(count: int) -> int:
    return NOON_MS + int(timedelta(days=count).total_seconds()) * 1000


def test_each_daemon_is_told_with_its_version_and_certificate(on_stage: Stage, bgplb: Run) -> None:
    for name, left in {"gw-a": 400, "gw-b": 6}.items():
        say(on_stage, "node", name, certificate_ends_ms=days(left))
    say(on_stage, "edge", "edge-1", certificate_ends_ms=days(-2))
    found = told(bgplb)
    ends = {left: f"{datetime.fromtimestamp(days(left) / 1000, UTC):%Y-%m-%d}" for left in (400, 6, -2)}
    assert found["node gw-a"] == ("ok", f"version 0.1.0, certificate valid until {ends[400]}")
    assert found["node gw-b"] == ("warn", f"its certificate expires in 6 days, on {ends[6]}")
    assert found["edge edge-1"][0] == "FAIL"
    assert f"expired on {ends[-2]}" in found["edge edge-1"][1]


def test_a_path_fault_of_another_host_is_shown_once_with_its_fix(on_stage: Stage, bgplb: Run) -> None:
    key, fault = KEYS.observed_base("edge", "edge-1"), PathFault("dropped", "chain x drops", certain=False, fix="ufw y")
    on_stage.put(key, replace(decode(on_stage.server.items[key].value, EdgeReport, key), faults=(fault,)))
    findings = json.loads(bgplb("doctor", "--all", "-o", "json").stdout)["findings"]
    found = [(one["part"], one["word"], one["cure"]) for one in findings if fault.detail in one["text"]]
    assert found == [("edge edge-1", "FAIL", "ufw y")]


def test_an_upgrade_that_is_not_finished(on_stage: Stage, bgplb: Run) -> None:
    assert "versions" not in told(bgplb)
    say(on_stage, "node", "gw-b", version="0.0.9")
    assert told(bgplb)["versions"] == ("warn", "gw-b: 0.0.9, most have 0.1.0")


@pytest.mark.parametrize(
    ("digests", "word", "text"),
    [
        (("aa", "aa", "aa"), "ok", "identical on 3 of 3 orchestrators"),
        (("aa", "aa", "bb"), "FAIL", "orch-3 has different manifests from orch-1: they take effect if it is elected"),
        (("aa", "bb", "bb"), "FAIL", "orch-2, orch-3 has different manifests from orch-1"),
        (("aa", "", "aa"), "FAIL", "orch-2 can't use its folder: as leader it would change nothing"),
    ],
)
def test_orchestrators_with_different_manifests(
    on_stage: Stage, bgplb: Run, digests: tuple[str, ...], word: str, text: str
) -> None:
    for number, digest in enumerate(digests, 1):
        name = f"orch-{number}"
        on_stage.put(
            KEYS.agent("orchestrator", name), AgentRecord(name, "orchestrator", "i", "0.1.0", manifests=digest)
        )
        on_stage.put(KEYS.heartbeat("orchestrator", name), b"{}")
        on_stage.store.beating = [*on_stage.store.beating, KEYS.heartbeat("orchestrator", name)]
    assert told(bgplb)["manifests"][0] == word
    assert text in told(bgplb)["manifests"][1]


def test_without_etcd_it_says_where_to_go(on_stage: Stage, bgplb: Run) -> None:
    on_stage.store.reachable = False
    assert told(bgplb)["all"][0] == "skipped"


def test_a_bundle_has_what_helps_and_no_secret(on_stage: Stage, bgplb: Run) -> None:
    path, secret = on_stage.folder / "case.tar.gz", on_stage.folder / "password"
    secret.write_text("marker-of-a-password")
    secret.chmod(0o600)
    login = f"username: alice, password_file: {secret}"
    (on_stage.folder / "cli.yaml").write_text(f"etcd: {{endpoints: ['http://127.0.0.1:1'], {login}}}\n")
    done = bgplb("doctor", "--bundle", str(path))
    assert done.exit_code == 0
    assert path.stat().st_mode & 0o777 == 0o600
    with tarfile.open(path) as tar:
        files = {member.name: tar.extractfile(member).read().decode() for member in tar}  # type: ignore[union-attr]
    assert json.loads(files["case/status.json"])["pools"][0]["owner"] == "gw-a"
    assert json.loads(files["case/history.json"])["machines"][0]["history"]
    assert json.loads(files["case/configuration/cli.json"])["etcd"]["endpoints"] == ["http://127.0.0.1:1"]
    assert json.loads(files["case/findings.json"])["failed"] == 0
    assert "lo" in files["case/kernel/links.json"]
    assert not [name for name, text in files.items() if "marker-of-a-password" in text]


def test_a_bundle_in_no_folder(on_stage: Stage, bgplb: Run) -> None:
    done = bgplb("doctor", "--bundle", str(on_stage.folder / "nowhere" / "case.tar.gz"))
    assert done.exit_code == 3
    assert "there is no folder" in done.stderr


def test_a_daemon_from_before_an_upgrade_says_less() -> None:
    """While etcd is away it is the one that is asked, and has no list of agents."""
    told: dict[str, object] = {
        "verdict": {"word": "OK", "text": "1 of 1 pools served.", "reasons": []},
        "leader": None,
        "edges": [],
        "gateways": [],
        "pools": [],
    }
    assert [finding.part for finding in check_others(told, NOON_MS)] == ["pools"]
