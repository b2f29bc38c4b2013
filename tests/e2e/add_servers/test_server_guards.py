"""A second server with programs of its own and without IPv6 harms nothing. The tests run in order."""

import json
from pathlib import Path

import pytest

from orchestrator.api import ExitCode
from tests.support.host_step import HIDDEN
from tests.support.internals import query_admin
from tests.support.sites.home_site import GATEWAYS, SERVER, SERVICE, fetch_from, ip
from tests.support.sites.several_servers import ADDRESSES, SECOND, SeveralServers

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(900)]
PUBLISH = f"PREROUTING -t nat -p tcp --dport 8443 -j DNAT --to {ADDRESSES[SECOND]}:443"
PUBLIC6, SERVICE6 = "2001:db8:1::10", "fd00:1::20"
GREET6 = """
import contextlib, socket
server = socket.create_server(("::", 6443), family=socket.AF_INET6)
while True:
    with contextlib.suppress(OSError), server.accept()[0] as connection:
        connection.sendall(b"service")
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with SeveralServers(tmp_path_factory.mktemp("guards"), installed=True) as made:
        made.boot(SECOND)
        ip(made.internet, "address add 2001:db8:1::1/64 dev cloud nodad")
        ip(made[SERVER], f"address add {PUBLIC6}/64 dev eth0 nodad", "route add default via 2001:db8:1::1")
        ip(made.service, f"address add {SERVICE6}/64 dev eth0 nodad")
        for number, name in enumerate(GATEWAYS, 11):
            ip(made[name], f"address add fd00:1::{number}/64 dev eth0 nodad")
        made._start(made.service, "-c", GREET6)
        made.listen(made.service, 8443)
        made.listen(made[SECOND], 443)
        made.enter(SECOND, f"ufw allow 443/tcp; iptables -A {PUBLISH}; {ipv6(False)}")
        made.set_up_first()
        yield made


def ipv6(enabled):
    return f"echo {int(not enabled)} > /proc/sys/net/ipv6/conf/all/disable_ipv6"


def wait_faults(site, *kinds):
    """Wait until the second server reports exactly these certain faults, apart from its kept port."""

    socket = Path(f"/proc/{site[SECOND].pid}/root/run/bgplb/{SECOND}.agent.sock")

    def reported():
        (edge,) = query_admin(socket, {"cmd": "status"}, 30)["edges"]
        return {fault["kind"] for fault in edge["faults"] if fault["certain"]}

    print(f"faults {kinds} after {site.wait(lambda: reported() == {'kept-port', *kinds}, str(kinds)):.1f} s")


def test_a_join_takes_no_working_port(site):
    command = f"{site.invitation(SECOND)} --open-firewall"
    assert "port 443/tcp is in use on this host" in site.enter(SECOND, command, ExitCode.REFUSED)
    site.enter(SECOND, "test ! -e /etc/bgplb/ca.pem")
    assert "keeps 443/tcp" in site.enter(SECOND, f"{command} --keep-used-ports")
    wait_faults(site)
    assert "keeps port 443" in site.enter(SERVER, "bgplb status --wait 60")
    assert fetch_from(site.client, ADDRESSES[SECOND], 443)[:1] == [SECOND]


def test_neither_a_command_nor_a_manifest_takes_the_port_of_a_nat_rule(site):
    refusal = site.enter(SERVER, f"bgplb expose 8443/tcp --to {SERVICE}", ExitCode.REFUSED)
    assert f"in use on {SECOND} by the NAT rule" in refusal
    file = "/etc/bgplb/manifests/expose-tcp-8443.yaml"
    site.enter(SERVER, f"test ! -e {file}; bgplb expose 8444/tcp --to {SERVICE} {HIDDEN} --dry-run > draft")
    site.enter(SERVER, f"sed -i s/8444/8443/ draft; install -m 644 draft {file}")
    wait_faults(site, "in-use")
    assert fetch_from(site.client, ADDRESSES[SECOND], 8443)[:1] == [SECOND]

    # As at a boot, the agent starts before the rule returns.
    site.enter(SECOND, f"systemctl stop bgplb-edge-agent; iptables -D {PUBLISH}; systemctl start bgplb-edge-agent")
    site.wait_served(SERVER, SECOND, port=8443)
    site.wait_healthy()
    wait_faults(site)
    site.enter(SECOND, f"iptables -A {PUBLISH}")
    wait_faults(site, "in-use")
    assert fetch_from(site.client, ADDRESSES[SECOND], 8443)[:1] == [SECOND]
    site.enter(SECOND, f"iptables -D {PUBLISH}")
    wait_faults(site)


@pytest.mark.parametrize(
    ("kind", "fault", "repair"),
    [
        ("in-use", "systemd-run -u rival --socket-property=ListenStream=8443 true", "systemctl stop rival.socket"),
        ("dropped", "iptables -I FORWARD -j DROP", "iptables -D FORWARD -j DROP"),
        ("forwarding-off", *(f"echo {value} > /proc/sys/net/ipv4/conf/eth0/forwarding" for value in (0, 1))),
    ],
    ids=["listener", "firewall", "forwarding"],
)
def test_a_fault_and_its_repair_show_without_clients(site, kind, fault, repair):
    site.enter(SECOND, fault)
    wait_faults(site, kind)
    site.enter(SECOND, repair)
    wait_faults(site)


def test_a_server_without_ipv6_leaves_it_to_the_other(site):
    assert f"{SECOND} has no IPv6 address" in site.enter(SERVER, f"bgplb expose 6443/tcp --to {SERVICE6} {HIDDEN}")
    wait_faults(site, "no-family")
    assert "IPv6 is not served: it is disabled" in site.enter(SERVER, "bgplb status --wait 60")
    (pool,) = (each for each in site.status()["pools"] if "6443" in each["name"])
    site.enter(SERVER, f"bgplb pool move {pool['name']} --to {pool['standby']} --reason test")
    site.wait_healthy()
    assert fetch_from(site.internet, PUBLIC6, 6443)[:1] == ["service"]
    site.wait_served(SERVER, SECOND, port=8443)
    site.enter(SECOND, f"bgplb doctor; {ipv6(True)}")
    site.wait(lambda: "has no such address" in json.dumps(site.status()), "the other reason")
    site.wait_healthy()


def test_a_kept_port_can_be_given_up_and_a_dead_line_is_no_fault_of_a_server(site):
    site.enter(SECOND, "sed -i s,443/tcp,8443/tcp, /etc/bgplb/site/site.yaml; bgplb init")
    wait_faults(site, "no-family", "in-use")
    ip(site.router, "route delete default")
    site.wait(lambda: all(each["agent"] == "expired" for each in site.status()["gateways"]), "the outage")
    faults = {edge["name"]: {x["kind"] for x in edge["faults"] if x["certain"]} for edge in site.status()["edges"]}
    assert faults == {SERVER: set(), SECOND: {"kept-port", "no-family", "in-use"}}
