"""Leader election and takeover among three unprivileged orchestrator containers, with etcd in a fourth."""

import json
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import docker
import pytest
import yaml
from bgplb_lab.control import wait_for
from testcontainers.core.config import testcontainers_config
from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network

from tests.e2e.run_in_containers.archive import Archive
from tests.e2e.run_in_containers.engine import running
from tests.support.daemons.box import need
from tests.support.internals import RELEASE

pytestmark = [pytest.mark.containers, pytest.mark.root, pytest.mark.timeout(600)]
IMAGE = f"bgplb:{RELEASE}"
NAMES = ("orch-1", "orch-2", "orch-3")
LIMIT_S = 60.0
AS_IN_A_POD: dict[str, Any] = {
    "read_only": True,
    "cap_drop": ["ALL"],
    "security_opt": ["no-new-privileges"],
}


@pytest.fixture
def engine(archive: Archive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[docker.DockerClient]:
    for client in running(tmp_path):
        monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/docker.sock")
        # It would clean up after us, and its image is in a registry.
        monkeypatch.setattr(testcontainers_config, "ryuk_disabled", True)
        client.images.load(archive.path.read_bytes())
        yield client


def leader(containers: dict[str, DockerContainer]) -> str | None:
    """The leader, according to a running replica."""
    asked = next(iter(containers.values()))
    answer = asked.exec(["bgplb", "status", "--output", "json"])
    try:
        found = json.loads(answer.output)["leader"]
    except ValueError:
        return None
    return found["name"] if found and found["name"] in containers else None


def test_killed_leader_container_is_replaced_by_another(engine: docker.DockerClient, tmp_path: Path) -> None:
    need("etcd")
    folder = tmp_path / "etc"
    (folder / "manifests").mkdir(parents=True)
    for name in NAMES:
        section = {"endpoints": ["http://etcd:2379"], "allow_plaintext": True}
        config = {"name": name, "etcd": section, "manifests": "/etc/bgplb/manifests"}
        (folder / f"{name}.yaml").write_text(yaml.safe_dump(config))
    with ExitStack() as ends:
        network = ends.enter_context(Network())
        # Debian's etcd wants only what the image has.
        etcd = DockerContainer(IMAGE, entrypoint="/etcd").with_network(network).with_network_aliases("etcd")
        etcd.with_volume_mapping(shutil.which("etcd") or "", "/etcd")
        urls = ["--listen-client-urls=http://0.0.0.0:2379", "--advertise-client-urls=http://etcd:2379"]
        ends.enter_context(etcd.with_command(["--data-dir=/var/lib/bgplb/etcd", *urls]))
        alive = {}
        for name in NAMES:
            file = f"/etc/bgplb/{name}.yaml"
            made = DockerContainer(IMAGE, **AS_IN_A_POD).with_network(network)
            made.with_volume_mapping(str(folder), "/etc/bgplb", "ro").with_env("BGPLB_CONFIG", file)
            made.tmpfs.update(dict.fromkeys(("/run/bgplb", "/var/lib/bgplb"), "uid=10077,gid=10077"))
            alive[name] = ends.enter_context(made.with_command(["orchestrator", "--config", file]))
        first = wait_for("a leader", lambda: leader(alive), LIMIT_S, 0.5)
        alive.pop(first).get_wrapped_container().kill()
        second = wait_for(f"another leader than {first}", lambda: leader(alive), LIMIT_S, 0.5)
        assert second != first
