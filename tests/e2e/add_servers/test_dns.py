"""DNS records and server events of three servers from the packages, behind ufw. The tests run in order."""

import time
from contextlib import contextmanager

import pytest

from tests.support import speed
from tests.support.internals import SERVER_GRACE_S
from tests.support.name_server import SECRET, Knot
from tests.support.sites.home_site import CLIENT, SERVER
from tests.support.sites.several_servers import ADDRESSES, SECOND, THIRD, SeveralServers

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(900)]

WITHIN_S = 10
CUT = "table inet cut { chain c { type filter hook forward priority 0; policy drop; }; }"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with SeveralServers(tmp_path_factory.mktemp("dns"), installed=True) as made:
        made.knot = made.enter_context(Knot(made.folder, CLIENT, made.client.pid))
        made.start_receiver()
        made.boot(SECOND, THIRD)
        made.set_up_first()
        yield made


def wait_listed(site, *servers):
    site.wait(lambda: site.knot.addresses() == {ADDRESSES[name] for name in servers}, f"the records of {servers}", 90)


def reports_of_death(site, *servers):
    return [x for x in site.web.requests if any(y["name"] in servers for y in x.json["event"].get("down_servers", ()))]


@contextmanager
def nobody_is_removed(site):
    yield
    assert site.knot.addresses() == set(ADDRESSES.values()) and not reports_of_death(site, *ADDRESSES)


def cut_power(site, lost, *others):
    began_s = time.time()
    site.power_off(lost)
    wait_listed(site, *others)
    record_s = time.time() - began_s
    site.wait(lambda: reports_of_death(site, lost), "the event")
    first = reports_of_death(site, lost)[0]
    assert {each["name"] for each in first.json["event"]["live_servers"]} == set(others)
    site.enter(others[0], "bgplb dns show")
    speed.target(f"seconds to the record's removal, {len(others)} left", record_s, WITHIN_S)
    speed.target(f"seconds to the webhook, {len(others)} left", first.at_s - began_s, WITHIN_S)


def test_one_command_sets_up_every_server(site):
    site.enter(SERVER, site.knot.command())
    wait_listed(site, SERVER)
    site.add_server(SECOND)
    site.add_server(THIRD)
    site.enter(THIRD, f"bgplb notify add {site.web.url}")
    wait_listed(site, *ADDRESSES)
    for name in ADDRESSES:
        site.wait(lambda name=name: "webhook" in site[name].type("bgplb notify list"), "the receiver")
        assert site[name].type("stat -c '%U %a' /etc/bgplb/dns.yaml") == "bgplb 600\n"
        assert not site[name].type(f"journalctl -o cat | grep -rlF {SECRET} - /var/lib/bgplb* || true")
    assert "follows the live servers" in site[THIRD].ask("bgplb", "doctor").stdout


def test_a_server_without_agent_and_bird_keeps_its_record(site):
    with nobody_is_removed(site):
        site.enter(SECOND, "systemctl stop bgplb-edge-agent bgplb-bird")
        time.sleep(2 * SERVER_GRACE_S)
        site.wait_served(SECOND)
        site.enter(SECOND, "systemctl start bgplb-bird bgplb-edge-agent")


def test_an_outage_at_home_removes_nothing(site):
    with nobody_is_removed(site):
        site.router.run("nft", CUT)
        time.sleep(SERVER_GRACE_S + 2)
        site.router.run("nft", "delete table inet cut")
        site.wait_served(*ADDRESSES)
        time.sleep(SERVER_GRACE_S + 2)


@pytest.mark.timed
def test_the_first_of_three_servers_loses_power(site):
    site.wait_healthy()
    cut_power(site, SERVER, SECOND, THIRD)


@pytest.mark.timed
def test_the_only_voter_of_two_servers_loses_power(site):
    site.asked = SECOND
    site.enter(SECOND, f"bgplb server remove {SERVER}")
    site.wait_healthy()
    (voter,) = (row.split()[0] for row in site.enter(SECOND, "bgplb server list").splitlines() if " voter" in row)
    (survivor,) = {SECOND, THIRD} - {voter}
    cut_power(site, voter, survivor)

    site.knot.edit(f"set www 30 A {ADDRESSES[voter]}")
    site.enter(survivor, "systemctl restart bgplb-orchestrator")
    wait_listed(site, survivor)
    assert not site[survivor].type(f"bgplb reset --yes >&2; grep -rlF {SECRET} /etc/bgplb || true")
