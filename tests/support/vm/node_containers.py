"""Reboots a lab's Kubernetes node into the lab's own kernel, which has SRv6 and is far faster than emulation.

That kernel lacks the controllers that a kubelet needs. So runc gets the OCI bundles that the node's kubelet and
containerd made before the reboot, with their users, capabilities, seccomp filters and mounts, but no resource limits.
"""

import json
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from bgplb_lab import control, usermode
from bgplb_lab.faults.services import cut_power
from bgplb_lab.lab import Lab

from tests.support.pinned import pinned
from tests.support.vm.node_machine import (
    COMMAND_TIMEOUT_S,
    SOCKET,
    SPEC,
    copy,
    copy_programs,
    guest_spec,
    install_guest,
)

BUNDLES = "/run/containerd/io.containerd.runtime.v2.task/k8s.io"
LINKS = Path(__file__).with_name("serial_links.py")
JOB = f"""set -e
mkdir /run/.root /run/.host /run/disk
mount --bind / /run/.root
mount --bind /run/.root/run/.host /run/.host
{sys.executable} -I -S {LINKS} guest {{count}}
exec {sys.executable} -I -S {Path(__file__).with_name("node_init.py")} /etc/{SPEC}
"""
KERNEL_OPTIONS = "mem=2G root=/dev/root rootfstype=hostfs rootflags=/ ro quiet con=null con0=null,fd:1 BGPLB_FOLDER=/"


def convert(lab: Lab, name: str, containers: Sequence[str], boot_script: str = "") -> None:
    """Power a node off, and make it a guest that runs `containers` after `lab.power_on`."""
    node, disk, content = lab.host(name), lab.disk_folder / name, copy_programs(lab, name, "runc")
    services = _copy_bundles(lab, name, containers, content)
    volumes = _commands_for_volumes(lab, name, content)
    cut_power(lab, name, None)
    copy(disk / "lib", content / "bgplb")
    copy(disk / "var-lib-kubelet", content / "kubelet")
    copy(disk / "var-lib-containerd/io.containerd.grpc.v1.cri", content / "containerd/io.containerd.grpc.v1.cri")
    spec = guest_spec(node, services, "\n".join([boot_script, *volumes]))
    (disk / "var-log/job").write_text(JOB.format(count=len(node.ports)))
    install_guest(lab, node, spec | {"mounts": f"mount --bind {content} /run/disk"}, _command(lab, name))


def _commands_for_volumes(lab: Lab, name: str, content: Path) -> list[str]:
    """Return the commands that stand in for a kubelet, which creates the pods' volumes in /run after each boot."""
    mounts = (each for file in content.glob("*/config.json") for each in json.loads(file.read_text())["mounts"])
    paths = sorted({each["source"] for each in mounts if each["source"].startswith("/run/bgplb")})
    return [f"mkdir -p {path}" if lab.path_in(name, path).is_dir() else f"touch {path}" for path in paths]


def _command(lab: Lab, name: str) -> list[str]:
    cpus = sorted(os.sched_getaffinity(0))
    cpu = cpus[lab.topology.kubelets.index(name) % len(cpus)]  # system calls are slow across CPUs
    return [
        *("env", "HOME=/run", f"TMPDIR={usermode.SHARED_MEMORY}", sys.executable, "-I", "-S", str(LINKS), "host"),
        *(str(len(lab.host(name).ports)), SOCKET, "taskset", "--cpu-list", str(cpu), pinned(usermode.KERNEL)),
        *KERNEL_OPTIONS.split(),
        *(f"init={usermode.INIT_SCRIPT}", "BGPLB_RESULTS=/var/log", f"BGPLB_PATH={usermode.PATH}"),
    ]


def _copy_bundles(lab: Lab, name: str, containers: Sequence[str], content: Path) -> dict[str, list[str]]:
    """Copy running containers of bgplb's image, detached from their sandbox, and return the command for each."""
    found = {}

    def all_found() -> bool | None:
        for file in lab.path_in(name, BUNDLES).glob("*/config.json"):
            with suppress(OSError, ValueError):  # a container that is starting or ending
                config = json.loads(file.read_text())
                found[config["annotations"].get("io.kubernetes.cri.container-name")] = file.parent, config
        enrolled = (lab.disk_folder / name / "lib/pki/etcd.pem").exists()
        return (enrolled and found.keys() >= {*containers, "enrolment"}) or None

    control.wait_for(f"the certificate and the containers of {name}", all_found, COMMAND_TIMEOUT_S, 0.2)
    copy(found["enrolment"][0] / "rootfs", content / "rootfs")
    for container in containers:
        _, config = found[container]
        del config["linux"]["resources"]
        config["root"]["path"] = "/run/disk/rootfs"
        config["linux"]["namespaces"] = [{"type": kind} for kind in ("pid", "ipc", "mount", "cgroup")]
        next(each for each in config["mounts"] if each["destination"] == "/dev/shm")["source"] = "/dev/shm"
        (content / container).mkdir()
        (content / container / "config.json").write_text(json.dumps(config))
    # The option lets runc go on without a device filter, which needs eBPF. It adds no user namespace.
    return {each: ["runc", "--rootless=true", "run", f"--bundle=/run/disk/{each}", each] for each in containers}
