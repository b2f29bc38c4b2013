"""Test this checkout on Debian 13, whichever Debian release the host runs: `make test-debian13`.

The steps run in a copy of a minimal Debian 13, with its own mounts and processes and the host's kernel and network.
Without arguments, all steps run in a new copy. Named steps reuse the copy of the previous run.
"""

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.pinned import ensure_built
from tests.support.repository.sources import REPOSITORY

INSTALL = "apt-get install -qq -o Dpkg::Use-Pty=0 --no-install-recommends"
BIRD_TESTS = ".venv/bin/pytest -q tests/contract/bird tests/unit/birdctl"
PACKAGE_TESTS = (
    "tests/e2e/build_a_release --ignore tests/e2e/build_a_release/test_own_python.py "
    "tests/e2e/install/test_installed.py tests/e2e/install/test_repeated_setup.py"
)
COMMIT = "git add -A; git commit -qm test --allow-empty"
"""The package build takes its version from git."""
TOOLS = "ca-certificates git make python3"
STEPS = {
    "setup": f"apt-get update; {INSTALL} {TOOLS} bird3; make setup; bird --version 2>&1 | grep 'version 3'",
    "bird3": f"{INSTALL} bird3; {BIRD_TESTS}",
    "demo-bird3": f"{INSTALL} bird3; make demo",
    "bird2": f"{INSTALL} bird2; {BIRD_TESTS}",
    "demo-bird2": f"{INSTALL} bird2; make demo",
    "test": f"{INSTALL} bird2; make test",
    "etcd": ".venv/bin/pytest -q -m 'not system and not chaos' tests/contract/store tests/contract/auth",
    "etcd-setup": ".venv/bin/pytest -q tests/contract/site",
    "packages": f"{COMMIT}; .venv/bin/pytest -q {PACKAGE_TESTS}",
    "container": f"{COMMIT}; .venv/bin/pytest -q tests/e2e/run_in_containers",
    "quick-start": f"{COMMIT}; .venv/bin/pytest -q tests/e2e/install/test_quick_start.py",
}
CLONE = "root/bgplb"
HOST_FILES = ("etc/resolv.conf", "etc/hosts", "etc/pip.conf", "etc/ssl/certs/ca-certificates.crt")
"""What apt and pip need in order to reach the host's mirrors."""
HOST_VARIABLES = ("http_proxy", "https_proxy", "no_proxy", "PIP_INDEX_URL", "GOPROXY", "PYTEST_ADDOPTS")
ENVIRONMENT = {
    "PATH": "/usr/sbin:/usr/bin:/opt/host-python/bin",
    "HOME": "/root",
    "LC_ALL": "C.UTF-8",
    "DEBIAN_FRONTEND": "noninteractive",
    "EMAIL": "test@example.net",
    "CI": "true",
    "SSL_CERT_FILE": "/etc/ssl/certs/ca-certificates.crt",  # the host's Python may come with a bundle of its own
}
# Not chroot: the lab enters mount namespaces, which would take its processes back to the host's root.
ENTER = f"""
mount --bind "$1" "$1"
cd "$1"
mount -t proc proc proc
mount -t tmpfs -o mode=755 run run
mount --rbind /dev dev
mount --rbind /sys sys
mount --mkdir --bind -o ro "$2" "root/.cache/bgplb/$(basename "$2")"
mount --mkdir --bind -o ro "$4" opt/host-python
pivot_root . mnt
cd /{CLONE}
umount --lazy /mnt
sh -ec "$3"
"""


def create(root: Path, minimal: Path) -> None:
    """Replace `root` with a copy of the minimal system in which packages start no services."""
    shutil.rmtree(root, ignore_errors=True)
    subprocess.run(["cp", "--archive", minimal, root], check=True)
    policy = root / "usr/sbin/policy-rc.d"
    policy.write_text("#!/bin/sh\nexit 101\n")
    policy.chmod(0o755)
    for name in HOST_FILES:
        if Path("/", name).exists():
            # Installing ca-certificates rebuilds the bundle, from this directory among others.
            copy(Path("/", name), root / name.replace("etc/ssl/certs", "usr/local/share/ca-certificates"))
    settings = subprocess.check_output(["apt-config", "dump", "Acquire"], text=True).splitlines(keepends=True)
    inherited = (line for line in settings if line.startswith(("Acquire::http", "Acquire::Check")))
    (root / "etc/apt/apt.conf.d/host").write_text("".join(inherited))


def copy(source: Path, target: Path, follow_symlinks: bool = True) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    target.unlink(missing_ok=True)
    shutil.copy2(source, target, follow_symlinks=follow_symlinks)


def copy_checkout(clone: Path) -> None:
    """Copy the working tree, with uncommitted changes and without ignored files, and the releases' history."""
    for old in clone.glob("[!.]*"):
        shutil.rmtree(old) if old.is_dir() else old.unlink()
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(command, cwd=REPOSITORY, text=True).splitlines():
        if (REPOSITORY / name).exists():
            copy(REPOSITORY / name, clone / name, follow_symlinks=False)
    for verb, *words in (["init"], ["fetch", REPOSITORY], ["reset", "FETCH_HEAD"]):
        subprocess.run(["git", "-C", clone, verb, "--quiet", *words], check=True)


def run(root: Path, minimal: Path, script: str) -> bool:
    """Run shell commands in the clone inside `root`, and return whether all succeeded."""
    inherited = {name: os.environ[name] for name in HOST_VARIABLES if name in os.environ}
    command = ["unshare", "--mount", "--pid", "--kill-child", "sh", "-ec", ENTER, "sh", root, minimal, script]
    command.append(sys.base_prefix)
    return subprocess.run(command, env=ENVIRONMENT | inherited, check=False).returncode == 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("steps", nargs="*", metavar="STEP", help=", ".join(STEPS))
    steps = parser.parse_args().steps or list(STEPS)
    if unknown := [step for step in steps if step not in STEPS]:
        parser.error(f"unknown step {unknown[0]}: choose from {', '.join(STEPS)}")
    if os.geteuid() != 0:
        parser.error("run it as root")
    print("debian13: preparing the system", flush=True)
    bootstrap = ensure_built("debian13")
    if bootstrap.returncode != 0:
        sys.exit(bootstrap.stderr)
    minimal = Path(bootstrap.stdout.splitlines()[-1])
    root = minimal.with_name("debian13-work")
    if "setup" in steps or not root.exists():
        create(root, minimal)
        steps = list(dict.fromkeys(["setup", *steps]))
    copy_checkout(root / CLONE)
    passed = {}
    for step in steps:
        print(f"debian13: {step}", flush=True)
        passed[step] = run(root, minimal, STEPS[step])
        if step == "setup" and not passed[step]:
            break
    for step, result in passed.items():
        print(f"debian13: {step} {'passed' if result else 'FAILED'}")
    return 0 if all(passed.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
