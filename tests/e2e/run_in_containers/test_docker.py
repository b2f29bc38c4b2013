"""docs/guides/container.md with Debian's Docker engine. The tests share one gateway and run in order."""

import json
import re

import pytest
from bgplb_lab.pods import images

from tests.support.lab.container_guide import CHECK, LOAD, NESTED, REMOVE, RUN, UP
from tests.support.pinned import outside_time_limit
from tests.support.repository.sources import REPOSITORY
from tests.support.sites.home_site import PUBLIC, SERVER, SERVICE, download
from tests.support.sites.quick_start import QuickStart

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(900)]

GATEWAY = "gw-a"
NETWORK = "ls /sys/class/net; iptables-save; nft list tables"


class DockerSite(QuickStart):
    """One gateway, whose only firewall rules are dockerd's."""

    firewall = ("nftables",)

    def add_hosts(self, addresses):
        super().add_hosts({name: addresses[name] for name in (SERVER, GATEWAY)})

    def install(self, image):
        host, tools = self[GATEWAY], ["docker.io", "docker-compose"]
        if not host.read("/etc/debian_version").startswith("12"):
            tools.append("docker-cli")
        self.install_packages(names=[SERVER])
        self.enter(SERVER, "bgplb init --open-firewall")
        host.receive(download(self.system, self.folder / "docker", *tools), "/var/cache/apt/archives")
        host.receive([image, REPOSITORY / "deploy/container/compose.yaml"], "/root")
        host.write("/etc/docker/daemon.json", json.dumps(NESTED))
        host.type(f"DEBIAN_FRONTEND=noninteractive apt-get install --no-install-recommends {' '.join(tools)}")
        self.docker(f"systemctl start docker; dockerd --version; docker-compose --version\n{LOAD}")

    def docker(self, commands):
        """Run commands of the page, with Docker in place of Podman."""
        for old, new in {"podman": "docker", "SERVER": PUBLIC}.items():
            commands = re.sub(rf"\b{old}\b", new, commands)
        return self.enter(GATEWAY, f"export BGPLB_TOKEN={self.join.split()[-1]}\n{commands}")

    def diagnosis(self):
        return super().diagnosis() + self[GATEWAY].ask("sh", "-c", "docker logs --tail 40 bgplb-gateway 2>&1").stdout


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("docker")
    with outside_time_limit():
        images.build(folder / "image.tar")
    with DockerSite(folder) as site:
        site.install(folder / "image.tar")
        yield site


def test_the_compose_file_joins_and_serves_a_client(site):
    site.docker(UP)
    site.wait(lambda: [each["agent"] for each in site.status()["gateways"]] == ["fresh"], "the gateway")
    site.enter(SERVER, f"bgplb expose 443/tcp --to {SERVICE}:443")
    site.wait_healthy()
    assert "-P FORWARD DROP" in site[GATEWAY].run("iptables", "-S")
    assert site.served()
    site.docker(CHECK)


def test_the_documented_command_serves_from_the_same_volume(site):
    site.docker("docker-compose down")
    assert not site.served()
    site.docker(RUN)
    site.wait(site.served, "the new container")


def test_removal_leaves_no_tunnel_or_firewall_rule(site):
    assert "bgplb" in site[GATEWAY].type(NETWORK)
    site.docker(REMOVE)
    assert "bgplb" not in site[GATEWAY].type(NETWORK)
