"""Finds the pinned parts that have a newer patch release. Projects fix security faults there without an advisory.

The Go modules and Python packages are looked up by `go` and `pip`, and so with their settings. Raises SetupError.
"""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import conda_package
import pinned
from rattler import Gateway
from rattler.exceptions import GatewayError
from steps import SetupError

LIMIT_S = 300
UNRELEASED = "0.0.0"
"""The version of a Go module that has no releases, and is pinned by commit."""


class Pin(NamedTuple):
    file: Path
    name: str
    version: str


def go_pins() -> list[Pin]:
    """Return the pinned Go programs, and the toolchains that their go.mod files name."""
    pins = set()
    for program in pinned.PROGRAMS.values():
        if (file := pinned.HERE / program.folder / "go.mod").exists():
            pins.add(Pin(file, program.module, program.version))
            pins.update(Pin(file, "go", each) for each in re.findall(r"(?m)^toolchain go(\S+)", file.read_text()))
    return sorted(pin for pin in pins if pin.version != UNRELEASED)


def outdated_go(pins: Iterable[Pin]) -> Iterator[tuple[Pin, str]]:
    """Yield each outdated pin with its newest patch release."""
    with tempfile.TemporaryDirectory() as folder:  # where go finds no go.mod to change
        go = "env", "-C", folder, "GOWORK=off", pinned.bootstrap_go(pinned.find_go() or "", Path(folder))
        for pin in pins:
            module = f"go@{pin.version}" if pin.name == "go" else f"{pin.name}@v{pin.version}"
            listing = _output([*go, "list", "-m", "-versions", module], pin.name)
            series, _, patch = pin.version.rpartition(".")
            if not (patches := [int(each) for each in re.findall(rf" v?{re.escape(series)}\.(\d+)(?!\S)", listing)]):
                raise SetupError(f"go lists no release {series} of {pin.name}")
            if max(patches) > int(patch):
                yield pin, f"{series}.{max(patches)}"


def outdated_interpreter() -> Iterator[tuple[Pin, str]]:
    """Likewise for the Python that we ship."""
    program = pinned.PROGRAMS["python-amd64"]
    pin = Pin(pinned.HERE / program.folder / "packages.txt", "python", program.version)
    series, _, patch = pin.version.rpartition(".")
    query = Gateway().query([conda_package.CHANNEL], ["linux-64"], [f"python {series}.*"], recursive=False)
    try:
        (records,) = asyncio.run(asyncio.wait_for(query, LIMIT_S))
    except (GatewayError, TimeoutError) as problem:
        raise SetupError(f"python: conda-forge does not answer: {problem}") from None
    patches = [str(each.version).removeprefix(f"{series}.") for each in records]
    if (newest := max(map(int, filter(str.isdigit, patches)), default=-1)) < 0:
        raise SetupError(f"conda-forge lists no release {series} of python")
    if newest > int(patch):
        yield pin, f"{series}.{newest}"


def outdated_python(lock: Path) -> Iterator[tuple[Pin, str]]:
    """Likewise for a lock file. pip resolves it as a whole, so a release that another package forbids is left out."""
    pins = [Pin(lock, *each) for each in re.findall(r"(?m)^([\w.-]+)(?:\[.*])?==([^\s;]+)", lock.read_text())]
    wanted = [f"{pin.name}>={pin.version},=={'.'.join(pin.version.split('.')[:2])}.*" for pin in pins]
    options = "--dry-run", "--ignore-installed", "--only-binary=:all:", "--quiet", "--report=-"
    report = json.loads(_output([sys.executable, "-m", "pip", "install", *options, *wanted], lock.name))
    newest = {_normalised(each["metadata"]["name"]): each["metadata"]["version"] for each in report["install"]}
    return ((pin, version) for pin in pins if (version := newest[_normalised(pin.name)]) != pin.version)


def _normalised(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def _output(command: list[str], subject: str) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    except subprocess.TimeoutExpired:
        raise SetupError(f"{subject}: no answer within {LIMIT_S} s") from None
    if done.returncode != 0:
        raise SetupError(f"{subject}: {done.stderr.strip()[-300:]}")
    return done.stdout
