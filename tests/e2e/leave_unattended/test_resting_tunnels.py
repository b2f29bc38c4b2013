"""An installed site without clients slows its tunnels down, and still serves the first client after a cut."""

import asyncio
import time

import pytest

from tests.support.sites import built
from tests.support.sites.echo_site import Clients, EchoSite, meanwhile
from tests.support.sites.home_site import SERVER

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(900)]
SESSIONS = "birdc -s /run/bgplb/bird.ctl show bfd sessions"
QUICK, SLOW = "0.900", "3.000"
ONLY_ONE_SYN = """table ip once { chain c {
  type filter hook output priority 0; tcp flags syn limit rate over 1/hour burst 1 packets drop
}; }"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with EchoSite(tmp_path_factory.mktemp("site")) as made:
        made.set_up(built.packages()[0].parent)
        yield made


def wait_for_timeouts(site, timeout, within_s=150):
    def has_timeouts():
        rows = (line.split() for line in site[SERVER].type(SESSIONS).splitlines())
        return [row[-1] for row in rows if "Up" in row] == [timeout] * 2

    site.wait(has_timeouts, f"BFD's timeouts of {timeout} s", within_s, interval_s=1)


def run_clients(site, action, interval_s):
    async def run():
        clients = Clients(site)
        await meanwhile(action, clients.connections(interval_s))
        return clients

    return asyncio.run(run())


def test_clients_restore_the_timers_and_no_session_is_lost(site):
    wait_for_timeouts(site, SLOW)
    history = site.history()
    clients = run_clients(site, lambda: wait_for_timeouts(site, QUICK, 10), 0.02)
    assert (clients.broken, site.detours(), site.history()["stories"]) == ([], 0, history["stories"])


def test_a_router_that_forgets_its_mappings_moves_nothing(site):
    moves = site.moves()
    wait_for_timeouts(site, SLOW)
    site.router.run("conntrack", "--flush")
    time.sleep(10)
    site.wait_healthy()
    assert site.moves() == moves


def test_the_first_client_after_a_cut_is_served_before_the_failover(site):
    owner, moves, detours = site.owner(), site.moves(), site.detours()
    wait_for_timeouts(site, SLOW)
    site.client.run("nft", ONLY_ONE_SYN)
    site.set_plugged(owner, False)
    clients = run_clients(site, lambda: site.wait(lambda: site.owner() != owner, "the failover", 20), 60)
    assert (len(clients.connected_s), clients.broken) == (1, [])
    assert (site.moves(), site.detours()) == (moves + len(site.status()["pools"]), detours + 1)
