"""Build the orchestrators' container image, without an engine, a registry or root: build/image.tar.

    python deploy/image/build.py

The same packages and sources give the same digest. The SBOM is written to build/image.cdx.json.
"""

from __future__ import annotations

import os
import platform
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "setup"))

import contents
import oci
from contents import ROOT
from steps import SetupError, say

from orchestrator.version import RELEASE, build_version

OUT = ROOT / "build" / "image.tar"
LIST = ROOT / "build" / "image.cdx.json"
CONFIG = {
    "Entrypoint": ["/usr/bin/bgplb"],
    "User": f"{contents.USER}:{contents.USER}",
    "WorkingDir": "/",
    "Env": ["PATH=/usr/bin", "LANG=C.UTF-8"],
    "Labels": {"org.opencontainers.image.version": build_version(ROOT)},
}


def build() -> None:
    """Build the layers, least frequently changed first, and write the archive.

    Raises:
        SetupError: Python is not the distribution's, or a package is unavailable.
    """
    contents.check_python()
    with tempfile.TemporaryDirectory(prefix="bgplb-image-") as name:
        folder = Path(name)
        system, libraries, product = layers = [folder / each for each in ("system", "libraries", "product")]
        for layer in layers:
            layer.mkdir(mode=0o755)
        say("image: Debian's packages")
        contents.debian(system, folder)
        say("image: Python packages")
        contents.libraries(libraries / contents.PACKAGES)
        contents.compile_in(libraries, str(contents.PACKAGES))
        say("image: bgplb")
        contents.product(product / contents.PACKAGES, folder)
        contents.compile_in(product, str(contents.PACKAGES))
        contents.command(product)
        listed = contents.bill([libraries, product], folder / "archives")
        LIST.write_text(listed)
        say("image: packing")
        digest = oci.write(OUT, f"bgplb:{RELEASE}", platform.machine(), CONFIG, layers, contents.OWNED)
    size = OUT.stat().st_size / 2**20
    say(f"image: {OUT.relative_to(ROOT)}, {size:.0f} MiB, {digest}; its packages are in {LIST.relative_to(ROOT)}")


if __name__ == "__main__":
    os.umask(0o022)
    OUT.parent.mkdir(exist_ok=True)
    try:
        build()
    except SetupError as problem:
        say(f"failed: {problem}", stream=sys.stderr)
        sys.exit(8)
