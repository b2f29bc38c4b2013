"""Builds the image's layers: Debian packages, locked Python packages and bgplb itself.

Nothing in them is run, so neither root nor an engine is needed.
"""

from __future__ import annotations

import hashlib
import json
import platform
import shutil
import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import distributions
from pathlib import Path
from typing import Any
from urllib.parse import quote

from steps import SetupError, run_logged

ROOT = Path(__file__).resolve().parents[2]
LOG = ROOT / "build" / "contents.log"
PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
DEBIAN = (
    *("base-files", f"python{PYTHON}-minimal", f"libpython{PYTHON}-stdlib", "libstdc++6"),
    *("bird2", "nftables", "iproute2", "wireguard-go"),
    "iptables",  # nft needs its extensions to list the matches of rules that iptables wrote
    "netbase",  # nft reads and prints protocol names by /etc/protocols
)
"""Debian packages to include, along with their dependencies."""
INSTALLERS = ("adduser", "awk", "debconf", "dpkg", "init-system-helpers", "libcap2-bin", "tar", "ucf")
"""Dependencies that only package installation needs. apt is told that they are installed, so it fetches no shell."""
PROGRAMS = (f"python{PYTHON}", "bird", "birdc", "nft", "ip", "wireguard-go")
"""The programs that stay, with the files that they link to."""
UNREAD = ("usr/share/man", "usr/share/info", "usr/share/locale", "usr/share/lintian", "usr/share/doc-base")
PACKAGES = Path("usr/lib/python3/dist-packages")
"""The site-packages directory of Debian's Python."""
USER = 10077
OWNED = {"var/lib/bgplb": USER, "run/bgplb": USER}
LAUNCHER = f"""#!/usr/bin/python{PYTHON} -I
from orchestrator.cli.main import main

main()
"""
BUILD_ONLY = ("setuptools", "_distutils_hack", "distutils-precedence.pth", "pkg_resources")
PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--no-input"]
SOURCES = ("pyproject.toml", "setup.py", "README.md", "LICENSE", "fsm", "birdctl", "dataplane", "orchestrator")

Component = dict[str, Any]
"""A package, as CycloneDX describes it."""


def check_python() -> None:
    """Raise SetupError unless the distribution has this Python version, which wheels and bytecode are built for."""
    if Path(f"/usr/bin/python{PYTHON}").exists():
        return
    known = subprocess.run(["apt-cache", "show", f"python{PYTHON}-minimal"], capture_output=True, check=False)
    if b"Package:" not in known.stdout:
        raise SetupError(
            f".venv has Python {PYTHON}, and apt knows no package python{PYTHON}: run apt-get update, install "
            "python3-venv, remove .venv and run make again with PYTHON=/usr/bin/python3"
        )


def _apt_install(folder: Path) -> list[str]:
    """The command that resolves `DEBIAN` as if for an empty system, with its files in `folder`."""
    archives, status = folder / "archives", folder / "status"
    (archives / "partial").mkdir(parents=True, exist_ok=True)
    stanza = "Package: {}\nStatus: install ok installed\nVersion: 99:0\nArchitecture: all\nMulti-Arch: foreign\n\n"
    status.write_text("".join(map(stanza.format, INSTALLERS)))
    settings = {
        "Dir::State::status": status,
        "Dir::Cache::archives": archives,
        "Dir::Cache::pkgcache": "",
        "Dir::Cache::srcpkgcache": "",
        "Debug::NoLocking": "1",
        "APT::Install-Recommends": "0",
        "APT::Sandbox::User": "root",
    }
    return ["apt-get", *(f"-o{key}={value}" for key, value in settings.items()), "install", "-y", *DEBIAN]


def debian_files(folder: Path) -> str:
    """Return the name, size and hash of every package that `debian` would fetch. Needs no network."""
    answer = subprocess.run([*_apt_install(folder), "-qq", "--print-uris"], capture_output=True, text=True, check=False)
    if answer.returncode:
        raise SetupError(f"cannot resolve Debian's packages: {answer.stderr.strip()}; run apt-get update")
    return "\n".join(sorted(line.partition(" ")[2] for line in answer.stdout.splitlines()))


def debian(root: Path, folder: Path) -> list[Component]:
    """Unpack the Debian packages, which apt verifies, into `root` and list them. `folder` takes temporary files."""
    archives = folder / "archives"
    run_logged([*_apt_install(folder), "--download-only"], LOG, "cannot fetch Debian's packages")
    known = root / "var/lib/dpkg/status.d"
    for archive in sorted(archives.glob("*.deb")):
        run_logged(["dpkg-deb", "--extract", str(archive), str(root)], LOG, f"cannot unpack {archive.name}")
        # Where scanners look in images that have no dpkg.
        known.mkdir(parents=True, exist_ok=True)
        control = subprocess.run(["dpkg-deb", "--field", str(archive)], capture_output=True, check=True).stdout
        (known / archive.name.partition("_")[0]).write_bytes(control)
    for name in UNREAD:
        shutil.rmtree(root / name, ignore_errors=True)
    _keep_programs(root)
    shutil.rmtree(root / "var/run", ignore_errors=True)
    (root / "var/run").unlink(missing_ok=True)
    (root / "var/run").symlink_to("../run")  # for wireguard-go's sockets; base-files makes it only when installed
    (root / "etc/passwd").write_text(
        f"root:x:0:0:root:/:/nologin\nbgplb:x:{USER}:{USER}:bgplb:/var/lib/bgplb:/nologin\n"
    )
    (root / "etc/group").write_text(f"root:x:0:\nbgplb:x:{USER}:\n")
    compile_in(root, f"usr/lib/python{PYTHON}")
    return list(_debian_components(archives))


def _keep_programs(root: Path) -> None:
    found = [path for name in ("bin", "sbin", "usr/bin", "usr/sbin") for path in (root / name).glob("*")]
    kept = {*PROGRAMS, *(path.readlink().name for path in found if path.name in PROGRAMS and path.is_symlink())}
    for path in found:
        if path.name not in kept:
            path.unlink(missing_ok=True)


def libraries(place: Path) -> None:
    """Install requirements-run.lock into `place`, verifying hashes, and remove build-only packages."""
    _install(place, "--no-deps", "--require-hashes", "-r", str(ROOT / "requirements-run.lock"))
    for name in BUILD_ONLY:
        for found in place.glob(f"{name}*"):
            shutil.rmtree(found) if found.is_dir() else found.unlink()


def product(place: Path, folder: Path) -> None:
    """Build bgplb and install it into `place`, using `folder` for temporary files."""
    source, wheels = folder / "source", folder / "wheels"
    for name in (*SOURCES, "deploy/lab", "deploy/systemd", "deploy/monitoring"):
        found = ROOT / name
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        if found.is_dir():
            shutil.copytree(found, source / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copyfile(found, source / name)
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
    """Install the `bgplb` launcher and create its state and runtime directories."""
    path = root / "usr/bin/bgplb"
    path.parent.mkdir(parents=True)
    path.write_text(LAUNCHER)
    path.chmod(0o755)
    for name in OWNED:
        (root / name).mkdir(parents=True)


def compile_in(root: Path, name: str) -> None:
    """Compile `root/name` to reproducible bytecode, since it is read-only at run time."""
    # Skip the Kubernetes client's models and APIs, which bgplb never imports.
    options = ["-q", "--invalidation-mode", "unchecked-hash", "-x", r"/kubernetes/.*/(models|api)/|/test/"]
    command = ["env", "PYTHONHASHSEED=0", sys.executable, "-m", "compileall", *options]
    run_logged([*command, "-s", str(root), "-p", "/", str(root / name)], LOG, f"cannot compile {name}")


def _debian_components(archives: Path) -> Iterator[Component]:
    system = platform.freedesktop_os_release()
    vendor, release = system["ID"], system.get("VERSION_ID", "unstable")
    for archive in sorted(archives.glob("*.deb")):
        fields = ["--show", "--showformat=${Package}\n${Version}\n${Architecture}"]
        answer = subprocess.run(["dpkg-deb", *fields, str(archive)], capture_output=True, text=True, check=True)
        name, version, architecture = answer.stdout.split("\n")
        purl = f"pkg:deb/{vendor}/{quote(name)}@{quote(version)}?arch={architecture}&distro={vendor}-{release}"
        digest = hashlib.sha256(archive.read_bytes()).hexdigest()
        hashes = [{"alg": "SHA-256", "content": digest}]
        yield {"type": "library", "bom-ref": purl, "name": name, "version": version, "purl": purl, "hashes": hashes}


def python_components(root: Path) -> Iterator[Component]:
    """List the Python packages of a layer."""
    for found in sorted(distributions(path=[str(root / PACKAGES)]), key=lambda each: each.name.lower()):
        purl = f"pkg:pypi/{found.name.lower().replace('_', '-')}@{quote(found.version)}"
        yield {"type": "library", "bom-ref": purl, "name": found.name, "version": found.version, "purl": purl}


def bill(found: list[Component]) -> str:
    """The software bill of materials: CycloneDX 1.5, as JSON."""
    document = {"bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1, "components": found}
    return json.dumps(document, indent=1) + "\n"
