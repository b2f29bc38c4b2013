"""The dependency audit, with the real pip-audit and a fake vulnerability service."""

import json
import socket
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import ModuleType

import pytest

from tests.support.repository.sources import SETUP, load_script

pytestmark = pytest.mark.slow

REPOSITORY = Path(__file__).resolve().parents[3]
LOCK = "sound==1.0 --hash=sha256:" + "0" * 64 + "\nill==2.0 --hash=sha256:" + "0" * 64 + "\n"
REPORT = {
    "id": "OSV-1", "aliases": ["CVE-1"], "summary": "it falls over", "published": "2020-01-01T00:00:00Z",
    "affected": [{"package": {"name": "ill", "ecosystem": "PyPI"},
                  "ranges": [{"type": "ECOSYSTEM", "events": [{"introduced": "0"}, {"fixed": "2.1"}]}]}],
}  # fmt: skip


class Source(BaseHTTPRequestHandler):
    """A fake OSV service. `known` lists the vulnerable packages."""

    known: tuple[str, ...] = ()

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        found = [REPORT] if asked["package"]["name"] in self.known else []
        body = json.dumps({"vulns": found} if found else {}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the request log."""


@pytest.fixture
def source() -> Iterator[list[str]]:
    """Options that name the source."""
    server = HTTPServer(("127.0.0.1", 0), Source)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield ["--vulnerability-service", "osv", "--osv-url", f"http://127.0.0.1:{server.server_port}/v1/query"]
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.fixture
def audit() -> ModuleType:
    return load_script(REPOSITORY / SETUP / "audit.py")


@pytest.fixture
def lock(tmp_path: Path) -> Path:
    path = tmp_path / "lock"
    path.write_text(LOCK)
    return path


@pytest.mark.parametrize(("known", "code"), [(("ill",), 1), ((), 0)], ids=["one has", "none has"])
def test_dependency_audit_fails_and_names_a_known_vulnerability(
    audit: ModuleType, source: list[str], lock: Path, capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch, known: tuple[str, ...], code: int,
) -> None:  # fmt: skip
    monkeypatch.setattr(Source, "known", known)
    assert audit.main(source, lock) == code
    said = capfd.readouterr()
    assert ("ill 2.0: CVE-1, OSV-1; fixed in 2.1" in said.err) == bool(code), said
    assert f"2 packages checked, {code or 'no'} known" in said.out


def test_dependency_audit_fails_if_the_vulnerability_database_is_unreachable(
    audit: ModuleType, lock: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}/v1/query"
        assert audit.main(["--vulnerability-service", "osv", "--osv-url", url], lock) == 8
    assert "not checked: pip-audit gave no report" in capfd.readouterr().out


def test_dependency_audit_fails_if_pip_audit_skipped_every_package(
    audit: ModuleType, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """pip-audit itself calls that "no known vulnerabilities found"."""
    packages = [{"name": name, "skip_reason": "not found"} for name in ("sound", "ill")]
    monkeypatch.setattr(audit, "run_pip_audit", lambda lock, options: ({"dependencies": packages, "fixes": []}, ""))
    assert audit.main([]) == 8
    assert "not checked: the database knows none of the 2 packages" in capfd.readouterr().out


@pytest.mark.parametrize(("target", "audits"), [("audit", True), ("lint", False)])
def test_makefile_runs_the_vulnerability_audit_only_on_demand(target: str, audits: bool) -> None:
    commands = subprocess.check_output(["make", "--dry-run", target], cwd=REPOSITORY, text=True)
    assert ("deploy/setup/audit.py --patches" in commands) == audits
