"""Debian's own builds of programs that the tests put behind bgplb, unpacked because installing would start them."""

import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.daemons.box import need
from tests.support.sites.home_site import download


class Unpacked:
    """The `packages` and the dependencies that this host lacks, under `folder`."""

    def __init__(self, folder: Path, *packages: str) -> None:
        need("apt-get", "dpkg-deb")
        self.folder, self.root = folder, folder / "root"
        for archive in download("/", folder / "archives", "--reinstall", *packages):
            subprocess.run(["dpkg-deb", "-x", archive, self.root], check=True, timeout=120)

    def program(self, path: str) -> str:
        """Return a script that runs the program at `path`, such as usr/sbin/sshd, with its libraries."""
        libraries = ":".join(str(each) for top in ("usr/lib", "lib") for each in self.root.glob(f"{top}/*-linux-gnu"))
        script = self.folder / Path(path).name
        script.write_text(f'#!/bin/sh\nLD_LIBRARY_PATH={shlex.quote(libraries)} exec "{self.root / path}" "$@"\n')
        script.chmod(0o755)
        return str(script)


class Podman(Unpacked):
    """Rootful Podman with netavark. Containers run this host's Python in an otherwise empty root file system."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, "podman", "conmon", "crun", "netavark")
        self._podman = self.program("usr/bin/podman")
        (folder / "containers.conf").write_text(f"""
[containers]
cgroups = "disabled"
default_ulimits = []
[network]
network_backend = "netavark"
network_config_dir = "/run/podman-networks"
[engine]
runtime = "crun"
cgroup_manager = "cgroupfs"
events_logger = "none"
lock_type = "file"
conmon_path = ["{self.program("usr/bin/conmon")}"]
helper_binaries_dir = ["{self.root}/usr/lib/podman"]
[engine.runtimes]
crun = ["{self.program("usr/bin/crun")}"]
""")

    def command(self, *words: str) -> list[str]:
        """Return a podman command for a host with its own mounts and /run, where it keeps all state."""
        prepare = (
            "test -d /run/podman-store || { mkdir /run/podman-store && mount -t cgroup2 none /sys/fs/cgroup; };"
            'exec "$@"'
        )
        storage = "--storage-driver=vfs", "--root=/run/podman-store", "--runroot=/run/podman-run"
        configured = "env", f"CONTAINERS_CONF={self.folder}/containers.conf", self._podman, *storage
        return ["sh", "-c", prepare, "sh", *configured, *words]

    def python(self, name: str, options: str, script: str, *arguments: str) -> list[str]:
        """Return the command that starts a container in the background. `options` are those of `podman run`."""
        rootfs = tempfile.mkdtemp(dir=self.folder)
        prefix = str(Path(sys.base_prefix).resolve())
        shared = [each for each in {"/usr", "/lib", "/lib64", sys.base_prefix, prefix} if Path(each).exists()]
        words = "run", "-d", f"--name={name}", *options.split(), *(f"--volume={each}:{each}:ro" for each in shared)
        python = str(Path(sys.executable).resolve()), "-I", "-S", "-c", script, *arguments
        return self.command(*words, "--rootfs", rootfs, *python)
