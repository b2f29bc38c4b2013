"""The recipe of docs/guides/haproxy.md in the home network, with Debian's HAProxy, nginx and ufw.

The configuration and the commands come from that page.
"""

import signal
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
from bgplb_lab.addresses import CLIENT, SITES
from bgplb_lab.demo import EDGE
from bgplb_lab.home import ADDRESSES, PUBLIC, ROUTER, ROUTER_ADDRESS, SERVICE_HOST
from bgplb_lab.topology import Service

from tests.support import speed
from tests.support.daemons.box import need
from tests.support.lab.home import SERVICE, HomeLab, home_lab
from tests.support.lab.real_services import GATEWAYS
from tests.support.lab.routed_hosts import expose
from tests.support.lab.status import seconds_to_verdict, wait_verdict
from tests.support.repository.pages import read_page
from tests.support.unpacked import Unpacked
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(400)]

PAGE = read_page("docs/guides/haproxy.md")
WWW, CLOUD = "www.example.com", "cloud.example.com"
PORTS = {WWW: 8443, CLOUD: 8444}
CLIENTS = {PUBLIC: CLIENT, SITES[0].address_ipv6: "2001:db8:51::10"}
"""The client's address, by the public address that it connects to."""
CLAIMED = "198.51.100.99"
GET = """
import contextlib, socket, ssl, sys
address, port, name, certificate, path, header = sys.argv[1:]
with contextlib.suppress(OSError), socket.create_connection((address, int(port)), 2) as plain:
    plain.sendall(header.encode())
    with ssl.create_default_context(cafile=certificate).wrap_socket(plain, server_hostname=name) as sock:
        sock.sendall(f"GET {path} HTTP/1.0\\r\\nHost: {name}\\r\\n\\r\\n".encode())
        print(sock.makefile().read())
"""


def with_ipv6(topology):
    hosts = dict(topology.machines)
    for name in GATEWAYS:
        (port,), address = hosts[name].ports, f"fd00::{ADDRESSES[name].rpartition('.')[2]}/64"
        ports = (replace(port, addresses=(*port.addresses, address)),)
        hosts[name] = replace(hosts[name], ports=ports, routes=(*hosts[name].routes, "default via fd00::1"))
    hosts[EDGE] = replace(hosts[EDGE], routes=(*hosts[EDGE].routes, f"default via {SITES[0].transit_ipv6}"))
    return replace(topology, machines=hosts)


def block(section, language):
    (text,) = PAGE.section(section).blocks(language)
    return text


class Recipe:
    """Follows the page on a lab's hosts, whose /etc holds links to this machine's files until they are replaced."""

    def __init__(self, lab: HomeLab, folder: Path) -> None:
        self.lab, self.folder = lab, folder
        debian = Unpacked(folder / "debian", "haproxy", "nginx")
        self._haproxy, self._nginx = debian.program("usr/sbin/haproxy"), debian.program("usr/sbin/nginx")
        self._packaged = debian.root / "etc/haproxy"

    def shell(self, host, script):
        self.lab.run_on(host, "sh", "-ec", f"PATH={self.folder}/debian:$PATH\n{script}", timeout_s=120)

    def enable_ufw(self, host):
        self.shell(host, "cp -rL /etc/ufw /run/ufw-settings; rm /etc/ufw; mv /run/ufw-settings /etc/ufw")
        self.shell(host, ": >/etc/ufw/sysctl.conf; ufw --force reset; ufw --force enable")

    def start_backends(self):
        self.shell(SERVICE_HOST, "rm -f /etc/nginx; mkdir /etc/nginx")
        for name, port in PORTS.items():
            home = self.folder / name
            (home / "folder").mkdir(parents=True)
            (home / "index.html").write_text(f"welcome to {name}")
            key = f"-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout /etc/nginx/{name}.key"
            self.shell(
                SERVICE_HOST, f"openssl req -x509 {key} -subj /CN={name} | tee {home}.crt >/etc/nginx/{name}.crt"
            )
            server = block("Backends", "nginx").replace(WWW, name).replace(str(PORTS[WWW]), str(port))
            kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
            paths = " ".join(f"{kind}_temp_path {home}/{kind};" for kind in kinds)
            (home / "nginx.conf").write_text(
                f"daemon off; master_process off; user root; pid {home}/nginx.pid; events {{}}"
                f"http {{ {paths} access_log {home}/access.log; {server.replace('/var/www', str(self.folder))} }}"
            )
            self.lab.start(SERVICE_HOST, Service(name, (self._nginx, "-e", "stderr", "-c", f"{home}/nginx.conf")))

    def start_gateway(self, host):
        self.enable_ufw(host)
        forwarding = read_page("docs/guides/firewall.md").section("Rules").blocks("sh")[0]
        self.shell(host, forwarding)
        self.shell(host, f"rm -f /etc/haproxy; cp -r {self._packaged} /etc; mkdir /run/haproxy")
        self.shell(host, "rm -f /var/lib/haproxy /etc/passwd /etc/group; mkdir /var/lib/haproxy")
        self.shell(host, "printf 'root:*:0:0::/:\\nhaproxy:*:99:99::/:\\n' >/etc/passwd")
        self.shell(host, "printf 'root:*:0:\\nhaproxy:*:99:\\n' >/etc/group")
        self.lab.run_on(host, "tee", "-a", "/etc/haproxy/haproxy.cfg", stdin=block("Gateways", "text"))
        self.shell(host, block("Gateways", "sh"))
        self.lab.start(host, Service("haproxy", (self._haproxy, "-db", "-f", "/etc/haproxy/haproxy.cfg")))

    def expose(self):
        for line in block("Server", "sh").splitlines():
            expose(self.lab, line.removeprefix("bgplb expose "))

    def get(self, name, path="/", *, address=PUBLIC, port=443, header="", on="client"):
        """Return the response of the site, which must show its own certificate; "" if there is none."""
        arguments = address, str(port), name, f"{self.folder / name}.crt", path, header
        return self.lab.run_on(on, sys.executable, "-I", "-S", "-c", GET, *arguments).strip()

    def served(self):
        return [name for name in PORTS if self.get(name).endswith(f"welcome to {name}")]

    def logged_address(self, name, **request):
        """Request a page, and return the client's address in nginx's access log."""
        path, log = f"/?{time.monotonic_ns()}", self.folder / name / "access.log"
        assert self.get(name, path, **request).endswith(f"welcome to {name}")
        return until(lambda: [x.split()[0] for x in log.read_text().splitlines() if path in x], "the log", 60)[0]

    def assert_clients_are_logged(self):
        for name in PORTS:
            assert {public: self.logged_address(name, address=public) for public in CLIENTS} == CLIENTS


def owners(lab):
    return {pool["owner"] for pool in lab.status()["pools"]}


def only_gateways_are_trusted(recipe):
    header = f"PROXY TCP4 {CLAIMED} {PUBLIC} 40000 443\r\n"
    direct = {"address": SERVICE, "port": PORTS[WWW], "header": header}
    assert recipe.logged_address(WWW, on=ROUTER, **direct) == ROUTER_ADDRESS
    recipe.enable_ufw(SERVICE_HOST)
    recipe.shell(SERVICE_HOST, block("Backends", "sh"))
    assert recipe.get(WWW, on=ROUTER, **direct) == ""
    assert [recipe.logged_address(WWW, on=host, **direct) for host in GATEWAYS] == [CLAIMED, CLAIMED]


def each_dead_site_is_an_outage(recipe):
    lab, index = recipe.lab, recipe.folder / CLOUD / "index.html"

    def service(verb, name, **more):
        return lambda: lab.command(SERVICE_HOST, {"cmd": verb, "name": name, **more})

    hang, resume = (service("signal", WWW, number=int(each)) for each in (signal.SIGSTOP, signal.SIGCONT))
    faults = {
        "hangs": (CLOUD, hang, resume),
        "returns 403": (WWW, index.unlink, lambda: index.write_text(f"welcome to {CLOUD}")),
    }
    for fault, (survivor, inject, heal) in faults.items():
        inject()
        took_s = seconds_to_verdict(lab, "OUTAGE", "HTTP status 503", "0 of 2")
        speed.target(f"a site {fault}: seconds until OUTAGE", took_s, 20)
        assert recipe.served() == [survivor]
        heal()
        wait_verdict(lab, "OK")


@pytest.mark.timed
def test_haproxy_recipe_serves_two_sites_with_client_addresses_and_reports_their_failures(tmp_path):
    need("ufw", "openssl")
    with home_lab("haproxy", with_ipv6) as lab:
        recipe = Recipe(lab, tmp_path)
        recipe.start_backends()
        for host in GATEWAYS:
            recipe.start_gateway(host)
        only_gateways_are_trusted(recipe)
        recipe.expose()
        wait_verdict(lab, "OK", "2 of 2")
        recipe.assert_clients_are_logged()
        assert f"Location: https://{WWW}/folder/" in recipe.get(WWW, "/folder")
        done = lab.bgplb("verify", "failover", "expose-tcp-443", "--yes", on=EDGE)
        assert done.returncode == 0, done.stdout + done.stderr
        each_dead_site_is_an_outage(recipe)

        owner = lab.owner()
        lab.command(owner, {"cmd": "stop", "name": "haproxy"})
        until(lambda: owner not in owners(lab), "the pools to leave", 60)
        wait_verdict(lab, "DEGRADED", "2 of 2")
        recipe.assert_clients_are_logged()
        lab.command(owner, {"cmd": "start", "name": "haproxy"})
        wait_verdict(lab, "OK")

        lab.power_off(lab.owner())
        started_s = time.monotonic()
        until(lambda: recipe.served() == [WWW, CLOUD], "both sites", 60)
        print(f"power cut: served after {time.monotonic() - started_s:.1f} s")
        recipe.assert_clients_are_logged()
        wait_verdict(lab, "DEGRADED", "2 of 2")

        for name in PORTS:
            lab.command(SERVICE_HOST, {"cmd": "stop", "name": name})
        wait_verdict(lab, "OUTAGE", "HTTP status 503", "0 of 2")
        for check in ("every-port", "connect"):  # as the page warns, these pass without any backend
            expose(lab, f"444/tcp --to gateway:8443 --check {check}")
        assert recipe.served() == []
