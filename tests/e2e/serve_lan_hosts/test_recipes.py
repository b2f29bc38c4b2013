"""The commands of docs/guides/recipes.md with Debian's vsftpd, ngtcp2 and coturn, in the home network with ufw."""

import re
import subprocess
import sys
from contextlib import contextmanager

import pytest
from bgplb_lab.addresses import CLIENT, UDP_PORT
from bgplb_lab.demo import EDGE
from bgplb_lab.etcdctl import etcdctl
from bgplb_lab.faults import catalog
from bgplb_lab.home import PUBLIC, ROUTER, SERVICE_HOST
from bgplb_lab.topology import Service

from tests.support.host_step import HIDDEN
from tests.support.internals import Keys
from tests.support.lab.home import SERVICE
from tests.support.lab.routed_hosts import enable_gateway_ufw, expose, install_routes, ufw_lab
from tests.support.lab.status import read_status, wait_verdict
from tests.support.repository.pages import read_page
from tests.support.unpacked import Unpacked
from tests.support.waiting import until_equal

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(400)]

PAGE = read_page("docs/guides/recipes.md")
LIST = f"import ftplib; print(*ftplib.FTP('{PUBLIC}', 'anonymous', timeout=3).nlst())"
ECHO = f"""
import socket
sock = socket.socket(type=socket.SOCK_DGRAM)
sock.setsockopt(socket.IPPROTO_IP, 10, 0)  # allow fragments
sock.settimeout(2)
sock.sendto(bytes(4000), ("{PUBLIC}", 5000))
print(len(sock.recv(9000)))
"""


@pytest.fixture(scope="module")
def debian(tmp_path_factory):
    return Unpacked(tmp_path_factory.mktemp("debian"), "vsftpd", "ngtcp2-server", "ngtcp2-client", "coturn")


@pytest.fixture(scope="module")
def site(debian, tmp_path_factory):
    with ufw_lab("recipes", tmp_path_factory.mktemp("ufw")) as lab:
        lab.run_on(SERVICE_HOST, "sh", "-ec", "mkdir -m755 /run/pub /run/empty; seq 20000 >/run/pub/file")
        yield lab


@pytest.fixture
def lab(site):
    yield site
    for file in (site.disk_folder / "manifests").iterdir():
        if file.name != "edge-gateway.yaml":
            file.unlink()
    until_equal(lambda: read_status(site)["pools"], [])


def follow(lab, title, *options, without=""):
    for command in PAGE.section(title).blocks("sh")[0].splitlines():
        done = lab.expose_with_step(*command.removeprefix("bgplb expose ").replace(without, "").split(), *options)
        assert done.returncode == 0, done.stdout + done.stderr


@contextmanager
def after_failover(lab, folder):
    lab.wait_until_ok()
    catalog.inject(lab, "power-cut", owner := read_status(lab)["pools"][0]["owner"])
    try:
        until_equal(
            lambda: {(x["owner"] == owner, x["state"]) for x in read_status(lab)["pools"]}, {(False, "ActiveHealthy")}
        )
        yield
    finally:
        catalog.heal(lab, "power-cut", owner)
        enable_gateway_ufw(lab, owner, folder)
    lab.wait_until_ok()


@pytest.fixture(scope="module")
def list_files(site, debian):
    settings = """listen=YES anonymous_enable=YES ftp_username=daemon anon_root=/run/pub secure_chroot_dir=/run/empty
        seccomp_sandbox=NO isolate_network=NO """ + PAGE.section("Passive FTP").blocks("ini")[0]
    (config := debian.folder / "vsftpd.conf").write_text("\n".join([*settings.split(), ""]))
    site.start(SERVICE_HOST, Service("vsftpd", (debian.program("usr/sbin/vsftpd"), str(config))))
    return lambda: site.run("client", sys.executable, "-I", "-c", LIST).stdout.strip()


def test_passive_ftp(lab, list_files, tmp_path):
    follow(lab, "Passive FTP")
    assert list_files() == "file"
    with after_failover(lab, tmp_path):
        assert list_files() == "file"


def test_passive_ftp_in_separate_pools_works_unless_status_notes_a_split(lab, list_files):
    follow(lab, "Passive FTP", HIDDEN, without="--share-pool")
    assert list_files() == "file"
    for option, files in (((), "file"), (("--alone",), "")):
        lab.wait_until_ok()
        assert lab.bgplb("pool", "drain", "expose-tcp-21", "--reason", "test", *option).returncode == 0
        lab.wait_until_ok()
        assert list_files() == files
    wait_verdict(lab, "OK", "use different gateways")


@pytest.fixture(scope="module")
def download(site, debian):
    """Start a server that begins with 1,280-byte datagrams; return a function that tells whether a GET succeeds."""
    key, certificate = (str(debian.folder / name) for name in ("key.pem", "certificate.pem"))
    request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=www.example.net"
    subprocess.run(["openssl", *request.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    options = "--quiet", "--htdocs=/run/pub", "--max-udp-payload-size=1280", "--max-gso-dgrams=1", "--no-pmtud"
    server = debian.program("usr/sbin/gtlsserver"), *options, SERVICE, "443", key, certificate
    site.start(SERVICE_HOST, Service("http3", server))
    client = debian.program("usr/bin/gtlsclient"), "--quiet", "--exit-on-all-streams-close", "--handshake-timeout=3s"

    def succeeds():
        site.run_on(SERVICE_HOST, "ip", "route", "flush", "cache")  # like quic-go, ignore what ICMP has taught
        (file := debian.folder / "file").write_text("")
        site.run(
            "client", *client, "--timeout=3s", f"--download={debian.folder}", PUBLIC, "443", "https://example/file"
        )
        return file.read_text().endswith("\n20000\n")

    return succeeds


def wait_for_mtu(lab, mtu):
    def read():
        etcdctl(lab, "put", f"{Keys().specs_prefix}awake", "{}")  # an idle site would take two minutes
        return read_status(lab)["edges"][0]["path_mtu"]

    until_equal(read, mtu)
    for host in (EDGE, *lab.topology.gateways):
        routes = ("root", "10.79.0.0/16") if host == EDGE else ("default", "table", "all")
        until_equal(lambda h=host, r=routes: f"mtu lock {mtu}" in lab.run_on(h, "ip", "-4", "route", "show", *r), True)


def test_http3(lab, download, tmp_path):
    follow(lab, "HTTP/3")
    assert download()
    with after_failover(lab, tmp_path):
        assert download()


def test_mtu_follows_a_line_that_narrows_and_moves_no_pool(lab, download):
    follow(lab, "HTTP/3", HIDDEN)
    expose(lab, f"443/tcp --to {SERVICE}:8080 {HIDDEN}")
    expose(lab, f"5000/udp --to {SERVICE}:{UDP_PORT} {HIDDEN}")
    before = [pool["last_move"]["epoch"] for pool in read_status(lab)["pools"]]
    lab.run_on(ROUTER, "nft", "add table ip line; add chain ip line c { type filter hook forward priority 0; }")
    try:
        for direction, limit, mtu in (("iifname", 1400, 1328), ("oifname", 1350, 1280)):
            lab.run_on(ROUTER, "nft", f"add rule ip line c {direction} out0 ip protocol udp ip length > {limit} drop")
            wait_for_mtu(lab, mtu)
            assert lab.ask() and lab.run_on("client", sys.executable, "-I", "-c", ECHO).strip() == "4000"
            assert [download() for _ in range(5)] == [mtu > 1280] * 5
        wait_verdict(lab, "OK", "expose-udp-443: UDP datagrams are repeatedly too big", "line of gw-a, gw-b")
    finally:
        lab.run_on(ROUTER, "nft", "delete table ip line")
    wait_for_mtu(lab, 1380)
    assert download() and [pool["last_move"]["epoch"] for pool in read_status(lab)["pools"]] == before
    until_equal(lambda: [note for note in read_status(lab).get("notes", ()) if "too big" in note], [])


def test_socket_in_a_wide_range_is_an_outage_only_if_it_stays(lab):
    expose(lab, f"53000-65535/udp --to {SERVICE} {HIDDEN} --check host")
    bind = "import socket, time; s = socket.socket(type=socket.SOCK_DGRAM); s.bind(('', 54000)); time.sleep(300)"
    lab.start(EDGE, Service("lookup", (sys.executable, "-I", "-c", bind)))
    try:
        until_equal(lambda: "54001-65535" in lab.run_on(EDGE, "nft", "list", "table", "inet", "bgplb"), True)
        lab.wait_until_ok(5)
        wait_verdict(lab, "OUTAGE", "listens on port 54000")
    finally:
        lab.command(EDGE, {"cmd": "stop", "name": "lookup"})


def test_turn(lab, debian, tmp_path):
    """It runs last: it gives the site a range of session addresses."""
    assert "bgplb's own WireGuard" in expose(lab, f"49152-65535/udp --to {SERVICE} --check host", code=6)
    settings = f"""lt-cred-mech user=caller:example realm=example.net no-tls no-dtls no-cli log-file=stdout
        db=/run/turndb listening-ip={SERVICE} """ + PAGE.section("TURN").blocks("ini")[0]
    (config := tmp_path / "turnserver.conf").write_text("\n".join([*settings.split(), ""]))
    lab.start(SERVICE_HOST, Service("coturn", (debian.program("usr/bin/turnserver"), "-c", str(config))))
    lab.start("client", Service("peer", (debian.program("usr/bin/turnutils_peer"), "-L", CLIENT)))
    follow(lab, "TURN")
    install_routes(lab, SERVICE)
    wait_verdict(lab, "OK", "2 of 2")

    ports = "set ports { typeof udp sport; size 99; flags dynamic; }"
    record = f"type filter hook input priority 0; ip saddr {PUBLIC} udp dport 3480 add @ports {{ udp sport }}"
    lab.run_on("client", "nft", f"table ip peer {{ {ports}; chain media {{ {record}; }}; }}")

    def relay():
        lab.run_on("client", "nft", "flush set ip peer ports")
        announced = set()
        for peer in (("-e", CLIENT), ("-y",)):  # a peer on the internet; another client of the relay
            argv = debian.program("usr/bin/turnutils_uclient"), "-v", "-ucaller", "-wexample", "-n10", *peer, PUBLIC
            output = lab.run("client", *argv).stdout
            assert "Total lost packets 0 " in output, output
            announced.update(re.findall(r"relay addr: [\d.]+:(\d+)", output))
        listed = lab.run_on("client", "nft", "list set ip peer ports").partition("elements")[2]
        sources = set(re.findall(r"\d+", listed))
        assert sources and sources <= announced, "the peer gets media from the announced ports"

    into_lan = debian.program("usr/bin/turnutils_uclient"), "-ucaller", "-wexample", "-e", "192.168.1.1", PUBLIC
    assert "403" in lab.run("client", *into_lan).stdout
    relay()
    with after_failover(lab, tmp_path):
        relay()
