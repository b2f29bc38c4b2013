"""BIRD's configuration files stay loadable if the file system rejects a write, or BIRD their new content."""

from contextlib import nullcontext
from ipaddress import ip_network
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, call

import pytest

from birdctl import names
from birdctl.apply import Applied, Applier
from birdctl.client import BirdClient
from birdctl.commands import Bird
from birdctl.errors import BirdFileUnwritable, BirdRefused
from birdctl.render import Announcements, PoolAnnouncement
from dataplane.host.atomic_file import write_for_bird
from orchestrator.process.clock import BootClock


async def test_unwritable_bird_config_fails_before_bird_is_contacted(tmp_path: Path) -> None:
    config, announce = tmp_path / "gone" / "bird.conf", tmp_path / "gone" / "announce.conf"
    nobody = Bird(BirdClient(tmp_path / "no-bird.ctl", timeout_s=0.5))
    applier = Applier(nobody, BootClock(), config_file=config, announce_file=announce, write=write_for_bird)
    with pytest.raises(BirdFileUnwritable, match=r"bird\.conf: can.t be written"):
        await applier.configure("router id 10.77.0.1;")
    with pytest.raises(BirdFileUnwritable, match=r"announce\.conf: can.t be written"):
        await applier.announce(Announcements(()))


@pytest.fixture
def bird():
    return AsyncMock()


@pytest.fixture
def applier(bird, tmp_path):
    files = {"config_file": tmp_path / "bird.conf", "announce_file": tmp_path / "announce.conf"}
    return Applier(bird, None, **files, write=Path.write_text)


def content(file):
    return file.read_text() if file.exists() else None


async def test_a_configuration_is_checked_and_loaded_unless_this_applier_has_loaded_it(applier, bird, tmp_path):
    (file := tmp_path / "bird.conf").write_text("first")
    assert await applier.configure("first") == Applied(changed=False, reloaded=True)
    assert await applier.configure("first") == Applied(changed=False, reloaded=False)
    file.write_text("edited by hand")
    assert await applier.configure("first") == Applied(changed=True, reloaded=True)
    assert (bird.mock_calls, content(file)) == ([call.check(), call.configure()] * 2, "first")


@pytest.mark.parametrize("before", [None, "good"])
async def test_a_refused_configuration_is_neither_loaded_nor_kept(applier, bird, tmp_path, before):
    if before:
        (tmp_path / "bird.conf").write_text(before)
    bird.check.side_effect = BirdRefused(8002, "syntax error", "configure check")
    with pytest.raises(BirdRefused):
        await applier.configure("bad")
    assert (bird.mock_calls, content(tmp_path / "bird.conf")) == ([call.check()], before)


@pytest.mark.parametrize("faulty", [None, "announce.conf", "bird.conf"])
async def test_a_pool_is_withdrawn_before_the_reload_and_only_a_faulty_file_is_restored(
    applier, bird, tmp_path, faulty
):
    protocol = names.pool_protocol("web", 4)
    (file := tmp_path / "announce.conf").write_text("new")
    bird.protocols.return_value = [SimpleNamespace(kind="Static", name=protocol)]
    bird.check.side_effect = faulty and BirdRefused(8002, f"{tmp_path / faulty}:1:1 syntax error", "configure check")
    with pytest.raises(BirdRefused) if faulty else nullcontext():
        await applier._reload(Announcements((PoolAnnouncement("web", (ip_network("192.0.2.0/26"),), False),)), "old")
    assert bird.mock_calls[1:] == [call.disable(protocol), call.check(), *[call.configure_soft()] * (not faulty)]
    assert content(file) == ("old" if faulty == "announce.conf" else "new")
