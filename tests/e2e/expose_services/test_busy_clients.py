"""One client floods one port of the README's site. The tests run in order.

The conntrack limit belongs to the whole kernel, so foreign entries leave the server the 8,000 of a 1 GB host that
could not be sized. tests/contract/vm/conntrack_size.py tests the sizing.
"""

import json
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.support.host_step import HIDDEN
from tests.support.internals import conntrack_usage, fill_conntrack
from tests.support.sites.home_site import PUBLIC, SERVER, SERVICE, ip
from tests.support.sites.quick_start import COMMANDS, QuickStart

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]

BUSY, ROOM, ATTEMPTS = "198.51.100.66", 8000, 16_000
HOLD = """
import contextlib, resource, socket
resource.setrlimit(resource.RLIMIT_NOFILE, (20000, 20000))
server, held = socket.create_server(("", 81), backlog=4096), []
while True:
    held.append(connection := server.accept()[0])
    with contextlib.suppress(OSError):
        connection.send(b"hello")
"""
FLOOD = f"""
import resource, socket, sys, time
resource.setrlimit(resource.RLIMIT_NOFILE, (20000, 20000))
port, held = int(sys.argv[1]), []
for number in range({ATTEMPTS}):
    held.append(sock := socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_SYNCNT, 1)
    sock.bind(("{BUSY}", 1024 + number + {ATTEMPTS} * (port - 80)))
    sock.connect_ex(("{PUBLIC}", port))
    if port == 80 and len(held) > 300:
        with held.pop(0) as old:
            try:
                old.recv(99)
            except OSError:
                pass
    time.sleep(0.002)
"""


def read(site, command):
    return json.loads(site[SERVER].type(f"bgplb {command} -o json"))


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    if not (table := conntrack_usage()) or not 2 * ATTEMPTS < table.limit <= 2**18:
        pytest.skip("needs nf_conntrack_max from 32,768 to 262,144")
    with QuickStart(tmp_path_factory.mktemp("busy"), installed=True) as site:
        site.play([each for each in COMMANDS if "verify" not in each[1]])
        ip(site.client, f"address add {BUSY}/24 dev eth0")
        site.listen(site[SERVER], 22)
        site.listen(site.service, 80)
        site._start(site.service, "-c", HOLD)
        site.enter(SERVER, f"bgplb expose 80,81/tcp --to {SERVICE} {HIDDEN}")
        site.wait_healthy()
        yield site


@contextmanager
def flood(site, port):
    command = ["nsenter", f"--target={site.client.pid}", "--net", sys.executable, "-I", "-S", "-c", FLOOD, str(port)]
    with subprocess.Popen(command) as process:
        try:
            yield process
        finally:
            process.kill()


def test_a_limit_applies_when_expose_returns_and_is_no_fault(site):
    site.enter(SERVER, "bgplb expose 443/tcp --limit 3/h")
    assert [site.served() for _ in range(5)] == [True] * 3 + [False] * 2
    site.wait(lambda: "overloads" in read(site, "history"), "the history has the refusals")
    assert "some were refused" in site.enter(SERVER, "bgplb status")
    site.enter(SERVER, "bgplb expose 443/tcp --limit none")
    assert site.served() and "bgplb_clients" not in site[SERVER].type("nft list tables")


def test_floods_leave_other_ports_and_ssh_alone_and_are_named(site):
    fill_conntrack(site[SERVER].pid, conntrack_usage().limit - ROOM)
    for port in (80, 81):  # short connections, then ones that stay open
        answers = []
        with flood(site, port) as process:
            while process.poll() is None:
                answers.append((site.served(), bool(site.fetch(22)), bool(site.fetch(80))))
            assert process.returncode == 0
        print(f"port {port}: {sum(map(all, answers))} of {len(answers)} rounds of three connections")
        assert len(answers) >= 10
        assert not {number: each for number, each in enumerate(answers) if not all(each)}
        assert f"{BUSY} at expose-tcp-{port}" in site.enter(SERVER, "bgplb status", exit_code=1)
        assert BUSY in site.enter(SERVER, f"bgplb clients expose-tcp-{port}")
    site.enter(SERVER, "systemctl restart bgplb-edge-agent; bgplb history")
    history = read(site, "history")
    named = {each["pool"]: each for each in history["overloads"] if BUSY in each["clients"]}
    assert named.keys() == {"expose-tcp-80", "expose-tcp-81"} and named["expose-tcp-81"]["refused"]
    assert not [each for each in history["stories"] if each["moved"]]
