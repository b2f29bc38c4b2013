"""Build all that a release publishes, for amd64 and arm64: build/release.

    python deploy/debian/release.py --sign KEY [FOLDER]

The folder is static, and can be served as it is. docs/building.md lists its contents.
"""

import argparse
import hashlib
import json
import os
import shutil
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

sys.path += [str(Path(__file__).resolve().parents[1] / name) for name in ("setup", "image")]

import contents
import pinned
import repository
from contents import ROOT
from debian_archive import MACHINES, DebianArchive
from steps import SetupError, run_logged, say

from orchestrator.version import RELEASE

OUT, LOG = ROOT / "build/release", ROOT / "build/release.log"
REPOSITORIES = {"deb": "apt", "rpm": "dnf"}


def add_architecture(out: Path, arch: str, scratch: Path) -> None:
    """Add the packages, the image and their SBOMs."""
    say(f"release: packages and image for {arch}")
    image = out / f"image/bgplb-{RELEASE}-{arch}.tar"
    for kind, *options in (("debian", "--format=deb", "--format=rpm", str(scratch)), ("image", str(image))):
        command = [sys.executable, str(ROOT / "deploy" / kind / "build.py"), f"--arch={arch}", *options]
        run_logged(command, LOG, f"cannot build for {arch}")
    for suffix, folder in REPOSITORIES.items():
        for package in scratch.glob(f"*.{suffix}"):
            package.replace(out / folder / package.name)
    (scratch / "sbom.cdx.json").rename(out / f"sbom/packages-{arch}.cdx.json")
    image.with_suffix(".cdx.json").rename(out / f"sbom/image-{arch}.cdx.json")


def add_licences(out: Path, scratch: Path) -> None:
    """Copy the licences out of the packages. The image carries its own in /usr/share/doc."""
    for package in sorted(out.glob("apt/*_amd64.deb")):
        repository.output("dpkg-deb", "--extract", str(package), str(scratch))
    shutil.copytree(scratch / "usr/share/doc/bgplb/licences", out / "licences/debian")
    for file in scratch.glob("usr/share/doc/*/copyright*"):
        shutil.copyfile(file, out / "licences" / (file.suffix[1:] or "bgplb"))
    for folder in scratch.rglob("*.dist-info"):
        ignore = shutil.ignore_patterns("INSTALLER", "REQUESTED", "WHEEL", "entry_points.txt", "top_level.txt")
        shutil.copytree(folder, out / "licences/python" / folder.stem, ignore=ignore)


def add_sources(out: Path, scratch: Path) -> None:
    """Add bgplb's source and that of every Debian package in an SBOM, as the GPL and the LGPL require."""
    components = [each for file in out.glob("sbom/*") for each in json.loads(file.read_text())["components"]]
    sources = {x for each in components for x in parse_qs(urlsplit(each.get("purl", "")).query).get("upstream", ())}
    say(f"release: {len(sources)} source packages")
    archive = DebianArchive(contents.IMAGE_RELEASE, pinned.CACHE, scratch, LOG, arch="source")
    archive.download_sources(sorted(each.replace("@", "=") for each in sources), out / "sources")
    name = f"bgplb-{RELEASE}"
    repository.output("git", "-C", str(ROOT), "archive", f"--prefix={name}/", f"-o{out}/sources/{name}.tar.gz", "HEAD")


def write_checksums(out: Path, key: str) -> None:
    repository.export_key(out, key)
    files = sorted(filter(Path.is_file, out.rglob("*")))
    lines = (f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.relative_to(out)}\n" for file in files)
    (out / "SHA256SUMS").write_text("".join(lines))
    repository.sign_detached(out / "SHA256SUMS", key)


def build(key: str, target: Path) -> None:
    """Build the release, and put it at `target` once it is complete. Raises SetupError."""
    if not key:
        raise SetupError("a release is signed: run make release SIGN=KEY, with a key that gpg has")
    if target != OUT and target.exists():
        raise SetupError(f"{target} exists")
    repository.check_tools(list(REPOSITORIES), key)
    if repository.output("git", "-C", str(ROOT), "status", "--porcelain"):
        raise SetupError("the checkout has uncommitted changes, which the release's source archive would lack")
    for parent in (LOG.parent, target.parent):
        parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as name:
        scratch, out = Path(name), Path(name, "release")
        for folder in (*REPOSITORIES.values(), "chart", "image", "sbom", "sources"):
            (out / folder).mkdir(parents=True)
        helm = shutil.which("helm") or str(pinned.make(pinned.PROGRAMS["helm"]))
        chart = [helm, "package", str(ROOT / "deploy/kubernetes/chart"), f"--destination={out}/chart"]
        run_logged(chart, LOG, "cannot pack the chart")
        for arch in MACHINES:
            add_architecture(out, arch, scratch / arch)
        add_licences(out, scratch / "unpacked")
        add_sources(out, scratch / "apt")
        for folder in REPOSITORIES.values():
            repository.publish(out / folder, int(time.time()), key)
        write_checksums(out, key)
        shutil.rmtree(target, ignore_errors=True)
        out.rename(target)
    say(f"release: {target}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sign", metavar="KEY", default="", help="name or email address of the gpg signing key")
    parser.add_argument("out", metavar="FOLDER", nargs="?", type=Path, default=OUT, help="a new folder")
    options = parser.parse_args()
    os.umask(0o022)
    try:
        build(options.sign, options.out.absolute())
    except SetupError as problem:
        say(f"failed: {problem}", stream=sys.stderr)
        sys.exit(8)
