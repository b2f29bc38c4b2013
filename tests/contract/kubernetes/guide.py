"""Runs the commands of the installation guide on an API server."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.contract.kubernetes.chart import CHART
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.pinned import pinned

SYSTEM, NODES = "bgplb-system", "bgplb-nodes"


class GuideRunner:
    """Runs the pages' commands in a clone that also has a release's CRDs, with stand-ins for certificates."""

    def __init__(self, cluster: ControlPlane, folder: Path) -> None:
        self.folder = folder
        shutil.copytree(CHART.parent, folder / "deploy" / "kubernetes")
        shutil.copytree(CHART / "crds", folder / "chart" / "crds")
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
        """Run the commands and return their output. Each must succeed."""
        place = {
            "PATH": f"{self.folder}:{os.environ['PATH']}",
            "HOME": str(self.folder),
            "KUBECONFIG": str(self.folder / ".kube" / "config"),
        }
        done = subprocess.run(
            ["sh", "-eu", "-c", commands], env={**os.environ, **place}, cwd=self.folder,
            capture_output=True, text=True, timeout=180, check=False,
        )  # fmt: skip
        assert done.returncode == 0, f"{commands}\n{done.stdout}\n{done.stderr}"
        return done.stdout
