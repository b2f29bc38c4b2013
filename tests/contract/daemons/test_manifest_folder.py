"""A real orchestrator and etcd follow changes to the manifest folder."""

import json

import pytest

from orchestrator.manifests import shared
from orchestrator.site.shared.history import changed
from orchestrator.store.schema.keys import Keys
from tests.support.config.texts import EDGE_GATEWAY, POOL
from tests.support.daemons.box import BGPLB, Box

pytestmark = [pytest.mark.slow, pytest.mark.root]


def test_moving_a_manifest_keeps_the_pool_and_removing_it_leaves_a_history(box: Box) -> None:
    folder, key = box.folder / "manifests", "/bgplb/v1/spec/EIPPool/web"
    (folder / "pools").mkdir(parents=True)
    (folder / "gateway.yaml").write_text(EDGE_GATEWAY)
    (folder / "pool.yaml").write_text(POOL.replace("external-ip-pool-1", "web"))
    box.etcd()
    config = box.config("orchestrator", manifests=str(folder), lease={"ttl_ms": 30_000})
    box.bgplb("orchestrator", config)
    box.wait(lambda: "/bgplb/v1/machines/pool/web" in box.stored(), "the pool")
    spec = box.stored()[key]

    def bgplb(*arguments: str) -> str:
        done = box.run(*BGPLB, *arguments, "--config", str(config), check=False)
        return " ".join((done.stdout + done.stderr).split())

    box.run("mv", str(folder / "pool.yaml"), f"{folder}/pools/")
    kept = "pools/pool.yaml: EIPPool/web: kept unchanged"
    box.wait(lambda: kept in bgplb("status"), "status to name the file")
    (registration,) = (value for name, value in box.stored().items() if "/agents/orchestrator/" in name)
    assert json.loads(registration)["manifests"], "the folder's digest is registered as soon as it is read"
    assert kept in bgplb("manifests", "apply", str(folder), "--prune")
    assert box.stored()[key] == spec

    (folder / "pools/pool.yaml").unlink()
    box.wait(lambda: key not in box.stored(), "the deletion")
    assert "web deleted - manifest removed (was in pools/pool.yaml)" in bgplb("history")
    assert "pool/web (deleted, history kept until" in bgplb("fsm", "dump", "web", "--history", "5")


def test_a_server_that_shares_its_files_leads_with_those_in_etcd_and_not_its_outdated_folder(box: Box) -> None:
    folder, web = box.folder / "manifests", POOL.replace("external-ip-pool-1", "web")
    folder.mkdir()
    (folder / "all.yaml").write_text(f"{EDGE_GATEWAY}\n---\n{POOL.replace('external-ip-pool-1', 'old')}")
    (box.folder / shared.ENABLED_FILE).touch()
    box.etcd()
    config = box.config("orchestrator", manifests=str(folder), lease={"ttl_ms": 30_000})
    box.bgplb("orchestrator", config)

    def share(*texts: str) -> None:
        snapshot = changed(shared.Snapshot(), {f"manifests/{n}.yaml": text.encode() for n, text in enumerate(texts)})
        (box.folder / "value").write_bytes(bytes(shared.SIGNATURE_BYTES) + shared.pack(snapshot))
        box.run("sh", "-c", f"etcdctl put {Keys().shared_files} < {box.folder}/value")

    def pools() -> list[str]:
        keys = box.run("etcdctl", "get", "--keys-only", "--prefix", "/bgplb/v1/spec/EIPPool/").stdout.split()
        return [key.rpartition("/")[2] for key in keys]

    def status() -> str:
        return " ".join(box.run(*BGPLB, "status", "--config", str(config), check=False).stdout.split())

    box.wait(lambda: "the shared manifests in etcd: are missing" in status(), "the report")
    assert pools() == []
    share(EDGE_GATEWAY, web)
    box.wait(lambda: pools() == ["web"], "the shared pool")
    assert "spec/files" not in status()
    box.run("etcdctl", "put", Keys().shared_files, "damaged")
    box.wait(lambda: "cannot be decoded" in status(), "the report")
    assert pools() == ["web"]
    share(EDGE_GATEWAY)
    box.wait(lambda: pools() == [], "the deletion")
    (box.folder / shared.ENABLED_FILE).unlink()
    box.wait(lambda: pools() == ["old"], "the folder's pool")
    (box.folder / shared.ENABLED_FILE).touch()
    box.wait(lambda: "not in this replica's manifests: EIPPool/old" in status(), "the switch, which deletes nothing")
