"""Files of the process that shares connections: it outlives the agent, and may be of another version."""

from pathlib import Path

import pytest

from dataplane.conntrack.control import STATUS, WANTED, Sharing, Status, read
from orchestrator.daemon import sharing
from orchestrator.daemon.clock import BootClock
from orchestrator.daemon.sharing import SessionSync

DAMAGED = ['{"inter', "[]", "{}", "null", '{"interface": 7, "address": "x"}', "\udcff"]
LATER = '{"told": 5, "of_a_later_version": 2}'
LAN = Sharing("lan0", "10.10.0.11", ("100.64.0.0/18",))


@pytest.mark.parametrize("text", DAMAGED)
async def test_a_damaged_order_is_written_anew(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    started = []

    async def start(_module: str, folder: str, deadline_s: float) -> None:
        started.append(folder)

    monkeypatch.setattr(sharing, "start_module_detached", start)
    (tmp_path / WANTED).write_bytes(text.encode(errors="surrogateescape"))
    assert read(tmp_path) is None
    assert await SessionSync(tmp_path, BootClock(), "2.0").ensure(LAN)
    found = read(tmp_path)
    assert found is not None
    assert found.fixed == ("lan0", "10.10.0.11", 0, "2.0")
    assert started == [str(tmp_path)]


@pytest.mark.parametrize(("text", "found"), [(LATER, Status(told=5)), (DAMAGED[0], None), (DAMAGED[1], None)])
def test_the_word_of_another_version_ends_no_agent(tmp_path: Path, text: str, found: Status | None) -> None:
    (tmp_path / STATUS).write_text(text)
    assert SessionSync(tmp_path, BootClock(), "2.0").status() == found
