"""`make release`, checked with the programs that its users have. It takes about ten minutes."""

import json
import re
import subprocess
import sys
import tarfile
from contextlib import closing
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from tests.support.daemons.box import need
from tests.support.pinned import BUILD_TIMEOUT_S, outside_time_limit
from tests.support.repository.pages import read_page
from tests.support.repository.sources import REPOSITORY
from tests.support.sites.built import debian
from tests.support.sites.home_site import download
from tests.support.sites.systemd_machine import SystemdMachine

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(600)]

KEY, ADDRESS = "packages@example.net", "https://packages.example.net"
IMAGE = "registry.example.net/bgplb"
MANUAL = read_page("docs/guides/building.md").section("Use the repositories")
BASE_SYSTEM = """Name: base
Version: 1
Release: 1
Summary: what dpkg has installed
License: none
Provides: /bin/sh /etc/protocols findutils grep systemd
%description
%files
"""
DNF = "dnf --assumeyes --releasever=9"


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    """Built from the last commit."""
    need("rpmbuild", "createrepo_c")
    clone, home = tmp_path_factory.mktemp("clone"), tmp_path_factory.mktemp("gpg")
    subprocess.run(["git", "clone", "--quiet", REPOSITORY, clone], check=True)
    (clone / ".venv").mkdir()  # as after `make venv`; Git would not ignore a link
    for each in Path(sys.prefix).iterdir():
        (clone / ".venv" / each.name).symlink_to(each)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GNUPGHOME", str(home))
        try:
            subprocess.run(["gpg", "--batch", "--passphrase=", "--quick-generate-key", KEY, "rsa3072"], check=True)
            with outside_time_limit():
                command = [sys.executable, clone / "deploy/debian/release.py", "--sign", KEY, "--image", IMAGE]
                subprocess.run(command, timeout=BUILD_TIMEOUT_S, check=True)
            yield clone / "build/release"
        finally:
            subprocess.run(["gpgconf", "--kill", "all"], check=False)


@pytest.fixture
def host(release, tmp_path):
    with closing(SystemdMachine(tmp_path, "host", debian())) as host:
        for name in ("apt", "dnf", "dnf/repodata"):
            host.receive((path for path in (release / name).iterdir() if path.is_file()), f"/srv/{name}")
        yield host


def test_the_signed_checksums_cover_every_file(release):
    subprocess.run(["gpg", "--verify", "SHA256SUMS.asc", "SHA256SUMS"], cwd=release, check=True)
    checked = subprocess.check_output(["sha256sum", "--check", "SHA256SUMS"], cwd=release, text=True)
    assert len(checked.splitlines()) == sum(path.is_file() for path in release.rglob("*")) - 2
    assert re.search(r"(?m)^chart/bgplb-.*\.tgz", checked)


@pytest.mark.parametrize(("arch", "machine", "elf"), [("amd64", "x86_64", 62), ("arm64", "aarch64", 183)])
def test_each_architecture_has_its_own_programs(release, tmp_path, arch, machine, elf):
    for package in release.glob(f"apt/*_{arch}.deb"):
        subprocess.run(["dpkg-deb", "--extract", package, tmp_path], check=True)
    with tarfile.open(next(release.glob(f"image/*-{arch}.tar"))) as image:
        (manifest,) = json.load(image.extractfile("manifest.json"))
        assert json.load(image.extractfile(manifest["Config"]))["architecture"] == arch
        for layer in manifest["Layers"]:
            subprocess.run(["tar", "-xzC", tmp_path], input=image.extractfile(layer).read(), check=True)
    headers = (path.read_bytes()[:20] for path in tmp_path.rglob("*") if path.is_file() and not path.is_symlink())
    assert {header[18] for header in headers if header.startswith(b"\x7fELF")} == {elf}
    for pattern in (f"apt/*_{arch}.deb", f"dnf/*.{machine}.rpm"):
        assert 0 < sum(package.stat().st_size for package in release.glob(pattern)) <= 80 * 2**20


@pytest.mark.parametrize("arch", ["amd64", "arm64"])
def test_each_hosts_folder_has_the_signed_packages(release, arch):
    for host in ("server", "gateway"):
        packages = list((release / arch / host).iterdir())
        assert {each.suffix for each in packages} == {".deb", ".rpm"}
        assert all(x.samefile(release / {".deb": "apt", ".rpm": "dnf"}[x.suffix] / x.name) for x in packages)


def test_every_debian_part_has_its_source_and_licence(release):
    sboms = list(release.glob("sbom/*"))
    assert len(sboms) == 4
    for sbom in sboms:
        parts = [x for x in json.loads(sbom.read_text())["components"] if x.get("purl", "").startswith("pkg:deb")]
        assert {"bird2", "nftables", "iproute2", "libc6", "libssl3t64"} <= {each["name"] for each in parts}
        for part in parts:
            (source,) = parse_qs(urlsplit(part["purl"]).query)["upstream"]
            assert (release / "sources" / (re.sub(r"@(\d+:)?", "_", source) + ".dsc")).exists()
            assert sbom.name.startswith("image") or (release / "licences/debian" / part["name"]).exists()


def test_apt_installs_from_the_repository(host):
    host.type("apt-get install netbase; rm /etc/apt/sources.list; cp /srv/apt/bgplb.gpg /etc/apt/keyrings")
    host.write("/etc/apt/sources.list.d/bgplb.sources", MANUAL.blocks("text")[0].replace(ADDRESS, "file:/srv"))
    assert "etcd " in host.type("apt-get update --error-on=any; apt-get install bgplb-server >&2; bgplb version")


def test_dnf_installs_from_the_repository_only_while_it_is_intact(host, tmp_path):
    host.receive(download(debian(), tmp_path / "archives", "dnf", "rpm", "gnupg"), "/var/cache/apt/archives")
    host.write("/root/base.spec", BASE_SYSTEM)
    host.type("apt-get install --no-install-recommends dnf rpm gnupg; rpmbuild -bb base.spec; rpm -i rpmbuild/RPMS/*/*")
    host.write("/etc/yum.repos.d/bgplb.repo", MANUAL.blocks("ini")[0].replace(ADDRESS, "file:///srv"))
    assert "etcd " in host.type(f"{DNF} install bgplb-server >&2; bgplb version")
    host.type(f"{DNF} remove bgplb; test ! -e /usr/lib/bgplb; {DNF} clean all; echo >>/srv/dnf/repodata/repomd.xml")
    refused = host.ask(*DNF.split(), "install", "bgplb-gateway")
    assert refused.returncode and "signature" in refused.stderr
