"""PID 1 of a test host: builds an in-memory root file system, and then executes systemd.

Run as ``unshare --mount --pid --net --uts --ipc --cgroup --fork python boot.py SPEC``, SPEC being JSON: ``root`` (an
empty folder), ``binds`` (source, target, both absolute; read-only), ``files`` (target -> text), ``modes`` (target ->
octal text), ``sysctls``. Nothing of the host can be written from inside: /usr is read-only, all else is memory, and so
are the kernel's settings but those of the machine's own network.

With ``debian``, a folder that has one, that is its root, and its changes go to the file system that is mounted on
``root``, where the next boot finds them.
"""

import ctypes
import json
import os
import secrets
import shutil
import sys
from pathlib import Path

MS_RDONLY, MS_NOSUID, MS_NODEV, MS_NOEXEC, MS_REMOUNT, MS_BIND = 1, 2, 4, 8, 32, 4096
MS_REC, MS_PRIVATE = 16384, 1 << 18
MNT_DETACH = 2
PIVOT_ROOT = {"x86_64": 155, "aarch64": 41}
LINKS = {"bin": "usr/bin", "sbin": "usr/sbin", "lib": "usr/lib", "lib64": "usr/lib64"}
FOLDERS = ("usr", "etc", "dev", "proc", "sys", "run", "tmp", "var/log/journal", "var/lib", "root", "home", "opt", "old")
COPIES = ("passwd", "group", "shadow", "nsswitch.conf", "ld.so.cache", "os-release", "iproute2", "alternatives", "ssl")
DEVICES = {"null": (1, 3), "zero": (1, 5), "full": (1, 7), "random": (1, 8), "urandom": (1, 9), "tty": (5, 0),
           "net/tun": (10, 200)}  # fmt: skip
MASKED = (
    "apt-daily-upgrade.timer", "apt-daily.timer", "dbus.socket", "dev-hugepages.mount", "dev-mqueue.mount",
    "dpkg-db-backup.timer", "e2scrub_all.timer", "fstrim.timer", "man-db.timer", "proc-sys-fs-binfmt_misc.automount",
    "sys-fs-fuse-connections.mount", "sys-kernel-config.mount", "sys-kernel-debug.mount", "sys-kernel-tracing.mount",
    "systemd-binfmt.service", "systemd-firstboot.service", "systemd-modules-load.service",
    "systemd-pcrphase-sysinit.service", "systemd-pcrphase.service", "systemd-random-seed.service",
    "systemd-remount-fs.service", "systemd-repart.service", "systemd-sysctl.service", "systemd-udev-trigger.service",
    "systemd-udevd-control.socket", "systemd-udevd-kernel.socket", "systemd-udevd.service",
    "systemd-update-utmp.service", "e2scrub_reap.service", "getty.target", "systemd-update-utmp-runlevel.service",
)  # fmt: skip
"""Units that would touch hardware or shared resources, and that bgplb's units do not need."""

libc = ctypes.CDLL(None, use_errno=True)


def checked(result: int, what: str) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")


def mount(source: str, target: Path, kind: str | None, flags: int, data: str | None = None) -> None:
    words = (source.encode(), str(target).encode(), kind.encode() if kind else None)
    checked(libc.mount(*words, flags, data.encode() if data else None), f"mount on {target}")


def read_only(source: str, target: Path) -> None:
    """Bind-mount a host folder read-only into the new root."""
    target.mkdir(parents=True, exist_ok=True)
    mount(source, target, None, MS_BIND)
    mount("", target, None, MS_BIND | MS_REMOUNT | MS_RDONLY)


def make_devices(folder: Path) -> None:
    mount("dev", folder, "tmpfs", MS_NOSUID, "mode=755")
    (folder / "net").mkdir()
    for name, numbers in DEVICES.items():
        os.mknod(folder / name, 0o020666, os.makedev(*numbers))
        (folder / name).chmod(0o666)
    (folder / "shm").mkdir()
    mount("shm", folder / "shm", "tmpfs", MS_NOSUID | MS_NODEV)
    (folder / "fd").symlink_to("/proc/self/fd")
    (folder / "pts").mkdir()
    mount("devpts", folder / "pts", "devpts", MS_NOSUID | MS_NOEXEC, "newinstance,ptmxmode=0666")
    (folder / "ptmx").symlink_to("pts/ptmx")


def mount_overlay(system: str, root: Path) -> None:
    """Mount `system` at `root` as an overlay, with its changes stored under the mount point."""
    for name in ("changed", "aside"):
        (root / name).mkdir(exist_ok=True)
    layers = f"lowerdir={system},upperdir={root}/changed,workdir={root}/aside"
    mount("root", root, "overlay", 0, f"{layers},redirect_dir=on")  # without it, a folder of `system` cannot be renamed
    (root / "old").mkdir()


def make_root_from_host(spec: dict[str, object], root: Path) -> None:
    """Make a system of the host's own programs."""
    mount("root", root, "tmpfs", 0, "mode=755")
    for name in FOLDERS:
        (root / name).mkdir(parents=True)
    for name, target in LINKS.items():
        (root / name).symlink_to(target)
    (root / "tmp").chmod(0o1777)
    read_only("/usr", root / "usr")
    mount("local", root / "usr/local/bin", "tmpfs", 0, "mode=755")
    for source, target in spec["binds"]:  # type: ignore[attr-defined]
        read_only(source, root / target.lstrip("/"))
    for name in COPIES:
        host = Path("/etc", name)
        if host.is_dir():
            shutil.copytree(host, root / "etc" / name, symlinks=True)
        elif host.exists():
            shutil.copy2(host, root / "etc" / name)


def configure(spec: dict[str, object], root: Path) -> None:
    # Without a machine ID, systemd assumes a first boot and enables every service in /usr.
    (root / "etc/machine-id").write_text(secrets.token_hex(16) + "\n")
    units = root / "etc/systemd/system"
    units.mkdir(parents=True, exist_ok=True)
    for unit in MASKED:
        (units / unit).unlink(missing_ok=True)  # the system may be the copy of another host's
        (units / unit).symlink_to("/dev/null")
    for target, text in spec["files"].items():  # type: ignore[attr-defined]
        path = root / target.lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(int(spec["modes"].get(target, "644"), 8))  # type: ignore[attr-defined]


def make_root(spec: dict[str, object], root: Path) -> None:
    first_boot = not (root / "changed").exists()
    mount_overlay(str(spec["debian"]), root) if spec["debian"] else make_root_from_host(spec, root)
    if first_boot:
        configure(spec, root)
    make_devices(root / "dev")
    mount("run", root / "run", "tmpfs", MS_NOSUID | MS_NODEV, "mode=755")
    (root / "run/netns").mkdir()


def make_kernel_views(root: Path) -> None:
    """Mount /proc and /sys for these namespaces. Only the network's sysctls are writable."""
    mount("proc", root / "proc", "proc", MS_NOSUID | MS_NODEV | MS_NOEXEC)
    mount(str(root / "proc/sys"), root / "proc/sys", None, MS_BIND)
    mount(str(root / "proc/sys/net"), root / "proc/sys/net", None, MS_BIND)
    mount("", root / "proc/sys", None, MS_BIND | MS_REMOUNT | MS_RDONLY)
    (boot_id := root / ".boot_id").write_text(Path("/proc/sys/kernel/random/uuid").read_text())
    mount(str(boot_id), root / "proc/sys/kernel/random/boot_id", None, MS_BIND)  # each boot has its own
    mount("sysfs", root / "sys", "sysfs", MS_NOSUID | MS_NODEV | MS_NOEXEC | MS_RDONLY)
    mount("cgroup2", root / "sys/fs/cgroup", "cgroup2", MS_NOSUID | MS_NODEV | MS_NOEXEC)


def main() -> None:
    spec = json.loads(Path(sys.argv[1]).read_text())
    checked(libc.mount(b"none", b"/", None, MS_REC | MS_PRIVATE, None), "make all mounts private")
    root = Path(spec["root"])
    make_root(spec, root)
    make_kernel_views(root)
    for name, value in spec["sysctls"].items():  # systemd-sysctl is masked, because it would also write shared ones
        root.joinpath("proc/sys", *name.split(".")).write_text(value)
    os.chdir(root)
    checked(libc.syscall(PIVOT_ROOT[os.uname().machine], b".", b"old"), "pivot_root")
    os.chdir("/")
    checked(libc.umount2(b"/old", MNT_DETACH), "let go of the host's root")
    Path("/old").rmdir()
    environment = {"container": "test", "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
    os.execve("/lib/systemd/systemd", ["/lib/systemd/systemd", "--system", "--unit=basic.target"], environment)


if __name__ == "__main__":
    main()
