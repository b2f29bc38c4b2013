"""No server's manifests are overwritten or deleted by an older copy, a conflict or a failed command."""

import asyncio
import json
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from dataplane.host import atomic_file
from orchestrator.client.environment import Environment
from orchestrator.manifests.manifests import GROUP
from orchestrator.manifests.shared import ENABLED_FILE, Snapshot
from orchestrator.pki.keys import new_key
from orchestrator.site.join.access import KEYS
from orchestrator.site.shared import folders, history, replicator, service
from orchestrator.site.shared.conflicts import COPIES, lost_deletion
from orchestrator.site.shared.folders import BASE_FILE, LIST_KIND, ManifestFolder
from orchestrator.site.shared.replicator import Overtaken, Replicator
from orchestrator.site.shared.transaction import transaction
from orchestrator.store.port import Delete, Put, Refused, Unavailable
from tests.support.etcd.fake import FakeEtcd
from tests.unit.destructive.host import fail, write

CA_KEY = new_key()


class StoppedClock:
    """No lease expires."""

    now, sleep = staticmethod(float), staticmethod(asyncio.sleep)


class Server:
    def __init__(self, etc, etcd):
        self.etc, self.etcd, self.folder = etc, etcd, etc / "manifests"
        write(etc / "site/pki/ca.key", CA_KEY.decode())
        for name in ("manifests", "join"):
            (etc / name).mkdir()

    def edit(self, **texts):
        for name, text in texts.items():
            path = self.folder / f"{name}.yaml"
            path.unlink() if text is None else path.write_text(f"kind: EIPPool # {text}")

    def files(self):
        return {path.stem: path.read_text().partition("# ")[2] for path in self.folder.glob("*.yaml")}

    def conflicts(self):
        return {path.read_text().removeprefix("kind: EIPPool # ") for path in self.folder.glob(COPIES)}

    async def sync(self):
        await Replicator(self.etc, self.etcd.client(), CA_KEY).exchange()
        return self.files()


@pytest.fixture
def etcd(monkeypatch):
    etcd = FakeEtcd(StoppedClock())
    monkeypatch.setattr(replicator, "connect", lambda *_: etcd.client())
    return etcd


@pytest.fixture
async def servers(tmp_path, etcd, monkeypatch):
    """Two servers that share the files `web` and `mail`, whatever their content."""
    monkeypatch.setattr(ManifestFolder, "shareable", lambda _, files, agreed: files)
    monkeypatch.setattr(ManifestFolder, "_has_site_data", lambda _, name, data: name.endswith(".yaml") and data)
    a, b = Server(tmp_path / "a", etcd), Server(tmp_path / "b", etcd)
    a.edit(web=1, mail=1)
    await service.enable(Environment(etc=a.etc))
    await service.enable(Environment(etc=b.etc), seed=False)
    assert b.files() == {"web": "1", "mail": "1"}
    return a, b


@pytest.mark.parametrize(
    ("first", "second", "result", "kept"),
    [
        ({"web": 2}, {"mail": None}, {"web": "2"}, set()),
        ({"web": 2, "one": 1}, {"mail": 2, "two": 1}, {"web": "2", "mail": "2", "one": "1", "two": "1"}, set()),
        ({"web": 2}, {"web": 2}, {"web": "2", "mail": "1"}, set()),
        ({"web": 2}, {"web": 3}, {"web": "2", "mail": "1"}, {"3"}),
        ({"web": None}, {"web": 3}, {"mail": "1"}, {"3"}),
        ({"web": 2}, {"web": None}, {"web": "2", "mail": "1"}, {lost_deletion("manifests/web.yaml")}),
    ],
)
@pytest.mark.parametrize("etcd_is_restored", [False, True])
async def test_the_loser_of_concurrent_changes_is_kept(servers, etcd, first, second, result, kept, etcd_is_restored):
    (a, b), backup = servers, Put(KEYS.shared_files, etcd.items[KEYS.shared_files].value)
    b.edit(**second)
    if etcd_is_restored:
        await b.sync()
        etcd.commit([backup])
    a.edit(**first)
    await a.sync()
    assert await b.sync() == await a.sync() == result
    assert (a.conflicts(), b.conflicts()) == (set(), kept)


@pytest.mark.parametrize("value", ["older", "missing", "forged"])
async def test_an_outdated_value_in_etcd_deletes_and_reverts_nothing(servers, etcd, value):
    (a, b), older = servers, etcd.items[key := KEYS.shared_files].value
    a.edit(web=2, mail=None, new=1)
    await a.sync()
    await b.sync()
    current = etcd.items[key].value
    etcd.commit([{"older": Put(key, older), "missing": Delete(key), "forged": Put(key, b"x" * 99)}[value]])
    assert await b.sync() == {"web": "2", "new": "1"} and etcd.items[key].value == current


async def test_a_write_keeps_the_unknown_fields_of_both_signed_sides_and_of_no_other(
    servers, etcd, monkeypatch, tmp_path
):
    (a, b), key, sources = servers, KEYS.shared_files, []
    backup, pack = etcd.items[key].value, replicator.pack
    for server in (b, a):
        etcd.commit([Put(key, backup)])
        server.edit(web=server.etc.name)
        await server.sync()
    sides = [etcd.items[key].value, (b.etc / "join" / replicator.SNAPSHOT_FILE).read_bytes()]
    monkeypatch.setattr(replicator, "pack", lambda snapshot, old: sources.append(old) or pack(snapshot, old))
    await b.sync()
    etcd.commit([Put(key, b"forged")])
    (new := Server(tmp_path / "c", etcd)).edit(own=1)
    await service.enable(Environment(etc=new.etc))
    assert sources == [sides, []]


def test_diverged_join_records_are_united_in_a_change_of_their_own():
    def records(revoked):
        return {history.REGISTRY: json.dumps({"revoked": revoked}).encode()}

    first = history.changed(Snapshot(), records([]))
    ours = history.changed(history.changed(first, records(["x"])), records(["a"]))
    merged, lost = history.merged(ours, history.changed(first, records(["b"])))
    file, other = merged.files[history.REGISTRY], history.merged(ours, history.changed(first, records(["c"])))[0]
    assert (json.loads(file.data)["revoked"], lost, file.created) == (["b", "a"], {}, first.history[0])
    assert file.change == merged.history[-1] != other.history[-1] and (file.change[0], len(file.change[1])) == (4, 12)


def test_a_file_that_wins_a_conflict_stays_its_authors_change():
    first = history.changed(Snapshot(), {"manifests/web.yaml": b"1"})
    ours, theirs = (history.changed(first, {"manifests/web.yaml": data}) for data in (b"2", b"3"))
    assert history.merged(ours, theirs)[0].files == theirs.files


@pytest.mark.parametrize("file", [".orig", "web.yaml"])
async def test_a_full_disk_during_a_conflict_loses_neither_version(servers, monkeypatch, file):
    (a, b), real = servers, atomic_file.write
    a.edit(web=2)
    b.edit(web=3)
    await a.sync()
    with monkeypatch.context() as patch, pytest.raises(OSError, match="No space"):
        patch.setattr(
            atomic_file, "write", lambda path, *x, **y: fail() if path.name.endswith(file) else real(path, *x, **y)
        )
        await b.sync()
    assert (await b.sync())["web"] == "2" and b.conflicts() == {"3"}


async def test_a_file_that_was_received_is_no_local_edit_even_if_nothing_could_be_published(servers):
    folder = ManifestFolder(servers[0].etc)
    for text in (b"2", b"3"):
        folder.update({"web.yaml": b"# " + text})
    assert servers[0].files() == {"web": "3"} and not servers[0].conflicts()


async def test_a_wiped_folder_is_filled_again_instead_of_deleting_the_sites_files(servers):
    a, b = servers
    b.edit(web=None, mail=None)
    assert await b.sync() == await a.sync() == {"web": "1", "mail": "1"} and not b.conflicts()


async def test_a_folder_of_unknown_age_changes_nothing_and_keeps_its_differences(servers):
    a, b = servers
    (b.folder / BASE_FILE).unlink()
    b.edit(web=0, mail=None, old=7)
    assert await b.sync() == await a.sync() == {"web": "1", "mail": "1"} and b.conflicts() == {"0", "7"}


async def test_a_server_that_knows_no_shared_files_keeps_its_own(servers, etcd, tmp_path):
    (new := Server(tmp_path / "c", etcd)).edit(own=1)
    etcd.commit([Delete(KEYS.shared_files)])
    with pytest.raises(Refused, match="neither etcd nor this server"):
        await service.enable(Environment(etc=new.etc), seed=False)
    assert new.files() == {"own": "1"} and KEYS.shared_files not in etcd.items


async def test_a_write_does_not_replace_a_value_that_it_has_not_read(servers, etcd):
    a, b = servers
    await (late := Replicator(b.etc, etcd.client(), CA_KEY)).fetch()
    a.edit(web=2)
    await a.sync()
    with pytest.raises(Overtaken):
        await late.publish({"manifests": {}})
    assert await b.sync() == {"web": "2", "mail": "1"}


async def test_the_last_server_gets_all_changes_before_the_shared_copy_is_deleted(servers, etcd, monkeypatch):
    a, b = servers
    b.edit(web=2)
    await b.sync()
    with monkeypatch.context() as patch, pytest.raises(OSError, match="No space"):
        patch.setattr(Replicator, "exchange", lambda _: fail())
        await service.disable(Environment(etc=a.etc))
    await service.disable(Environment(etc=a.etc))
    assert a.files() == {"web": "2", "mail": "1"} and not etcd.items
    assert not (a.etc / ENABLED_FILE).exists() and not (a.folder / BASE_FILE).exists()
    a.edit(mail=None)
    await service.disable(Environment(etc=a.etc))
    await service.enable(Environment(etc=a.etc))
    assert await b.sync() == {"web": "2"}


@pytest.mark.parametrize("is_overtaken", [False, True])
async def test_a_command_that_is_overtaken_undoes_its_own_changes_only(servers, etcd, is_overtaken):
    a, b = servers
    with pytest.raises(Unavailable, match="undone") if is_overtaken else nullcontext(), transaction(a.etc):
        a.edit(web=2, mail=None, new=1)
        if is_overtaken:
            b.edit(theirs=1)
            await b.sync()
    assert a.files() == ({"web": "1", "mail": "1"} if is_overtaken else {"web": "2", "new": "1"})
    assert await b.sync() == a.files() | ({"theirs": "1"} if is_overtaken else {})


def test_a_list_may_go_beside_a_skipped_file_but_no_other_object():
    before = SimpleNamespace(origins={(LIST_KIND, "de"): "de.yaml"})
    after = SimpleNamespace(origins={}, skipped=[SimpleNamespace(objects=None, file="x.txt", reason="unreadable")])
    folders._check_removals(before, after)
    before.origins["EIPPool", "web"] = "web.yaml"
    with pytest.raises(ValueError, match="EIPPool/web"):
        folders._check_removals(before, after)


def pool(name, host):
    spec = {"aggregate": "192.0.2.0/24", "addresses": [f"192.0.2.{host}/32"], "gatewayRef": "default"}
    return json.dumps({"apiVersion": f"{GROUP}/v1alpha1", "kind": "EIPPool", "metadata": {"name": name}, "spec": spec})


@pytest.mark.parametrize(
    ("files", "problem"),
    [
        ({}, None),
        ({"other.yaml": ""}, None),
        ({"web.yaml": ""}, "restore the manifest of EIPPool/web"),
        ({"web.txt": pool("web", 1)}, "web.txt: skipped"),
        ({"web.yaml": "kind: ["}, "web.yaml:"),
    ],
)
def test_an_emptied_renamed_or_broken_manifest_is_no_deletion(tmp_path, files, problem):
    group = {"edges": [{"name": "a", "endpoint": "192.0.2.200", "asn": 64512}], "gateways": [], "gatewayASN": 64513}
    head = {"apiVersion": f"{GROUP}/v1alpha1", "kind": "EdgeGateway", "metadata": {"name": "default"}}
    stays = {"group.yaml": json.dumps(head | {"spec": group})}
    for name, text in (stays | files).items():
        write(tmp_path / "manifests" / name, text)
    folder, agreed = ManifestFolder(tmp_path), {name: text.encode() for name, text in stays.items()}
    with pytest.raises(ValueError, match=problem) if problem else nullcontext():
        assert folder.shareable(folder.read(), agreed | {"web.yaml": pool("web", 1).encode()}) == agreed
