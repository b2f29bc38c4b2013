"""Runs a module's checks in one guest, since pytest would take minutes to start there. Both sides import this."""

import ast
import asyncio
import json
import os
import sys
import traceback
from pathlib import Path

SHARED, RESULTS = Path("/run/shared"), "results.json"


def names_in(module):
    """Return the names of a module's checks, without importing it."""
    tree = ast.parse(Path(__file__).with_name(f"{module}.py").read_text())
    return [node.name for node in tree.body if getattr(node, "name", "").startswith("check_")]


def run_all(namespace):
    """In the guest: run the functions `check_*` in order, and record the traceback of each, or ""."""
    if not (SHARED / "job").exists() or not os.uname().release.startswith("5.10."):
        sys.exit("this changes the kernel's modules and rules, so it runs only in the old kernel's guest")
    results = {}
    for name, check in list(namespace.items()):
        if name.startswith("check_"):
            print(name, flush=True)
            try:
                if asyncio.iscoroutine(started := check()):
                    asyncio.run(started)
                results[name] = ""
            except Exception:  # noqa: BLE001 (the host reports it)
                results[name] = traceback.format_exc()
    (SHARED / RESULTS).write_text(json.dumps(results))


def loaded_modules():
    return {line.split()[0] for line in Path("/proc/modules").read_text().splitlines()}


def expect(found, wanted):
    assert found == wanted, f"found {found!r}, but expected {wanted!r}"
