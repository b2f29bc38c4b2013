"""What the releases stored for several servers, DNS and containers opens whole (see record_host.py).

Most of these readers take a file that they cannot decode for an empty one, so the tests compare the content.
"""

import json
from types import SimpleNamespace

import msgspec
import pytest
import yaml

from orchestrator.config.servers import read_servers
from orchestrator.dns import settings
from orchestrator.dns.watch import Saved
from orchestrator.notify import receivers
from orchestrator.notify.state import State
from orchestrator.pki import crl
from orchestrator.process import state_file
from orchestrator.site.join.records import Records
from orchestrator.site.servers.roster import StoredRoster
from orchestrator.site.setup import container
from orchestrator.site.shared.replicator import Replicator
from orchestrator.site.shared.secret_files import Inbox, SecretSharing
from orchestrator.store.known_members import KnownMembers
from orchestrator.store.port import DeletePrefix
from tests.migrations.host_files import ca_key, etc, store
from tests.migrations.record_host import read_tree
from tests.migrations.stored import assert_whole
from tests.migrations.write_host_files import TOKEN

__all__ = ["ca_key", "etc", "store"]


async def test_the_roster_is_verified_and_agrees_with_the_servers_files(etc, store, ca_key):
    roster = await StoredRoster(store, ca_key).read()
    assert_whole({"schema": 1, **msgspec.to_builtins(roster)}, (await store.get("/bgplb/servers")).value[32:])
    assert read_servers(etc) == roster.listed()
    assert crl.revoked_serials(etc / "site/pki") == {int(serial, 16) for serial in roster.revoked} == {0xABC}
    assert crl.newest("", etc / "etcd.crl") == crl.read_crl(etc / "site/pki")


@pytest.mark.parametrize("lost", ["etcd's value", "the local snapshot"])
async def test_either_copy_of_the_shared_files_restores_the_other(etc, store, ca_key, lost):
    before = read_tree(etc)
    if lost == "etcd's value":
        await store.txn([], [DeletePrefix("/bgplb/")])
    else:
        (etc / "join/..snapshot").unlink()
    replicator = Replicator(etc, store, ca_key)
    await replicator.exchange()
    assert (replicator.problems, len(replicator.agreed.history)) == ({}, 1)
    assert all(replicator.agreed.folder(folder.name) == folder.read() for folder in replicator.folders)
    assert read_tree(etc).keys() == before.keys()


async def test_the_recorded_digests_tell_a_local_edit_from_a_conflict(etc, store, ca_key):
    path = etc / "manifests/gateways.yaml"
    path.write_bytes(edited := path.read_bytes() + b"# edited\n")
    replicator = Replicator(etc, store, ca_key)
    await replicator.exchange()
    assert replicator.agreed.folder("manifests")[path.name] == edited


def test_a_servers_token_keeps_its_role(etc):
    text = (etc / "join/registry.json").read_text()
    assert_whole(records := msgspec.json.decode(text, type=Records), text)
    assert records.find_token(TOKEN.id, TOKEN.secret).role == "server"


@pytest.mark.parametrize("module", [settings, receivers], ids=["dns", "receivers"])
def test_a_secret_file_opens_with_its_version_and_its_sealed_copy(etc, ca_key, module):
    text = (etc / module.FILE).read_text()
    rewritten = module.as_text(module.parse(text.encode(), etc / module.FILE))
    assert_whole(yaml.safe_load(rewritten), json.dumps(yaml.safe_load(text)))
    inbox = Inbox(etc, ca_key)
    (sealed,) = inbox.take()
    number, _ = json.loads((etc / "secret-files.json").read_text())[module.FILE]
    assert number > 0 and sealed[module.FILE] == (number, text)
    assert SecretSharing(etc, "server", inbox, None, None, print)._versions == sealed


def test_state_files_lose_no_field(etc):
    folder = etc.with_name("lib")
    for name, type_ in (("servers.json", Saved), ("notifications.json", State)):
        assert_whole(state_file.load(folder / name, type_, None), (folder / name).read_text())
    assert KnownMembers.read(folder) == ({"https://203.0.113.10:2379"}, {"https://198.51.100.9:2379"})


def test_a_container_remembers_its_last_join(etc):
    folder = etc.with_name("container")
    assert_whole(container._last_join(SimpleNamespace(etc=folder)), (folder / "container.json").read_text())
