"""Keeps built layers in the user's cache, each under a hash of everything that it is made from."""

import fcntl
import hashlib
import json
import platform
import sys
from collections.abc import Callable
from pathlib import Path

from contents import Component
from oci import Layer
from pinned import CACHE

FOLDER = CACHE / "image"
BUILDER = ("contents", "cpython", "oci", "parts")
KEPT = 3
"""How many versions of a layer stay, so that checkouts with different inputs do not evict each other."""

Built = tuple[Layer, list[Component]]


def cached(name: str, inputs: str, build: Callable[[], Built]) -> Built:
    """Return the layer `name` for these inputs and this builder, calling `build` unless the cache has it intact."""
    builder = [Path(__file__).with_name(f"{module}.py").read_text() for module in BUILDER]
    key = hashlib.sha256(repr((inputs, builder, sys.version, platform.machine())).encode()).hexdigest()[:16]
    blob = FOLDER / f"{name}-{key}.tgz"
    FOLDER.mkdir(parents=True, exist_ok=True)
    with (FOLDER / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if (found := _read(blob)) is not None:
            blob.touch()
            return found
        layer, components = build()
        blob.write_bytes(layer.data)
        facts = {"sha256": hashlib.sha256(layer.data).hexdigest(), "diff_id": layer.diff_id, "components": components}
        blob.with_suffix(".json").write_text(json.dumps(facts))
        for old in sorted(FOLDER.glob(f"{name}-*.tgz"), key=lambda path: path.stat().st_mtime)[:-KEPT]:
            old.with_suffix(".json").unlink(missing_ok=True)
            old.unlink()
        return layer, components


def _read(blob: Path) -> Built | None:
    try:
        data, facts = blob.read_bytes(), json.loads(blob.with_suffix(".json").read_text())
    except OSError, ValueError:
        return None
    intact = hashlib.sha256(data).hexdigest() == facts["sha256"]
    return (Layer(data, facts["diff_id"]), facts["components"]) if intact else None
