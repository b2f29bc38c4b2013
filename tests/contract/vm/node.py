"""A lab node on a host with cgroup v2. For guests only: it enables controllers in the root group."""

import json
import os
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from bgplb_lab import control, standard
from bgplb_lab.lab import DISK_ROOT
from bgplb_lab.pods import cgroups, images, nodes
from bgplb_lab.topology import FABRIC

from tests.contract.vm.failover import SETTLE_TIMEOUT_S
from tests.contract.vm.kube_proxy import LabWithLogs
from tests.support.lab.lifecycle import running_lab

NODE = "gw-a"
POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "idle"},
    "spec": {"containers": [{"name": "idle", "image": nodes.PAUSE, "resources": {"limits": {"memory": "64Mi"}}}]},
}


@pytest.mark.slow
def test_lab_kubernetes_node_runs_a_static_pod_inside_its_own_cgroup(monkeypatch: pytest.MonkeyPatch) -> None:
    """An API server and bgplb's image are too slow under emulation."""
    (cgroups.ROOT / "cgroup.subtree_control").write_text(" ".join(f"+{name}" for name in cgroups.REQUIRED_CONTROLLERS))
    DISK_ROOT.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "disks", DISK_ROOT], check=True)  # containerd cannot work on an overlay
    monkeypatch.setattr(images, "build", lambda out: None)
    whole = standard.topology(standard.Options(pods=True))
    node = whole.machines[NODE]
    files = {
        "bird/pod.yaml": json.dumps(POD),
        "kubernetes/kubelet-config.yaml": yaml.safe_dump({**nodes.KUBELET, "staticPodPath": "/etc/bird/pod.yaml"}),
    }
    node = replace(node, files=node.files | files, services=node.services[-1:])
    machines = {FABRIC: whole.machines[FABRIC], NODE: node}
    pinned = ("kubelet", nodes.RUNTIME)
    topology = replace(whole, machines=machines, kubelets=(NODE,), pinned=pinned, auth=standard.Auth.NONE)
    with running_lab(LabWithLogs(f"v{os.getpid()}", print, topology)) as lab:
        group = cgroups.ROOT / f"bgplb-lab-{lab.lab_id}-{NODE}"

        def limited() -> Path | None:
            limits = group.glob("kubepods/burstable/pod*/*/memory.max")
            return next((file.parent for file in limits if file.read_text() == f"{64 << 20}\n"), None)

        container = control.wait_for("the pod's container", limited, 2 * SETTLE_TIMEOUT_S, 1.0)
        assert int((container / "cgroup.procs").read_text().split()[0]) in cgroups.processes(lab.disk_folder / NODE)
    assert not group.exists()
