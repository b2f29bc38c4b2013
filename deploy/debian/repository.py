"""Turns a directory of packages into an apt repository, optionally signed."""

from __future__ import annotations

import hashlib
import subprocess
from datetime import UTC, datetime
from pathlib import Path

from steps import SetupError

KEYRING = "bgplb.gpg"
"""File name of the public signing key, exported next to the packages."""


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
