"""Boots a Kubernetes node on a lab host: control groups, pod network, containerd, images, then kubelet.

Run as `python -I -S node.py SPEC`, where SPEC is the JSON from `pods/nodes.py`; standard library only. All mounts are
private to the host.
"""

import ctypes
import json
import os
import subprocess
import sys
import time
from pathlib import Path

CLONE_NEWCGROUP = 0x02000000
CGROUPS = Path("/sys/fs/cgroup")
KUBELET_SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}
"""kubelet insists on these values, which apply to the whole machine. It gets plain files that contain them."""
CONTAINERD = Path("/run/containerd/containerd.sock")
IMPORTED = Path("/var/lib/containerd/imported")


def run(*argv: str | Path) -> None:
    """Run a program; raises CalledProcessError if it fails."""
    subprocess.run(argv, check=True)


def mount_cgroups() -> None:
    """Make the groups that this host is in the root of all that kubelet and runc see."""
    hierarchies = [line.split(":")[1] for line in Path("/proc/self/cgroup").read_text().splitlines()]
    version_1 = [names for names in hierarchies if names and not names.startswith("name=")]
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWCGROUP) != 0:
        raise OSError(ctypes.get_errno(), "cannot create a cgroup namespace")
    # Both read mountinfo, which also lists the machine's mounts below this host's own /sys.
    while os.path.ismount("/sys"):
        run("umount", "--lazy", "/sys")
    run("mount", "-t", "sysfs", "-o", "ro", "sysfs", "/sys")
    run("mount", "-t", "tmpfs" if version_1 else "cgroup2", "cgroup", CGROUPS)
    for names in version_1:
        (CGROUPS / names).mkdir()
        run("mount", "-t", "cgroup", "-o", names, "cgroup", CGROUPS / names)
    root = next((CGROUPS / names for names in version_1 if "cpu" in names.split(",")), CGROUPS)
    # As under systemd, the node's own programs share one CPU weight. With v2, the root must also be empty.
    (root / "system").mkdir()
    while pids := set((root / "cgroup.procs").read_text().split()):
        for pid in pids:
            try:
                (root / "system/cgroup.procs").write_text(pid)
            except ProcessLookupError:
                continue
    if not version_1:
        controllers = (root / "cgroup.controllers").read_text().split()
        (root / "cgroup.subtree_control").write_text(" ".join(f"+{name}" for name in controllers))


def main(spec_file: str) -> None:
    """Set the node up, and become its kubelet."""
    if not Path("/run/lab.sock").exists():
        sys.exit("this script changes mounts and links: it runs only on a lab host")
    spec = json.loads(Path(spec_file).read_text())
    mount_cgroups()
    for name, value in KUBELET_SYSCTLS.items():
        file = Path("/run/lab", name.replace("/", "."))
        file.write_text(f"{value}\n")
        run("mount", "--bind", file, f"/proc/sys/{name}")
    run("mount", "--make-rshared", "/")  # between this host and its pods; it is already cut off from the machine
    for command in spec["network"]:
        run(*command)
    containerd = subprocess.Popen(spec["containerd"])
    while not CONTAINERD.exists():
        if containerd.poll() is not None:
            sys.exit("containerd has exited")
        time.sleep(0.05)
    if not IMPORTED.exists():
        for archive in sorted(Path(spec["images"]).glob("*.tar")):
            run("ctr", "--namespace=k8s.io", "images", "import", archive)
        IMPORTED.touch()
    own_score = Path("/proc/self/oom_score_adj").read_text().strip()
    os.execvp(spec["kubelet"][0], [*spec["kubelet"], f"--oom-score-adj={own_score}"])


if __name__ == "__main__":
    main(sys.argv[1])
