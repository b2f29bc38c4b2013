"""Two servers from the packages: DNS, status and messages follow their states. The tests run in order."""

import json
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from orchestrator.api import ExitCode
from tests.support import speed
from tests.support.daemons.browser import browser
from tests.support.internals import UNPROVED_AFTER_S, in_namespace
from tests.support.name_server import NAME, Knot
from tests.support.sites.home_site import CLIENT, GATEWAYS, SERVER
from tests.support.sites.quick_start import get_page
from tests.support.sites.several_servers import ADDRESSES, SECOND, SeveralServers

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(900)]

TTL_S = 10
SERVERS = SERVER, SECOND


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with SeveralServers(tmp_path_factory.mktemp("states"), installed=True) as made:
        made.knot = made.enter_context(Knot(made.folder, CLIENT, made.client.pid))
        made.start_receiver()
        made.boot(SECOND)
        made.set_up_first()
        made.enter(SERVER, f"{made.knot.command()} --ttl {TTL_S}")
        yield made


def wait_listed(site, *servers):
    return site.wait(lambda: site.knot.addresses() == {ADDRESSES[x] for x in servers}, f"the records of {servers}", 120)


def wait_idle(site):
    """An idle edge takes longest to notice a fault."""
    site.wait_until_idle(2 * len(SERVERS) + len(GATEWAYS), 240)


def states(site, host):
    return {each["name"]: each["state"] for each in json.loads(site[host].type("bgplb server list -o json"))["servers"]}


@contextmanager
def dropping(host, hook, match="", family="inet"):
    host.run("nft", f"table {family} fault {{ chain c {{ type filter hook {hook} priority 0; {match} drop; }}; }}")
    try:
        yield
    finally:
        host.run("nft", f"delete table {family} fault")


@contextmanager
def no_dns_change(site):
    before = site.knot.serial()
    yield
    assert site.knot.serial() == before


def test_a_server_behind_its_providers_closed_firewall_stays_out_until_that_is_opened(site):
    wait_listed(site, SERVER)
    closed = f"iifname out ip daddr {ADDRESSES[SECOND]} tcp dport 443"
    with no_dns_change(site), dropping(site.abroad, "forward", closed, "bridge"):
        site.enter(SECOND, f"{site.invitation(SECOND)} --open-firewall")
        expected = f"443/tcp does not answer at the address of server {SECOND}"
        site.wait(lambda: expected in str(site.status()["verdict"]["reasons"]), "the closed port", 120)
        time.sleep(15)
        site.enter(SECOND, "bgplb dns show; bgplb status", ExitCode.CHECK_FAILED)
        assert "no other server" in site.enter(SERVER, f"bgplb server drain {SERVER} --reason test", ExitCode.REFUSED)
    wait_listed(site, *SERVERS)
    site.wait_healthy()


@pytest.mark.timed
def test_a_server_that_stops_forwarding_leaves_and_returns(site):
    wait_idle(site)
    site.enter(SECOND, "iptables -I FORWARD -j DROP")
    try:
        speed.target("seconds from a DROP to the record's removal", wait_listed(site, SERVER), 15)
        assert "1 of 2 servers up" in site.enter(SERVER, "sleep 1; bgplb status", ExitCode.CHECK_FAILED)
        assert states(site, SECOND) == {SERVER: "Serving", SECOND: "Faulty"}
    finally:
        site.enter(SECOND, "iptables -D FORWARD -j DROP")
    wait_listed(site, *SERVERS)


@pytest.mark.timed
def test_a_server_on_which_a_program_takes_the_port_leaves_and_returns(site):
    wait_idle(site)
    with in_namespace(f"/proc/{site[SERVER].pid}/ns/net"):
        program = socket.create_server(("", 443))
    with program:
        speed.target("seconds from a taken port to the record's removal", wait_listed(site, SECOND), 15)
        assert "listens on port 443" in " ".join(site.enter(SECOND, "bgplb dns show").split())
    wait_listed(site, *SERVERS)


def test_faults_of_the_service_and_of_the_home_line_change_no_record(site):
    with no_dns_change(site):
        for host, hook in ((site.service, "input"), (site.router, "forward")):
            with dropping(host, hook):
                time.sleep(UNPROVED_AFTER_S + 5)
                assert site.status()["verdict"]["word"] == "OUTAGE"
            site.wait_served(*SERVERS)
            site.wait_healthy()
        site.wait(lambda: set(states(site, SECOND).values()) == {"Serving"}, "both to serve")


@contextmanager
def client_with_a_cache(site):
    """Connect to every address that a resolver may still have, five times a second. None may fail."""
    stop, expiry_s, results = threading.Event(), {}, []

    def connect(server):
        try:
            with site.connect(server, 443, timeout_s=3) as connection:
                return "" if b"service" in connection.recv(100) else f"{server}: wrong answer"
        except OSError as error:
            return f"{server}: {error!r}"

    def run():
        while not stop.wait(0.2):
            expiry_s.update({address: time.monotonic() + ttl_s for address, ttl_s in site.knot.ttls().items()})
            results.extend(connect(x) for x in SERVERS if expiry_s.get(ADDRESSES[x], 0) > time.monotonic())

    with ThreadPoolExecutor() as threads:
        running = threads.submit(run)
        try:
            yield
        finally:
            stop.set()
    running.result()
    print(f"{sum(map(bool, results))} of {len(results)} connections failed")
    assert set(results) == {""}


def test_the_voter_is_drained_rebooted_and_returns_without_a_failed_connection(site):
    with client_with_a_cache(site):
        assert "safe to reboot" in site.enter(SECOND, f"bgplb server drain {SERVER} --reason 'new kernel'")
        with no_dns_change(site):
            site.power_off(SERVER)
            site.wait(lambda: states(site, SECOND)[SERVER] == "Down", "the reboot to show")
            site.power_on(SERVER)
            assert "Traceback" not in site.enter(SECOND, "bgplb status --wait 100")
        site.enter(SERVER, f"bgplb server undrain {SERVER} --reason done")
        wait_listed(site, *SERVERS)
        time.sleep(3)
    site.enter(SERVER, "bgplb history; bgplb fsm dump --history 5")
    dump = json.loads(site[SERVER].type("bgplb fsm dump --history 50 -o json"))
    assert "Drained Down" in " ".join(each["to"] for each in dump["servers"][0]["history"])
    assert dump["servers"][0]["listed_in"] == [NAME]


def messages(site):
    return [each for each in site.web.requests if each.json["event"]["kind"] == "change"]


def one_message(site, action, verdict, within_s=30):
    """Run `action`, and return the text of the only message that follows."""
    before, began_s = len(messages(site)), time.time()
    action()
    site.wait(lambda: messages(site)[before:], f"the message {verdict}", 120)
    time.sleep(16)
    print(*(f"{x.json['title']}\n{x.json['message']}" for x in messages(site)[before:]), sep="\n")
    (sent,) = messages(site)[before:]
    assert sent.json["event"]["verdict"] == verdict
    speed.target(f"seconds to the message {verdict}", sent.at_s - began_s, within_s)
    return sent.json["message"]


@pytest.mark.timed
def test_the_survivor_reports_the_dead_voter_and_then_each_outage_and_recovery(site):
    site.enter(SERVER, f"bgplb notify add {site.web.url}")
    site.wait(lambda: "webhook" in site[SECOND].type("bgplb notify list"), "the receiver")
    site.wait_healthy()
    text = one_message(site, lambda: site.power_off(SERVER), "DEGRADED")
    assert f"server {SERVER} is down" in text and f"run on {SECOND}: bgplb server remove {SERVER}" in text
    assert f"DEGRADED: server {SERVER} is down" in site.enter(SECOND, "bgplb status", ExitCode.CHECK_FAILED)
    assert f"server {SERVER}" in site.enter(SECOND, "bgplb fsm dump >/dev/null; bgplb history")
    one_message(site, lambda: site.in_parallel(lambda host: site.power_off(host.name), GATEWAYS), "OUTAGE")
    assert "served again" in one_message(site, lambda: [*map(site.power_on, GATEWAYS)], "DEGRADED", 90)


async def test_the_survivors_page_and_metrics_show_the_servers_without_etcd(site, tmp_path):
    site.enter(SECOND, "bgplb page on")
    html, status, metrics = (get_page(site[SECOND], path)[1] for path in ("/", "/status.json", "/metrics"))
    assert f'bgplb_server_state{{server="{SERVER}",state="Down"}} 1' in metrics
    (tmp_path / "page.html").write_text(html)
    (tmp_path / "status.json").write_text(status)
    async with browser(tmp_path) as page:
        await page.call("Page.navigate", url=(tmp_path / "page.html").as_uri())
        await page.until("typeof show === 'function'")
        text = " ".join((await page.run(f"show({status}); document.body.innerText")).split())
        (tmp_path / "page.png").write_bytes(await page.screenshot(1280, 1000))
    assert "DEGRADED" in text and f"{SERVER} Down" in text and f"the edge on {SECOND}, without etcd" in text
    assert "undefined" not in text and "NaN" not in text


@pytest.mark.timed
def test_the_survivor_reports_a_dead_service_and_the_voters_return(site):
    with dropping(site.service, "input"):
        assert "health check fails" in one_message(site, lambda: None, "OUTAGE")
    one_message(site, lambda: None, "DEGRADED", 90)
    assert f"{SERVER} is back" in one_message(site, lambda: site.power_on(SERVER), "OK", 120)
    wait_listed(site, *SERVERS)
