"""Runs setup in a fresh clone, against a package index that has a newer release of every package."""

import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

from tests.support.repository.sources import REPOSITORY, SETUP
from tests.unit.setup import tiny_wheels

LOCKED, NEWER = "1.0", "2.0"
NEEDS = {
    # Like pip-audit, it requires an extra that the dependency's line in the lock does not name.
    "auditor": ("cache[files]>=1",),
    "cache": ("files-store>=1; extra == 'files'",),
    "files-store": (),
    tiny_wheels.BACK_END: (),
}
PYPROJECT = """\
[build-system]
requires = ["tiny-back-end>=1"]
build-backend = "tiny_back_end"
# needs auditor>=1
"""


class FreshClone:
    """The folder, the index at `url`, and what was fetched from it."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.wheels = folder / "clone", folder / "index"
        self.fetched: list[str] = []
        self.url = "http://127.0.0.1:9/simple"
        self.wheels.mkdir()
        shutil.copytree(REPOSITORY / SETUP, self.folder / SETUP, ignore=shutil.ignore_patterns("__pycache__"))
        (self.folder / "setup.py").touch()
        (self.folder / "pyproject.toml").write_text(PYPROJECT)
        # System packages are out of scope, so all of them appear installed.
        for program, says in {"dpkg-query": "installed", "apt-get": ""}.items():
            path = folder / "bin" / program
            path.parent.mkdir(exist_ok=True)
            path.write_text(f"#!/bin/sh\nprintf '%s' '{says}'\n")
            path.chmod(0o755)
        for version in (LOCKED, NEWER):
            for name, needs in NEEDS.items():
                self.release(name, version, needs)
        self.environment = {
            "PATH": f"{folder / 'bin'}:{os.environ['PATH']}",
            "HOME": str(folder),
            "PIP_CONFIG_FILE": os.devnull,
            "PIP_NO_CACHE_DIR": "1",
            "PIP_RETRIES": "1",
        }

    def release(self, name: str, version: str, needs: tuple[str, ...]) -> Path:
        """Put a wheel into the index."""
        module = Path(tiny_wheels.__file__).read_text() if name == tiny_wheels.BACK_END else ""
        return tiny_wheels.write_wheel(self.wheels, name, version, needs, module)

    def lock(self, *names: str, file: str = "requirements.lock") -> Path:
        """Write a lock of these packages, all of them by default."""
        lines = []
        for name in names or NEEDS:
            wheel = self.wheels / f"{name.replace('-', '_')}-{LOCKED}-py3-none-any.whl"
            lines.append(f"{name}=={LOCKED} --hash=sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}\n")
        path = self.folder / file
        path.write_text("".join(lines))
        return path

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Clear the list of downloads, and run a command in the clone."""
        self.fetched.clear()
        environment = {**self.environment, "PIP_INDEX_URL": self.url}
        return subprocess.run(command, cwd=self.folder, env=environment, capture_output=True, text=True, check=False)

    def set_up(self) -> subprocess.CompletedProcess[str]:
        """What `make setup` runs."""
        return self.run(sys.executable, f"{SETUP}/setup.py")

    def remove_packages(self, *names: str) -> None:
        """Remove packages from the environment, all of them by default, as a run that was killed may."""
        for name in names or (*NEEDS, tiny_wheels.PROJECT):
            for path in self.folder.glob(f".venv/lib/python3*/site-packages/{name.replace('-', '_')}[-.]*"):
                path.unlink() if path.is_file() else shutil.rmtree(path)

    def installed(self) -> dict[str, str]:
        """The installed packages and their versions, except those that every virtual environment has."""
        folders = self.folder.glob(".venv/lib/python3*/site-packages/*.dist-info")
        found = dict(folder.stem.replace("_", "-").rsplit("-", 1) for folder in folders)
        return {name: version for name, version in found.items() if name not in ("pip", "setuptools")}


@contextmanager
def index(newcomer: FreshClone) -> Iterator[None]:
    """Serve the wheels as a PEP 503 index on loopback."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            *_, kind, name = self.path.strip("/").split("/")
            if kind == "files":
                newcomer.fetched.append(name)
                body = (newcomer.wheels / name).read_bytes()
            else:
                wheels = newcomer.wheels.glob(f"{name.replace('-', '_')}-*.whl")
                body = "".join(f'<a href="/files/{path.name}">{path.name}</a>\n' for path in sorted(wheels)).encode()
            self.send_response(200 if body else 404)
            self.send_header("Content-Type", "text/html" if kind == "simple" else "application/zip")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *arguments: object) -> None:
            """Nothing: pytest's output is for failures."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    nowhere, newcomer.url = newcomer.url, f"http://127.0.0.1:{server.server_port}/simple"
    try:
        yield
    finally:
        newcomer.url = nowhere
        server.shutdown()
        thread.join()
        server.server_close()
