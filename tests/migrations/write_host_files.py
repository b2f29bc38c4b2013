"""Runs on the latest release: adds what several servers and a container store to a restored server's files.

    python write_host_files.py FOLDER

The values of etcd keys go to `store`. All secrets are made up, and the CA is that of the sample backup.
"""

import asyncio
import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import msgspec

from orchestrator.dns import evidence, settings, watch
from orchestrator.notify import events, receivers, state
from orchestrator.pki import crl
from orchestrator.process import state_file
from orchestrator.site.join.protocol import Token
from orchestrator.site.join.records import Records
from orchestrator.site.servers.local import write_servers
from orchestrator.site.servers.roster import Entry, Roster, StoredRoster
from orchestrator.site.setup import container
from orchestrator.site.shared.replicator import Replicator
from orchestrator.site.shared.secret_files import Inbox, SecretSharing
from orchestrator.status.mute import Mute
from orchestrator.store.known_members import KnownMembers
from tests.support.etcd.clocks import VirtualClock
from tests.support.etcd.fake import FakeEtcd

NOW = datetime(2027, 1, 1, tzinfo=UTC)
TOKEN = Token("1" * 8, "2" * 32, "3" * 64)


async def write_shared(etc, store, ca_key):
    first = Entry("server", "203.0.113.10", "203.0.113.10", True, revocations=1)
    second = Entry("second", "10.0.0.2", "second.example.net", key="4" * 64, leaving=True)
    roster = Roster([first, second], {"abc"}, 77)
    await store.txn([], [StoredRoster(store, ca_key).put(roster)])
    write_servers(SimpleNamespace(etc=etc), roster.listed())
    (etc / "etcd.crl").write_bytes(crl.as_der(crl.update_crl(etc / "site/pki", NOW, add=[0xABC])))
    records = msgspec.json.decode((etc / "join/registry.json").read_bytes(), type=Records)
    records.add_token(TOKEN, NOW, timedelta(hours=1), server=True)
    (etc / "join/registry.json").write_bytes(msgspec.json.encode(records))
    replicator = Replicator(etc, store, ca_key)
    await replicator.publish({folder.name: folder.read() for folder in replicator.folders})


def write_secrets(etc, ca_key):
    key = settings.Key(name="bgplb", algorithm="hmac-sha512", secret="ZXhhbXBsZQ==")
    addresses = {"addresses": {"second": ["198.51.100.2"]}, "retired": ["198.51.100.9"]}
    name = settings.DnsName(
        name="*.example.net", server="192.0.2.53", port=5353, key=key, ttl_s=60, group="default", **addresses
    )
    (etc / settings.FILE).write_text(settings.as_text([name]))
    (etc / receivers.FILE).write_text(receivers.as_text([receivers.Receiver(name="hook", url="json://example.net/")]))
    inbox = Inbox(etc, ca_key)
    sharing = SecretSharing(etc, "server", inbox, None, None, print)
    sharing._merge()
    inbox.put(inbox.seal(sharing._versions))


def write_state(folder):
    server = evidence.Server("second", "default", "second.example.net", ("198.51.100.2",))
    layout = evidence.Layout((server,), {"default": ("gw-a",)}, {"gw-a": ("bgplb-g0", "10.77.0.0", "10.77.0.1")})
    state_file.save(folder / watch.STATE_FILE, watch.Saved(layout, {"*.example.net": server.addresses}, (server,)))
    event = events.Event("e1", "change", NOW.isoformat(), "server", "OUTAGE", "OK", "text")
    queued = state.State(3, "server", queue=(state.QueuedEvent(event, 5, ("hook",)),), mute=Mute(1, 7, 8))
    queued = queued.after_delivery(state.Recipient("hook", 0, 2), ["e1"], "", 6)
    queued = queued.after_delivery(state.Recipient("hook", 1, 2), [], "timed out", 6)
    state_file.save(folder / state.FILE, replace(queued, before_mute=queued.reported))
    KnownMembers.read(folder).updated(["https://198.51.100.9:2379"]).updated(["https://203.0.113.10:2379"]).save(folder)


async def write_container(folder):
    lan = {"lan_address": "192.168.1.2", "targets": ["192.168.1.1"], "allowed_targets": ["192.168.1.20"]}
    options = SimpleNamespace(server="203.0.113.10", name="gw-a", token=TOKEN, **lan)
    with patch.object(container, "enrol_only", return_value="10.77.0.0/16"):
        await container._join(SimpleNamespace(etc=folder), options, {})


async def main(root):
    for name in ("store", "lib", "container"):
        (root / name).mkdir()
    etcd, ca_key = FakeEtcd(VirtualClock()), (root / "etc/site/pki/ca.key").read_bytes()
    await write_shared(root / "etc", etcd.client(), ca_key)
    for key, item in etcd.items.items():
        (root / "store" / key.replace("/", "%")).write_bytes(item.value)
    write_secrets(root / "etc", ca_key)
    write_state(root / "lib")
    await write_container(root / "container")


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
