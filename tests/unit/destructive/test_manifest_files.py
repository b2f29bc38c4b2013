"""`bgplb expose remove` deletes only files that hold just the exposure, and all of them or none."""

import json

import pytest

from orchestrator.client.errors import ExitCode
from orchestrator.expose.folder import Folder
from orchestrator.manifests.manifests import EIPPool
from orchestrator.manifests.removals import PendingRemoval
from tests.unit.destructive.host import fail, refused, write
from tests.unit.destructive.manifests import GROUP, exposure

FILES = {"group": GROUP, "web": exposure("web", "10.79.0.1", 80), "mail": exposure("mail", "10.79.0.2", 587)}


@pytest.fixture
def path(host):
    for name, document in FILES.items():
        write(host.etc / f"{name}.yaml", json.dumps(document))
    return host.etc


def delete(path, *names, recorded=(), **edited):
    folder = Folder(path)
    pools = {pool.name: pool for pool in folder.intent.pools}
    models = {name: EIPPool.model_validate(document) for name, document in edited.items()}
    folder.delete_all([pools[name] for name in names], models, recorded)


def content(path):
    return {file.name: file.read_text() for file in path.iterdir()}


def test_only_the_chosen_manifests_change(host, path):
    host.before("write mail.yaml", (path / "web.yaml").unlink)  # as the operator may
    delete(path, "web", mail=exposure("mail", "10.79.0.2", 25))
    assert host.events == ["delete /etc/bgplb/web.yaml", "write mail.yaml"]
    assert "port: 25" in content(path)["mail.yaml"] and (path / "mail.yaml").stat().st_mode & 0o777 == 0o644


def test_several_files_are_written_aside_before_the_first_change_and_flushed_after_the_last(host, path):
    removal = PendingRemoval("EIPPool/web", "by jane")
    delete(path, "web", recorded=[removal], mail=exposure("mail", "10.79.0.2", 25))
    assert [each.split()[0] for each in host.events] == ["write", "write", "rename", "rename", "delete"]
    assert host.flushed[path.stat().st_ino] == len(host.events)
    assert Folder(path).intent.removals == (removal,)
    assert "port: 25" in content(path)["mail.yaml"] and (path / "mail.yaml").stat().st_mode & 0o777 == 0o644


def test_a_change_of_several_files_that_fails_leaves_no_trace(host, path):
    before = content(path)
    host.before("rename /etc/bgplb/.mail.yaml", fail)
    with pytest.raises(OSError, match="No space"):
        delete(path, web=exposure("web", "10.79.0.1", 81), mail=exposure("mail", "10.79.0.2", 25))
    assert content(path) == before


def test_a_deletion_that_fails_brings_the_earlier_ones_back(host, path):
    before = content(path)
    host.before("delete /etc/bgplb/mail.yaml", fail)
    with pytest.raises(OSError, match="No space"):
        delete(path, "web", "mail")
    assert content(path) == before and host.events == ["delete /etc/bgplb/web.yaml", "write web.yaml"]


@pytest.mark.parametrize("case", ["shared", "link", "saved copy", "bad edit"])
def test_nothing_is_deleted_if_more_would_go_or_the_ports_would_stay_open(host, path, case):
    web, text = path / "web.yaml", json.dumps(FILES["web"])
    if case == "shared":
        write(web, f"{text}\n---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: own}}\ndata: {{mode: 0644}}")
    elif case == "link":
        web.unlink()
        web.symlink_to(write(host.root / "web.yaml", text))
    elif case == "saved copy":
        write(path / "old/web.yaml", text)
    host.events.clear()
    edited = {"mail": exposure("mail", "10.79.0.1", 25)} if case == "bad edit" else {}
    refusals = {
        "saved copy": (ExitCode.REFUSED, "also defines web.*move"),
        "bad edit": (ExitCode.BAD_INPUT, "10.79.0.1"),
    }
    with refused(*refusals.get(case, (ExitCode.REFUSED, "web.yaml is not a plain file"))):
        delete(path, "web", **edited)
    assert host.events == []
