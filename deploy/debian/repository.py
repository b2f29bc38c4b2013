"""Turns a directory of packages into an apt or dnf repository, optionally signed."""

import hashlib
import shutil
import subprocess
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from steps import SetupError

KEYRING, ARMORED_KEY = "bgplb.gpg", "bgplb.asc"
"""File names of the public signing key for apt and for rpm, exported next to the packages."""
RPM_TOOLS = {"rpmbuild": "rpm", "createrepo_c": "createrepo-c"}


def output(*command: str) -> bytes:
    """Run a command and return its stdout. Raises SetupError."""
    try:
        return subprocess.run(command, capture_output=True, check=True).stdout
    except FileNotFoundError:
        raise SetupError(f"{command[0]} is not installed: apt-get install {command[0]}") from None
    except subprocess.CalledProcessError as error:
        raise SetupError(f"{command[0]}: {error.stderr.decode(errors='replace').strip()}") from None


def index(folder: Path, committed_s: int) -> None:
    """Write Packages and Release for a flat repository (wiki.debian.org/DebianRepository/Format)."""
    stanzas = []
    for package in sorted(folder.glob("*.deb")):
        data = package.read_bytes()
        fields = output("dpkg-deb", "--field", str(package)).decode()
        digest = hashlib.sha256(data).hexdigest()
        stanzas.append(f"{fields}Filename: ./{package.name}\nSize: {len(data)}\nSHA256: {digest}\n")
    listed = "\n".join(stanzas).encode()
    (folder / "Packages").write_bytes(listed)
    when = datetime.fromtimestamp(committed_s, UTC).strftime("%a, %d %b %Y %H:%M:%S UTC")
    digest = hashlib.sha256(listed).hexdigest()
    (folder / "Release").write_text(f"Origin: bgplb\nDate: {when}\nSHA256:\n {digest} {len(listed)} Packages\n")


def sign(folder: Path, key: str) -> None:
    """Write InRelease and export the public key. Raises SetupError, for example if the key is unknown."""
    clear = output("gpg", "--batch", "--local-user", key, "--clearsign", "--output", "-", str(folder / "Release"))
    (folder / "InRelease").write_bytes(clear)
    (folder / KEYRING).write_bytes(output("gpg", "--batch", "--export", key))


def check_tools(formats: Sequence[str], key: str | None) -> None:
    """Raise SetupError, before a long build, if a tool or the signing key is missing."""
    if "rpm" in formats and (missing := [name for tool, name in RPM_TOOLS.items() if not shutil.which(tool)]):
        raise SetupError(f"building .rpm files needs more tools: apt-get install {' '.join(missing)}")
    if key:
        output("gpg", "--batch", "--list-secret-keys", "--", key)


def sign_detached(file: Path, key: str) -> None:
    """Write the signature FILE.asc."""
    output("gpg", "--batch", "--local-user", key, "--armor", "--digest-algo=SHA256", "--detach-sign", str(file))


def export_key(folder: Path, key: str) -> None:
    (folder / ARMORED_KEY).write_bytes(output("gpg", "--batch", "--armor", "--export", key))


def publish(folder: Path, changed_s: int, key: str | None) -> None:
    """Index the .deb and .rpm files in `folder`. With `key`, sign the indexes and each .rpm."""
    if any(folder.glob("*.deb")):
        index(folder, changed_s)
        if key:
            sign(folder, key)
    if rpms := sorted(map(str, folder.glob("*.rpm"))):
        if key:
            gpg = f"--define=__gpg {shutil.which('gpg')}"
            output("rpmsign", gpg, f"--key-id={key}", "--digest-algo=sha256", "--addsign", *rpms)
        output("createrepo_c", "--no-database", "--general-compress-type=gz", str(folder))
        if key:
            sign_detached(folder / "repodata/repomd.xml", key)
            export_key(folder, key)
