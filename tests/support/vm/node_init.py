"""Boots a node in a guest kernel, then runs commands from its second serial port.

Run as `python -I -S node_init.py SPEC`, where SPEC is the JSON from `node_machine.py`; standard library only.
"""

import json
import os
import subprocess
import sys
import time
import tty
from pathlib import Path

QEMU_MOUNTS = """
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t securityfs security /sys/kernel/security
mkdir /dev/pts /dev/shm /run/disk
mount -t devpts pts /dev/pts
mount -t tmpfs shm /dev/shm
mount -t 9p -o trans=virtio logs /var/log
mount -t ext4 /dev/vda /run/disk
"""
MOUNTS = """
mount -t cgroup2 cgroup /sys/fs/cgroup
mkdir /sys/fs/cgroup/system
for name in bgplb containerd kubelet; do mkdir -p /run/disk/$name; mount --bind /run/disk/$name /var/lib/$name; done
mount --make-rshared /
echo $PPID >/sys/fs/cgroup/system/cgroup.procs
"""


def start(name: str, argv: list[str]) -> None:
    with Path(f"/var/log/{name}.log").open("ab") as log:
        subprocess.Popen(argv, stdout=log, stderr=log)


def boot(spec: dict) -> None:
    subprocess.run(["sh", "-ec", spec.get("mounts", QEMU_MOUNTS) + MOUNTS], check=True)
    for name, value in spec["sysctls"].items():
        Path("/proc/sys", name.replace(".", "/")).write_text(f"{value}\n")
    for argv, given in spec["commands"]:
        subprocess.run(argv, input=given, text=True, check=True)
    for name, argv in spec["services"].items():
        start(name, argv)
        while name == "containerd" and not Path("/run/containerd/containerd.sock").exists():
            time.sleep(0.5)


def serve() -> None:
    port = os.open("/dev/ttyS1", os.O_RDWR | os.O_NOCTTY)
    tty.setraw(port)
    with open(port) as requests, open(os.dup(port), "w") as replies:
        for request in map(json.loads, requests):
            argv = ["timeout", str(request["timeout_s"]), *request["argv"]]
            done = subprocess.run(argv, input=request["stdin"], capture_output=True, text=True, check=False)
            print(
                json.dumps({"code": done.returncode, "out": done.stdout, "err": done.stderr}), file=replies, flush=True
            )


def main(spec_file: str) -> None:
    if os.getpid() != 1 and "User Mode Linux" not in Path("/proc/cpuinfo").read_text():
        sys.exit("this script changes mounts and links: it runs only in a guest kernel")
    spec = json.loads(Path(spec_file).read_text())
    os.environ.update(spec["environment"])
    boot(spec)
    if os.fork() == 0:
        serve()
    while True:
        os.wait()


if __name__ == "__main__":
    main(sys.argv[1])
