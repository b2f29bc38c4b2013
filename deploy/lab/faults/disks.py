"""The disk fault: fsync in one host's daemons takes 0.5 s or fails with ENOSPC.

All lab hosts share one real disk. So the daemons are restarted with a wrapper around `os.fsync`, and the fault is then
switched on while they run.
"""

import time

from bgplb_lab.faults.clocks import daemons, restart_service
from bgplb_lab.lab import Lab

MODES = ("slow", "full")
HEALTHY = "well"
FOLDER = "/run/lab/disk"
SITECUSTOMIZE = f"""\
import errno, os, time
_fsync = os.fsync

def fsync(descriptor):
    with open("{FOLDER}/is", encoding="utf-8") as file:
        disk = file.read()
    if disk == "full":
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    time.sleep(0.5 if disk == "slow" else 0)
    _fsync(descriptor)

os.fsync = fsync
"""
"""The sitecustomize.py that installs the fsync wrapper at interpreter startup."""


def degrade(lab: Lab, node: str, value: str | None) -> int:
    """Restart the host's daemons with the fsync wrapper, then make their disk slow or full."""
    folder = lab.path_in(node, FOLDER)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "is").write_text(HEALTHY, encoding="utf-8")
    (folder / "sitecustomize.py").write_text(SITECUSTOMIZE, encoding="utf-8")
    for service in daemons(lab, node):
        restart_service(lab, node, service, ("env", f"PYTHONPATH={FOLDER}", *service.command))
    stamp_ns = time.monotonic_ns()
    (folder / "is").write_text(value or "", encoding="utf-8")
    return stamp_ns


def restore(lab: Lab, node: str, value: str | None) -> None:
    """End a host's slow or full disk fault, then restart its daemons without the fsync wrapper."""
    (lab.path_in(node, FOLDER) / "is").write_text(HEALTHY, encoding="utf-8")
    for service in daemons(lab, node):
        restart_service(lab, node, service, service.command)
