"""Installing in a cluster: docs/kubernetes.md typed on a real one."""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import pages
from tests.kubernetes.chart import CHART
from tests.kubernetes.cluster import ControlPlane, Refused
from tests.leader.model import other
from tests.pinned import pinned
from tests.style.sources import REPOSITORY
from tests.wiring.test_replicas import Orchestrators

PAGE = next(page for page in pages() if page.name == "docs/kubernetes.md")


def test_the_base_is_let_in_with_an_image_of_ones_own(accounts: ControlPlane, tmp_path: Path) -> None:
    """The page's own file, in a folder beside the clone's."""
    (tmp_path / "deploy").symlink_to(REPOSITORY / "deploy")
    (tmp_path / "cluster").mkdir()
    (file,) = [body for body in PAGE.blocks("yaml") if "resources:" in body]
    (tmp_path / "cluster" / "kustomization.yaml").write_text(file)
    options = ("--server-side", "--force-conflicts", "--dry-run=server", "--output=yaml")
    found = accounts.kubectl("apply", *options, "-k", str(tmp_path / "cluster"))
    assert "image: registry.example.net/bgplb:0.1.0" in found


class Person:
    """Somebody who types what the page says, in a clone, with certificates as docs/install.md makes them."""

    def __init__(self, cluster: ControlPlane, folder: Path) -> None:
        self.folder = folder
        shutil.copytree(CHART.parent, folder / "deploy" / "kubernetes")
        (folder / "pki").mkdir()
        users = [f"bgplb-orchestrator-orch-{n}.{kind}" for n in (1, 2, 3) for kind in ("pem", "key")]
        for name in ("ca.pem", "ca.key", "root.pem", "root.key", *users):
            (folder / "pki" / name).write_text(name)
        for program in ("kubectl", "helm"):
            (folder / program).symlink_to(pinned(program))
        (folder / "bgplb").symlink_to(Path(sys.executable).parent / "bgplb")
        (folder / ".kube").mkdir()
        (folder / ".kube" / "config").symlink_to(cluster.kubeconfig())

    def type(self, commands: str) -> str:
        """What they print; each of them must work."""
        place = {"PATH": f"{self.folder}:{os.environ['PATH']}", "HOME": str(self.folder)}
        done = subprocess.run(
            ["sh", "-eu", "-c", commands], env={**os.environ, **place}, cwd=self.folder,
            capture_output=True, text=True, timeout=180, check=False,
        )  # fmt: skip
        assert done.returncode == 0, f"{commands}\n{done.stdout}\n{done.stderr}"
        return done.stdout


async def fails_over(cluster: ControlPlane, orchestrators: Orchestrators) -> None:
    """The pool moves, and an event tells it."""
    owner = orchestrators.state()[1] or ""
    orchestrators.world.power_cut(owner)
    await orchestrators.until(lambda: orchestrators.state() == ("ActiveHealthy", other(owner)), "it has moved")
    orchestrators.world.power_on(owner)
    words = ("events", "--namespace=default", "--field-selector=reason=Moved")
    async with asyncio.timeout(20):
        while not (await asyncio.to_thread(cluster.get, *words))["items"]:
            await asyncio.sleep(0.2)


async def admitted(cluster: ControlPlane) -> None:
    """The orchestrators' pods are let in where others, which ask for more, are not."""
    names: set[str] = set()
    async with asyncio.timeout(30):
        while not {"orch-1", "orch-2", "orch-3"} <= names:
            found = (await asyncio.to_thread(cluster.get, "pods", "--namespace=bgplb-system"))["items"]
            names = {each["metadata"]["name"] for each in found}
            await asyncio.sleep(0.2)
    with pytest.raises(Refused, match='violates PodSecurity "restricted'):
        cluster.kubectl("run", "other", "--image=other", "--namespace=bgplb-system", "--dry-run=server")


@pytest.fixture
def empty(own_kubernetes: ControlPlane) -> ControlPlane:
    """A cluster with three nodes and MetalLB, and nothing of ours."""
    own_kubernetes.start_controllers()
    own_kubernetes.install_metallb()
    own_kubernetes.start_metallb(lb_class="")
    for name in ("gw-a", "gw-b", "worker-1"):
        own_kubernetes.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})
    return own_kubernetes


@pytest.mark.timeout(400, func_only=True)
async def test_the_page_from_nothing_to_a_service_and_back(
    empty: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader has no other rights than the page gives it."""
    person, said = Person(empty, tmp_path / "clone"), ""
    orchestrators = Orchestrators(tmp_path, monkeypatch)
    try:
        for block in PAGE.blocks("sh"):
            if "kubectl delete service" in block:
                await fails_over(empty, orchestrators)
            said += await asyncio.to_thread(person.type, block)
            if "> kubernetes.yaml" in block:
                await orchestrators.start("orch-1", kubernetes={"kubeconfig": str(person.folder / "kubernetes.yaml")})
            if "--set image" in block:
                await admitted(empty)
            if "kubectl label" in block and "gateway=true" in block:
                two = ("--for=jsonpath={.status.desiredNumberScheduled}=2", "--timeout=30s")
                empty.kubectl("wait", *two, "--namespace=bgplb-nodes", "daemonset/enrolment")
    finally:
        await orchestrators.close()
    shown = [line.split() for line in said.splitlines()]
    assert PAGE.blocks("text")[0].splitlines()[0].split() in shown
    assert re.search(r"^shop +LoadBalancer +\S+ +192\.0\.2\.\d+ ", said, re.MULTILINE)
    left = empty.kubectl("get", "crd,namespaces,clusterroles,roles,ipaddresspools.metallb.io", "--all-namespaces")
    assert "metallb" in left
    assert not re.findall(r".*(?:bgplb|networking\.example\.net|ipaddresspool.*web).*", left)
