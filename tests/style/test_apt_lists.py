"""Refreshing a cached Debian system, with the real apt and a mirror in a folder."""

import hashlib
import importlib
import subprocess

from tests.style.sources import REPOSITORY, SETUP
from tests.wiring.box import need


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
