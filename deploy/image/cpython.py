"""Installs the Python of the image and the packages: conda-forge's build, on Debian's libraries.

No release of Debian has this version. Its OpenSSL and other libraries stay Debian's, with their security updates.
"""

import json
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pinned
from debian_archive import HOST_ARCH

NAME = "python"
VERSION = pinned.PROGRAMS[f"python-{HOST_ARCH}"].version
SERIES = VERSION.rpartition(".")[0]
PROGRAM, STANDARD_LIBRARY = Path(f"usr/bin/python{SERIES}"), Path(f"usr/lib/python{SERIES}")
LIBRARIES = (
    *("libbz2-1.0", "libexpat1", "libffi8", "libgcc-s1", "liblzma5", "libmpdec4", "libsqlite3-0", "libssl3t64"),
    *("libuuid1", "libzstd1", "tzdata", "zlib1g"),
)
"""The Debian packages that it needs."""
LEFT_OUT = (
    *("__pycache__", "site-packages", "config-*", "*.orig", "*.json", "_sysconfigdata_*_conda_*"),
    *("test", "_test*", "_ctypes_test.*", "_xxtestfuzz.*", "xx*", "ensurepip", "pydoc_data"),
    *("idlelib", "tkinter", "_tkinter.*", "turtle*", "curses", "_curses*", "readline.*"),
)
CHANGES = {
    str(PROGRAM): "It has no debugging symbols.",
    str(STANDARD_LIBRARY): "Tests, pip's installer and the modules for windows and terminals are left out.",
}


def pins(arch: str) -> bytes:
    return pinned.PROGRAMS[f"python-{arch}"].pins


def install(root: Path, arch: str, strip: Callable[[Iterable[Path]], None]) -> dict[str, Any]:
    """Install Python under `root`, and return its CycloneDX component."""
    package = pinned.make(pinned.PROGRAMS[f"python-{arch}"])
    library = root / STANDARD_LIBRARY
    shutil.copy(package / PROGRAM.relative_to("usr"), root / PROGRAM)
    shutil.copytree(package / STANDARD_LIBRARY.relative_to("usr"), library, ignore=shutil.ignore_patterns(*LEFT_OUT))
    (licence := root / "usr/share/doc" / NAME / "copyright").parent.mkdir(parents=True)
    shutil.copy(package / "info/licenses/LICENSE", licence)

    # These settings include where to look for time zones.
    files = json.loads((package / "info/paths.json").read_text())["paths"]
    (placeholder,) = {each["prefix_placeholder"] for each in files if "prefix_placeholder" in each}
    (settings,) = library.glob("_sysconfigdata_*.py")
    settings.write_text(settings.read_text().replace(placeholder, "/usr"))

    strip([root / PROGRAM, *library.glob("lib-dynload/*.so")])

    index = json.loads((package / "info/index.json").read_text())
    purl = f"pkg:conda/{NAME}@{VERSION}?build={index['build']}&channel=conda-forge&subdir={index['subdir']}"
    cpe = f"cpe:2.3:a:python:python:{VERSION}:*:*:*:*:*:*:*"  # advisories name Python by this
    return {"type": "application", "bom-ref": purl, "name": NAME, "version": VERSION, "purl": purl, "cpe": cpe}
