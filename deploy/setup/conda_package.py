"""Download a conda-forge package, verify its hash and unpack it.

python deploy/setup/conda_package.py PLATFORM/FILE SHA256 FOLDER
"""

from __future__ import annotations

import hashlib
import sys
from pathlib import Path
from urllib.request import urlopen

from rattler import Channel
from rattler.exceptions import ExtractError
from rattler.package_streaming import extract

CHANNEL = Channel("conda-forge")


def main(file: str, sha256: str, folder: str) -> int:
    """Fetch and unpack the package. On a failure or hash mismatch, print the reason and return 8."""
    address = f"{CHANNEL.base_url.rstrip('/')}/{file}"
    try:
        with urlopen(address, timeout=60) as answer:  # noqa: S310  the channel is a constant
            package = answer.read()
        # Verify it here, so that nothing is unpacked on a mismatch.
        found = hashlib.sha256(package).hexdigest()
        if found != sha256:
            print(f"{file} has the SHA-256 {found}, expected {sha256}", file=sys.stderr)
            return 8
        archive = Path(folder, Path(file).name)
        archive.write_bytes(package)
        extract(archive, Path(folder))
        archive.unlink()
    except (OSError, ExtractError) as problem:
        print(f"{file}: {problem}", file=sys.stderr)
        return 8
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
