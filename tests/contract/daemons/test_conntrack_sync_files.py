"""The files of the conntrack sync process, which outlives the agent and may be of another version."""

from pathlib import Path

import pytest

from dataplane.sync.control import CONFIG_FILE, STATUS_FILE, SyncConfig, SyncStatus, read
from orchestrator.process import sharing
from orchestrator.process.clock import BootClock
from orchestrator.process.sharing import SyncSupervisor

DAMAGED = ['{"inter', "[]", "{}", "null", '{"interface": 7, "address": "x"}', "\udcff"]
LATER = '{"told": 5, "of_a_later_version": 2}'
LAN = SyncConfig("lan0", "10.10.0.11", ("100.64.0.0/18",))


@pytest.mark.parametrize("text", DAMAGED)
async def test_corrupt_conntrack_sync_config_is_rewritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    started = []

    async def start(_module: str, folder: str, deadline_s: float) -> None:
        started.append(folder)

    monkeypatch.setattr(sharing, "start_module_detached", start)
    (tmp_path / CONFIG_FILE).write_bytes(text.encode(errors="surrogateescape"))
    assert read(tmp_path) is None
    assert await SyncSupervisor(tmp_path, BootClock(), "2.0").ensure(LAN)
    found = read(tmp_path)
    assert found is not None
    assert found.restart_settings == ("lan0", "10.10.0.11", 0, "2.0")
    assert started == [str(tmp_path)]


@pytest.mark.parametrize(("text", "found"), [(LATER, SyncStatus(told=5)), (DAMAGED[0], None), (DAMAGED[1], None)])
def test_conntrack_sync_status_of_another_version_is_tolerated(
    tmp_path: Path, text: str, found: SyncStatus | None
) -> None:
    (tmp_path / STATUS_FILE).write_text(text)
    assert SyncSupervisor(tmp_path, BootClock(), "2.0").status() == found
