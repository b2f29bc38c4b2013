"""A leader carries out the removals that commands have recorded in the folder, although it did not see them happen."""

import pytest

from orchestrator.daemons.manifest_source import _parse
from orchestrator.manifests import removals, shared
from orchestrator.manifests.folder import read_files, read_folder
from orchestrator.manifests.loader import Intent, ParseCache, read_intent
from orchestrator.manifests.removals import PendingRemoval
from orchestrator.site.shared.folders import ManifestFolder
from tests.support.cli.exposing import expose, folder
from tests.support.leader.model import group, pool, settled

__all__ = ["folder"]

WEB, MAIL = pool("web", "192.0.2.1/32"), pool("mail", "192.0.2.2/32")
RECORD = (PendingRemoval("EIPPool/web", "manifest removed (was in web.yaml)"),)


def folder_with(*pools, recorded=RECORD):
    return Intent(pools=pools, edge_gateways=(group(),), removals=recorded)


@pytest.mark.parametrize("down", [(), ("gw-a", "gw-b")])
@pytest.mark.parametrize("is_read_first", [False, True])
async def test_a_new_leader_deletes_what_is_recorded_and_only_that(down, is_read_first):
    world, _ = await settled(group(), WEB, MAIL)
    for name in down:
        world.power_cut(name)
    heir = world.heir(group())
    if not is_read_first:
        await world.round(heir, ticks=2)
    heir.loop.intent.submit(folder_with())
    heir.loop.wake()
    await world.round(heir, ticks=60)
    assert set(heir.cache.pool_specs()) == {"mail"}
    assert [name for _, name in world._desired("edge", "edge-1")] == ["mail"]
    assert heir.loop.intent.missing(heir.cache) == (("EIPPool", "mail"),)


@pytest.mark.parametrize(
    "intent",
    [
        folder_with(WEB),
        folder_with(recorded=(PendingRemoval("EIPPool/web", "", only_ports=True),)),
        read_intent({removals.FILE: removals.encode(RECORD)}, "folder"),
    ],
    ids=["exposed again", "only some ports", "otherwise empty folder"],
)
async def test_a_record_deletes_nothing_else(intent):
    world, _ = await settled(group(), WEB)
    heir = world.heir(group())
    heir.loop.intent.submit(intent)
    heir.loop.wake()
    await world.round(heir, ticks=10)
    assert not heir.cache.pool_specs()["web"].deleted


def test_the_record_reaches_the_other_servers_leaders(folder):
    expose(folder, "443 --to gateway")
    before = read_files(folder)
    expose(folder, "remove 443")
    source = ManifestFolder(folder.parent)
    source.path = folder
    files = source.shareable(read_files(folder), before)
    snapshot = shared.Snapshot({f"manifests/{name}": shared.SharedFile(data, (1, "")) for name, data in files.items()})
    intent = _parse(bytes(shared.SIGNATURE_BYTES) + shared.pack(snapshot), 3000, ParseCache())
    assert [each.object for each in intent.removals] == ["EIPPool/expose-tcp-443"]


@pytest.mark.parametrize("content", [b"{", b'{"schema": 2, "removals": []}'])
def test_an_unusable_record_is_skipped(folder, content):
    (folder / removals.FILE).write_bytes(content)
    intent = read_folder(folder)
    assert intent.ok and not intent.removals
    assert any(removals.FILE in note for note in intent.notes)


def test_under_another_name_it_is_skipped_as_another_programs_object(folder):
    """That is how a release without these records reads it."""
    before = read_folder(folder)
    (folder / "other.yaml").write_bytes(removals.encode([PendingRemoval.of_pool(WEB, "")]))
    assert (read_folder(folder).digest(), read_folder(folder).retained()) == (before.digest(), {})
