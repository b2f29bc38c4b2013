"""Runs batches of trials in separate processes, and shares each result among all tests and workers."""

import fcntl
import json
import os
import subprocess
import sys
from dataclasses import asdict, dataclass
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).resolve().parents[2]
BATCH_SIZE = 25
BATCHES = range(0, 275, BATCH_SIZE)
"""The first seed of each."""


def run(*options: str) -> subprocess.CompletedProcess[str]:
    """`python -m tests.sim`: the simulation replaces parts of the product, so it needs a process of its own."""
    command = [sys.executable, "-m", "tests.sim", *options]
    return subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)


@dataclass(frozen=True)
class Batch:
    """A batch's results. `rows` are the covered rows of the pool's table: from, event, to, count."""

    code: int
    said: str
    rows: list[tuple[str, str, str, int]]


def batch(first: int, factory: pytest.TempPathFactory) -> Batch:
    """Run a batch once; other pytest workers wait for it and share the result."""
    base = factory.getbasetemp()
    folder = base.parent if "PYTEST_XDIST_WORKER" in os.environ else base
    found = folder / f"trials-{first}.json"
    with open(folder / f"trials-{first}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not found.exists():
            rows = folder / f"rows-{first}.json"
            answer = run("--first", str(first), "--seeds", str(BATCH_SIZE), "--rows", str(rows))
            met = json.loads(rows.read_text()) if rows.exists() else []
            found.write_text(json.dumps(asdict(Batch(answer.returncode, answer.stdout + answer.stderr, met))))
    return Batch(**json.loads(found.read_text()))
