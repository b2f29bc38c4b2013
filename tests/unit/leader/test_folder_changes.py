"""Which changes to a real manifest folder delete a pool, and which do not."""

import json
import os
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from orchestrator.manifests import skipped
from orchestrator.manifests.folder import fingerprint, read_folder
from tests.support.config.texts import BOTH, EDGE_GATEWAY
from tests.support.leader.model import Replica, World

WEB = BOTH.replace("external-ip-pool-1", "web")


def as_json(text: str) -> str:
    return json.dumps(yaml.safe_load(text))


@dataclass
class FolderLeader:
    folder: Path
    world: World
    leader: Replica

    async def change(self, files: dict[str, str | None]) -> str:
        """Write files, or remove them for None; return the leader's problems once it has settled."""
        before = fingerprint(self.folder)
        for name, text in files.items():
            path = self.folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if text is None:
                path.unlink()
            else:
                path.write_text(text)
        assert fingerprint(self.folder) != before
        self.leader.loop.intent.submit(read_folder(self.folder))
        await self.world.round(self.leader, ticks=4)
        return "\n".join(self.leader.loop.problems())

    async def prune(self) -> None:
        self.world.submit("prune", "intent", reason="returned", by="jane")
        await self.world.round(self.leader, ticks=4)

    def specs(self) -> dict[str, object]:
        return {kind: dict(specs) for kind, specs in self.leader.cache.accepted_specs().items()}


@pytest.fixture
async def site(tmp_path: Path) -> FolderLeader:
    world = World()
    made = FolderLeader(tmp_path, world, world.leader())
    assert await made.change({"gateway.yaml": EDGE_GATEWAY, "pool.yaml": WEB}) == ""
    assert world.state()[0] == "ActiveHealthy"
    return made


@pytest.mark.parametrize(
    ("name", "text"),
    [
        *((name, WEB) for name in ("pools/pool.yaml", "a/b/pool.yml", "pool.YAML", "pools", ".pool.yaml")),
        ("pools/broken.yaml", WEB + "\t["),
        ("pool.json", as_json(WEB)[:-5]),
    ],
    ids=lambda value: value[:17],
)
async def test_pool_in_a_skipped_manifest_file_is_kept_until_that_file_is_removed(
    site: FolderLeader, name: str, text: str
) -> None:
    before = site.specs()
    assert (await site.change({"pool.yaml": None, name: text})).startswith(f"{name}: EIPPool/web: kept unchanged")
    await site.prune()
    assert site.specs() == before
    assert await site.change({name: None}) == ""
    assert not site.leader.cache.pools


async def test_a_pool_converted_to_json_is_read(site: FolderLeader) -> None:
    assert await site.change({"pool.yaml": None, "pool.json": as_json(WEB + "  hold: true\n")}) == ""
    assert site.world.state()[0] == "Held"


async def test_backup_and_unrelated_manifest_files_are_ignored_and_listed(site: FolderLeader) -> None:
    before, renamed = site.specs(), WEB.replace("web", "www")
    retired = renamed.replace("2.0/26", "2.64/26").replace("8:2::", "8:3::")
    os.mkfifo(site.folder / "fifo")
    (site.folder / "loop").symlink_to(".")
    files: dict[str, str | None] = {
        "pool.json": as_json(WEB + "  hold: true\n"),
        "overlapping.json": as_json(renamed),
        "www.bak.json": as_json(retired),
        "package.json": '{"name": "x"}',
        "old/www.yaml": retired,
        "old/pool.yaml": WEB + "  hold: true\n",
        "WWW.YAML": retired,
        "pool.yaml~": "[",
    }
    assert await site.change(files) == ""
    assert site.specs() == before
    assert {note.split(":")[0] for note in read_folder(site.folder).notes} == {*files, "fifo"}


async def test_an_editor_backup_does_not_keep_a_removed_pool(site: FolderLeader) -> None:
    assert await site.change({"pool.yaml": None, "pool.yaml~": WEB, "pool.yaml.bak": WEB}) == ""
    assert not site.leader.cache.pools


@pytest.mark.parametrize("text", ["", "# kind: EIPPool\n---\n", "apiVersion: v1\nkind: List\nitems: []\n"])
async def test_emptied_manifest_file_deletes_its_pool_only_on_prune(site: FolderLeader, text: str) -> None:
    before = site.specs()
    await site.change({"pool.yaml": text})
    assert "EIPPool/web: not deleted, because pool.yaml became empty" in await site.change({"notes.txt": "x"})
    assert site.specs() == before
    await site.prune()
    assert not site.leader.cache.pools
    assert site.leader.loop.problems() == ()
    assert site.world.history()[-2].cause == "pruned by jane: returned"


async def test_unscanned_manifest_subfolder_prevents_pool_deletion(
    site: FolderLeader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(skipped, "MAX_ENTRIES", 1)
    assert "it may be in pools/" in await site.change({"pool.yaml": None, "pools/pool.yaml": WEB})
    assert site.world.state()[0] == "ActiveHealthy"


async def test_a_pool_keeps_the_locator_of_a_network_gateway_in_a_skipped_file(site: FolderLeader) -> None:
    egress = (
        "apiVersion: networking.example.net/v1alpha1\nkind: NetworkGateway\nmetadata: {name: out}\n"
        "spec: {poolRef: web, egressSID: 'fd50::/48'}\n"
    )
    await site.change({"pool.yaml": WEB.replace("0/26", "1").replace("/64", "1"), "out.yaml": egress})
    assert "NetworkGateway/out: kept" in await site.change({"out.yaml": None, "egress/out.yaml": egress})
    assert site.leader.cache.pool_specs()["web"].locator == "fd50::/48"
