"""A drain or a move resets exactly the real connections that it has named. The tests share one site, in order."""

import re
import time
from contextlib import suppress

import pytest

from tests.host_step import HIDDEN
from tests.packages.home_site import CLIENT, GATEWAYS, SERVER, SERVICE
from tests.packages.kept_connections import ECHO, connect, echoes
from tests.packages.quick_start import PRINTED_JOIN, QuickStart

pytestmark = [pytest.mark.root, pytest.mark.servers, pytest.mark.timeout(900)]

ON_GATEWAY, MASQUERADED, FOLLOWER, KEPT = PORTS = 7001, 7002, 7003, 7004


class ConnectedSite(QuickStart):
    firewall = ()

    def owners(self):
        return {int(pool["name"].rpartition("-")[2]): pool["owner"] for pool in self.status()["pools"]}

    def open_all(self):
        connections = {port: connect(self, port) for port in PORTS}
        assert all(map(echoes, connections.values()))
        return connections


def named(output):
    return set(map(int, re.findall(r"^  (\d+)/tcp -> ", output, re.MULTILINE)))


def broken(connections):
    return {port for port, connection in connections.items() if not echoes(connection)}


def receives(connection):
    with suppress(OSError):
        return bool(connection.recv(999))
    return False


def other(gateway):
    return next(each for each in GATEWAYS if each != gateway)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ConnectedSite(tmp_path_factory.mktemp("resets"), tools=["nftables"]) as made:
        made.install_packages()
        for host in (made.service, *(made[name] for name in GATEWAYS)):
            made._start(host, "-c", ECHO, "7000")
        made.enter(SERVER, "bgplb init")
        made.on_each(GATEWAYS, PRINTED_JOIN)
        made.enter(SERVER, f"bgplb expose {ON_GATEWAY}/tcp --to gateway:7000 --wait 0")
        for port in (MASQUERADED, FOLLOWER):
            made.enter(SERVER, f"bgplb expose {port}/tcp --to {SERVICE}:7000 {HIDDEN} --wait 0")
        made.enter(SERVER, "bgplb expose range 192.168.1.240-250")
        made.enter(SERVER, f"bgplb expose {KEPT}/tcp --to {SERVICE}:7000 {HIDDEN}")
        made.wait_healthy()
        yield made


def test_a_move_resets_the_pool_and_its_follower(site):
    connections, target = site.open_all(), other(site.owners()[MASQUERADED])
    said = site.enter(SERVER, f"bgplb pool move expose-tcp-{MASQUERADED} --to {target} --reason test")
    site.wait(lambda: site.owners()[MASQUERADED] == site.owners()[FOLLOWER] == target, "the move")
    site.wait_healthy()
    assert named(said) == broken(connections) == {MASQUERADED, FOLLOWER}


def test_a_drain_resets_what_its_dry_run_has_named(site):
    site.enter(SERVER, "bgplb gateway drain gw-b --reason test; bgplb gateway undrain gw-b --reason test")
    site.wait_healthy()
    connections, command = site.open_all(), "bgplb gateway drain gw-a --reason test"
    counted = rf"{ON_GATEWAY}/tcp .* open, from {CLIENT}"
    site.wait(lambda: re.search(counted, site[SERVER].type(f"{command} --dry-run")), "the edge's count")
    preview = site.enter(SERVER, f"{command} --dry-run")
    assert not broken(connections) and set(site.owners().values()) == {"gw-a"}
    said = site.enter(SERVER, command)
    assert named(preview) == named(said) == broken(connections) == {ON_GATEWAY, MASQUERADED, FOLLOWER}
    site.enter(SERVER, "bgplb gateway undrain gw-a --reason test")


def test_the_printed_remedy_keeps_the_connections(site):
    (remedy,) = set(
        re.findall("'(bgplb expose .*?)'", site.enter(SERVER, "bgplb gateway drain gw-b --reason x --dry-run"))
    )
    site.enter(SERVER, remedy.replace("RANGE", "192.168.1.240-250"))
    site.wait(lambda: site.enter(SERVER, "bgplb expose list").count(" connections") == 3, "the session addresses")
    site.wait_healthy()
    connections = site.open_all()
    assert named(site.enter(SERVER, "bgplb gateway drain gw-b --reason test")) == broken(connections) == {ON_GATEWAY}
    site.enter(SERVER, "bgplb gateway undrain gw-b --reason test")


def test_without_conntrack_sync_a_session_address_keeps_nothing(site):
    """The service sends first. A client's packet could rebuild the same translation on the new owner."""
    site.wait_healthy()
    rules = "tcp dport 3780 drop; tcp sport 3780 drop"
    site["gw-b"].run("nft", f"table inet cut {{ chain in {{ type filter hook input priority 0; {rules}; }}; }}")
    target = other(site.owners()[KEPT])
    command = f"bgplb pool move expose-tcp-{KEPT} --to {target} --reason test"
    site.wait(lambda: "conntrack sync" in site[SERVER].type(f"{command} --dry-run"), "the warning")
    connections, moved = site.open_all(), site.folder / "moved"
    for connection in connections.values():
        connection.sendall(f"{moved}\n".encode())
    said = site.enter(SERVER, command)
    site.wait(lambda: site.owners()[KEPT] == target, "the move")
    site.wait(lambda: site.status()["pools"][-1]["state"] == "ActiveHealthy", "its end")
    time.sleep(5)  # the old owner passes replies on for a while
    moved.touch()
    assert named(said) == {port for port, each in connections.items() if not receives(each)} == {KEPT}
