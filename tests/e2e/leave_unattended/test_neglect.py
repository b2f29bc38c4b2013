"""Mishaps of an unattended site from the packages, which users of other tools have reported. Each test stands alone."""

import json
import socket
import time
from contextlib import contextmanager, suppress

import pytest

from tests.support.host_step import HIDDEN
from tests.support.internals import IDLE_REREAD_S, in_namespace
from tests.support.sites.home_site import CLIENT, PUBLIC, SERVER, SERVICE
from tests.support.sites.several_servers import SeveralServers

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(900)]

WORN = "gw-b"
DISK = f"disk/{WORN}/var/lib/bgplb"
FILL = "fallocate -l $(($(df --output=avail / | tail -1) - 20000))K full", "rm full*"
FILL_THE_REST = "cat /dev/zero >>full || true; sync -f /; for n in $(seq 5000); do echo >full$n || break; done"
MONITOR = "monitor.example.net"
FORGET_NAME, LEARN_NAME = f"sed -i /{MONITOR}/d /etc/hosts", f"echo {CLIENT} {MONITOR} >>/etc/hosts"


class NeglectedSite(SeveralServers):
    on_disk, command_s = (WORN,), 240

    @contextmanager
    def fault(self, host, begin, end):
        try:
            self.enter(host, begin)
            yield
        finally:
            self.enter(host, end)

    def wait_for_problem(self, beginning, within_s=60):
        def is_listed():
            ids = (id_ for each in self.status()["verdict"].get("problems", ()) for id_ in each["ids"])
            return any(id_.startswith(beginning) for id_ in ids)

        print(f"{beginning}: listed after {self.wait(is_listed, beginning, within_s, interval_s=4):.1f} s")


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    with NeglectedSite(tmp_path_factory.mktemp("neglect"), installed=True) as site:
        site.set_up_first()
        site.start_receiver()
        url = f"http://{MONITOR}:{site.web.port}"
        site.enter(SERVER, f"{LEARN_NAME}; bgplb notify add {url}/hook")
        site.enter(SERVER, f"bgplb notify add --heartbeat --alive --interval 10 {url}/alive")
        yield site


@pytest.fixture
def site(installed):
    installed.wait_healthy()
    installed.web.requests.clear()
    yield installed
    print(*(x.json["message"] for x in installed.web.at("/hook")), sep="\n\n")


def test_the_end_of_an_acknowledged_problem_is_sent(site):
    """prometheus/alertmanager#226"""
    with site.fault(WORN, *FILL):
        site.wait(lambda: DISK in site.told("begun"), "the message", 90)
        site.enter(SERVER, f"bgplb problem ack {DISK} --for 1d --reason known; bgplb status --wait 20; sleep 20")
    try:
        site.wait(lambda: DISK in site.told("ended"), "the message")
    finally:
        site.enter(SERVER, f"bgplb problem unack {DISK}")


def test_messages_and_pings_arrive_once_their_host_name_resolves_again(site):
    """louislam/uptime-kuma#4858"""
    with site.fault(SERVER, FORGET_NAME, LEARN_NAME), site.fault(WORN, *FILL):
        site.wait_for_problem(DISK)
        site.web.requests.clear()
        site.enter(SERVER, "sleep 15; bgplb notify list")
        assert not site.web.requests
        site.enter(SERVER, LEARN_NAME)
        site.wait(lambda: DISK in site.told("begun") and site.web.at("/alive"), "the message and a ping")


def test_a_renewal_on_a_full_disk_damages_nothing(site):
    """acmesh-official/acme.sh#7247"""
    digests = "find /etc/bgplb -type f ! -name renewal.json | sort | xargs sha256sum"
    before = site[WORN].type(digests)
    with site.fault(WORN, *FILL):
        site.enter(WORN, FILL_THE_REST)
        assert "No space left" in site.enter(WORN, "! bgplb renew --force")
        assert site[WORN].type(digests) == before
    assert "renewed until" in site.enter(WORN, "bgplb renew --force")


def test_a_renewal_that_cannot_even_record_its_failure_is_reported(site):
    """fabriziosalmi/certmate#417. Bind mounts imitate a disk error, since open files prevent a remount."""
    agent = f"nsenter --mount --target={site[WORN].main_pid('bgplb-node-agent')}"
    begin = f"mount -Br /etc/bgplb /etc/bgplb; {agent} mount -Br /var/lib/bgplb /var/lib/bgplb"
    with site.fault(WORN, begin, f"umount /etc/bgplb; {agent} umount /var/lib/bgplb"):
        assert "Read-only" in site.enter(WORN, "! bgplb renew --force")
        site.wait_for_problem(f"Problem/{WORN}/store", IDLE_REREAD_S + 30)
        assert "Read-only" in str(site.status()["verdict"]["reasons"]) and site.served()
        site.wait_until_idle(4, 120)
    site.enter(SERVER, "bgplb status --wait 30")


def test_an_idle_edge_notices_a_rule_behind_a_burst_of_kernel_events(site):
    """acassen/keepalived#803"""
    burst = [f"address {verb} 10.200.0.1/32 dev lo" for verb in ("add", "del")] * 2000
    site[SERVER].write("/root/burst", "\n".join([*burst, "rule add priority 5 to 10.79.0.0/16 blackhole", ""]))
    site.wait_until_idle(4, 120)
    owner = site.owner()
    with site.fault(SERVER, "ip -batch burst", "ip rule del priority 5"):
        print(site.wait(lambda: "are discarded" in json.dumps(site.status()["verdict"]), "the cause", 20), "s")
    site.wait(site.served, "an answer")
    assert site.owner() == owner


def test_a_stalled_journal_costs_no_traffic_and_no_move(site):
    """etcd-io/etcd#22326. etcd logs each connection of a port monitor, and its stream must buffer that."""
    before, signal = site.epochs(), "systemctl kill -s {} systemd-journald".format
    with site.fault(SERVER, signal("STOP"), signal("CONT")):
        with in_namespace(f"/proc/{site[SERVER].pid}/ns/net"), suppress(TimeoutError):
            for _ in range(15_000):
                with socket.create_connection((PUBLIC, 2379), 2) as connection:
                    connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
                time.sleep(0.0005)
        site.web.requests.clear()
        with site.no_loss(SERVER):
            site.enter(SERVER, "sleep 40; bgplb status")
        assert site.web.at("/alive")
    site.wait_healthy()
    assert site.epochs() == before


def test_an_acknowledgement_and_an_optional_exposure_outlast_a_reboot_and_a_restore(site):
    def assert_excused():
        printed = site.enter(SERVER, "bgplb status --wait 90")
        assert "Off, but optional: game" in printed and f"(in repair): gateway {standby}" in printed
        site.wait(site.served, "an answer")

    site.enter(SERVER, f"bgplb expose 25565/tcp --to {SERVICE} {HIDDEN} --label game --optional")
    standby = site.standby()
    site.power_off(standby)
    try:
        site.wait_for_problem(f"GatewayDown/{standby}")
        site.enter(SERVER, f"bgplb problem ack {standby} --for 30d --reason 'in repair'")
        assert_excused()
        site.power_off(SERVER)
        site.power_on(SERVER)
        assert_excused()
        site.enter(SERVER, f"bgplb backup site.tar.gz; bgplb problem unack {standby}")
        site.enter(SERVER, "bgplb restore --force site.tar.gz")
        assert_excused()
    finally:
        site.power_on(standby)
