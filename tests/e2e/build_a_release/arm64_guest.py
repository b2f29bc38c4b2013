"""An emulated arm64 machine with Debian 13 in its initramfs. It has no disk and no network card."""

import base64
import importlib
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.repository.sources import REPOSITORY, SETUP
from tests.support.vm.machine import STEADY_CLOCK

QEMU = "qemu-system-aarch64"
PROGRAMS = QEMU, "depmod", "busybox"
PACKAGES = (
    "linux-image-arm64-16k", "base-files", "base-passwd", "busybox", "coreutils", "dash", "diffutils", "dpkg",
    "findutils", "grep", "kmod", "libc-bin", "mount", "netbase", "sed", "systemd", "util-linux",
)  # fmt: skip
NOT_NEEDED = "initramfs-tools", "linux-base", "debconf"
MODULES = (
    "arch/", "crypto/", "lib/", "net/", "fs/overlayfs/",
    *(f"drivers/net/{name}" for name in ("wireguard/", "veth.", "dummy.", "tun.")),
)  # fmt: skip
# The Raspberry Pi 5's CPU. It has no pointer authentication, which is slow to emulate.
OPTIONS = f"-machine virt -cpu cortex-a76 -m 4G -nodefaults -display none -serial stdio -no-reboot {STEADY_CLOCK}"
# With autogroups, the units' Nice= would have no effect.
KERNEL_OPTIONS = "console=ttyAMA0 loglevel=1 panic=-1 noautogroup mitigations=off cryptomgr.notests"


def unpack_debian(root: Path, folder: Path) -> Path:
    """Make a system in `root` without running any of its programs, and return its kernel, which is in `folder`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(REPOSITORY / SETUP)
        archive, pinned = map(importlib.import_module, ("debian_archive", "pinned"))
    debian = archive.DebianArchive("13", pinned.CACHE, folder / "apt", folder / "apt.log", NOT_NEEDED, "arm64")
    (database := root / "var/lib/dpkg").joinpath("info").mkdir(parents=True)
    records = []
    for package in debian.unpack(PACKAGES, root):
        fields = ["dpkg-deb", "--field", package, "Package", "Version", "Architecture", "Maintainer", "Description"]
        records.append(subprocess.check_output(fields, text=True) + "Status: install ok installed\n")
        (database / f"info/{package.name.partition('_')[0]}.list").touch()
    (database / "status").write_text("\n".join(records))
    for name in ("passwd", "group"):
        shutil.copy(root / f"usr/share/base-passwd/{name}.master", root / "etc" / name)
    for name in ("doc", "locale", "man"):
        shutil.rmtree(root / "usr/share" / name)
    (modules,) = root.glob("usr/lib/modules/*")
    for module in list(modules.rglob("*.ko*")):
        if not str(module.relative_to(modules / "kernel")).startswith(MODULES):
            module.unlink()
    subprocess.run(["depmod", "--basedir", root, modules.name], check=True)
    shutil.copy(Path(__file__).with_name("arm64_init.sh"), root / "init")
    return (root / f"boot/vmlinuz-{modules.name}").rename(folder / "kernel")


class Guest:
    """Starts on creation, with a copy of `root`. Commands and their output go to `log`."""

    def __init__(self, kernel: Path, root: Path, log: Path) -> None:
        with (initramfs := root.with_suffix(".cpio")).open("wb") as out:
            subprocess.run(["sh", "-c", "find . | busybox cpio -o -H newc"], cwd=root, stdout=out, check=True)
        log.parent.mkdir(parents=True, exist_ok=True)
        self._log = log.open("w", buffering=1)
        self._qemu = subprocess.Popen(
            [QEMU, *OPTIONS.split(), "-kernel", kernel, "-initrd", initramfs, "-append", KERNEL_OPTIONS],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace",
        )  # fmt: skip

    def wait_for_boot(self) -> None:
        self._result()
        self.run(f"date --set=@{time.time():.0f}")

    def run(self, script: str) -> str:
        """Run shell commands and return all their output. Raises AssertionError at the first failure."""
        print(f"# {script}", file=self._log)
        print(base64.b64encode(script.encode()).decode(), file=self._qemu.stdin, flush=True)
        code, output = self._result()
        assert code == 0, f"{script}: {code}\n{output}"
        return output

    def _result(self) -> tuple[int, str]:
        began, output = time.monotonic(), ""
        for line in self._qemu.stdout:
            if line.startswith("@exit "):
                print(f"[{line[1:].strip()}, {time.monotonic() - began:.0f} s]", file=self._log)
                return int(line.split()[1]), output.strip()
            self._log.write(line)
            output += line
        raise AssertionError(f"the guest stopped:\n{output}")

    def close(self) -> None:
        self._qemu.kill()
        self._qemu.communicate()
        self._log.close()
