"""`bgplb expose` with real packets, on an edge that also has the command line and the manifest folder."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import pytest
from bgplb_lab import addresses, control, observe
from bgplb_lab.addresses import CLIENT, WORKER
from bgplb_lab.demo import EDGE

from tests.e2e.expose_services.exposing_lab import GATEWAYS, ask, lab
from tests.support.host_step import HIDDEN
from tests.support.lab.status import read_status, wait_verdict
from tests.support.waiting import until_equal

__all__ = ["lab"]

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.timeout(300)]

SHARED, SHARED_IPV6 = addresses.SITES[0].address, addresses.SITES[0].address_ipv6
ON_LINK, ON_LINK_IPV6, ROUTED, BEFORE_NAT = "203.0.113.130", "2001:db8:113::30", "192.0.2.77", "198.18.9.9"

REFUSED = "ConnectionRefusedError"


def expose(lab, words, code=0, on=EDGE):
    folder = lab.disk_folder / "manifests"
    argv = control.nsenter(
        lab.pid(on), [lab.programs.bgplb, "expose", *words.split(), f"--manifests={folder}"], all_namespaces=True
    )
    done = subprocess.run(argv, capture_output=True, text=True, timeout=120, check=False)
    print(f"$ bgplb expose {words}\n{done.stdout}{done.stderr}")
    assert done.returncode == code
    return done.stdout + done.stderr


def owner(lab, pool):
    return next(each["owner"] for each in read_status(lab)["pools"] if each["name"] == pool)


def service(lab, host, verb, name):
    lab.command(host, {"cmd": verb, "name": name})


def traces(lab):
    """Everything that an exposure adds to a kernel."""
    script = (
        "nft list table inet bgplb | grep -E 'mappings|forwards'; ip neigh show proxy;"
        "sysctl net.ipv6.conf.all.proxy_ndp;"
        "(ip route show table all; ip rule; ip -6 rule) |"
        "grep -E '10\\.79\\.|fd79:|metric 4096|bgplb-p0.* proto 77'; true"
    )
    return {line for host in (EDGE, *GATEWAYS) for line in lab.run_on(host, "sh", "-c", script).splitlines()}


@pytest.fixture(autouse=True)
def leaves_no_trace(lab):
    yield
    for file in (lab.disk_folder / "manifests").glob("expose-*"):
        file.unlink()
    until_equal(lambda: traces(lab), {"net.ipv6.conf.all.proxy_ndp = 0"})
    wait_verdict(lab, "OK", "0 of 0")


def test_expose_serves_shared_on_link_and_routed_addresses(lab):
    others = (
        f"5000-5002/udp --to {WORKER}:6000 {HIDDEN}",
        "80/tcp --to gateway:8081",
        f"53/udp --to gateway:8081 --udp-request {b'who'.hex()}",
        f"22/tcp --to {WORKER}:443 {HIDDEN} --address {ON_LINK}",
        f"22/tcp --to [fd10::13]:443 {HIDDEN} --address {ON_LINK_IPV6}",
        f"443/tcp --to {WORKER}:6000 {HIDDEN} --address {ROUTED}",
    )
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(lambda words: expose(lab, f"{words} --wait 0"), others))
    printed = expose(lab, f"443/tcp+udp --to {WORKER}:443 {HIDDEN}")
    for protocol, verb in (("tcp", "served"), ("udp", "forwarded")):
        assert f"{SHARED}:443/{protocol} -> {WORKER}:443 is {verb} by gw-" in printed
    assert "port 22/tcp is in use" in expose(lab, f"20-30/tcp --to {WORKER}", code=6)
    wait_verdict(lab, "OK", "8 of 8")

    assert ask(lab, SHARED, 22) == f"{EDGE} 22 {CLIENT}"
    assert ask(lab, SHARED, 444) == ask(lab, "127.0.0.1", 443, on=EDGE) == REFUSED
    assert ask(lab, SHARED, 80) == f"{owner(lab, 'expose-tcp-80')} 8081 {CLIENT}"
    assert ask(lab, SHARED, 53, "udp") == f"{owner(lab, 'expose-udp-53')} 8081 {CLIENT}"
    assert [ask(lab, SHARED, 5000 + n, "udp")[:13] for n in range(3)] == [f"worker-1 {6000 + n}" for n in range(3)]
    assert ask(lab, ROUTED, 443).startswith("worker-1 6000")
    rule = f"ip daddr {BEFORE_NAT} dnat to {SHARED}"
    lab.run_on("transit", "nft", f"table ip one {{ chain c {{ type nat hook prerouting priority 0; {rule}; }}; }}")
    for where in ((SHARED, 443), (BEFORE_NAT, 443), (ON_LINK, 22), (ON_LINK_IPV6, 22), (SHARED, 443, "tcp", EDGE)):
        assert ask(lab, *where).startswith("worker-1 443"), where

    service(lab, "worker-1", "stop", "last")
    wait_verdict(lab, "OUTAGE", "7 of 8", f"{WORKER}:6002/udp: port unreachable")
    listed = json.loads(expose(lab, "list -o json"))["exposures"]
    assert {row["ports"]: row["state"] for row in listed if row["state"] != "served"} == {"5000-5002/udp": "down"}
    assert ask(lab, SHARED, 5000, "udp").startswith("worker-1 6000")
    service(lab, "worker-1", "start", "last")

    assert "5000-5002/udp" in expose(lab, "remove 5001", code=4)
    expose(lab, "remove 53,5000-5002/udp")
    until_equal(lambda: [ask(lab, SHARED, port, "udp") for port in (53, 5000)], [REFUSED] * 2)
    assert ask(lab, SHARED, 443).startswith("worker-1 443")


def test_checks_neither_lock_clients_out_nor_overrule_them(lab):
    """The host has the rules of `ufw limit` on one port, and drops ping. Another port admits no check."""
    new = "iptables -A INPUT -p tcp --dport 443 -m conntrack --ctstate NEW -m recent"
    limit = f"{new} --set; {new} --update --seconds 30 --hitcount 6 -j REJECT"
    silence = "iptables -A INPUT -p icmp -j DROP; iptables -A INPUT -p tcp --dport 6000 -j DROP"
    policy = "chain c { type filter hook forward priority 0; ip saddr 169.254.77.2 tcp dport 6001 drop; }"
    try:
        lab.run_on("worker-1", "sh", "-ec", f"{limit}; {silence}")
        for host in GATEWAYS:
            lab.run_on(host, "nft", f"table ip picky {{ {policy}; }}")
        expose(lab, f"6000/udp,6001/tcp --to {WORKER} {HIDDEN} --label game --wait 0")
        assert "as a rate limit does" in expose(lab, f"443/tcp --to {WORKER} {HIDDEN} --wait 90")
        assert [ask(lab, SHARED, 443)[:12] for _ in range(3)] == ["worker-1 443"] * 3
        wait_verdict(lab, "OUTAGE", "2 of 3", "6001/tcp: no reply", "6000/udp is not proven")

        before = owner(lab, "expose-tcp-6001")
        assert ask(lab, SHARED, 6001)[:8] == ask(lab, SHARED, 6000, "udp")[:8] == "worker-1"
        wait_verdict(lab, "DEGRADED", "3 of 3", "game", "is answering clients", "table ip picky")
        until_equal(lambda: "not proven" in expose(lab, "list"), False)

        service(lab, "worker-1", "stop", "game")
        assert ask(lab, SHARED, 6001) == REFUSED
        wait_verdict(lab, "OUTAGE", "1 of 3")
        service(lab, "worker-1", "start", "game")
        assert owner(lab, "expose-tcp-6001") == before
    finally:
        lab.run_on("worker-1", "iptables", "-F", "INPUT")
        for host in GATEWAYS:
            lab.run_on(host, "nft", "add table ip picky; delete table ip picky")


@pytest.mark.chaos
def test_running_udp_flow_follows_every_expose_change(lab):
    expose(lab, "80/tcp --to gateway:8081 --ipv6")
    assert ask(lab, SHARED_IPV6, 80).endswith("8081 2001:db8:51::10")
    assert ask(lab, SHARED, 5000, "udp") == REFUSED
    assert "--udp-request would prove it" in expose(lab, f"5000/udp --to {WORKER}:6000 {HIDDEN}")
    assert ask(lab, SHARED, 5000, "udp").startswith("worker-1 6000")
    expose(lab, f"5000/udp --to {WORKER}:6001 {HIDDEN}")
    assert ask(lab, SHARED, 5000, "udp").startswith("worker-1 6001")
    assert "10.10.0.99:5000/udp" in expose(lab, f"5000/udp --to 10.10.0.99 {HIDDEN}", code=1)


@pytest.mark.chaos
def test_expose_reports_blocking_firewall_rules_and_its_printed_fixes_work(lab):
    blocks = {EDGE: ("forward", 6001), **dict.fromkeys(GATEWAYS, ("input", 8081))}
    for host, (hook, port) in blocks.items():
        chain = f"chain c {{ type filter hook {hook} priority 0; udp dport {port} drop; }}"
        lab.run_on(host, "nft", f"table inet wall {{ {chain}; }}")
    for words, port in (("53/udp --to gateway:8081", 53), (f"6000-6002/udp --to {WORKER} {HIDDEN}", 6001)):
        lines = expose(lab, words, code=1).splitlines()
        wait_verdict(lab, "OUTAGE", "table inet wall")
        for heading, fix in pairwise(lines):
            if heading.startswith("On "):
                lab.run_on(heading.split()[1].rstrip(","), "sh", "-c", fix)
        expose(lab, words)
        assert "Error" not in ask(lab, SHARED, port, "udp")

    lab.run_on(EDGE, "nft", "table inet deny { chain c { type filter hook forward priority 0; policy drop; }; }")
    printed = expose(lab, f"443/tcp --to {WORKER} {HIDDEN} --open-firewall")
    assert "firewall rules added" in printed and "A reboot clears" in printed, "a lab host has no systemd"
    assert ask(lab, SHARED, 443).startswith("worker-1 443")


@pytest.mark.chaos
def test_edge_does_not_forward_ports_it_listens_on_and_serves_an_on_link_pool_address(lab):
    assert "the edge itself listens on port 22" in expose(lab, f"22/tcp --to {WORKER}:443", code=6, on="orch-1")
    assert "nothing is exposed" in expose(lab, "list")
    text = expose(lab, f"21-22/tcp --to {WORKER}:6000 {HIDDEN} --pool-address {ON_LINK} --dry-run", on="orch-1")
    (lab.disk_folder / "manifests/expose-edited.yaml").write_text(text + "  proxyNeighbors: true\n")
    wait_verdict(lab, "OUTAGE", "21-22/tcp is not forwarded")
    until_equal(lambda: ask(lab, SHARED, 21)[:13], "worker-1 6000")
    assert ask(lab, SHARED, 22).startswith(EDGE)
    assert ask(lab, ON_LINK, 22).startswith("worker-1 6001")


@pytest.mark.chaos
def test_status_warns_of_a_nat_rule_that_is_added_for_an_exposed_port(lab):
    expose(lab, f"443/tcp --to {WORKER} {HIDDEN}")
    rule = "type nat hook prerouting priority dstnat; tcp dport 443 dnat to 172.17.0.2"
    lab.run_on(EDGE, "nft", f"table ip containers {{ chain published {{ {rule}; }}; }}")
    try:
        wait_verdict(lab, "OK", "443/tcp takes the clients of the NAT rule", "chain published")
        assert ask(lab, SHARED, 443).startswith("worker-1 443")
    finally:
        lab.run_on(EDGE, "nft", "delete table ip containers")
    until_equal(lambda: "NAT rule" in str(observe.query_orchestrator(lab, {"cmd": "status"})), False)


@pytest.mark.chaos
def test_backend_sees_the_session_address_as_source_instead_of_the_gateways_address(lab):
    text = expose(lab, f"443/tcp --to {WORKER} {HIDDEN} --dry-run")
    (lab.disk_folder / "manifests/expose-edited.yaml").write_text(text + "  sessionAddresses: [10.10.0.200]\n")
    wait_verdict(lab, "OK", "1 of 1")
    assert ask(lab, SHARED, 443) == "worker-1 443 10.10.0.200"


@pytest.mark.chaos
def test_exposed_port_survives_failover_and_an_edge_reboot_without_a_leader(lab):
    expose(lab, f"80/tcp --to gateway:8081 --address {ON_LINK}")
    wait_verdict(lab, "OK")
    first = ask(lab, ON_LINK, 80).split()[0]
    (second,) = set(GATEWAYS) - {first}
    service(lab, first, "stop", "local")
    until_equal(lambda: ask(lab, ON_LINK, 80), f"{second} 8081 {CLIENT}")
    service(lab, first, "start", "local")
    wait_verdict(lab, "OK")

    service(lab, "orch-1", "stop", "orchestrator")
    control.kill_host(EDGE, lab.pid(EDGE))
    lab.power_on(EDGE)
    lab.run_on("transit", "ip", "neigh", "flush", "all")  # the lab's hosts get new MAC addresses
    until_equal(lambda: ask(lab, ON_LINK, 80)[5:], f"8081 {CLIENT}")
    expose(lab, f"remove 80/tcp --address {ON_LINK} --wait 0")
    service(lab, "orch-1", "start", "orchestrator")
    expose(lab, f"remove 80/tcp --address {ON_LINK}")


def test_spread_is_added_changed_and_removed(lab):
    for spread, text in (
        (2, "by gw-a, gw-b, in 2 shards"),
        (3, "2 of 3 shards share"),
        (1, "standby"),
        (2, "2 shards"),
    ):
        assert text in expose(lab, f"8099/tcp --to gateway:8081 --spread {spread}")
        assert ask(lab, SHARED, 8099).endswith(f"8081 {CLIENT}")
    assert "gw-a,gw-b" in expose(lab, "list")
    expose(lab, "remove 8099/tcp")
    assert ask(lab, SHARED, 8099) == REFUSED
