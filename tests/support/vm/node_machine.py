"""Reboots a lab's Kubernetes node into qemu: Debian's kernel with its modules, cgroup v2, and kube-proxy in IPVS mode.

The lab host remains as the machine's case: it runs qemu, and bridges each of its ports to the guest. So the lab's power
and link cuts work unchanged. The guest sees that host's files, and keeps the node's state on a disk image.
"""

import json
import re
import shutil
import subprocess
import sys
import zlib
from collections.abc import Sequence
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

from tests.support.lab.rented_server import RentedServerLab
from tests.support.pinned import unavailable
from tests.support.vm.machine import LEASE, Missing, boots_with, stock_kernel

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
POLL_S = 3.0
"""Faster polling takes the CPU from a booting guest."""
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
"""The Service's ports, which docs/guides/firewall.md opens on a gateway with IPVS."""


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


def convert(lab: Lab, name: str) -> None:
    """Power a node off, and make it a virtual machine with a kubelet for `lab.power_on`."""
    node, disk = lab.host(name), lab.disk_folder / name
    content = copy_programs(lab, name, "kubelet", *images.RUNTIME_PROGRAMS)
    _import_images(lab, content / "containerd")
    cut_power(lab, name, None)
    copy(disk / "lib", content / "bgplb")
    control.run(["mke2fs", "-q", "-t", "ext4", "-d", str(content), f"{disk}/disk", "2G"], timeout_s=COMMAND_TIMEOUT_S)
    _write_initrd(disk / "initrd")
    boot = json.loads(node.files["kubernetes/boot-spec"])
    spec = guest_spec(node, {each: boot[each] for each in ("containerd", "kubelet")})
    spec["sysctls"] |= KUBELET_SYSCTLS
    install_guest(lab, node, spec, _qemu(lab, node))


def copy_programs(lab: Lab, name: str, *programs: str) -> Path:
    """Create and return the folder that the guest sees as /run/disk."""
    content = lab.disk_folder / name / "guest"
    (content / "bin").mkdir(parents=True)
    for program in (cluster.PROXY, *programs):
        shutil.copy(lab.programs_folder / program, content / "bin")
    return content


def copy(source: Path, target: Path) -> None:
    target.parent.mkdir(exist_ok=True)
    control.run(["cp", "--archive", str(source), str(target)], timeout_s=COMMAND_TIMEOUT_S)


def _qemu(lab: Lab, node: Host) -> list[str]:
    disk, shared = lab.disk_folder / node.name, "security_model=none,multidevs=remap"
    accelerator = "kvm" if boots_with("kvm", stock_kernel()) else "tcg"
    qemu = [
        *("qemu-system-x86_64", "-nodefaults", "-display", "none", "-no-reboot", "-m", "2G", "-cpu", "qemu64,+rdrand"),
        *("-accel", accelerator, "-kernel", str(stock_kernel()), "-initrd", f"{disk}/initrd"),
        *("-append", KERNEL_OPTIONS, "-serial", "stdio", "-serial", f"unix:{SOCKET},server=on,wait=off"),
        *("-drive", f"file={disk}/disk,format=raw,if=virtio,cache=unsafe"),
        *("-virtfs", f"local,path=/,mount_tag=files,readonly=on,{shared}"),
        *("-virtfs", f"local,path=/var/log,mount_tag=logs,{shared}"),
    ]
    for n in range(len(node.ports)):
        qemu += ["-netdev", f"tap,id=n{n},ifname=tap{n},script=no,downscript=no"]
        qemu += ["-device", f"virtio-net-pci,netdev=n{n},romfile="]
    return qemu


def install_guest(lab: Lab, node: Host, spec: dict, command: Sequence[str]) -> None:
    """Replace a powered-off node by a host that runs `command`, with a tap device for each port."""
    wiring = []
    for n, port in enumerate(node.ports):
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
        Service("guest", tuple(command), restart_after_s=None),
    )
    ports = tuple(replace(port, addresses=()) for port in node.ports)
    sysctls = {"net.ipv6.conf.default.disable_ipv6": "1"}
    lab.machines[node.name] = Host(node.name, node.role, ports, (), sysctls, services, files=files)
    for path, text in files.items():
        (lab.disk_folder / node.name / "etc" / path).write_text(text)


def guest_spec(node: Host, services: dict[str, list[str]], boot_script: str = "") -> dict:
    boot = json.loads(node.files["kubernetes/boot-spec"])
    network = ["link set lo up", *(f"link set eth{n} name port{n}" for n in range(len(node.ports)))]
    for n, port in enumerate(node.ports):
        mac = "02:01:" + zlib.crc32(f"{node.name}.{port.name}".encode()).to_bytes(4).hex(":")
        network.append(f"link set port{n} name {port.name} address {mac} mtu {port.mtu} up")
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
        "sysctls": node.sysctls | {"kernel.hostname": node.name},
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
