"""The README's hosts, without a firewall, route for no neighbour but for Debian's Docker. The tests run in order."""

import json
from contextlib import closing

import pytest

from tests.support.host_step import HIDDEN
from tests.support.internals import POD_ROUTES, POD_UNIT, compute_pod_files
from tests.support.lab.container_guide import NESTED
from tests.support.sites.home_site import CLIENT, SERVER, SERVICE, download, fetch_from, ip
from tests.support.sites.quick_start import QuickStart
from tests.support.sites.small_internet import NetworkNamespace, wire

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(900)]

GATEWAY, CONTAINER = "gw-a", "172.17.0.2"
RUN = r"""
tar -C /bin -c busybox | docker import - box
docker run -d --name web --restart always -p 8080:80 box /busybox sh -c \
  '/busybox nc -ll -p 81 -e /busybox echo private & /busybox nc -ll -p 80 -e /busybox echo published'
"""


class Site(QuickStart):
    firewall = ()

    def add_hosts(self, addresses):
        super().add_hosts({name: addresses[name] for name in (SERVER, GATEWAY)})

    def add_neighbour(self, name, subnet):
        """Give a host a second card, with a neighbour that routes everything through the host."""
        neighbour = self.enter_context(closing(NetworkNamespace(f"near{subnet}")))
        wire(neighbour, "eth0", self[name], "eth1")
        ip(self[name], f"address add 192.168.{subnet}.1/24 dev eth1")
        ip(neighbour, f"address add 192.168.{subnet}.2/24 dev eth0", f"route add default via 192.168.{subnet}.1")
        router = self.router if name == GATEWAY else self.internet
        ip(router, f"route add 192.168.{subnet}.0/24 via {self.addresses[name]}")
        return neighbour


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("routing"), tools=["iproute2", "nftables"], installed=True) as site:
        site.enter(SERVER, "bgplb init --open-firewall")
        site.enter(GATEWAY, f"{site.join} --open-firewall")
        site.enter(SERVER, f"bgplb expose 443/tcp --to {SERVICE}:443 {HIDDEN}")
        site.listen(site.client, 443)
        yield site


def test_a_new_card_is_routed_only_on_purpose(site):
    for name, subnet, target in ((SERVER, 60, CLIENT), (GATEWAY, 50, SERVICE)):
        neighbour = site.add_neighbour(name, subnet)
        assert not fetch_from(neighbour, target, 443)
        site.enter(name, "bgplb firewall routing on")
        site.wait(lambda n=neighbour, t=target: fetch_from(n, t, 443), "routing")
        site.enter(name, "bgplb firewall routing off")
        site.wait(lambda n=name: "192.168." in site[n].run("ip", "rule", "show", "iif", "eth0"), "the guard")
        assert not fetch_from(neighbour, target, 443)
    assert site.served()
    site.enter(GATEWAY, "systemctl stop bgplb-node-agent; nft list table inet bgplb_routing; nft flush ruleset")
    assert not fetch_from(neighbour, SERVICE, 443)
    site.enter(GATEWAY, "systemctl start bgplb-node-agent")
    site.wait(site.served, "the gateway")


def assert_docker_works(site, neighbour):
    host = site[GATEWAY]
    site.wait(lambda: fetch_from(site.service, site.addresses[GATEWAY], 8080) == ["published"], "the container")
    assert host.type(f"docker exec web /busybox nc -w 5 {CLIENT} 443").split()[:1] == ["client"]
    assert host.type(f"sleep 1 | busybox nc -w 5 {CONTAINER} 81").split() == ["private"]
    assert not fetch_from(neighbour, CONTAINER, 81)
    assert not fetch_from(neighbour, SERVICE, 443)


def test_a_docker_that_comes_later_works_and_opens_nothing(site):
    host, tools = site[GATEWAY], ["docker.io", "busybox-static"]
    if not host.read("/etc/debian_version").startswith("12"):
        tools.append("docker-cli")
    host.receive(download(site.system, site.folder / "docker", *tools), "/var/cache/apt/archives")
    host.write("/etc/docker/daemon.json", json.dumps(NESTED))
    host.type(f"DEBIAN_FRONTEND=noninteractive apt-get install --no-install-recommends {' '.join(tools)}")
    site.enter(GATEWAY, f"systemctl start docker; {RUN}")
    assert "-P FORWARD ACCEPT" in host.run("iptables", "-S"), "Docker found forwarding on"
    host.run("ip", "link", "delete", "eth1")
    assert_docker_works(site, site.add_neighbour(GATEWAY, 51))
    assert site.served()


def test_the_guard_and_a_compute_pods_unit_hold_after_a_boot(site, tmp_path):
    for name, text in compute_pod_files(tmp_path, [1001]).items():
        site[GATEWAY].write(name, text)
    site.enter(GATEWAY, f"chmod 600 /var/lib/bgplb/{POD_ROUTES}; systemctl enable {POD_UNIT}")
    site.power_off(GATEWAY)
    site.power_on(GATEWAY)
    site.wait(lambda: "bgplb_routing" in site[GATEWAY].run("nft", "list", "tables"), "the guard")
    assert_docker_works(site, site.add_neighbour(GATEWAY, 52))
    routes = site.enter(GATEWAY, f"journalctl -u {POD_UNIT}; ip route show table all; iptables -S FORWARD")
    assert routes.count("unreachable default") >= 2 and "table 1001" in routes


def test_reset_leaves_forwarding_on_only_for_docker(site):
    for name, forwarding in ((GATEWAY, "1"), (SERVER, "0")):
        site.enter(name, "bgplb reset --yes")
        left = site[name].type("nft list tables; ip rule; ip route show table all")
        assert "bgplb" not in left and "100771010" not in left, left
        assert site[name].run("cat", "/proc/sys/net/ipv4/ip_forward").strip() == forwarding
    assert site[GATEWAY].type(f"docker exec web /busybox nc -w 5 {CLIENT} 443").split()[:1] == ["client"]
