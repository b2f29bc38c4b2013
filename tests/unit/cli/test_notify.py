"""`bgplb notify` and `bgplb page` without a running orchestrator: the files, and bad input."""

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from orchestrator.client.errors import ExitCode
from orchestrator.config.problems import ConfigError
from orchestrator.notify.receivers import parse
from tests.support.notify.receivers import HttpReceiver

URL = "https://hunter2.example.net/hunter2"


@pytest.fixture
def bgplb(tmp_path, monkeypatch):
    monkeypatch.delenv("BGPLB_CONFIG", raising=False)
    settings = {"name": "vps", "etcd": {"endpoints": ["http://127.0.0.1:1"]}, "run_dir": str(tmp_path)}
    (tmp_path / "orchestrator.yaml").write_text(json.dumps(settings))

    def run(*words, code=0):
        done = CliRunner().invoke(app, words, obj=Environment(etc=tmp_path), catch_exceptions=False)
        assert done.exit_code == code and "hunter2" not in done.output, done.output
        return done.output

    return run


def test_notify_adds_lists_tests_and_removes_receivers(bgplb, tmp_path):
    with HttpReceiver() as web:
        url = f"ntfy://127.0.0.1:{web.port}/hunter2?mode=private"
        assert "added receiver ntfy: ntfy" in bgplb("notify", "add", url)
        assert "ntfy: delivered" in bgplb("notify", "test")
        printed = bgplb("notify", "test", "-o", "json")
        result = json.loads(printed[printed.index("{") : printed.rindex("}") + 1])  # without the warning
        assert result == {"schema": 1, "changed": False, "receivers": ["ntfy"], "messages": ["ntfy: delivered"]}
        assert web.requests[0].json["title"] == "bgplb test: This receiver works."
    bgplb("notify", "add", "--heartbeat", URL)
    assert "already has this URL" in bgplb("notify", "add", "--heartbeat", URL)
    bgplb("notify", "add", "--heartbeat", "--interval", "300", URL, code=ExitCode.REFUSED)
    bgplb("notify", "add", "--heartbeat", "--name", "ntfy", f"{URL}/2", code=ExitCode.REFUSED)
    bgplb("notify", "add", "--heartbeat", f"{URL}/2")
    rows = [line.split()[:2] for line in bgplb("notify", "list").splitlines()[1:4]]
    assert rows == [["ntfy", "ntfy://***"], ["heartbeat", "https://***"], ["heartbeat-2", "https://***"]]
    assert "there are: ntfy, heartbeat" in bgplb("notify", "remove", f"{URL}/3", code=ExitCode.NOT_FOUND)
    for name in ("ntfy", URL, "heartbeat-2"):
        bgplb("notify", "remove", name)
    assert not (tmp_path / "notifications.yaml").exists()


@pytest.mark.parametrize(
    "words",
    [
        ("notify", "add", "hunter2"),
        ("notify", "add", f"{URL}\nhunter2"),
        ("notify", "add", "nosuch://hunter2"),
        ("notify", "add", "--heartbeat", "ntfy://hunter2"),
        ("notify", "add", "--heartbeat", "http://hunter2:port/"),
        ("notify", "add", "--name", URL, URL),
        ("notify", "mute", "30"),
        ("notify", "mute", "8d"),
        ("page", "on", "--listen", "everywhere"),
        ("page", "on", "--name", "no name"),
    ],
)
def test_notify_with_bad_input_changes_no_file(bgplb, tmp_path, words):
    assert len(bgplb(*words, code=ExitCode.BAD_INPUT).splitlines()) == 1
    assert [each.name for each in tmp_path.iterdir()] == ["orchestrator.yaml"]


def test_notify_without_a_local_orchestrator_points_to_the_chart_value(bgplb, tmp_path):
    (tmp_path / "orchestrator.yaml").unlink()
    assert "notificationsSecret" in bgplb("notify", "add", URL, code=ExitCode.NOT_FOUND)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (URL, "a mapping with only receivers"),
        (f"receivers: [{URL}]", "receivers[0]: value hidden: must be a mapping with only name, url, heartbeat_s"),
        (f"receivers: [{{name: a, url: '{URL}', '{URL}': 1}}]", "a mapping with only name"),
        (f"receivers: [{{name: '{URL}', url: '{URL}'}}]", "receivers[0].name"),
        ("receivers: [{name: a, url: hunter2}]", "receivers[0].url"),
        (f"receivers: [{{name: a, url: '{URL}', heartbeat_s: 1}}]", "10 to 86400 seconds"),
        (f"receivers: [{{name: a, url: '{URL}'}}, {{name: a, url: '{URL}'}}]", "unique"),
        ("receivers:\n- url: *hunter2", "file:2: not valid YAML"),
        ("receivers:\n\t- url: hunter2", "indented with a tab"),
        ("receivers:\n- name: a\n\xa0 url: hunter2", "no-break space"),
        ("receivers:\n- name: a\n  url:\xa0hunter2\n", "no-break space"),
        ("receivers:\n- heartbeat_s: 060", "leading zero"),
        ("hunter2: 1\nhunter2: 2", "file:2: a key is given twice"),
        (f"receivers: [{{url: '{URL}'}}]", "receivers[0].name: missing"),
        (f"receivers: [{{name: a, url: '{URL}', heartbeat_s: '60'}}]", "without quotes"),
    ],
)
def test_receivers_file_error_names_the_field_and_hides_the_value(text, expected):
    with pytest.raises(ConfigError) as raised:
        parse(text.encode(), Path("file"))
    assert expected in str(raised.value) and "hunter2" not in str(raised.value)


def test_receivers_file_with_its_only_receiver_commented_out_is_empty():
    assert parse(b"receivers:\n# - name: a\n", Path("file")) == ()


def test_notify_list_shows_the_error_of_an_edited_url(bgplb, tmp_path):
    entries = [{"name": "typo", "url": "nfty://hunter2"}, {"name": "good", "url": URL}]
    (tmp_path / "notifications.yaml").write_text(json.dumps({"receivers": entries}))
    typo, good = json.loads(bgplb("notify", "list", "-o", "json"))["receivers"]
    assert "not a valid URL" in typo["error"] and good["error"] is None


def test_mute_fails_without_a_running_orchestrator(bgplb):
    assert "nothing was changed" in bgplb("notify", "mute", "30m", code=ExitCode.UNREACHABLE)
