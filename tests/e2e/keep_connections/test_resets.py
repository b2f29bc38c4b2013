"""A connection that is lost is reset at both ends, although neither sends anything."""

import select
import socket
import time
from contextlib import ExitStack, suppress
from itertools import count

import pytest
from bgplb_lab.addresses import UDP_PORT
from bgplb_lab.demo import EDGE
from bgplb_lab.faults import catalog as faults
from bgplb_lab.home import PUBLIC, SERVICE_HOST

from tests.support.internals import in_namespace
from tests.support.lab.home import SERVICE, home_lab

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab]
GATEWAYS, COUNT = ("gw-a", "gw-b"), 20
HIDDEN, LOCAL = 9000, 9001
POOLS = (f"expose-tcp-{HIDDEN}", f"expose-tcp-{LOCAL}", f"expose-udp-{UDP_PORT}")
CLIENT_PORTS = count(20000)
"""None is used twice, since a gateway's entry for an earlier test's connection would hold up the reset."""


def on(lab, host):
    return in_namespace(f"/proc/{lab.pid(host)}/ns/net")


class Silent(ExitStack):
    """Opens connections to both ports, which then carry nothing."""

    def __init__(self, lab):
        super().__init__()
        self._lab, self.clients, self.servers = lab, [], []

    def open(self, owner):
        for host, port in ((SERVICE_HOST, HIDDEN), (owner, LOCAL)):
            listener = self._lab.listeners[host, port]
            for _ in range(COUNT):
                with on(self._lab, "client"):
                    client = self.enter_context(socket.create_connection((PUBLIC, port), 10, ("", next(CLIENT_PORTS))))
                client.sendall(b"client")
                self.clients.append(client)
                self.servers.append(self._accept(listener))
        return self

    def _accept(self, listener):
        """Skip the connections of health checks."""
        while True:
            server = listener.accept()[0]
            server.settimeout(0.5)
            with ExitStack() as unless_wanted, suppress(OSError):
                unless_wanted.enter_context(server)
                if server.recv(9) == b"client":
                    self.push(unless_wanted.pop_all())
                    return server


def resets(sockets):
    poll = select.poll()
    for each in sockets:
        poll.register(each, select.POLLERR)
    return len(poll.poll(0))


def wait_for(condition, what, seconds):
    """Return the time at which it first holds."""
    deadline_s = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline_s, f"no {what} within {seconds} s"
        time.sleep(0.01)
    return time.monotonic()


@pytest.fixture(scope="module")
def site():
    with home_lab("resets") as lab, ExitStack() as stack:
        lab.listeners = {}
        for host, port in ((SERVICE_HOST, HIDDEN), *((gateway, LOCAL) for gateway in GATEWAYS)):
            with on(lab, host):
                lab.listeners[host, port] = stack.enter_context(socket.create_server(("", port), backlog=4096))
            lab.listeners[host, port].settimeout(10)
        hidden = "--to", SERVICE, "--no-keep-client-address"
        for words in ((f"{HIDDEN}/tcp", *hidden), (f"{LOCAL}/tcp", "--to", "gateway"), (f"{UDP_PORT}/udp", *hidden)):
            done = lab.expose(*words)
            assert done.returncode == 0, done.stdout + done.stderr
        yield lab


@pytest.fixture
def owner(site):
    """The gateway that has all pools."""
    site.wait_until_ok()
    owner = site.owner(POOLS[0])
    for pool in POOLS:
        if site.owner(pool) != owner:
            done = site.bgplb("pool", "move", pool, "--to", owner, "--reason", "test", "--connections", "end")
            assert done.returncode == 0, done.stdout + done.stderr
    site.wait_until_ok()
    return owner


def routes(lab):
    return [line for line in lab.run_on(EDGE, "ip", "route").splitlines() if line.startswith("10.79.")]


def executed_plans(lab):
    """Count the edge's failovers in its log, since a detour changes the routes earlier."""
    return (lab.log_folder(EDGE) / "edge-agent.log").read_text().count('"plan carried out"')


def test_a_drain_resets_nothing_until_the_operator_ends_the_connections(site, owner):
    with Silent(site) as silent:
        silent.open(owner)
        other = next(name for name in GATEWAYS if name != owner)
        for ending in ((), ("--connections", "end")):
            assert not resets([*silent.clients, *silent.servers])
            for pool in POOLS[:2]:
                done = site.bgplb("pool", "move", pool, "--to", other, "--reason", "test", *ending)
                assert done.returncode == 0, done.stdout + done.stderr
        wait_for(lambda: resets([*silent.clients, *silent.servers]) == 4 * COUNT, "reset of both ends", 5)


def test_a_gateway_that_has_forgotten_a_connection_resets_a_backend_that_still_sends(site, owner):
    with Silent(site) as silent:
        backends = silent.open(owner).servers[:COUNT]
        site.run_on(owner, "conntrack", "-D", "-p", "tcp", "--dport", str(HIDDEN))  # as a reboot does
        for each in backends:
            each.send(b"x")
        wait_for(lambda: resets(backends) == COUNT, "reset of the backends", 5)


def test_a_failover_without_etcd_resets_clients_at_once_and_backends_when_their_gateway_returns(site, owner):
    with Silent(site) as silent:
        silent.open(owner)
        with on(site, "client"):
            udp = silent.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        udp.settimeout(1)
        udp.connect((PUBLIC, UDP_PORT))
        assert udp.send(b"before") == len(udp.recv(9))
        before, plans = set(routes(site)), executed_plans(site)
        faults.inject(site, "etcd-stop", "all")
        faults.inject(site, "one-way-cut", owner, "out")
        try:
            wait_for(lambda: before.isdisjoint(routes(site)), "detour", 10)
            moved_s = wait_for(lambda: executed_plans(site) > plans, "failover", 10)
            reset_s = wait_for(lambda: resets(silent.clients) == 2 * COUNT, "reset of the clients", 10)
            print(f"all clients were reset {reset_s - moved_s:.3f} s after the failover")
            assert reset_s - moved_s < 1
            assert udp.send(b"after") == len(udp.recv(9))
            assert not resets(silent.servers)
            faults.heal(site, "one-way-cut", owner)
            wait_for(lambda: resets(silent.servers) == 2 * COUNT, "reset of the backends", 60)
        finally:
            faults.heal_all(site, print)
