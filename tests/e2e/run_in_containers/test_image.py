"""The image's contents, and that it runs unprivileged. These tests need no engine."""

import gzip
import hashlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from cyclonedx.model.bom import Bom

from tests.e2e.run_in_containers.archive import IMAGE, Archive
from tests.support.daemons.box import Box
from tests.support.pinned import BUILD_TIMEOUT_S, outside_time_limit
from tests.support.repository.sources import REPOSITORY

pytestmark = [pytest.mark.containers, pytest.mark.timeout(600)]
AS_USER = ("chroot", "--userspec=10077:10077")


def test_image_config_has_the_right_user_and_layer_digests(archive: Archive) -> None:
    assert archive.image["config"]["User"] == "10077:10077"
    contents = [hashlib.sha256(gzip.decompress(layer.read())).hexdigest() for layer in archive.layers]
    assert archive.image["rootfs"]["diff_ids"] == [f"sha256:{each}" for each in contents]


def test_image_sbom_lists_its_packages(unpacked: Path) -> None:
    listed = json.loads(IMAGE.with_suffix(".cdx.json").read_text())
    components = Bom.from_json(listed).components  # type: ignore[attr-defined]
    found = {each.name: each.version for each in components if each.purl and each.purl.type == "pypi"}
    locked = re.findall(r"^([\w.-]+)==(\S+)", (REPOSITORY / "requirements-run.lock").read_text(), re.MULTILINE)
    names = {re.sub(r"[-_.]+", "-", name).lower(): version for name, version in found.items()}
    assert {name: names.get(name) for name, _ in locked if name != "setuptools"} == {
        name: version for name, version in locked if name != "setuptools"
    }
    assert {"golang.zx2c4.com/wireguard", "stdlib"} <= {
        x.name for x in components if x.purl and x.purl.type == "golang"
    }
    assert {each.name for each in components if each.pedigree} == {
        "golang.zx2c4.com/wireguard",
        "kubernetes",
        "python",
        "uvloop",
    }
    debian = set(
        subprocess.check_output(
            ["dpkg-query", f"--admindir={unpacked}/var/lib/dpkg", "-Wf${Package} "], text=True
        ).split()
    )
    assert {"libc6", "libssl3t64"} <= debian == {x.name for x in components if x.purl and x.purl.type == "deb"}


def test_image_has_only_the_expected_programs_and_no_shell(unpacked: Path) -> None:
    programs = {
        path.name for folder in ("bin", "sbin", "usr/bin", "usr/sbin") for path in (unpacked / folder).glob("*")
    }
    iptables = {"iptables", "ip6tables", "xtables-nft-multi"}
    assert programs == {"bgplb", "python3", "python3.15", *iptables, "bird", "birdc", "nft", "ip", "wireguard-go"}


@pytest.mark.parametrize(
    "command", ["bird --version", "nft describe meta l4proto", "ip -V", "ip6tables -V", "wireguard-go --version"]
)
def test_gateway_programs_run_in_the_image(unpacked: Path, command: str) -> None:
    done = subprocess.run(["chroot", str(unpacked), *command.split()], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_the_images_nft_lists_the_matches_that_the_hosts_iptables_wrote(unpacked: Path, box: Box) -> None:
    for match in ("conntrack --ctstate INVALID", "addrtype --dst-type LOCAL", "limit --limit 3/min", "recent --set"):
        box.run("iptables-nft", "-A", "INPUT", "-m", *match.split(), "-j", "LOG")
    listed = box.run("chroot", str(unpacked), "nft", "list", "ruleset").stdout
    assert "ct state invalid" in listed and "fib daddr type local" in listed


def test_image_name_matches_the_charts(archive: Archive) -> None:
    chart = yaml.safe_load((REPOSITORY / "deploy/kubernetes/chart/Chart.yaml").read_text())
    name = f"{chart['annotations']['imageRepository']}:{chart['appVersion']}"
    assert archive.names["io.containerd.image.name"] == f"docker.io/library/{name}"


def test_bgplb_runs_unprivileged_in_the_image(unpacked: Path) -> None:
    done = subprocess.run([*AS_USER, str(unpacked), "/usr/bin/bgplb", "--help"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "orchestrator" in done.stdout


def test_orchestrator_from_the_image_becomes_leader(unpacked: Path, box: Box) -> None:
    box.etcd()
    config = {
        "name": "orch-1",
        "etcd": {"endpoints": ["http://127.0.0.1:2379"]},
        "manifests": "/etc/bgplb/manifests",
    }
    (unpacked / "etc/bgplb/manifests").mkdir(parents=True)
    (unpacked / "etc/bgplb/orchestrator.yaml").write_text(yaml.safe_dump(config))
    box.run("mount", "--bind", "/dev", str(unpacked / "dev"))
    daemon = box.start(*AS_USER, str(unpacked), "/usr/bin/bgplb", "orchestrator")
    box.wait(lambda: daemon.process.poll() is not None or daemon.events("leadership began"), "leadership")
    assert daemon.terminate()[0] == 0, daemon.log.read_text()


def test_image_build_is_reproducible(archive: Archive, tmp_path: Path) -> None:
    command = [sys.executable, str(REPOSITORY / "deploy/image/build.py"), str(tmp_path / "image.tar")]
    empty_cache = {**os.environ, "XDG_CACHE_HOME": str(tmp_path)}
    with outside_time_limit():
        subprocess.run(command, timeout=BUILD_TIMEOUT_S, check=True, capture_output=True, env=empty_cache)
    assert Archive(tmp_path / "image.tar").digest == archive.digest
