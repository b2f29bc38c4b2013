"""The verdict and `bgplb verify failover` in the home network, with Debian's own sshd, MariaDB and nginx."""

import json
import sys
from ipaddress import ip_network

import pytest
from bgplb_lab.addresses import SITES
from bgplb_lab.demo import EDGE
from bgplb_lab.topology import Service

from orchestrator.api import ExitCode
from tests.e2e.expose_services.exposing_lab import SERVER
from tests.e2e.expose_services.standing_lab import agent_of, lab, standing_lab, stop_agent
from tests.support.host_step import HIDDEN
from tests.support.lab.home import ECHO, SERVICE
from tests.support.lab.real_services import start_mariadb, start_nginx, start_sshd
from tests.support.lab.routed_hosts import expose
from tests.support.lab.status import wait_verdict
from tests.support.unpacked import Unpacked
from tests.support.waiting import until_equal

__all__ = ["lab", "standing_lab"]

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(400)]

LOSSY = """add table ip lossy; add chain ip lossy in { type filter hook prerouting priority -300; };
add rule ip lossy in ip saddr 198.18.0.0/15 tcp flags syn numgen inc mod 33 0 drop"""


@pytest.fixture
def bgplb(lab, tmp_path):
    """Run a command on the edge as the operator, and return its output."""
    (tmp_path / "cli.yaml").write_text(lab.run_on("orch-1", "cat", "/etc/bgplb/cli.yaml"))

    def run(words, code=0):
        done = lab.bgplb(*words.split(), "--config", str(tmp_path / "cli.yaml"), on=EDGE)
        print(f"$ bgplb {words}\n{done.stdout}{done.stderr}")
        assert done.returncode == code
        return done.stdout + done.stderr

    return run


def test_verify_does_not_blame_a_move_for_background_loss(lab, bgplb):
    expose(lab, f"443/tcp --to {ECHO} {HIDDEN}")
    lab.run_on(EDGE, "nft", LOSSY)
    try:
        assert "PARTLY TESTED (background loss" in bgplb("verify failover")
    finally:
        lab.run_on(EDGE, "nft", "delete table ip lossy")


def test_verdict_is_ok_for_a_service_set_up_on_one_gateway_but_not_after_an_instance_stops(lab, bgplb):
    def start(host):
        lab.start(host, Service("web", (sys.executable, "-I", "-S", "-c", SERVER, host, "7000")))

    start("gw-b")
    printed = expose(lab, "443/tcp --to gateway:7000")
    assert "served by gw-b" in printed and "the health check fails on gw-a" in printed and "warning" not in printed
    assert "note: expose-tcp-443: the service is not set up on every gateway" in bgplb("status --wait 20")
    assert lab.ask().startswith("gw-b")
    assert "waiting" not in bgplb("verify failover", ExitCode.REFUSED)

    start("gw-a")
    wait_verdict(lab, "OK", "gw-a takes over")
    lab.command("gw-a", {"cmd": "stop", "name": "web"})
    wait_verdict(lab, "DEGRADED", "fails on gw-a")
    for host in ("gw-a", "orch-1"):
        for verb in ("stop", "start"):
            lab.command(host, {"cmd": verb, "name": agent_of(lab, host)})
    until_equal(lambda: lab.status()["verdict"]["cause"].startswith("the health check of"), True)
    until_equal(lambda: lab.status()["pools"][0]["service_lost_on"], ["gw-a"])
    assert "bgplb pool accept expose-tcp-443" in bgplb("status", ExitCode.CHECK_FAILED)
    bgplb("pool accept expose-tcp-443 --reason test")
    bgplb("status --wait 20")

    lab.command("gw-b", {"cmd": "stop", "name": "web"})
    until_equal(lambda: lab.status()["verdict"]["word"], "OUTAGE")
    assert "ActiveHealthy" not in bgplb("status", ExitCode.CHECK_FAILED)
    assert "is not served" in bgplb("verify failover", ExitCode.REFUSED)


def wait_for_incident(lab, text):
    """Wait until the status has a single incident, whose cause contains `text`."""
    until_equal(lambda: [text in x["text"] or x for x in lab.status()["verdict"]["incidents"]], [True])
    print(lab.bgplb("status").stdout)


def failures(lab, host, *options):
    findings = json.loads(lab.bgplb("doctor", "-o", "json", *options, on=host).stdout)["findings"]
    return [each for each in findings if each["word"] == "FAIL"]


def test_incident_of_blocked_udp_names_the_tunnels_and_fails_doctor_on_a_gateway(lab):
    expose(lab, f"443/tcp --to {ECHO} {HIDDEN}")
    assert failures(lab, "gw-a") == []
    rule = "chain out { type filter hook postrouting priority 0; udp sport 51820-51827 drop; }"
    lab.run_on(EDGE, "nft", f"table inet wall {{ {rule}; }}")
    try:
        wait_for_incident(lab, "all tunnels of edge-1 are down")
        (own,), (shared,) = failures(lab, "gw-a"), failures(lab, "orch-1", "--all")
        assert "UDP to port 5182" in own["cure"] and "UDP" in shared["cure"]
    finally:
        lab.run_on(EDGE, "nft", "delete table inet wall")
    lab.wait_until_ok()


def test_incident_of_a_vpn_route_names_its_rule_and_a_fix_that_works(lab):
    expose(lab, f"443/tcp --to {ECHO} {HIDDEN}")
    owner, subnet = lab.owner(), ip_network(f"{SERVICE}/24", strict=False)
    vpn = ["link add vpn0 up type veth peer name vpn1", "link set vpn1 up", f"route add {subnet} dev vpn0 table 52"]
    lab.ip_batch(owner, [*vpn, "rule add priority 5270 lookup 52"])
    try:
        wait_for_incident(lab, "leave by vpn0 (table 52, ip rule 5270)")
        (finding,) = failures(lab, owner)
        lab.run_on(owner, "sh", "-c", finding["cure"])
        lab.wait_until_ok()
    finally:
        lab.ip_batch(owner, ["link del vpn0", "rule del priority 5270"])


def test_incident_of_a_stopped_standby_is_a_shutdown_and_ends_a_drain_at_once(lab, bgplb):
    expose(lab, f"443/tcp --to {ECHO} {HIDDEN}")
    owner = lab.owner()
    (standby,) = {"gw-a", "gw-b"} - {owner}
    stop_agent(lab, standby)
    try:
        wait_for_incident(lab, f"gateway {standby} is shut down")
        assert "still carries" in bgplb(f"gateway drain {owner} --reason test --timeout 1", ExitCode.TIMED_OUT)
        bgplb(f"gateway undrain {owner} --reason test")
    finally:
        lab.command(standby, {"cmd": "start", "name": agent_of(lab, standby)})
    lab.wait_until_ok()


def test_incident_of_a_home_without_ipv6_prints_a_route_that_serves_ipv6_clients(lab):
    lab.run_on(EDGE, "ip", "-6", "route", "replace", "default", "via", SITES[0].transit_ipv6)
    for host in ("gw-a", "gw-b"):
        lab.start(host, Service("six", (sys.executable, "-I", "-S", "-c", SERVER, host, "7006")))
    printed = expose(lab, "80/tcp --to gateway:7006 --ipv6", ExitCode.CHECK_FAILED)
    for host in ("gw-a", "gw-b"):
        (finding,) = failures(lab, host)
        assert "no IPv6 default route" in finding["text"] and finding["cure"] in printed
        lab.run_on(host, "sh", "-c", finding["cure"])
    lab.wait_until_ok()
    assert "7006" in lab.ask(80, SITES[0].address_ipv6)


def test_refusal_of_a_range_with_the_tunnels_ports_names_port_base(lab):
    refusal = expose(lab, f"49152-65535/udp --to {SERVICE}", ExitCode.REFUSED)
    assert "bgplb's own WireGuard tunnels" in refusal and "tunnel.portBase" in refusal


def test_verify_gets_answers_from_real_services_and_harms_none(lab, bgplb, tmp_path):
    packages = "openssh-server", "openssh-client", "mariadb-server-core", "mariadb-client-core", "nginx"
    debian = Unpacked(tmp_path / "debian", *packages)
    clients = [start(lab, debian, tmp_path) for start in (start_mariadb, start_sshd, start_nginx)]
    until_equal(lambda: "ready for connections" in "".join(x.read_text() for x in tmp_path.glob("mariadb.log")), True)
    expose(lab, f"22,80,3306/tcp --to {SERVICE} {HIDDEN}")

    def log_lines():
        return {name: (tmp_path / f"{name}.log").read_text().count("\n") for name in ("sshd", "mariadb", "access")}

    before = log_lines()
    report = bgplb("verify failover")
    added = {name: count - before[name] for name, count in log_lines().items()}
    print(f"log lines added: {added}")
    assert "PASSED" in report and report.count("with SSH-2.0-OpenSSH") == report.count("with HTTP/1.1 200") == 2
    assert report.count("from before that move still works") == 2, "only nginx gets an idle connection"
    assert max(added.values()) < 20, "each service got about a thousand handshakes"
    for client in clients:
        assert "works" in lab.run("client", *client).stdout
