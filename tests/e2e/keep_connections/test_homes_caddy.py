"""docs/guides/caddy.md from the packages, with Debian's Caddy and the ACME server Pebble.

The tests share one site, in order.

Pebble and its name server run beside the client, so its challenges reach Caddy only through the public address.
"""

import json
import ssl
import subprocess
from contextlib import suppress
from http.client import HTTPException, HTTPSConnection
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

import pytest

from tests.support.daemons.box import need
from tests.support.host_step import printed_steps
from tests.support.notify.receivers import inside
from tests.support.repository.pages import read_page
from tests.support.sites.home_site import CLIENT, PUBLIC, SERVER, download
from tests.support.sites.kept_connections import connect
from tests.support.sites.quick_start import QuickStart
from tests.support.unpacked import Unpacked

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]

PAGE = read_page("docs/guides/caddy.md")
WEB, WEB_ADDRESS, ACME = "web", "192.168.1.21", "acme.example.net"
ANSWERS = {"www.example.com": f"www {CLIENT}", "cloud.example.com": f"cloud {CLIENT}"}
APPLICATION = """
import http.server, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{sys.argv[1]} {self.headers['X-Forwarded-For']}".encode())
    def log_message(self, *_):
        pass
http.server.ThreadingHTTPServer((sys.argv[2], 8080), Handler).serve_forever()
"""


class CaddySite(QuickStart):
    def start_acme_server(self):
        """Start Pebble, and make Caddy's host trust its API and the visitor trust what it issues."""
        pebble, key, certificate = Unpacked(self.folder / "pebble", "pebble"), self.folder / "key", self.folder / "crt"
        request = f"req -x509 -newkey rsa:2048 -nodes -subj /CN={ACME} -addext subjectAltName=DNS:{ACME},IP:{CLIENT}"
        subprocess.run(["openssl", *request.split(), "-keyout", key, "-out", certificate], check=True)
        listeners = {"listenAddress": f"{CLIENT}:14000", "managementListenAddress": f"{CLIENT}:15000"}
        settings = {"certificate": str(certificate), "privateKey": str(key), "httpPort": 80, "tlsPort": 443}
        (config := self.folder / "pebble.json").write_text(json.dumps({"pebble": listeners | settings}))
        only_dns = f"-defaultIPv4={PUBLIC} -defaultIPv6= -http01= -https01= -tlsalpn01=".split()
        prompt = "env", "PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0", "PEBBLE_AUTHZREUSE=0"
        self.spawn(self.client, pebble.program("usr/bin/pebble-challtestsrv"), *only_dns)
        self.spawn(
            self.client, *prompt, pebble.program("usr/bin/pebble"), f"-config={config}", "-dnsserver=127.0.0.1:8053"
        )
        self.wait(lambda: self.client.run("ss", "-Hltn", "sport = 15000"), "Pebble")
        opener = build_opener(ProxyHandler({}), HTTPSHandler(context=ssl.create_default_context(cafile=certificate)))
        with inside(self.client.pid, opener.open, f"https://{CLIENT}:15000/roots/0") as response:
            self.root = response.read().decode()
        self[WEB].write("/etc/caddy/acme-root.pem", certificate.read_text())
        self[WEB].type(f"echo {CLIENT} {ACME} >>/etc/hosts")

    def browser(self, name):
        """A connection that verifies the site's certificate, and is never opened again."""
        connection = HTTPSConnection(name)
        connection.auto_open = 0
        context = ssl.create_default_context(cadata=self.root)
        connection.sock = self.enter_context(context.wrap_socket(connect(self, 443), server_hostname=name))
        return connection

    def answers(self):
        with suppress(OSError, HTTPException):
            return {name: get(self.browser(name)) for name in ANSWERS}

    def serials(self):
        return {self.browser(name).sock.getpeercert()["serialNumber"] for name in ANSWERS}

    def curl(self, command):
        """Run a curl command on the client, which has neither a resolver nor Pebble's CA."""
        (roots := self.folder / "roots").write_text(self.root)
        return self.client.run(
            *command.split(), "--noproxy", "*", "--cacert", str(roots), "--connect-to", f"::{PUBLIC}:"
        )


def get(connection):
    connection.request("GET", "/")
    return connection.getresponse().read().decode()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    need("curl", "openssl")
    with CaddySite(folder := tmp_path_factory.mktemp("caddy"), installed=True) as made:
        made.init_and_join()
        made.add_hosts({WEB: WEB_ADDRESS})
        made[WEB].receive(download(made.system, folder / "caddy", "caddy", "nftables"), "/var/cache/apt/archives")
        made._start(made[WEB], "-c", APPLICATION, "www", "127.0.0.1")
        made._start(made.service, "-c", APPLICATION, "cloud", "")

        printed = made.enter(SERVER, PAGE.section("Server").blocks("sh")[0])
        steps = PAGE.section("Caddy's host")
        install, reload = steps.blocks("sh")
        made.enter(WEB, install)
        made[WEB].type(printed_steps(printed)[WEB_ADDRESS])
        made.start_acme_server()
        caddyfile = PAGE.section("Another ACME server").blocks("text")[0] + steps.blocks("text")[0]
        made[WEB].write("/etc/caddy/Caddyfile", caddyfile)
        made.enter(WEB, reload)
        yield made


def test_both_sites_get_a_certificate_and_see_the_client(site):
    on_server, outside = PAGE.section("Check it").blocks("sh")
    site.enter(SERVER, on_server)
    site.wait(lambda: site.answers() == ANSWERS, "the certificates", 120)
    assert list(map(site.curl, outside.splitlines())) == list(ANSWERS.values())
    assert site.curl("curl -fsSL http://www.example.com/") == ANSWERS["www.example.com"]
    requests = [json.loads(line)["request"] for line in site[WEB].read("/var/log/caddy/access.log").splitlines()]
    assert {(each["host"].removesuffix(":80"), each["remote_ip"]) for each in requests} == {
        (name, CLIENT) for name in ANSWERS
    }


def test_open_connections_survive_a_drain_and_a_power_cut(site):
    browsers, first = {name: site.browser(name) for name in ANSWERS}, site.owner()
    assert "warning" not in site.enter(SERVER, f"bgplb gateway drain {first} --reason test")
    assert {name: get(each) for name, each in browsers.items()} == ANSWERS
    site.enter(SERVER, f"bgplb gateway undrain {first} --reason test")
    site.wait_healthy()
    site.power_off(site.owner())
    site.wait(lambda: site.owner() == first and site.answers() == ANSWERS, "the failover")
    assert {name: get(each) for name, each in browsers.items()} == ANSWERS


def test_certificates_are_issued_again_after_the_failover(site):
    before = site.serials()
    site[WEB].type("systemctl stop caddy; rm -r /var/lib/caddy/.local/share/caddy/certificates; systemctl start caddy")
    site.wait(lambda: site.answers() == ANSWERS, "new certificates", 120)
    assert len(before | site.serials()) == 4
