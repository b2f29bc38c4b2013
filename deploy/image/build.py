"""Build the container image of orchestrators and gateways, without an engine, a registry or root.

    python deploy/image/build.py [FILE]

FILE is build/image.tar by default; the SBOM is written next to it, as image.cdx.json. The same packages and sources
give the same digest. The layers of Debian's packages and of the Python libraries are cached.
"""

from __future__ import annotations

import argparse
import os
import platform
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "setup"))

import contents
import oci
from cache import Built, cached
from contents import ROOT
from debian_archive import DebianArchive
from pinned import CACHE
from steps import SetupError, say

from orchestrator.version import RELEASE, build_version

OUT = ROOT / "build" / "image.tar"
CONFIG = {
    "Entrypoint": ["/usr/bin/bgplb"],
    "User": f"{contents.USER}:{contents.USER}",
    "WorkingDir": "/",
    "Env": ["PATH=/usr/bin:/usr/sbin:/bin:/sbin", "LANG=C.UTF-8"],
    "Labels": {"org.opencontainers.image.version": build_version(ROOT)},
}


def _system(folder: Path, archive: DebianArchive) -> Built:
    say("image: Debian's packages")
    root = folder / "system"
    root.mkdir()
    components = contents.debian(root, archive)
    return oci.packed(root, contents.OWNED), components


def _wireguard_go(folder: Path) -> Built:
    say("image: wireguard-go")
    root = folder / "wireguard-go"
    components = contents.wireguard_go(root, Path("usr/bin"))
    return oci.packed(root, contents.OWNED), components


def _python_of(system: oci.Layer, root: Path) -> list[str]:
    """Unpack the system layer, and return the command that runs its Python."""
    root.mkdir()
    subprocess.run(["tar", "-xz", "-C", str(root)], input=system.data, check=True)
    return contents.python_in(root)


def _libraries(folder: Path, python: list[str]) -> Built:
    say("image: Python packages")
    root = folder / "libraries"
    contents.libraries(root / contents.PACKAGES, contents.IMAGE_PYTHON)
    return _python_layer(root, python)


def _product(folder: Path, python: list[str]) -> Built:
    say("image: bgplb")
    root = folder / "product"
    contents.product(root / contents.PACKAGES, folder)
    contents.command(root)
    return _python_layer(root, python)


def _python_layer(root: Path, python: list[str]) -> Built:
    contents.compile_in(root, str(contents.PACKAGES), python)
    return oci.packed(root, contents.OWNED), list(contents.python_components(root))


def build(out: Path) -> None:
    """Build the layers, least frequently changed first, and write the archive.

    Raises:
        SetupError: a package is unavailable.
    """
    with tempfile.TemporaryDirectory(prefix="bgplb-image-") as name:
        folder = Path(name)
        archive = DebianArchive(contents.IMAGE_RELEASE, CACHE, folder, contents.LOG, contents.INSTALLERS)
        system = cached("system", archive.files(contents.DEBIAN), lambda: _system(folder, archive))
        python = _python_of(system[0], folder / "python")
        built = [
            system,
            _wireguard_go(folder),
            cached("libraries", (ROOT / "requirements-run.lock").read_text(), lambda: _libraries(folder, python)),
            _product(folder, python),
        ]
    listed = out.with_suffix(".cdx.json")
    listed.write_text(contents.sbom([component for _, components in built for component in components]))
    digest = oci.write(out, f"bgplb:{RELEASE}", platform.machine(), CONFIG, [layer for layer, _ in built])
    say(f"image: {out}, {out.stat().st_size / 2**20:.0f} MiB, {digest}; its packages are in {listed}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Build the container image.")
    parser.add_argument("out", metavar="FILE", nargs="?", type=Path, default=OUT, help="default: build/image.tar")
    target = parser.parse_args().out
    os.umask(0o022)
    for parent in (target.parent, contents.LOG.parent):
        parent.mkdir(parents=True, exist_ok=True)
    try:
        build(target)
    except SetupError as problem:
        say(f"failed: {problem}", stream=sys.stderr)
        sys.exit(8)
