"""Installs what the image and the packages contain: Debian packages, Python, Go programs, locked libraries and bgplb.

Only the Python for the build host is run, to compile bytecode, so neither root, an engine nor emulation is needed.
"""

import hashlib
import json
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib.metadata import distributions
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import quote

import cpython
import pinned
from debian_archive import MACHINES, DebianArchive, unpacked_command
from steps import run_logged

ROOT = Path(__file__).resolve().parents[2]
LOG = ROOT / "build" / "contents.log"
IMAGE_RELEASE, IMAGE_PYTHON, GLIBC_MINOR = "13", cpython.SERIES, 41
"""The same on every build host: Debian 12's nft crashes on sets that a node's newer nft has written."""
DEBIAN = (
    *("base-files", "libstdc++6", *cpython.LIBRARIES),
    *("bird2", "nftables", "iproute2"),
    "iptables",  # nft needs its extensions to list the matches of rules that iptables wrote
    "netbase",  # nft reads and prints protocol names by /etc/protocols
)
"""Debian packages to include, along with their dependencies."""
INSTALLERS = ("adduser", "awk", "debconf", "dpkg", "init-system-helpers", "libcap2-bin", "tar", "ucf")
"""Dependencies that only package installation needs. apt is told that they are installed, so it fetches no shell."""
PROGRAMS = (f"python{IMAGE_PYTHON}", "bird", "birdc", "nft", "ip", "xtables-nft-multi")
"""The programs that stay, with the files that they link to."""
LINKS = {
    "usr/bin/python3": f"python{IMAGE_PYTHON}",
    "usr/sbin/iptables": "xtables-nft-multi",
    "usr/sbin/ip6tables": "xtables-nft-multi",
    "var/run": "../run",  # for wireguard-go's sockets
}
"""Symbolic links that only a full installation would create."""
UNREAD = ("usr/share/man", "usr/share/info", "usr/share/locale", "usr/share/lintian", "usr/share/doc-base")
PACKAGES = cpython.STANDARD_LIBRARY / "site-packages"
USER = 10077
OWNED = {"var/lib/bgplb": USER, "run/bgplb": USER}
LAUNCHER = f"""#!/usr/bin/python{IMAGE_PYTHON} -I
from orchestrator.cli.main import main

main()
"""
BUILD_ONLY = ("setuptools", "_distutils_hack", "distutils-precedence.pth", "pkg_resources")
PRUNED = {"kubernetes": ("**/client/api/[!_]*.py", "**/client/models/[!_]*.py")}
"""Files that are left out of a Python package. bgplb uses only the credentials and TLS of Kubernetes' client."""
STRIPPED = {"uvloop": "loop.*.so"}
PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--no-input"]
SOURCES = ("pyproject.toml", "setup.py", "README.md", "LICENSE", "fsm", "birdctl", "dataplane", "orchestrator")

Component = dict[str, Any]
"""A package, as CycloneDX describes it."""


def system(root: Path, archive: DebianArchive, arch: str, compiler: Sequence[str]) -> list[Component]:
    """Unpack the Debian packages and Python into `root`, and list them. Without `compiler`, it compiles itself."""
    packages = archive.unpack(DEBIAN, root)
    python = cpython.install(root, arch, _strip)
    _write_dpkg_database(root / "var/lib/dpkg", packages)
    for name in UNREAD:
        shutil.rmtree(root / name, ignore_errors=True)
    _keep_programs(root)
    shutil.rmtree(root / "var/run", ignore_errors=True)
    for name, target in LINKS.items():
        (root / name).unlink(missing_ok=True)
        (root / name).symlink_to(target)
    (root / "etc/passwd").write_text(
        f"root:x:0:0:root:/:/nologin\nbgplb:x:{USER}:{USER}:bgplb:/var/lib/bgplb:/nologin\n"
    )
    (root / "etc/group").write_text(f"root:x:0:\nbgplb:x:{USER}:\n")
    compile_in(root, str(cpython.STANDARD_LIBRARY), compiler or python_in(root))
    return [
        {"type": "operating-system", "bom-ref": "debian", "name": "debian", "version": IMAGE_RELEASE},
        *map(_debian_component, packages),
        with_patches(python, cpython.CHANGES),
    ]


def _strip(binaries: Iterable[Path]) -> None:
    """Remove debugging symbols, which are most of the size. Unlike binutils, elfutils reads every architecture."""
    with TemporaryDirectory() as name:
        DebianArchive(IMAGE_RELEASE, pinned.CACHE, Path(name), LOG).unpack(["elfutils"], tools := Path(name, "root"))
        run_logged([*unpacked_command(tools, "usr/bin/eu-strip"), *map(str, binaries)], LOG, "cannot remove symbols")


def _write_dpkg_database(folder: Path, packages: list[Path]) -> None:
    """Record the packages as installed, with their files. Vulnerability scanners read this."""
    (folder / "info").mkdir(parents=True)
    with (folder / "status").open("wb") as status:
        for package in packages:
            control, files = (
                subprocess.check_output(["dpkg-deb", "--info", package, x]) for x in ("control", "md5sums")
            )
            status.write(control.replace(b"\n", b"\nStatus: install ok installed\n", 1) + b"\n")
            (folder / "info" / f"{package.name.partition('_')[0]}.md5sums").write_bytes(files)


def python_in(root: Path) -> list[str]:
    """The command that runs the Python of the unpacked system layer."""
    return ["env", f"PYTHONHOME={root}/usr", *unpacked_command(root, str(cpython.PROGRAM)), "-B", "-S"]


def _keep_programs(root: Path) -> None:
    found = [path for name in ("bin", "sbin", "usr/bin", "usr/sbin") for path in (root / name).glob("*")]
    kept = {*PROGRAMS, *(path.readlink().name for path in found if path.name in PROGRAMS and path.is_symlink())}
    for path in found:
        if path.name not in kept:
            path.unlink(missing_ok=True)


def go_program(pin: str, arch: str, program: Path, licences: Path) -> list[Component]:
    """Install a pinned Go program and its licences at these paths, and list its modules."""
    built = pinned.shipped(pin, arch)
    for name, target in ((pin, program), ("copyright", licences)):
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(built / name, target)
    program.chmod(0o755)
    return [_go_component(pinned.PROGRAMS[pin], *each) for each in json.loads((built / "modules").read_text()).items()]


def _go_component(program: pinned.Program, name: str, version: str) -> Component:
    purl = f"pkg:golang/{name}@{quote(version)}"
    texts = {str(path.relative_to(ROOT)): path.read_text() for path in program.patches if name == program.module}
    component = {"type": "library", "bom-ref": purl, "name": name, "version": version, "purl": purl}
    return with_patches(component, {file: text.partition("\n--- ")[0].strip() for file, text in texts.items()})


def with_patches(component: Component, changes: Mapping[str, str]) -> Component:
    """Add a pedigree if there are `changes`, which are descriptions by the patch's or the changed file's name."""
    issues = ({"type": "enhancement", "name": name, "description": text} for name, text in sorted(changes.items()))
    patches = [{"type": "unofficial", "resolves": [issue]} for issue in issues]
    earlier = component.get("pedigree", {}).get("patches", [])
    return component | {"pedigree": {"patches": earlier + patches}} if patches else component


def libraries(place: Path, arch: str) -> None:
    """Install requirements-run.lock into `place`, verifying hashes, and remove what never runs."""
    tags = [*(f"manylinux_2_{minor}" for minor in range(GLIBC_MINOR, 16, -1)), "manylinux2014"]
    wheels = ["--python-version", IMAGE_PYTHON, "--only-binary", ":all:"]
    wheels += [f"--platform={tag}_{MACHINES[arch]}" for tag in tags]
    _install(place, *wheels, "--no-deps", "--require-hashes", "-r", str(ROOT / "requirements-run.lock"))
    for name in BUILD_ONLY:
        for found in place.glob(f"{name}*"):
            shutil.rmtree(found) if found.is_dir() else found.unlink()
    for name, patterns in PRUNED.items():
        for found in [path for pattern in patterns for path in (place / name).glob(pattern)]:
            found.unlink()
    _strip([path for name, pattern in STRIPPED.items() for path in (place / name).glob(pattern)])


def product_sources() -> dict[Path, bytes]:
    """Read the files that bgplb is built from, by their path in the repository."""
    tops = (ROOT / name for name in (*SOURCES, "deploy/lab", "deploy/systemd", "deploy/monitoring", "deploy/fail2ban"))
    files = sorted(path for top in tops for path in (top.rglob("*") if top.is_dir() else [top]) if path.is_file())
    return {path.relative_to(ROOT): path.read_bytes() for path in files if "__pycache__" not in path.parts}


def product(place: Path, folder: Path) -> None:
    """Build bgplb and install it into `place`, using `folder` for temporary files."""
    source, wheels = folder / "source", folder / "wheels"
    for name in product_sources():
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, source / name)
    build = ["wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", str(wheels), str(source)]
    run_logged([*PIP, *build], LOG, "cannot build bgplb")
    _install(place, "--no-deps", "--no-index", "--find-links", str(wheels), "bgplb")


def _install(place: Path, *what: str) -> None:
    run_logged([*PIP, "install", "--no-compile", "--target", str(place), *what], LOG, "cannot install Python packages")
    # Not reproducible: scripts contain the build host's Python path, and RECORD files contain their hashes.
    shutil.rmtree(place / "bin", ignore_errors=True)
    for record in place.glob("*.dist-info/RECORD"):
        record.unlink()


def command(root: Path) -> None:
    """Install the `bgplb` launcher and create its configuration, state and runtime directories."""
    path = root / "usr/bin/bgplb"
    path.parent.mkdir(parents=True)
    path.write_text(LAUNCHER)
    path.chmod(0o755)
    for name in OWNED:
        (root / name).mkdir(parents=True)
    # A new volume gets the owner of its mount point, or else the user of the first container that mounts it.
    (root / "etc/bgplb").mkdir(parents=True)


def compile_in(root: Path, name: str, python: Sequence[str]) -> None:
    """Compile `root/name` to reproducible bytecode, since it is read-only at run time."""
    options = ["-q", "--invalidation-mode", "unchecked-hash", "-x", "/test/"]
    command = ["env", "PYTHONHASHSEED=0", *python, "-m", "compileall", *options]
    run_logged([*command, "-s", str(root), "-p", "/", str(root / name)], LOG, f"cannot compile {name}")


def _debian_component(package: Path) -> Component:
    fields = "--showformat=${Package} ${Version} ${Architecture} ${source:Package} ${source:Version}"
    shown = subprocess.check_output(["dpkg-deb", "--show", fields, str(package)], text=True)
    name, version, architecture, source, source_version = shown.split()
    # Debian's advisories name the source package.
    qualifiers = f"arch={architecture}&distro=debian-{IMAGE_RELEASE}&upstream={quote(f'{source}@{source_version}')}"
    purl = f"pkg:deb/debian/{quote(name)}@{quote(version)}?{qualifiers}"
    hashes = [{"alg": "SHA-256", "content": hashlib.sha256(package.read_bytes()).hexdigest()}]
    return {"type": "library", "bom-ref": purl, "name": name, "version": version, "purl": purl, "hashes": hashes}


def python_components(root: Path) -> Iterator[Component]:
    """List the Python packages of a layer."""
    for found in sorted(distributions(path=[str(root / PACKAGES)]), key=lambda each: each.name.lower()):
        purl = f"pkg:pypi/{found.name.lower().replace('_', '-')}@{quote(found.version)}"
        component = {"type": "library", "bom-ref": purl, "name": found.name, "version": found.version, "purl": purl}
        changes = dict.fromkeys(PRUNED.get(found.name, ()), "These files are left out.")
        if found.name in STRIPPED:
            changes[STRIPPED[found.name]] = "It has no debugging symbols."
        yield with_patches(component, changes)


def sbom(found: list[Component]) -> str:
    """The software bill of materials: CycloneDX 1.5, as JSON."""
    document = {"bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1, "components": found}
    return json.dumps(document, indent=1) + "\n"
