"""When `bgplb upgrade` gives the packages' etcd the name etcd.service, and in which order. systemd is a fake."""

import os
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dataplane.host.birth_time import birth_time_ns
from orchestrator.migrations import etcd_unit
from orchestrator.site import systemd
from orchestrator.site.etcd import alias
from orchestrator.site.upgrade import etcd_move, etcd_name, etcd_plan


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Also the SetupEnv. `calls` has each verb of systemctl, and whether the alias existed then."""
    notes, calls = [], []
    unit = {"LoadState": "loaded", "UnitFileState": "disabled", "ActiveState": "inactive"}
    members = {"server": (3, 5, 0), "second": (3, 5, 0)}

    async def systemctl(verb, *words):
        if verb == "show":
            return unit.get(words[1].removeprefix("--property="), "")
        return calls.append((verb, alias.exists()))

    for name in ("HOST", "BUNDLED"):
        paths = {"data_dir": tmp_path / name / "data", "defaults": tmp_path / f"{name}.defaults"}
        service = SimpleNamespace(unit=getattr(etcd_move, name).unit, **paths)
        for module in (etcd_name, etcd_move):
            monkeypatch.setattr(module, name, service)
    for module, fakes in {
        systemd: {"systemctl": systemctl, "UNIT_FOLDER": tmp_path},
        alias: {"LINK": tmp_path / "etcd.service", "DROP_IN": tmp_path / "alias.d/alias.conf"},
        etcd_name: {"DEBIAN": tmp_path},
        etcd_plan: {"_members": AsyncMock(return_value=members), "etcd_service": lambda: etcd_plan.BUNDLED},
        etcd_move: {
            "HOST_DROP_IN": tmp_path / "host.d/bgplb.conf",
            "setup_lock": nullcontext,
            "etcd_service": lambda: etcd_move.BUNDLED,
            "start": lambda _, verb: systemctl(verb),
        },
    }.items():
        for name, fake in fakes.items():
            monkeypatch.setattr(module, name, fake)
    return SimpleNamespace(etc=tmp_path, report=notes.append, notes=notes, calls=calls, unit=unit, members=members)


async def run_step(host, after_move=False):
    (step,) = etcd_plan._alias_steps(host, after_move=after_move)
    await step.run()


async def test_systemd_learns_the_alias_only_while_the_member_is_stopped(host):
    await run_step(host)
    assert host.calls[1:] == [("stop", False), ("daemon-reload", True), ("start", True), ("daemon-reload", True)]
    assert not etcd_move.is_unfinished()


async def test_a_folder_that_cannot_be_written_stops_neither_etcd_nor_the_upgrade(host):
    alias.DROP_IN.parent.touch()
    await run_step(host)
    assert ("start", False) in host.calls and "alias.d" in host.notes[0]


OBSTACLES = {
    "enabled": lambda host: host.unit.update(UnitFileState="enabled"),
    "masked": lambda host: host.unit.update(UnitFileState="masked"),
    "own.conf": lambda host: host.unit.update({"FragmentPath,DropInPaths": "/etc/etcd.service.d/own.conf"}),
    "configures it": lambda _: alias.LINK.touch(),
    "has settings": lambda _: etcd_name.HOST.defaults.write_text("ETCD_NAME=mine"),
    "has data": lambda _: etcd_name.HOST.data_dir.mkdir(parents=True),
    "wait for second": lambda host: host.members.update(second=()),
}


@pytest.mark.parametrize("reason", OBSTACLES)
async def test_a_foreign_etcd_or_a_member_that_is_down_changes_nothing(host, reason):
    OBSTACLES[reason](host)
    await run_step(host)
    assert not host.calls and reason in host.notes[0]


async def test_a_name_that_was_the_sites_until_the_move_is_not_foreign(host):
    OBSTACLES["has settings"](host)
    await run_step(host, after_move=True)
    assert alias.exists()


@pytest.mark.parametrize(("ca_ns", "moved"), [(5, False), (15, True), (25, False)], ids=["copied", "moved", "new"])
def test_a_move_is_recognised_without_its_snapshot(host, monkeypatch, ca_ns, moved):
    (ca := host.etc / "ca.pem").touch()
    os.utime(ca, ns=(ca_ns, ca_ns))
    (host.etc / "etcd.env").write_text(f"ETCD_TRUSTED_CA_FILE={ca}")
    monkeypatch.setattr(etcd_unit, "birth_time_ns", lambda path: 10 if path == host.etc else 20)
    assert etcd_name.was_moved(host.etc) is moved


def test_the_birth_time_outlasts_changes(tmp_path):
    file = tmp_path / "file"
    assert birth_time_ns(file) is None
    file.touch()
    created_ns = file.stat().st_mtime_ns
    os.utime(file, (1, 1))
    if (found_ns := birth_time_ns(file)) is None:
        pytest.skip("the file system keeps no birth times")
    assert abs(found_ns - created_ns) < 10**9
