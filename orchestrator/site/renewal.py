"""Renews the certificates of a server."""

from pathlib import Path

from dataplane.host import atomic_file
from orchestrator.pki.folder import read_certificate
from orchestrator.site.host_bundle import File


def outdated_copies(pki: Path, etc: Path) -> dict[str, File]:
    """Return the certificates of `pki` whose installed copy in `etc` differs but is for the same key."""
    installed = (path for path in pki.glob("*.pem") if (etc / path.name).exists())
    pairs = ((path, read_certificate(path), read_certificate(etc / path.name)) for path in installed)
    return {
        path.name: File(atomic_file.read(path).decode())
        for path, new, old in pairs
        if new != old and new.public_key() == old.public_key()
    }
