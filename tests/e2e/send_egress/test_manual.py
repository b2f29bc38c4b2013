"""docs/guides/egress.md, followed from the packages. The hosts run in the guest kernel if this one lacks SRv6."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from bgplb_lab import usermode

from tests.e2e.send_egress.manual import commands
from tests.support.pinned import BUILD_TIMEOUT_S, outside_time_limit
from tests.support.sites.built import debian, packages
from tests.support.sites.quick_start import INSTALL

WITHIN_S = 1200.0
pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(WITHIN_S + 60)]


def install(root: Path, command: str) -> None:
    """Make a Debian system with the packages named like `root`. In the guest kernel that would take many minutes."""
    with outside_time_limit():
        subprocess.run(["cp", "--archive", "--reflink=auto", debian(), root], check=True)
        shutil.copytree(packages()[0].parent / root.name, root / "root" / root.name)
        script = f"cd /root; export DEBIAN_FRONTEND=noninteractive PATH=/usr/sbin:/usr/bin; {command} --yes -qq"
        isolated = "unshare", "--net", "--pid", "--fork", f"--root={root}", "--mount-proc"
        subprocess.run([*isolated, "sh", "-ec", script], check=True, timeout=BUILD_TIMEOUT_S)


def test_the_manual_gives_a_tenant_internet_access_behind_default_deny_firewalls(tmp_path):
    (systems := tmp_path / "systems").mkdir()
    (on_node,) = (command for _, command in commands("3. The compute nodes") if command.startswith("apt-get"))
    argv = sys.executable, "-m", "tests.e2e.send_egress.manual", str(systems)
    try:
        install(systems / "server", dict(INSTALL)["server"])
        install(systems / "gateway", on_node)
        if usermode.has_srv6():
            subprocess.run(argv, check=True, timeout=WITHIN_S)
        else:
            code = usermode.run(argv, results := tmp_path / "guest", print, WITHIN_S)
            assert code == 0, (results / "said").read_text().splitlines()[-1]
    finally:
        shutil.rmtree(systems)
