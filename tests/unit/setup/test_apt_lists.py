"""Refreshing Debian's package lists, with the real apt."""

import hashlib
import importlib
import re
import socket
import subprocess

import pytest

from tests.support.daemons.box import need
from tests.support.repository.pages import read_page
from tests.support.repository.sources import REPOSITORY, SETUP

pytestmark = pytest.mark.slow


def publish(mirror, version):
    """Replace the mirror's only package, as a Debian point release does."""
    for old in mirror.glob("*.deb"):
        old.unlink()
    control = f"Package: sample\nVersion: {version}\nArchitecture: all\nMaintainer: bgplb\nDescription: sample\n"
    (mirror / "source/DEBIAN").mkdir(parents=True, exist_ok=True, mode=0o755)
    (mirror / "source/DEBIAN/control").write_text(control)
    archive = mirror / f"sample_{version}_all.deb"
    subprocess.run(["dpkg-deb", "--build", mirror / "source", archive], check=True)
    data = archive.read_bytes()
    location = f"Filename: {archive.name}\nSize: {len(data)}\nSHA256: {hashlib.sha256(data).hexdigest()}\n"
    (mirror / "Packages").write_text(control + location)


def test_refresh_follows_a_mirror_that_withdrew_a_version_and_survives_its_outage(tmp_path, monkeypatch, capsys):
    need("apt-get", "dpkg-deb")
    monkeypatch.syspath_prepend(REPOSITORY / SETUP)
    apt_lists = importlib.import_module("apt_lists")
    monkeypatch.setattr(apt_lists, "LOG", tmp_path / "apt.log")
    mirror, root = tmp_path / "mirror", tmp_path / "root"
    for folder in ("etc/apt", "var/lib/dpkg", "var/lib/apt/lists/partial", "var/cache/apt/archives/partial"):
        (root / folder).mkdir(parents=True)
    (root / "var/lib/dpkg/status").touch()
    (root / "etc/apt/sources.list").write_text(f"deb [trusted=yes] copy:{mirror} ./\n")
    (tmp_path / "apt.conf").write_text(f'Dir "{root}";\n')  # without this host's hooks
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    for version in ("1", "1.1"):
        publish(mirror, version)
        apt_lists.refresh_system(root, ["sample"])
        assert (root / f"var/cache/apt/archives/sample_{version}_all.deb").exists()
    assert "cannot refresh" not in capsys.readouterr().out
    mirror.rename(tmp_path / "gone")
    apt_lists.refresh_system(root, ["sample"])
    assert "using the old ones" in capsys.readouterr().out


@pytest.fixture
def archive(tmp_path, monkeypatch):
    """The module, on a host without Debian's keyring."""
    need("apt-get", "dpkg-deb", "gpg")
    monkeypatch.syspath_prepend(REPOSITORY / SETUP)
    module = importlib.import_module("debian_archive")
    monkeypatch.setattr(module, "HOST_KEYRING", tmp_path / "absent.gpg")
    return module


def test_every_release_has_its_keys_and_the_manual_lists_them(archive, tmp_path):
    rows = read_page("docs/reference/parts.md").section("Debian's keys").text
    for release, codename in archive.CODENAMES.items():
        files = [archive.KEYS / f"debian-archive-{codename}{kind}-automatic.asc" for kind in ("", "-security")]
        shown = subprocess.check_output(
            ["gpg", "--homedir", tmp_path, "--with-colons", "--show-keys", *files], text=True
        )
        main, security = re.findall(r"(?ms)^pub:.*?^fpr:+(\w+)", shown)
        assert f"| {release} | `{main}` | `{security}` |" in rows
    assert len(list(archive.KEYS.iterdir())) == 2 * len(archive.CODENAMES)


def test_old_lists_outlast_an_outage_but_not_an_unknown_signature(archive, tmp_path, monkeypatch, capsys):
    def refresh(name):
        return archive.DebianArchive("13", tmp_path, tmp_path / name, tmp_path / "log").published_s()

    monkeypatch.setattr(archive, "LISTS_MAX_AGE_S", -1)
    assert refresh("our keys")
    ours, newer = archive.KEYS, tmp_path / "newer.gpg"
    monkeypatch.setattr(archive, "KEYS", tmp_path / "no-keys")
    monkeypatch.setattr(archive, "HOST_KEYRING", ours / "debian-archive-bullseye-automatic.asc")
    with pytest.raises(archive.SetupError, match="signature cannot be verified"):
        refresh("old host")

    armored = b"".join(path.read_bytes() for path in ours.glob("*-trixie-*"))
    newer.write_bytes(subprocess.check_output(["gpg", "--homedir", tmp_path, "--dearmor"], input=armored))
    monkeypatch.setattr(archive, "HOST_KEYRING", newer)
    assert refresh("new host")
    assert "the old ones" not in capsys.readouterr().out

    # The same mirror, through a proxy that refuses.
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        proxy = f"http://127.0.0.1:{closed.getsockname()[1]}"
        made = archive.DebianArchive("13", tmp_path, tmp_path / "outage", tmp_path / "log")
        with (tmp_path / "outage/apt.conf").open("a") as settings:
            settings.write(
                f'Acquire::Retries "0";\nAcquire::http::Proxy "{proxy}";\nAcquire::https::Proxy "{proxy}";\n'
            )
        assert made.published_s()
    assert "the old ones" in capsys.readouterr().out
