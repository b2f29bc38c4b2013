"""With default settings, services that admit only their LAN refuse the internet. The tests run in order."""

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection
from threading import Event

import pytest

from orchestrator.api import ExitCode
from tests.support.host_step import HIDDEN, printed_steps
from tests.support.notify.receivers import inside
from tests.support.sites.home_site import CLIENT, PUBLIC, SERVER, SERVICE, download
from tests.support.sites.quick_start import QuickStart

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(600)]

NAS = "192.168.1.21"
LAN_ONLY = "server { listen 80; root /var/www/html; index index.nginx-debian.html; allow 192.168.1.0/24; deny all; }"
QUERY = bytes.fromhex("000101000001000000000000") + b"\3www\7example\3org\0\0\1\0\1"
REFUSED = 5
MANIFEST = "/etc/bgplb/manifests/expose-tcp-443.yaml"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The NAS runs Debian's BIND with its own access lists, and nginx."""
    with QuickStart(folder := tmp_path_factory.mktemp("seen"), tools=["nftables"], installed=True) as made:
        made.init_and_join()
        made.add_hosts({"nas": NAS})
        made["nas"].receive(download(made.system, folder / "nas", "bind9", "nginx"), "/var/cache/apt/archives")
        made.enter("nas", "DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends bind9 nginx")
        made["nas"].write("/etc/nginx/sites-available/default", LAN_ONLY)
        made.enter("nas", "ufw allow 53; ufw allow 80/tcp; systemctl restart named nginx")
        yield made


def response_code(site):
    """Ask for a recursive lookup from outside, and return the DNS response code, or None without an answer."""
    with inside(site.client.pid, socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as client, suppress(TimeoutError):
        client.settimeout(3)
        client.sendto(QUERY, (PUBLIC, 53))
        return client.recv(2000)[3] & 15
    return None


def http_status(host, address, port):
    with closing(HTTPConnection(address, port, timeout=5)) as connection:
        inside(host.pid, connection.request, "GET", "/")
        return connection.getresponse().status


def problems(site):
    found = site.status()["verdict"].get("problems", ())
    return [each["ids"][0].split("/")[0] for each in found if each["urgent"]]


def rows(site):
    return json.loads(site[SERVER].run("bgplb", "expose", "list", "-o", "json"))["exposures"]


def test_a_port_is_closed_until_the_step_and_that_is_no_outage(site):
    command = f"bgplb expose 53/tcp+udp --to {NAS}"
    steps = printed_steps(site.enter(SERVER, command, ExitCode.PREREQUISITE))
    verdict = site.status()["verdict"]
    assert verdict["word"] == "DEGRADED" and "0 of 2 pools served" in verdict["text"], verdict
    assert f"{NAS} has not taken its step" in verdict["reasons"][0]
    assert [row["needs_step"] for row in rows(site)] == [[NAS]] * 2
    assert response_code(site) is None
    site.type_on(NAS, steps[NAS])
    assert not printed_steps(site.enter(SERVER, command))


def test_bind_refuses_and_logs_a_client(site):
    assert response_code(site) == REFUSED
    site.wait(lambda: CLIENT in site["nas"].run("journalctl", "-u", "named"), "BIND's log", 10)


def test_later_ports_need_no_step_and_nginx_refuses_and_logs_a_client(site):
    assert http_status(site.service, NAS, 80) == 200
    for port in (80, 8080):
        done = site[SERVER].ask("bgplb", "expose", f"{port}/tcp", "--to", f"{NAS}:80")
        assert done.returncode == 0 and not printed_steps(done.stdout), done.stdout + done.stderr
        assert http_status(site.client, PUBLIC, port) == 403
    requests = [line.split() for line in site["nas"].read("/var/log/nginx/access.log").splitlines()]
    assert [words[0] for words in requests if '"GET' in words and "403" in words] == [CLIENT] * 2


def test_a_terminal_offers_to_hide_the_clients(site):
    typing = "timeout 60 sh -c 'until grep -qs \"^for --no-keep\" screen; do sleep 0.3; done'; echo hide"
    printed = site.enter(SERVER, f"{{ {typing}; }} | script -qefc 'exec bgplb expose 443/tcp --to {SERVICE}' screen")
    assert HIDDEN in printed and "every client for a host of its LAN" in printed
    assert site.fetch()[1] in site.addresses.values()
    site.wait_healthy()


def test_an_exposure_without_a_choice_is_one_problem_and_converting_it_loses_no_client(site):
    site.enter(SERVER, f"sed -i /masquerade/d {MANIFEST}")
    site.wait(lambda: problems(site) == ["hidden-clients"], "the problem")
    assert "bgplb expose 443/tcp --keep-client-address" in site.status()["verdict"]["reasons"][0]
    assert "unchanged" in site.enter(SERVER, f"bgplb expose 443/tcp --to {SERVICE}")
    done, answers = Event(), []

    def connect():
        while not done.wait(0.05):
            answers.append(site.fetch())

    with ThreadPoolExecutor() as threads:
        connecting = threads.submit(connect)
        try:
            site.enter(SERVER, "bgplb expose 443/tcp --keep-client-address")
            site.wait(lambda: answers[-1] == ["service", CLIENT], "the client's address", 20)
        finally:
            done.set()
        connecting.result()
    print(f"{answers.count([])} of {len(answers)} connections failed")
    assert all(answers) and answers[0][1] != CLIENT
    site.wait_healthy()
