"""The README's commands on a server and a home that have no IPv4."""

import socket
from contextlib import closing

import pytest

from tests.support.internals import in_namespace
from tests.support.sites.home_site import GATEWAYS, PUBLIC, SERVER, SERVICE, fetch_from, first_hop, ip
from tests.support.sites.quick_start import QuickStart
from tests.support.sites.small_internet import NetworkNamespace, wire

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(600)]
PUBLIC_IPV6, SERVICE_IPV6, PORT = "2001:db8:113::10", "2001:db8:1::20", 8443
GREET = f"""
import contextlib, socket
server = socket.create_server(("", {PORT}), family=socket.AF_INET6, dualstack_ipv6=True)
while True:
    with contextlib.suppress(OSError), server.accept()[0] as connection:
        connection.sendall(b"service")
"""


class Ipv6Site(QuickStart):
    firewall = ()

    def replace_ipv4(self):
        wire(self.router, "out6", self.internet, "home6")
        for router in (self.router, self.internet):
            router.run("sysctl", "-qw", "net.ipv6.conf.all.forwarding=1")
        for network, device in ((113, "cloud"), (51, "clients"), (64, "home6")):
            ip(self.internet, f"address add 2001:db8:{network}::1/64 dev {device} nodad")
        ip(self.router, "address add 2001:db8:64::2/64 dev out6 nodad", "address add 2001:db8:1::1/64 dev lan nodad")
        ip(self.internet, "route add 2001:db8:1::/64 via 2001:db8:64::2")
        ip(self.router, "route add default via 2001:db8:64::1")
        hosts = {self[SERVER]: PUBLIC_IPV6, self.client: "2001:db8:51::2", self.service: SERVICE_IPV6}
        self.phone = self.enter_context(closing(NetworkNamespace("phone")))
        self._connect(self.phone, "192.168.1.30")
        hosts |= {self.phone: "2001:db8:1::30", self["gw-a"]: "2001:db8:1::11", self["gw-b"]: "2001:db8:1::12"}
        for host, address in hosts.items():
            router = f"{address.rpartition(':')[0]}:1"
            ip(host, f"address add {address}/64 dev eth0 nodad", f"route add default via {router}")
            if host is not self.client:
                host.run("ip", "-4", "address", "flush", "dev", "eth0")
        self._connected[SERVICE_IPV6] = self.service
        self.start_greeter(self.service)

    def start_greeter(self, host):
        self._start(host, "-c", GREET)

    def serves(self, address, port=443):
        return fetch_from(self.client, address, port) == ["service"]


def greeting(host, port):
    """Connect to the server's address from a host's network. The gateways have no Python of their own."""
    with in_namespace(f"/proc/{host.pid}/ns/net"):
        sock = socket.socket(socket.AF_INET6)
    with sock:
        sock.settimeout(3.5)
        sock.connect((PUBLIC_IPV6, port))
        return sock.recv(100)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Ipv6Site(tmp_path_factory.mktemp("site"), tools=["iproute2"], installed=True) as made:
        made.replace_ipv4()
        made.wait(lambda: made.serves(SERVICE_IPV6, PORT), "the network")
        made.enter(SERVER, f"bgplb init --address {PUBLIC_IPV6}")
        made.on_each(GATEWAYS, made.join)
        yield made


def test_a_site_without_ipv4_is_ok_and_serves(site):
    site.enter(SERVER, f"bgplb expose 443/tcp --to [{SERVICE_IPV6}]:{PORT}")
    site.enter(SERVER, "bgplb status --wait 60")
    assert site.serves(PUBLIC_IPV6)
    for host in (SERVER, *GATEWAYS):
        site.enter(host, "bgplb doctor")
        assert "Network is unreachable" in site[host].ask("ip", "route", "get", "198.51.100.2").stderr


def test_clients_at_home_reach_the_exposure_although_the_service_sees_other_clients(site):
    for client in (site.phone, site.service, *(site[name] for name in GATEWAYS)):
        assert greeting(client, 443) == b"service", client.name


def test_the_gateways_reach_their_own_service_at_the_public_address(site):
    for name in GATEWAYS:
        site.start_greeter(site[name])
    site.enter(SERVER, f"bgplb expose 445/tcp --ipv6 --to gateway:{PORT}")
    site.enter(SERVER, "bgplb status --wait 60")
    for client in (site.client, *(site[name] for name in GATEWAYS)):
        assert greeting(client, 445) == b"service", client.name
    site.enter(SERVER, "bgplb expose remove 445/tcp")


def test_ipv4_clients_reach_a_lan_without_an_ipv4_router_also_after_a_power_cut(site):
    ip(site[SERVER], f"address add {PUBLIC}/24 dev eth0", f"route add default via {first_hop(PUBLIC)}")
    for host, address in ((site.service, SERVICE), *((site[name], site.addresses[name]) for name in GATEWAYS)):
        ip(host, f"address add {address}/24 dev eth0")
    site.enter(SERVER, f"bgplb expose 444/tcp --to {SERVICE}:{PORT} --no-keep-client-address --allow any")
    site.enter(SERVER, "bgplb status --wait 60")
    assert site.serves(PUBLIC, 444)
    site.power_off(site.owner())
    site.wait(lambda: site.serves(PUBLIC_IPV6) and site.serves(PUBLIC, 444), "the failover", 20)
