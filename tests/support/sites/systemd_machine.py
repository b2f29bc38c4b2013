"""A test host with systemd as PID 1, which runs either this host's programs or a minimal Debian."""

import json
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import ClassVar

from bgplb_lab.lab import LOGS_VARIABLE
from bgplb_lab.standard import DISTRIBUTION_SYSCTLS

from tests.support.daemons.box import REPOSITORY, need
from tests.support.pinned import bundled_etcd, unavailable
from tests.support.waiting import until

SYSTEMD = Path("/lib/systemd/systemd")
PACKAGES = next(Path(path) for path in sys.path if path.endswith("site-packages"))
PROGRAM = """\
#!/opt/python/bin/python3
from orchestrator.cli.main import main
main()
"""
SITE_PACKAGES = f"/opt/python/lib/python{sysconfig.get_python_version()}/site-packages"
IMPORT_PATHS = "/opt/bgplb\n/opt/packages\n"
"""For a .pth file there, because the daemons start the interpreter too."""
LIBRARIES = "/opt/python/lib"
"""The interpreter may come with a library of its own beside it."""
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/usr/lib/bgplb/bin"
"""The last folder lets tests inspect a host that has no nft or birdc of its own. bgplb ignores PATH."""
NAMESPACES = ("--mount", "--pid", "--net", "--uts", "--ipc", "--cgroup", "--fork", "--kill-child")
BOOT = str(Path(__file__).with_name("boot.py"))
MKFS = "mkfs.ext4", "-q", "-b4096", "-Elazy_itable_init=0"
BOOT_S = 30.0
COMMAND_S = 120.0
"""The longest are installations, on several machines at a time."""
EVIDENCE = {
    "journal.log": "journalctl --no-pager -o short-iso-precise",
    "units.txt": "systemctl list-units --all --no-pager bgplb* etcd*",
    "status.txt": "bgplb status -o wide",
    "history.txt": "bgplb history",
}


def cgroup_mount() -> Path:
    """The mount point of the cgroup v2 hierarchy. Skips the test if none is writable."""
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, target, kind, options, *_ = line.split()
        if kind == "cgroup2" and "rw" in options.split(","):
            return Path(target)
    unavailable("needs a cgroup2 mount that can be written")


class SystemdMachine:
    """A host that boots on creation, with no network links. `close` ends all its processes."""

    running: ClassVar[set[SystemdMachine]] = set()

    def __init__(self, folder: Path, name: str, debian: str = "", on_disk: bool = False) -> None:
        """Boot the host. `debian` is a root file system to use instead of this host's programs.

        With `on_disk`, a Debian host writes its files to an ext4 image in `folder` instead of memory.
        """
        need("unshare", "nsenter", "ip", *(() if debian else ("etcd", "bird", "wireguard-go")))
        if not debian and not SYSTEMD.exists():
            unavailable("needs systemd")
        self.name, self.pid = name, 0
        self.group = cgroup_mount() / f"bgplb-t{os.getpid()}-{name}"
        root = folder / f"root-{name}"
        root.mkdir()
        files = {"/etc/hostname": name, "/etc/hosts": f"127.0.0.1 localhost {name}\n"}
        if debian:
            files["/etc/apt/apt.conf.d/yes"] = 'APT::Get::Assume-Yes "1";\n'  # nobody is here to say it
        else:
            files["/usr/local/bin/bgplb"] = PROGRAM
            files["/etc/systemd/system.conf"] = f"[Manager]\nDefaultEnvironment=LD_LIBRARY_PATH={LIBRARIES}\n"
        self._spec = folder / f"{name}.json"
        binds = [(sys.base_prefix, "/opt/python"), (str(REPOSITORY), "/opt/bgplb"), (str(PACKAGES), "/opt/packages")]
        (site_packages := folder / f"site-packages-{name}").mkdir()
        (site_packages / "bgplb.pth").write_text(IMPORT_PATHS)
        binds.append((str(site_packages), SITE_PACKAGES))
        document = {
            "root": str(root),
            "debian": debian,
            "binds": binds,
            "files": files,
            "modes": {"/usr/local/bin/bgplb": "755"},
            "sysctls": DISTRIBUTION_SYSCTLS,
        }
        self._spec.write_text(json.dumps(document))
        self.log = folder / f"{name}.log"
        # The disk is mounted in a mount namespace that lasts through reboots, until this process's input closes.
        if on_disk:
            subprocess.run([*MKFS, f"{root}.img", "3G"], check=True, stdout=subprocess.DEVNULL)
        self._root = root
        source = '-o loop "$0.img"' if on_disk else "-t tmpfs -o mode=755 disk"
        hold = ["unshare", "--mount", "sh", "-ec", f'mount {source} "$0"; echo; exec cat', str(root)]
        self._disk = subprocess.Popen(hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._disk.stdout.readline(), "cannot mount the disk"
        self.power_on()

    def install_python(self) -> None:
        """Give a Debian host the Python of this process, in /opt/python and as `python3.15`."""
        subprocess.run(["cp", "--archive", f"{sys.base_prefix}/.", f"/proc/{self.pid}/root/opt/python"], check=True)
        self.run("ln", "-s", "-t", "/usr/local/bin", "/opt/python/bin/python3.15")

    def power_on(self) -> None:
        """Boot to basic.target, with an empty network. A Debian host keeps its files from before `power_off`."""
        self.group.mkdir()
        on_disk = ["nsenter", f"--target={self._disk.pid}", "--mount"]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*on_disk, "unshare", *NAMESPACES, sys.executable, "-I", "-S", BOOT, str(self._spec)],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, preexec_fn=self._join,
            )  # fmt: skip
        try:
            self.wait(self._find, "the first process", BOOT_S)
            self.wait(lambda: self.ask("systemctl", "is-active", "basic.target").stdout.strip() == "active", "systemd")
        except BaseException:
            self.close()
            raise

    def _join(self) -> None:
        """Move the new process into the host's cgroup, which becomes the root of its cgroup namespace."""
        (self.group / "cgroup.procs").write_text(str(os.getpid()))

    def _find(self) -> bool:
        """Look for the machine's first process; raises AssertionError when it ended."""
        assert self.process.poll() is None, self.log.read_text()
        # Not /proc/PID/task/PID/children, which the guest kernel lacks.
        children = subprocess.run(["pgrep", "-P", str(self.process.pid)], capture_output=True, text=True, check=False)
        for child in children.stdout.split():
            if Path(f"/proc/{child}/comm").read_text().strip() == "systemd":
                self.pid = int(child)
                self.running.add(self)
                return True
        return False

    def ask(self, *command: str, timeout_s: float = COMMAND_S) -> subprocess.CompletedProcess[str]:
        """Run a program on the host without checking its exit code."""
        enter = ["nsenter", f"--target={self.pid}", "--all", "--", *command]
        environment = {"PATH": PATH, "LC_ALL": "C.UTF-8", "HOME": "/root", "LD_LIBRARY_PATH": LIBRARIES}
        return subprocess.run(enter, capture_output=True, text=True, timeout=timeout_s, check=False, env=environment)

    def type(self, script: str, folder: str = "/root") -> str:
        """Run shell commands as root and return their output. Raises AssertionError at the first failure."""
        return self.run("sh", "-e", "-c", f"cd {folder}\n{script}")

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Write a file on the host."""
        self.run("mkdir", "-p", str(Path(path).parent))
        target = Path(f"/proc/{self.pid}/root{path}")
        target.write_text(text)
        target.chmod(mode)

    def receive(self, files: Iterable[Path], folder: str) -> None:
        """Copy local files to the host."""
        self.run("mkdir", "-p", folder)
        for file in files:
            shutil.copy(file, f"/proc/{self.pid}/root{folder}")

    def use_fixed_etcd(self) -> None:
        """Cover the distribution's etcd, which a new site refuses, with that of the packages."""
        self.receive([fixed := Path(bundled_etcd())], "/opt/etcd")
        self.run("mount", "--bind", f"/opt/etcd/{fixed.name}", "/usr/bin/etcd")

    def read(self, path: str) -> str:
        """Read a file on the host."""
        return Path(f"/proc/{self.pid}/root{path}").read_text()

    def run(self, *command: str) -> str:
        """Run a program on the host and return its output. Raises AssertionError with its error output."""
        done = self.ask(*command)
        assert done.returncode == 0, f"{self.name}: {' '.join(command)}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def property(self, unit: str, name: str) -> str:
        """A systemd property of a unit."""
        return self.run("systemctl", "show", "--value", "--property", name, unit).strip()

    def journal(self, unit: str) -> str:
        """A unit's journal."""
        return self.run("journalctl", "-u", unit, "-o", "cat", "--no-pager")

    def wait(self, condition: Callable[[], object], what: str, within_s: float = 20.0) -> None:
        """Poll until the condition holds. Raises AssertionError with the end of the journal on timeout."""
        journal = "journalctl", "-n", "40", "--no-pager", "-o", "short-monotonic"
        until(condition, f"{self.name}: {what}", within_s, 0.1, explain=lambda: self.ask(*journal).stdout)

    def start(self, *command: str) -> subprocess.Popen[bytes]:
        """Leave a program running inside; it ends with the machine."""
        enter = ["nsenter", f"--target={self.pid}", "--all", "--", *command]
        return subprocess.Popen(enter, stdin=subprocess.DEVNULL, env={"PATH": PATH, "LD_LIBRARY_PATH": LIBRARIES})

    def main_pid(self, unit: str) -> int:
        """The unit's main PID inside the machine, or 0 if there is none."""
        return int(self.property(unit, "MainPID"))

    def written_bytes(self) -> int:
        """What has reached the block device of a host that is `on_disk`, including the file system's journal."""
        device = Path(f"/proc/{self._disk.pid}/root{self._root}").stat().st_dev
        return 512 * int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6])

    def save_evidence(self, folder: Path) -> None:
        """Write the journal, and the status and history that this host can see, to `folder`/host-NAME."""
        target = folder / f"host-{self.name}"
        with suppress(OSError, subprocess.TimeoutExpired):
            target.mkdir(parents=True, exist_ok=True)
            for name, command in EVIDENCE.items():
                done = self.ask("timeout", "15", *command.split())
                (target / name).write_text(done.stdout + done.stderr)

    def close(self) -> None:
        """Power off and discard the disk. If an exception is the reason, save the evidence first."""
        if self.pid and sys.exception() and (folder := os.environ.get(LOGS_VARIABLE)):
            self.save_evidence(Path(folder))
        self.power_off()
        if self._disk.returncode is None:
            self._disk.communicate(timeout=10)

    def power_off(self) -> None:
        """Kill the first process, and with it all others."""
        if not self.group.exists():
            return
        self.process.kill() if self.pid == 0 else os.kill(self.pid, signal.SIGKILL)
        self.process.wait(10)
        self.pid = 0
        self.running.discard(self)
        folders = [path for path in self.group.rglob("*") if path.is_dir()]
        for folder in [*sorted(folders, key=lambda path: -len(path.parts)), self.group]:
            self._remove(folder)

    def _remove(self, folder: Path) -> None:
        """An emptied control group can be removed a moment after the last process of it is gone."""
        end = time.monotonic() + 5.0
        while True:
            try:
                return folder.rmdir()
            except OSError:
                if time.monotonic() > end:
                    raise
                time.sleep(0.05)
