"""A gateway's restart is no move, and its shutdown is one. The tests share one site, in order."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.sites.home_site import GATEWAYS, SERVER, SERVICE
from tests.support.sites.kept_connections import ECHO, connect, echoes
from tests.support.sites.quick_start import QuickStart

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(600)]

ROUTED, HIDDEN, LOCAL = 7001, 7002, 7003
TARGETS = {ROUTED: SERVICE, HIDDEN: f"{SERVICE} --no-keep-client-address", LOCAL: "gateway"}
CONNECTIONS, SLOW_START_S = 200, 15
DROP_IN = "/run/systemd/system/bgplb-node-agent.service.d/slow.conf"
SHUTDOWN = "[Unit]\nDefaultDependencies=no\nRequires=shutdown.target\nAfter=shutdown.target\n"
"""Stops the services as `systemctl poweroff` does, but leaves the file systems alone, which are this machine's too."""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with QuickStart(tmp_path_factory.mktemp("restarts"), installed=True) as made:
        made.init_and_join()
        for host, port in ((made.service, ROUTED), (made.service, HIDDEN), *((made[x], LOCAL) for x in GATEWAYS)):
            made.spawn(host, sys.executable, "-c", ECHO, str(port))
        made.on_each(GATEWAYS, f"ufw allow {LOCAL}/tcp")
        for port, target in TARGETS.items():
            made.enter(SERVER, f"bgplb expose {port}/tcp --to {target}")
        for port in TARGETS:
            if owner_of(made, port) != GATEWAYS[0]:
                made.enter(SERVER, f"bgplb pool move expose-tcp-{port} --to {GATEWAYS[0]} --reason test")
        made.wait_healthy()
        made.start_receiver()
        made.enter(SERVER, f"bgplb notify add {made.web.url}/hook")
        yield made


def owner_of(site, port):
    return site.pool(f"expose-tcp-{port}")["owner"]


def opened(site, port, count):
    def confirmed(_):
        connection = connect(site, port)
        assert echoes(connection)
        return connection

    with ThreadPoolExecutor(4) as pool:  # the echo server has a short backlog
        return list(pool.map(confirmed, range(count)))


def survivors(connections):
    with ThreadPoolExecutor(100) as pool:
        return {port: sum(pool.map(echoes, each)) for port, each in connections.items()}


def test_restarts_keep_every_connection_and_send_no_message(site):
    host, epochs = site[GATEWAYS[0]], site.epochs()
    connections = {port: opened(site, port, CONNECTIONS) for port in TARGETS}
    everyone = dict.fromkeys(TARGETS, CONNECTIONS)
    site.web.requests.clear()
    for command in ("try-restart", "kill --kill-who=main -s KILL"):
        site.enter(host.name, f"systemctl {command} bgplb-node-agent; sleep 4")
        site.wait_healthy()
        assert (survivors(connections), site.epochs()) == (everyone, epochs), command

    host.write(DROP_IN, f"[Service]\nExecStartPre=sleep {SLOW_START_S}\n")
    site.enter(host.name, "systemctl daemon-reload; systemctl restart --no-block bgplb-node-agent")
    time.sleep(SLOW_START_S - 2)
    site.service.run("ip", "neighbour", "flush", "all")
    assert survivors(connections) == everyone, "while the agent is away"
    site.wait_healthy()
    time.sleep(5)
    assert (survivors(connections), site.epochs(), site.web.at("/hook")) == (everyone, epochs, [])
    for each in connections.values():
        for connection in each:
            connection.close()


def test_a_shutdown_hands_over_and_resets_both_halves_of_what_cannot_follow(site):
    host = site[GATEWAYS[0]]
    connections = {port: opened(site, port, 20) for port in TARGETS}
    time.sleep(1)
    host.write("/run/systemd/system/down.target", SHUTDOWN)
    site.enter(host.name, "systemctl daemon-reload; systemctl start down.target")
    site.power_off(host.name)
    print(site.enter(SERVER, "bgplb history"))
    for port in TARGETS:
        assert site.pool(f"expose-tcp-{port}")["last_move"]["cause"].startswith("gateway shutting down")
    assert "the gateway shuts down" in str(site.history())
    for connection in (*connections[HIDDEN], *connections[LOCAL]):
        with pytest.raises(ConnectionResetError):
            connection.recv(1)
    assert site.service.run("ss", "-Htn", "state", "established", f"sport = {HIDDEN}") == ""
    assert all(map(echoes, connections[ROUTED]))
