"""The image's vulnerability scan: the real image and the real Grype, with a database of made-up advisories."""

import importlib
import json
import os
import socket
import sqlite3
import subprocess
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from bgplb_lab.pods import images

from tests.support.pinned import outside_time_limit, pinned
from tests.support.repository.sources import REPOSITORY, SETUP

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    path = tmp_path_factory.mktemp("scan") / "image.tar"
    with outside_time_limit():
        images.build(path)
    return path


@pytest.fixture
def audit(image, tmp_path, monkeypatch, capfd):
    """A function that audits the image, and returns the exit code and the output. No database server answers."""
    monkeypatch.syspath_prepend(REPOSITORY / SETUP)
    module = importlib.import_module("audit")
    monkeypatch.setattr(module, "audit_lock", lambda *_: 0)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("GRYPE_DB_UPDATE_URL", f"http://127.0.0.1:{closed.getsockname()[1]}")
        monkeypatch.setenv("GRYPE_DB_CACHE_DIR", str(tmp_path / "cache"))
        monkeypatch.setenv("GRYPE_DB_AUTO_UPDATE", "false")
        monkeypatch.setenv("GRYPE_CHECK_FOR_APP_UPDATE", "false")
        yield lambda: (module.main(["--image", str(image)]), "".join(capfd.readouterr()))


def install_database(*advisories, age_days=0):
    """Each advisory is (ecosystem, package, severity, fixed version or "")."""
    cache, built = Path(os.environ["GRYPE_DB_CACHE_DIR"]), (datetime.now(UTC) - timedelta(age_days)).isoformat()
    path = cache.with_name("vulnerability.db")

    def insert(table, **row):
        return db.execute(f"insert into {table} ({','.join(row)}) values (:{',:'.join(row)})", row).lastrowid

    def blob(**value):
        return insert("blobs", value=json.dumps(value))

    with closing(sqlite3.connect(path)) as db, db:
        db.execute("create table db_metadata (build_timestamp datetime not null, model integer not null, "
                   "revision integer not null, addition integer not null)")  # fmt: skip
        insert("db_metadata", build_timestamp=built, model=6, revision=1, addition=0)
    subprocess.run([pinned("grype"), "db", "import", path], check=True)  # creates the other tables
    (cache / "6" / path.name).replace(path)
    with closing(sqlite3.connect(path)) as db, db:
        debian = insert(
            "operating_systems", name="debian", codename="trixie", major_version="13", minor_version="", channel=""
        )
        for ecosystem, package, severity, fixed in advisories:
            provider, system = ("debian", debian) if ecosystem == "deb" else ("github", None)
            db.execute("insert or ignore into providers (id, date_captured) values (?, ?)", (provider, built))
            name = f"TEST-{package}"
            details = blob(id=name, severities=[{"scheme": "CHMLN", "value": severity, "rank": 1}])
            versions = {"type": ecosystem, "constraint": fixed and f"< {fixed}"}
            fix = {"version": fixed, "state": "fixed" if fixed else "not-fixed"}
            insert(
                "affected_package_handles",
                vulnerability_id=insert(
                    "vulnerability_handles", name=name, status="active", provider_id=provider, blob_id=details
                ),
                operating_system_id=system,
                package_id=insert("packages", ecosystem=ecosystem, name=package),
                blob_id=blob(ranges=[{"version": versions, "fix": fix}]),
            )
    subprocess.run([pinned("grype"), "db", "import", path], check=True)


HARMLESS = ("deb", "bird2", "low", ""), ("python", "aiohttp", "high", "0.1")


def test_vulnerable_debian_and_python_packages_fail_the_audit(audit):
    install_database(
        ("deb", "glibc", "low", "99"), ("deb", "bird2", "critical", ""), ("python", "aiohttp", "high", "99")
    )
    code, output = audit()
    assert code == 1, output
    for expected in ("image: libc6 ", "TEST-aiohttp (high); fixed in 99", "3 known vulnerabilities, of which 3"):
        assert expected in output


def test_a_vulnerable_module_of_wireguard_go_fails_the_audit(audit):
    install_database(*HARMLESS, ("go-module", "golang.org/x/crypto", "high", "99.0.0"))
    code, output = audit()
    assert code == 1 and "image: golang.org/x/crypto " in output, output


def test_a_minor_vulnerability_without_a_fix_is_listed_and_passes(audit):
    install_database(*HARMLESS)
    code, output = audit()
    assert code == 0, output
    assert "TEST-bird2 (low); no fix yet" in output and "aiohttp" not in output


@pytest.mark.parametrize("cached", [False, True])
def test_an_unreachable_database_is_no_pass(audit, monkeypatch, cached):
    if cached:
        install_database(*HARMLESS)
    monkeypatch.delenv("GRYPE_DB_AUTO_UPDATE")
    code, output = audit()
    assert code == 8 and "image: not checked" in output and "connection refused" in output, output


@pytest.mark.parametrize(
    ("count", "age_days", "reason"), [(1, 0, "no advisories for Python"), (2, 30, "max allowed age")]
)
def test_a_partial_or_old_database_is_no_pass(audit, count, age_days, reason):
    install_database(*HARMLESS[:count], age_days=age_days)
    code, output = audit()
    assert code == 8 and reason in output, output
