"""The notifier's files, as 0.4.0 wrote them, open whole."""

import subprocess
from pathlib import Path

import pytest

from orchestrator.notify import receivers
from orchestrator.notify.state import Recipient, State
from orchestrator.process import state_file
from tests.migrations.stored import assert_whole
from tests.support.releases import install

WRITE_FILES = """
import sys
from pathlib import Path
from orchestrator.daemon import state_file
from orchestrator.notify import changes, events, receivers, state

mail = receivers.Receiver(name="mail", url="mailto://mail.example.net?to=a@example.net,b@example.net")
monitor = receivers.Receiver(name="monitor", url="https://monitor.example.net/ping", heartbeat_s=60)
Path(sys.argv[1], receivers.FILE).write_text(receivers.as_text([mail, monitor]))
moves = (events.Move("gw-a", "gw-b", "bfd down", ("web",)),)
event = events.Event("e1", "change", "2026-01-01T00:00:00Z", "orch-1", "OUTAGE", "OK", "text", ("why",), moves, ("db",))
reported = changes.Snapshot("OUTAGE", {"web": "gw-b"}, ("db",), ("gw-a",))
queued = state.State(3, "orch-1", reported, (5,), (state.QueuedEvent(event, 5, ("mail",)),))
state_file.save(Path(sys.argv[1], state.FILE), queued.after_attempt("mail", "e1", "timed out", 6))
"""


def output(*command):
    return subprocess.check_output(command, text=True).splitlines()


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return Path(install("0.4.0", tmp_path_factory.mktemp("release"))).with_name("python")


def test_receivers_and_an_undelivered_message_survive_an_upgrade(released, tmp_path):
    output(released, "-I", "-c", WRITE_FILES, tmp_path)
    config, file = tmp_path / "notifications.yaml", tmp_path / "notifications.json"
    assert receivers.as_text(receivers.parse(config.read_bytes(), config)) == config.read_text()
    assert_whole(state := state_file.load(file, State, None), file.read_text())

    state = state.after_delivery(Recipient("mail", 0, 2), ["e1"], "", 7)
    assert [event.id for event in state.pending_for(Recipient("mail", 1, 2))] == ["e1"]
