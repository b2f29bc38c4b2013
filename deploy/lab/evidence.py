"""Copies a lab's logs, status and history to a folder that outlives the lab."""

import json
import shutil
from contextlib import suppress
from pathlib import Path

from bgplb_lab import observe
from bgplb_lab.errors import LabError
from bgplb_lab.lab import Lab

LOG_PATTERNS = ("*/log/*.log", "*/var-log/*.log", "*/var-log/pods/*/*/*.log")
"""The logs of services and pods. Nothing else is copied, because the hosts' disks hold keys."""
QUERIES: dict[str, dict[str, object]] = {
    "status.json": {"cmd": "status"},
    "history.json": {"cmd": "dump", "history": observe.HISTORY},
}


def save(lab: Lab, folder: Path) -> None:
    """Save what is available of a lab in any state to `folder`/lab-ID. Never raises for a broken lab or a full disk."""
    target = folder / f"lab-{lab.lab_id}"
    try:
        target.mkdir(parents=True, exist_ok=True)
        for name, request in QUERIES.items():
            try:
                answer = observe.query_orchestrator(lab, request)
            except (LabError, OSError, ValueError) as error:
                answer = {"error": str(error)}
            (target / name).write_text(json.dumps(answer, indent=2), encoding="utf-8")
        for log in (path for pattern in LOG_PATTERNS for path in lab.disk_folder.glob(pattern)):
            copy = target / log.relative_to(lab.disk_folder)
            copy.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileNotFoundError):  # its pod was deleted meanwhile
                shutil.copyfile(log, copy)
    except OSError as error:
        lab.log(f"cannot save the logs of lab {lab.lab_id} to {target}: {error}")
