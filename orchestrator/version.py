"""The version of this build: the release number and a digest of the source, as in 0.8.0.dev0+s3f9a1c07be.

The digest needs neither git nor a build step, so a checkout and every package built from it report the same version.
setup.py runs this file on its own: it may import only the standard library.
"""

import hashlib
import os
from collections.abc import Iterator
from pathlib import Path

RELEASE = "0.8.0.dev0"

_ROOT = Path(__file__).resolve().parents[1]
_PACKAGES = ("birdctl", "dataplane", "fsm", "orchestrator", "bgplb_lab")
_SUFFIXES = (".py", ".html", ".sh", ".yaml")


def build_version(root: Path = _ROOT) -> str:
    """Return the version of the code in `root`, which is a checkout or a site-packages directory."""
    digest = hashlib.sha256()
    for package in _PACKAGES:
        in_checkout = package == "bgplb_lab" and not (root / package).is_dir()
        for name, content in _sources(str(root / ("deploy/lab" if in_checkout else package)), package):
            digest.update(b"%s\0%d\0%s" % (os.fsencode(name), len(content), content))
    # The letter keeps packaging tools from normalising an all-digit digest as a number (PEP 440).
    return f"{RELEASE}+s{digest.hexdigest()[:10]}"


def _sources(folder: str, name: str) -> Iterator[tuple[str, bytes]]:
    """Yield the installed path and the content of each source file under `folder`, in a fixed order."""
    for entry in sorted(os.scandir(folder), key=lambda entry: entry.name):
        if entry.name.startswith((".", "__pycache__")):
            continue
        if entry.is_dir():
            yield from _sources(entry.path, f"{name}/{entry.name}")
        elif entry.name.endswith(_SUFFIXES):
            yield f"{name}/{entry.name}", Path(entry.path).read_bytes()
