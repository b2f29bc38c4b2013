"""The default check against Debian's own servers. Packets are real, and the time between checks is virtual."""

import asyncio
import re
import signal
import socket
from contextlib import ExitStack

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.probe import application
from orchestrator.verify.application import Result, probe
from orchestrator.verify.protocols import Protocol
from tests.contract.kernel.forward_path import forward_path
from tests.contract.kernel.real_applications import GATEWAY, PACKAGES, PUBLIC, checks_of, servers_on
from tests.support.kernel.namespaces import socket_in
from tests.support.unpacked import Unpacked
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

DAY_S = 86_400
PORTS = {"sshd": 22, "master": 25, "mariadbd": 3306, "postgres": 5432}
WORKS = "server { listen 80; listen 8443 ssl; return 200 works; }"
CLIENTS = {
    22: f"ssh -oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null -F /dev/null -i /run/key {PUBLIC} echo works",
    25: f"python3 -c \"import smtplib; smtplib.SMTP('{PUBLIC}', local_hostname='a').quit(); print('works')\"",
    80: f"python3 -c \"import urllib.request as u; print(u.urlopen('http://{PUBLIC}').read())\"",
    3306: f"mariadb --no-defaults -h{PUBLIC} -uapp -pexample -Ne \"select 'works'\"",
    5432: f"/usr/lib/postgresql/*/bin/psql -h {PUBLIC} -U postgres -Atc \"select 'works'\"",
}
FILTERS = {
    "sshd": ("sshd[mode=aggressive]",),
    "mail": ("postfix[mode=aggressive]",),
    "mariadb.err": ("mysqld-auth",),
    "access": ("nginx-botsearch", "nginx-bad-request"),
    "nginx": ("nginx-botsearch", "nginx-http-auth[mode=aggressive]", "nginx-limit-req"),
}
MAX_RETRY = 5
"""fail2ban's default, for ten minutes. The tests apply it to their whole time."""


@pytest.fixture(scope="module")
def debian(tmp_path_factory):
    return Unpacked(tmp_path_factory.mktemp("debian"), *PACKAGES)


@pytest.fixture
async def site(make_namespace):
    async with forward_path(make_namespace) as made:
        yield made


@pytest.fixture
def servers(site, debian, tmp_path, monkeypatch):
    monkeypatch.setattr(application, "LISTEN_S", 0.001)
    monkeypatch.setattr(application, "GUESS_S", 30)
    monkeypatch.setattr("orchestrator.gateway.service_checks.TIMEOUT_FRACTION", 30)
    monkeypatch.setattr("orchestrator.gateway.service_checks.MAX_FORWARD_TIMEOUT_S", 30)
    with servers_on(site, debian.root, tmp_path) as made:
        yield made
        print(made.run("tail -n 5 /var/log/*").stdout)


async def start(servers, names, nginx="", nginx_ports=()):
    for name in names:
        servers.start(name)
    if nginx:
        servers.start("nginx", nginx)
    await eventually(lambda: servers.listens(*map(PORTS.get, names), *nginx_ports), "the servers", 200)


def use(servers, *ports):
    for port in ports:
        done = servers.run(CLIENTS[port], "client")
        assert "works" in done.stdout, done.stderr


def counted_failures(servers, log, name):
    """Return how many lines of a log a filter of fail2ban counts against their source."""
    stamp = "s/^/Jan  1 00:00:00 pod sshd[1]: /" if log == "sshd" else ""
    done = servers.run(f"sed '{stamp}' /var/log/{log} >/run/log; fail2ban-regex /run/log '{name}'")
    found = re.search(r"(\d+) matched", done.stdout)
    assert found, done.stdout + done.stderr
    return int(found[1])


async def test_a_day_of_healthy_servers_gives_no_alarm_and_no_ban(site, servers, monkeypatch):
    """It has all questions of a day, but only every fifth of the handshakes, which no program sees."""
    monkeypatch.setattr("orchestrator.gateway.service_checks.CHECK_INTERVAL_S", 10)
    servers.run(f"echo {GATEWAY} gateway >/etc/hosts")  # MariaDB counts the errors of only those hosts that have a name
    await start(servers, PORTS, WORKS, (80, 8443))
    await eventually(lambda: "ready for connections" in servers.run("cat /var/log/mariadb.err").stdout, "MariaDB", 99)
    async with checks_of(site, *PORTS.values(), 80, 8443, interval_s=10) as checks:
        await checks.advance(DAY_S // 2)
        use(servers, *CLIENTS)
        await checks.advance(DAY_S // 2)
        assert checks.alarms() == [] and {checks.result(port)[0] for port in CLIENTS} == {"passing"}
    use(servers, *CLIENTS)
    assert int(servers.run("grep -c 'HEAD / .* 200 ' /var/log/access").stdout) == pytest.approx(DAY_S / 10, abs=9)
    counts = {name: counted_failures(servers, log, name) for log, names in FILTERS.items() for name in names}
    print(counts, servers.run("wc -l /var/log/*").stdout)
    assert max(counts.values()) < MAX_RETRY, counts

    for port in (22, 25) * MAX_RETRY:
        with in_namespace(site.hosts["probe"]), socket.create_connection((PUBLIC, port), 30) as sock:
            sock.recv(99)
    for log in ("sshd", "mail"):
        await eventually(
            lambda log=log: counted_failures(servers, log, *FILTERS[log]) >= MAX_RETRY, "a ban for reading banners", 60
        )


HEALTHY = {
    "80": "listen 80; return 301 https://example.net;",
    "81": "listen 81; return 401;",
    "3000": "listen 3000; return 403;",
    "8000": "listen 8000; return 404;",
    "8008": "listen 8008; return 444;",
    "8080": "listen 8080 ssl; return 200;",
    "8081": "listen 8081; return 503;",
    "8088": "listen 8088 proxy_protocol; return 200;",
    "4443": "listen 4443; return 200;",
    "6443": "listen 6443 ssl; ssl_verify_client on; ssl_client_certificate /run/tls.crt; return 200;",
    "8006": "listen 8006 ssl; return 444;",
    "8443": "listen 8443 ssl; ssl_reject_handshake on;",
    "9443": "listen 9443 ssl; return 421;",
}


async def test_web_servers_that_refuse_the_question_give_no_alarm_and_no_ban(site, servers):
    ports = tuple(map(int, HEALTHY))
    await start(servers, (), "".join(f"server {{ {each} }}" for each in HEALTHY.values()), ports)
    async with checks_of(site, *ports) as checks:
        await checks.advance(1800)
        assert checks.alarms() == [] and {checks.result(port)[0] for port in ports} == {"passing"}
    assert counted_failures(servers, "access", "nginx-bad-request") == 3, "one each for ports 4443, 6443 and 8080"
    errors = servers.run("cat /var/log/nginx").stdout
    assert errors.count("[error]") <= 1, f"more than the missing PROXY header: {errors}"


async def test_a_hung_nginx_and_a_dead_backend_fail_also_behind_tls_and_on_unusual_ports(site, servers):
    ports = 80, 8443, 7000, 7001
    listen = "listen 80; listen 8443 ssl; listen 7000; listen 7001 ssl;"
    location = "location / { if (-e /run/up) { return 200; } proxy_pass http://127.0.0.1:9; }"
    servers.run("touch /run/up")
    await start(servers, (), f"server {{ {listen} {location} }}", ports)

    def client(port):
        protocol = Protocol.TLS if port in (8443, 7001) else Protocol.HTTP
        return asyncio.to_thread(probe, PUBLIC, port, protocol, site.hosts["client"])

    def states(cause=""):
        return {state if cause in error else error for state, error in map(checks.result, ports)}

    async with checks_of(site, *ports) as checks:
        assert {(await client(port)).result for port in ports} == {Result.ANSWERED}
        await checks.advance(30)
        assert states() == {"passing"}

        servers.run("rm /run/up")
        await checks.advance(36)
        assert states("HTTP/1.1 502") == {"failing"}
        assert {(await client(port)).result for port in ports} == {Result.FAILED}
        servers.run("touch /run/up")
        await checks.advance(24)
        assert states() == {"passing"}

        servers.signal("nginx", signal.SIGSTOP)
        site.run("gateway", "nft flush set inet bgplb_path sent_data4")  # virtual time does not age it
        await checks.advance(40, answer_s=0.05)
        assert states("has not answered") == {"failing"}
        servers.signal("nginx", signal.SIGCONT)
        await checks.advance(20)
        assert states() == {"passing"}


@pytest.mark.parametrize("name", PORTS)
async def test_a_hung_server_fails_once_its_clients_get_nothing_and_bans_nobody(site, servers, name):
    await start(servers, [name])
    port = PORTS[name]
    async with checks_of(site, port) as checks:
        await checks.advance(20)
        servers.signal(name, signal.SIGSTOP)
        with ExitStack() as stack:
            for _ in range(2):
                stack.enter_context(socket_in(site.hosts["client"])).connect((PUBLIC, port))
            await checks.advance(52, answer_s=0.05)
            assert checks.result(port)[0] == "failing" and "has not answered" in checks.result(port)[1]
            await checks.advance(1800, answer_s=0)
            assert site.run("pod", f"ss -Hltn sport = {port}").split()[1] == "4", "two are the check's"
            servers.signal(name, signal.SIGCONT)
            await checks.advance(20)
        assert checks.result(port)[0] == "passing"
    use(servers, port)
