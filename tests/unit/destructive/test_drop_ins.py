"""Only bgplb's own drop-ins and links are replaced or removed, and their service learns of it afterwards."""

import os

import pytest

from dataplane.errors import DataplaneError
from orchestrator.process import network_managers as managers
from orchestrator.site import systemd
from orchestrator.site.etcd import alias
from tests.unit.destructive.host import write


@pytest.fixture
def drop_ins(host):
    async def systemctl(*words):
        host.record(" ".join(words))
        raise DataplaneError("it is stopped")

    paths = [host.root / "etc" / name / "bgplb.conf" for name in ("manager", "networkd")]
    host.patch(managers, "NETWORKD", paths[1])
    host.patch(managers, "_TEXTS", dict.fromkeys(paths, "settings"))
    host.patch(managers, "_systemctl", systemctl)
    umask = os.umask(0o077)
    yield paths
    os.umask(umask)


@pytest.mark.parametrize("has_others", [False, True])
async def test_a_network_managers_drop_in_is_readable_kept_current_and_removed_alone(host, drop_ins, has_others):
    for path in drop_ins:
        assert managers._write(path) and not managers._write(path)
        assert [each.stat().st_mode & 0o777 for each in (path.parent, path)] == [0o755, 0o644]
        path.write_text(f"{managers._HEADER}outdated")
        assert managers._write(path)
    if has_others:
        write(drop_ins[1].with_name("other.conf"))
    await managers.remove_drop_ins()
    deleted = [f"delete /etc/{name}/bgplb.conf" for name in ("manager", "networkd")]
    assert host.only("delete", "re") == [deleted[0], "reload NetworkManager", deleted[1]]
    assert [path.parent.exists() for path in drop_ins] == [True, has_others]


async def test_a_drop_in_that_the_operator_has_taken_over_stays(host, drop_ins):
    assert not managers._write(write(drop_ins[0], "mine"))
    await managers.remove_drop_ins()
    assert host.events == []


@pytest.mark.parametrize("target", ["bgplb-etcd.service", "/dev/null", None])
@pytest.mark.parametrize("files", [(), ("bgplb-alias.conf",), ("bgplb-alias.conf", "other.conf")])
async def test_only_our_link_gives_up_the_name_etcd(host, target, files):
    alias.LINK.parent.mkdir(parents=True)
    alias.LINK.symlink_to(target) if target else write(alias.LINK)
    for name in files:
        write(alias.DROP_IN.with_name(name))
    await alias.remove()
    is_ours = target == "bgplb-etcd.service"
    assert (alias.LINK in alias.LINK.parent.iterdir()) is not is_ours and not alias.DROP_IN.exists()
    assert alias.DROP_IN.parent.exists() is ("other.conf" in files)
    assert host.events[-1:] == ["systemctl daemon-reload"] * bool(is_ours or files)


@pytest.mark.parametrize("is_ours", [False, True])
async def test_agents_stop_when_the_orchestrator_takes_their_folders(host, is_ours):
    await systemd.separate_orchestrator(True)
    file = systemd.UNIT_FOLDER / "bgplb-orchestrator.service.d" / systemd.DROP_IN
    own = (f"{kind}Directory={name}" for kind in ("Runtime", "State") for name in ("", systemd.ORCHESTRATOR_DIRECTORY))
    assert file.read_text().splitlines()[-5:] == ["[Service]", *own]
    if not is_ours:
        write(file, "mine")
    await systemd.separate_orchestrator(False)
    stopped = [" ".join(("systemctl disable --quiet --now", *systemd.AGENT_UNITS))]
    assert (file.exists(), host.only("systemctl disable")) == (not is_ours, stopped * is_ours)
