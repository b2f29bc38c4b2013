"""Reboots a lab's Kubernetes node into qemu: Debian's kernel with its modules, cgroup v2, and kube-proxy in IPVS mode.

The lab host remains as the machine's case: it runs qemu, and bridges each of its ports to the guest. So the lab's power
and link cuts work unchanged. The guest sees that host's files, and keeps the node's state on a disk image.

An emulated kubelet takes minutes to start pods. So a guest can instead give runc the OCI bundles that the node's
kubelet and containerd made before the reboot, with their users, capabilities, seccomp filters and mounts.
"""

import json
import re
import shutil
import subprocess
import sys
import zlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import yaml
from bgplb_lab import addresses, cluster, control
from bgplb_lab.errors import LabError
from bgplb_lab.faults.services import cut_power
from bgplb_lab.guest.node import KUBELET_SYSCTLS
from bgplb_lab.lab import Lab
from bgplb_lab.pods import images, nodes
from bgplb_lab.topology import Host, Service

from tests.lab.rented_server import RentedServerLab
from tests.pinned import unavailable
from tests.vm.failover import LEASE
from tests.vm.machine import Missing, stock_kernel

SPEC, SOCKET = "kubernetes/guest-spec", "/run/lab/guest.sock"
BOOT_MODULES = "virtio_pci virtio_blk virtio_net 9pnet_virtio 9p overlay crc32c_generic ext4 tun"
"""Whatever bgplb and kube-proxy need must load on demand, as on a new node."""
EARLY_INIT = f"""#!/busybox sh
set -e
for module in /*.ko*; do /busybox insmod $module; done
/busybox mkdir /files /memory /new
/busybox mount -t 9p -o ro,cache=loose,trans=virtio,msize=512000 files /files
/busybox mount -t tmpfs memory /memory
/busybox mkdir /memory/upper /memory/work
/busybox mount -t overlay -o lowerdir=/files,upperdir=/memory/upper,workdir=/memory/work root /new
/busybox mount -t devtmpfs dev /new/dev
/busybox mount -t tmpfs -o mode=755 run /new/run
/busybox mkdir /new/run/.host
/busybox mount --bind /files/run/.host /new/run/.host
exec /busybox switch_root /new {sys.executable} -I -S {Path(__file__).with_name("node_init.py")} /etc/{SPEC}
"""
KERNEL_OPTIONS = (
    "console=ttyS0 quiet tsc=reliable no_timer_check "
    "mitigations=off init_on_alloc=0 cryptomgr.notests norandmaps highres=off psi=0 preempt=none"
)
"""The second line speeds up emulation, where Go's short sleeps and code at changing addresses are expensive."""
COMMAND_TIMEOUT_S = 120.0
START_TIMEOUT_S = 900.0
VALUES = {
    "orchestrators": 1,
    "nodeSelector": {"kubernetes.io/hostname": "worker-1"},
    "orchestratorConfig": {"lease": LEASE},
    "gateways": {"config": {"lease": LEASE}},
}
"""The chart's values for emulated CPUs: long leases, and no pod that could run elsewhere."""
IPVS_OPENINGS = f"""
add rule inet filter input iifname "bgplb-*" tcp dport {addresses.TCP_PORT} accept
add rule inet filter input iifname "bgplb-*" udp dport {addresses.UDP_PORT} accept
"""
"""The Service's ports, which docs/firewall.md opens on a gateway with IPVS."""
BUNDLES = "/run/containerd/io.containerd.runtime.v2.task/k8s.io"


def need_guests() -> None:
    """Skip the test unless this machine has the kernel and the programs."""
    try:
        stock_kernel()
    except Missing as missing:
        unavailable(str(missing))
    for program in ("qemu-system-x86_64", "busybox", "modprobe", "mke2fs", "apparmor_parser", "ipvsadm"):
        if not shutil.which(program, path=control.SERVICE_PATH):
            unavailable(f"needs {program}; `make vm` installs it")


class LabWithGuests(RentedServerLab):
    """Runs the commands for a virtual node inside its guest."""

    def run_on(self, name, *argv, stdin="", **options) -> str:
        if SPEC in self.host(name).files:
            return run(self, name, *argv, stdin=stdin)
        return super().run_on(name, *argv, stdin=stdin, **options)

    def wait_ok(self) -> None:
        self.server.run("bgplb", "status", "--wait", "100")

    def gather_pools(self, gateway: str) -> None:
        self.wait_ok()
        for pool in json.loads(self.server.run("bgplb", "status", "-o", "json"))["pools"]:
            if pool["owner"] != gateway:
                self.server.run("bgplb", "pool", "move", pool["name"], "--to", gateway, "--reason", "a test")
        self.wait_ok()


def convert(lab: Lab, name: str, containers: Sequence[str] = (), boot_script: str = "") -> None:
    """Power a node off, and make it a virtual machine for `lab.power_on`. It runs `containers`, or else a kubelet."""
    node, disk = lab.host(name), lab.disk_folder / name
    content = disk / "guest"
    (content / "bin").mkdir(parents=True)
    if containers:
        services = _copy_bundles(lab, name, containers, content)
        boot_script += "\ntouch /run/bgplb-network.lock"  # the pods' FileOrCreate volume
    else:
        _import_images(lab, content / "containerd")
        boot = json.loads(node.files["kubernetes/boot-spec"])
        services = {each: boot[each] for each in ("containerd", "kubelet")}
    cut_power(lab, name, None)
    _copy(disk / "lib", content / "bgplb")
    if containers:
        _copy(disk / "var-lib-kubelet", content / "kubelet")
        _copy(disk / "var-lib-containerd/io.containerd.grpc.v1.cri", content / "containerd/io.containerd.grpc.v1.cri")
    for program in (cluster.PROXY, *(["runc"] if containers else ["kubelet", *images.RUNTIME_PROGRAMS])):
        shutil.copy(lab.programs_folder / program, content / "bin")  # they load faster from a disk
    control.run(["mke2fs", "-q", "-t", "ext4", "-d", str(content), f"{disk}/disk", "2G"], timeout_s=COMMAND_TIMEOUT_S)
    _write_initrd(disk / "initrd")
    lab.machines[name] = _case(lab, node, _guest_spec(node, services, boot_script))
    for path, text in lab.host(name).files.items():
        (disk / "etc" / path).write_text(text)


def _copy(source: Path, target: Path) -> None:
    target.parent.mkdir(exist_ok=True)
    control.run(["cp", "--archive", str(source), str(target)], timeout_s=COMMAND_TIMEOUT_S)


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
    _copy(found["enrolment"][0] / "rootfs", content / "rootfs")
    for container in containers:
        _, config = found[container]
        config["root"]["path"] = "/run/disk/rootfs"
        config["linux"]["namespaces"] = [{"type": kind} for kind in ("pid", "ipc", "mount", "cgroup")]
        next(each for each in config["mounts"] if each["destination"] == "/dev/shm")["source"] = "/dev/shm"
        (content / container).mkdir()
        (content / container / "config.json").write_text(json.dumps(config))
    return {each: ["runc", "run", f"--bundle=/run/disk/{each}", each] for each in containers}


def _case(lab: Lab, node: Host, spec: dict) -> Host:
    """The lab host that runs the node's virtual machine."""
    disk, shared = lab.disk_folder / node.name, "security_model=none,multidevs=remap"
    qemu = [
        *("qemu-system-x86_64", "-nodefaults", "-display", "none", "-no-reboot", "-m", "2G", "-cpu", "qemu64,+rdrand"),
        *("-accel", "kvm", "-accel", "tcg", "-kernel", str(stock_kernel()), "-initrd", f"{disk}/initrd"),
        *("-append", KERNEL_OPTIONS, "-serial", "stdio", "-serial", f"unix:{SOCKET},server=on,wait=off"),
        *("-drive", f"file={disk}/disk,format=raw,if=virtio,cache=unsafe"),
        *("-virtfs", f"local,path=/,mount_tag=files,readonly=on,{shared}"),
        *("-virtfs", f"local,path=/var/log,mount_tag=logs,{shared}"),
    ]
    wiring = []
    for n, port in enumerate(node.ports):
        mac = "02:01:" + zlib.crc32(f"{node.name}.{port.name}".encode()).to_bytes(4).hex(":")
        qemu += ["-netdev", f"tap,id=n{n},ifname=tap{n},script=no,downscript=no"]
        qemu += ["-device", f"virtio-net-pci,netdev=n{n},mac={mac},romfile="]
        wiring += [f"link add wire{n} up type bridge mcast_snooping 0", f"tuntap add tap{n} mode tap"]
        wiring += [f"link set {each} mtu {port.mtu} master wire{n} up" for each in (f"tap{n}", port.name)]
    files = {
        SPEC: json.dumps(spec),
        "kubernetes/proxy.yaml": yaml.safe_dump(yaml.safe_load(node.files["kubernetes/proxy.yaml"]) | {"mode": "ipvs"}),
        "kubernetes/wiring": "\n".join(wiring),
        "kubernetes/containerd.toml": nodes.CONTAINERD.replace("disable_apparmor = true", "disable_apparmor = false"),
    }
    services = (
        Service("wiring", ("ip", "-batch", "/etc/kubernetes/wiring"), restart_after_s=None, blocking=True),
        Service("qemu", tuple(qemu), restart_after_s=None),
    )
    ports = tuple(replace(port, addresses=()) for port in node.ports)
    sysctls = {"net.ipv6.conf.default.disable_ipv6": "1"}
    return Host(node.name, node.role, ports, (), sysctls, services, files=files)


def _guest_spec(node: Host, services: dict[str, list[str]], boot_script: str) -> dict:
    boot = json.loads(node.files["kubernetes/boot-spec"])
    network = ["link set lo up", *(f"link set eth{n} name port{n}" for n in range(len(node.ports)))]
    network += [f"link set port{n} name {port.name} mtu {port.mtu} up" for n, port in enumerate(node.ports)]
    assigned = [
        f"address add {address} dev {port.name}{' nodad' if ':' in address else ''}"
        for port in node.ports
        for address in port.addresses
    ]
    batches = (network, [*assigned, *(f"route add {route}" for route in node.routes)])
    commands = [(["ip", "-batch", "-"], "\n".join(lines)) for lines in batches] + [(["nft", "-f", "-"], node.nft)]
    commands += [(argv, "") for argv in (*boot["network"], ["sh", "-ec", boot_script])]
    (proxy,) = (each.argv for each in node.services if each.name == cluster.PROXY)
    return {
        "environment": {"PATH": f"/run/disk/bin:{control.SERVICE_PATH}", "GOGC": "400"},
        "sysctls": node.sysctls | KUBELET_SYSCTLS | {"kernel.hostname": node.name},
        "commands": commands,
        "services": {cluster.PROXY: proxy, **services},
    }


def _write_initrd(target: Path) -> None:
    folder, version = target.with_suffix(".d"), stock_kernel().name.removeprefix("vmlinuz-")
    folder.mkdir()
    needed = control.run(["modprobe", f"--set-version={version}", "--show-depends", "--all", *BOOT_MODULES.split()])
    modules = (Path(path) for path in re.findall(r"insmod (\S+)", needed) if "/arch/" not in path)
    for number, module in enumerate(dict.fromkeys(modules)):
        shutil.copy(module, folder / f"{number:02}-{module.name}")
    shutil.copy("/bin/busybox", folder)
    (folder / "init").write_text(EARLY_INIT)
    (folder / "init").chmod(0o755)
    names = "\n".join(path.name for path in folder.iterdir())
    control.run(["env", "-C", str(folder), "busybox", "cpio", "-o", "-H", "newc", "-F", str(target)], names)


def _import_images(lab: Lab, store: Path) -> None:
    """Fill a containerd store outside the guests, where unpacking would take minutes."""
    config, address = lab.run_folder / "import.toml", f"--address={lab.run_folder}/import.sock"
    config.write_text('version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]')
    daemon = ["containerd", f"--config={config}", f"--root={store}", f"--state={lab.run_folder}/import", address]
    with subprocess.Popen(
        ["unshare", "--mount", "--net", *daemon, "--log-level=error"], env=lab.environment
    ) as running:
        try:
            control.wait_for("containerd", lambda: next(lab.run_folder.glob("import.sock"), None), COMMAND_TIMEOUT_S)
            for archive in (lab.disk_folder / images.FOLDER).glob("*.tar"):
                command = ["ctr", address, "--namespace=k8s.io", "images", "import", str(archive)]
                control.run(command, "", COMMAND_TIMEOUT_S, lab.environment)
        finally:
            running.terminate()


def run(lab: Lab, name: str, *argv: str, stdin: str = "") -> str:
    """Run a program in a guest that has booted, and return its output. Raises LabError if it fails."""
    request = {"argv": argv, "stdin": stdin, "timeout_s": COMMAND_TIMEOUT_S}
    reply = control.query_socket(str(lab.path_in(name, SOCKET)), request, COMMAND_TIMEOUT_S + 10)
    if reply["code"]:
        raise LabError(f"{' '.join(argv)} on {name} exited with {reply['code']}: {reply['err'] or reply['out']}")
    return reply["out"]
