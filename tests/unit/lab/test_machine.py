"""A lab host boots while other programs create and delete network namespaces."""

import subprocess
import sys

import pytest

BOOT = """
import subprocess, sys
from pathlib import Path
from unittest import mock
from bgplb_lab.guest import machine

def namespaces():
    return [line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines() if " - nsfs " in line]

deleted, unmounted, kept = (Path(sys.argv[1], name) for name in ("deleted", "unmounted", "kept"))
for path in (deleted, unmounted, kept):
    path.touch()
    machine.mount("/proc/self/ns/net", str(path), None, machine.MS_BIND)
assert str(kept) in namespaces()
listed = Path("/proc/self/mountinfo").read_text()
subprocess.run(["umount", deleted, unmounted], check=True)
deleted.unlink()
with mock.patch.object(Path, "read_text", return_value=listed):
    machine.release_named_namespaces()
print(namespaces())
"""


@pytest.mark.root
def test_host_releases_the_remaining_namespaces_when_one_is_deleted_after_it_listed_them(tmp_path):
    argv = ["unshare", "--mount", sys.executable, "-c", BOOT, tmp_path]
    result = subprocess.run(argv, capture_output=True, text=True, timeout=30, check=False)
    assert result.stdout == "[]\n", result.stderr
