"""The formats that servers share keep a later release's fields, refuse its schema, and survive a rollback."""

import asyncio
import hmac
import json
import subprocess
import sys
import zlib
from types import SimpleNamespace

import msgspec
import pytest
import yaml

from orchestrator.config.files import load
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.config.problems import ConfigError
from orchestrator.config.servers import read_servers
from orchestrator.site import receivers
from orchestrator.site.join.access import KEYS
from orchestrator.site.join.protocol import Denied
from orchestrator.site.join.registry import Registry
from orchestrator.site.servers.local import write_servers
from orchestrator.site.servers.roster import KEY, StoredRoster
from orchestrator.site.shared.replicator import Replicator, Signer
from orchestrator.site.shared.secret_files import VERSIONS_FILE, Inbox, SecretSharing, Version
from orchestrator.store.port import Refused
from tests.migrations.host_files import ca_key, etc, store
from tests.migrations.record_host import read_tree
from tests.migrations.write_host_files import TOKEN
from tests.support.notify.sharing_site import RECEIVERS, Server, exchange
from tests.support.releases import PREVIOUS, unpack

__all__ = ["ca_key", "etc", "store"]

LATER = {"schema": 2, "servers": 1, "files": 1, "tokens": 1, "ledgers": 1}
REFUSAL = "schema 2 is unknown here, this version reads schema 1; update bgplb"
MANIFEST = "manifests/gateways.yaml"


def signed(key, data):
    return hmac.digest(key, data, "sha256") + data


def packed(ca_key, document):
    return signed(Signer(ca_key)._key, zlib.compress(msgspec.msgpack.encode(document)))


def unpacked(value):
    return msgspec.msgpack.decode(zlib.decompress(value[32:]))


def edit_manifest(etc):
    (etc / MANIFEST).write_text(f"{(etc / MANIFEST).read_text()}# edited\n")


async def test_the_roster(store, ca_key):
    stored = StoredRoster(store, ca_key)
    document = json.loads((await store.get(KEY)).value[32:]) | {"later": 1}
    for each in document["servers"]:
        each["later"] = each["name"]
    await store.put(KEY, signed(stored._secret, json.dumps(document).encode()))
    await stored.change(lambda roster: roster.servers.pop(0))
    assert json.loads((await store.get(KEY)).value[32:]) == document | {"schema": 1, "servers": document["servers"][1:]}

    await store.put(KEY, later := signed(stored._secret, json.dumps(LATER).encode()))
    with pytest.raises(Refused, match=REFUSAL):
        await stored.change(lambda roster: roster.revoked.add("1"))
    assert (await store.get(KEY)).value == later


def test_the_list_of_servers(etc):
    file = etc / "servers.yaml"
    document = yaml.safe_load(file.read_text()) | {"later": 1}
    document["servers"][1]["later"] = 2
    file.write_text(yaml.safe_dump(document | {"schema": 1}))
    write_servers(SimpleNamespace(etc=etc), staying := read_servers(etc)[1:])
    assert yaml.safe_load(file.read_text()) == document | {"servers": document["servers"][1:]}

    file.write_text(yaml.safe_dump(LATER))
    with pytest.raises(ConfigError, match=REFUSAL):
        read_servers(etc)
    with pytest.raises(ConfigError, match=REFUSAL):
        write_servers(SimpleNamespace(etc=etc), staying)


def test_the_join_records(etc):
    file = etc / "join/registry.json"
    document = json.loads(file.read_text()) | {"later": 1}
    document["tokens"][TOKEN.id]["later"] = 2
    document["cluster"] = {"key": "1", "replaced": [{"key": "2", "user": "u", "later": 3}]}
    file.write_text(json.dumps(document))
    with (registry := Registry(file.parent)).locked(offline=True) as records:
        records.tokens[TOKEN.id].revoked = True
        registry.save(records)
    saved = json.loads(file.read_text())
    assert (saved["schema"], saved["later"], saved["cluster"]["replaced"][0]["later"]) == (1, 1, 3)
    assert saved["tokens"][TOKEN.id] == document["tokens"][TOKEN.id] | {"revoked": True, "known_to": []}

    file.write_text(json.dumps(LATER))
    with pytest.raises(OSError, match=REFUSAL):
        registry.read()


@pytest.mark.parametrize("source", ["etcd", "the local snapshot"])
async def test_the_shared_files_keep_unknown_fields(etc, store, ca_key, source):
    document = unpacked((await store.get(KEYS.shared_files)).value) | {"later": 1}
    document["files"][MANIFEST]["later"] = 2
    if source == "etcd":
        await store.put(KEYS.shared_files, packed(ca_key, document))
    else:
        await store.delete(KEYS.shared_files)
        (etc / "join/..snapshot").write_bytes(packed(ca_key, document))
    base = etc / "manifests/..shared"
    base.write_text(json.dumps(json.loads(base.read_text()) | {"later": [3]}))
    edit_manifest(etc)
    await Replicator(etc, store, ca_key).exchange()
    saved = unpacked((await store.get(KEYS.shared_files)).value)
    assert (saved["schema"], saved["later"], saved["files"][MANIFEST]["later"]) == (1, 1, 2)
    assert saved["files"][MANIFEST]["data"].endswith(b"# edited\n")
    assert json.loads(base.read_text()).items() >= {"schema": "1", "later": [3]}.items()


@pytest.mark.parametrize("place", ["etcd", "join/..snapshot", "manifests/..shared", "join/registry.json"])
async def test_shared_files_of_a_later_schema_are_left_alone(etc, store, ca_key, place):
    await (files := Replicator(etc, store, ca_key)).exchange()
    if place == "etcd":
        await store.put(KEYS.shared_files, packed(ca_key, LATER))
    else:
        (etc / place).write_bytes(packed(ca_key, LATER) if "snapshot" in place else json.dumps(LATER).encode())
    if "registry" not in place:
        edit_manifest(etc)
    before = read_tree(etc), await store.get(KEYS.shared_files)
    try:
        await files.exchange()
        problem = str(files.problems)
    except Refused as error:
        problem = str(error)
    assert REFUSAL in problem
    assert (read_tree(etc), await store.get(KEYS.shared_files)) == before


def test_the_receivers(tmp_path):
    a, b = (Server(tmp_path / name) for name in "ab")
    hook = {"name": "hook", "url": "json://example.net", "later": 2}
    a.file.write_text(yaml.safe_dump(document := {"schema": 1, "later": 1, "receivers": [hook]}))
    a.run_pass()
    b.edit(mail="one")
    exchange(a, b)
    config = load(b.etc / "orchestrator.yaml", OrchestratorConfig)
    receivers.write(b.file, [each for each in receivers.read(b.file) if each.name == "hook"], config)
    assert yaml.safe_load(b.file.read_text()) == document

    b.file.write_text(yaml.safe_dump(LATER))
    with pytest.raises(ConfigError, match=REFUSAL):
        receivers.read(b.file)
    with pytest.raises(ConfigError, match=REFUSAL):
        receivers.write(b.file, [], config)


def test_sealed_messages_and_their_stored_copy(tmp_path):
    a, b = (Server(tmp_path / name) for name in "ab")
    a.edit(hook="one")
    header = json.loads(a.sharing._versions["header"].text) | {"later": 1}
    header["ledgers"][RECEIVERS]["later"] = 2
    message = a.sharing._versions | {"header": Version(0, json.dumps(header)), "later.yaml": Version(3, "text")}
    b.receive(a.inbox.seal(message))
    b.edit(mail="two")
    saved = json.loads((b.etc / VERSIONS_FILE).read_text())
    header = json.loads(saved["header"][1])
    assert (header["schema"], header["later"], header["ledgers"][RECEIVERS]["later"]) == (1, 1, 2)
    assert saved["later.yaml"] == [3, "text"] and not (b.etc / "later.yaml").exists()

    assert not b.receive(a.inbox.seal(message | {RECEIVERS: Version(9, "later: 1")}))
    assert "not shared with a: notifications.yaml" in b.warnings() and len(b.entries()) == 2

    later = {"header": Version(0, json.dumps(LATER))}
    with pytest.raises(Denied, match=REFUSAL):
        b.receive(a.inbox.seal(later))
    (b.etc / "join/waiting.sealed").write_bytes(a.inbox.seal(later))
    assert not b.run_pass() and (b.etc / "join/waiting.sealed").exists()
    (b.etc / VERSIONS_FILE).write_text(json.dumps(later))
    b.start()
    with pytest.raises(ConfigError, match=REFUSAL):
        b.edit(mail="three")
    assert (b.etc / VERSIONS_FILE).read_text() == json.dumps(later)


READ_ALL = """
import sys
from pathlib import Path
from types import SimpleNamespace
from orchestrator.config.servers import read_servers
from orchestrator.site.join.registry import Registry
from orchestrator.site.servers.roster import StoredRoster
from orchestrator.site.shared import replicator, secret_files
assert Path(replicator.__file__).is_relative_to(Path.cwd())
etc = Path(sys.argv[1])
key = (etc / "site/pki/ca.key").read_bytes()
roster = StoredRoster(None, key)._verified(SimpleNamespace(value=(etc / "roster").read_bytes()))
assert roster.listed() == read_servers(etc) and "1" in roster.revoked
assert Registry(etc / "join").read().tokens
files = replicator.Replicator(etc, None, key)
saved = files._signer.verified(files._saved())
for folder in files.folders:
    before = folder.read()
    folder.update(saved.folder(folder.name))
    assert folder.read() == before and not list(folder.path.glob("*.orig"))
assert saved.folder("manifests")["gateways.yaml"].count(b"# edited") == 1
inbox = secret_files.Inbox(etc, key)
(message,) = inbox.take()
assert message == secret_files.SecretSharing(etc, "server", inbox, None, None, print)._versions
assert message["notifications.yaml"].text == "receivers: []"
"""


@pytest.mark.many
async def test_the_previous_release_reads_all_that_this_version_has_rewritten(etc, store, ca_key, tmp_path):
    roster = await StoredRoster(store, ca_key).change(lambda roster: roster.revoked.add("1"))
    (etc / "roster").write_bytes((await store.get(KEY)).value)
    write_servers(SimpleNamespace(etc=etc), roster.listed())
    (registry := Registry(etc / "join")).save(registry.read())
    edit_manifest(etc)
    await Replicator(etc, store, ca_key).exchange()
    edit_manifest(etc)  # a conflict, unless that release understands our digests
    (etc / RECEIVERS).write_text("receivers: []")
    sharing = SecretSharing(etc, "server", inbox := Inbox(etc, ca_key), None, None, print)
    sharing._merge()
    inbox.put(inbox.seal(sharing._versions))
    unpack(PREVIOUS, source := tmp_path / "source", "fsm", "birdctl", "dataplane", "orchestrator")
    await asyncio.to_thread(subprocess.run, [sys.executable, "-c", READ_ALL, etc], cwd=source, check=True)
