"""A real orchestrator and etcd follow changes to the manifest folder."""

import json

import pytest

from tests.config.texts import EDGE_GATEWAY, POOL
from tests.wiring.box import BGPLB, Box

pytestmark = [pytest.mark.root]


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
