"""Scenarios for the guest kernel: a fault that stops a tenant is repaired or named, and no tenant starves another."""

import re
import socket
import time
from contextlib import suppress

import yaml
from bgplb_lab import observe
from bgplb_lab.egress import demo, tenants
from bgplb_lab.errors import LabError

from tests.e2e.send_egress.tenant_site import GATEWAYS, ONE, PUBLIC, SERVERS, THREE, TWO, exchange, play
from tests.support.waiting import seconds_until

TARGET_S = 15


def drop(match, hook="forward"):
    return f"chain firewall {{ type filter hook {hook} priority 0; {match} drop; }}"


def ban(match, kind, element):
    return f"set banned {{ type {kind}; elements = {{ {element} }}; }}\n{drop(f'{match} @banned')}"


def wait_named(site, *words):
    """Return the seconds until status is not OK, and one reason has all `words`."""
    return seconds_until(lambda: any(all(w in reason for w in words) for reason in site.verdict()["reasons"]), TARGET_S)


def stays_put(site, epoch):
    time.sleep(8)
    assert observe.pool(site.lab)["epoch"] == epoch


def a_broken_owner_loses_the_pool(site):
    for name, match in (("both", 'iifname "fab0"'), ("IPv4", "ip saddr 100.64.0.0/18")):
        site.wait_healthy()
        time.sleep(10)  # flap damping
        owner = site.owner()
        repair = site.nft(owner, drop(match))
        assert not site.online(ONE)
        site.figures[name] = round(seconds_until(lambda: site.online(ONE), TARGET_S), 1)
        assert site.owner() != owner
        wait_named(site, owner, "does not forward tenants' IPv4")
        repair()


def a_gateway_that_forwards_only_pings_is_broken(site):
    rule = drop('iifname "fab0" meta l4proto { tcp, udp }')
    owner, epoch = site.owner(), observe.pool(site.lab)["epoch"]
    repairs = [site.nft(host, rule) for host in (site.standby(), owner)]
    site.figures["named"] = round(wait_named(site, owner, "connections are dropped by the firewall"), 1)
    site.wait_state(ONE, "RouteFailed", TARGET_S)
    for repair in repairs:
        repair()
    site.wait_healthy()
    stays_put(site, epoch)

    site.nft(owner, rule)
    assert not site.online(ONE)
    site.figures["flows again"] = round(seconds_until(lambda: site.online(ONE), TARGET_S), 1)
    assert site.owner() != owner


def a_broken_standby_is_named_and_gets_no_planned_move(site):
    standby, epoch = site.standby(), observe.pool(site.lab)["epoch"]
    site.nft(standby, drop('iifname "fab0" meta nfproto ipv6 ip6 saddr fd64::/16'))
    site.figures["named"] = round(wait_named(site, standby, "does not forward tenants' IPv6"), 1)
    with suppress(LabError):
        demo.move(site.lab, standby)
    stays_put(site, epoch)


def a_broken_node_is_named_and_moves_nothing(site):
    epoch = observe.pool(site.lab)["epoch"]
    site.nft("node-1", drop('iifname "fab0" ip6 daddr fcbb:bb00::/32', "input"))
    assert not site.online(ONE)
    site.figures["named"] = round(wait_named(site, ONE, "RouteFailed", "check node-1's firewall"), 1)
    stays_put(site, epoch)
    assert site.policies()[THREE]["state"] == "ActiveHealthy" and site.online(THREE)


def a_fault_of_the_fabric_or_of_all_gateways_moves_nothing(site):
    epoch = observe.pool(site.lab)["epoch"]
    for hosts in ((tenants.ROUTER_NAME,), GATEWAYS):
        repairs = [site.nft(host, drop('iifname "fab0"')) for host in hosts]
        site.figures[hosts[0]] = round(wait_named(site, "RouteFailed", "get no reply", "the fabric"), 1)
        for repair in repairs:
            repair()
        site.wait_healthy()
        stays_put(site, epoch)


def a_rule_against_one_tenant_or_against_the_way_out_is_named(site):
    epoch = observe.pool(site.lab)["epoch"]
    for host, rule, words in (
        ("node-1", drop('iifname "vrf1"'), (ONE, "node-1", "dropped by the firewall")),
        ("edge-1", drop('iifname "bgplb-*" ct state new'), ("edge-1", "tenants' IPv4 connections")),
        ("node-1", ban("iifname", "ifname", "vrf1"), (ONE, "node-1", "@banned")),
        ("edge-1", ban("ip saddr", "ipv4_addr", PUBLIC[0]), ("edge-1", "@banned")),
    ):
        repair = site.nft(host, rule)
        assert not site.online(ONE) and site.online(TWO) == (host == "node-1")
        site.figures.setdefault(host, []).append(round(wait_named(site, *words), 1))
        repair()
        site.wait_healthy()
    assert observe.pool(site.lab)["epoch"] == epoch


def a_nodes_routing_that_stops_one_tenant_is_named(site):
    for inject, *what in (
        (site.ip, "rule add iif vrf1 pref 1 blackhole"),
        (site.ip, "-6 route add blackhole default table 1001 metric 1"),
        (site.sysctl, "net.ipv4.conf.vrf1.forwarding", 0),
        (site.sysctl, "net.ipv4.conf.tenant1.forwarding", 0),
    ):
        with site.cleanup:
            inject("node-1", *what)
            assert not site.online(ONE) and site.online(TWO)
            site.figures[what[0]] = round(wait_named(site, ONE, "node-1", "must use table 1001"), 1)
            assert site.policies()[TWO]["state"] == "ActiveHealthy"
        site.wait_healthy(TARGET_S)


def a_fault_beyond_the_node_that_stops_one_tenant_is_named(site):
    epoch, owner = observe.pool(site.lab)["epoch"], site.owner()
    ipv4, ipv6 = site.policies()[ONE]["inner"]["node-1"]
    sid = re.search(r"\[ (\S+) \]", site.lab.run_on(owner, "ip", "route", "show", ipv4))[1]
    for name, inject, words in (
        ("ban", lambda: site.nft(owner, ban("ct state new ip saddr", "ipv4_addr", ipv4)), (f"from {ipv4} on", owner)),
        ("blackhole", lambda: site.ip(owner, f"-6 rule add from {ipv6} pref 1 blackhole"), (f"from {ipv6} on", owner)),
        ("router", lambda: site.nft(tenants.ROUTER_NAME, drop(f"ip6 daddr {sid}")), (f"fabric's path to {sid}",)),
    ):
        with site.cleanup:
            inject()
            assert not site.online(ONE) and site.online(TWO)
            site.figures[name] = round(wait_named(site, ONE, "RouteFailed", *words), 1)
            assert site.policies()[TWO]["state"] == "ActiveHealthy"
        site.wait_healthy(TARGET_S)
    assert observe.pool(site.lab)["epoch"] == epoch


def an_egress_sid_without_a_route_is_named(site):
    epoch = observe.pool(site.lab)["epoch"]
    site.nft(tenants.ROUTER_NAME, drop(f"ip6 daddr {tenants.LOCATOR}"))
    wait_named(site, "RouteFailed", "the fabric's route for the egressSID")
    stays_put(site, epoch)


def reverse_path_filters_are_lifted_or_named(site):
    site.sysctl("node-1", "net.ipv4.conf.vrf1.rp_filter", 1)
    seconds_until(lambda: site.online(ONE), 5)
    site.sysctl("node-1", "net.ipv4.conf.all.rp_filter", 2)
    wait_named(site, "node-1", "net.ipv4.conf.all.rp_filter")
    assert not site.online(ONE)
    site.lab.ip_batch("node-1", ["addr add 169.254.0.1/32 dev vrf1"])
    site.cleanup.callback(site.lab.ip_batch, "node-1", ["addr del 169.254.0.1/32 dev vrf1"])
    site.wait_state(ONE, "ActiveHealthy", 10)
    assert site.online(ONE) and site.policies()[TWO]["state"] == "RouteFailed"


def a_gateway_without_egress_never_gets_the_pool(site):
    standby, owner = site.standby(), site.owner()
    path = site.lab.path_in(standby, "/etc/bgplb/node-agent.yaml")
    config = yaml.safe_load(before := path.read_text())

    def restart(text):
        path.write_text(text)
        site.agent(standby, "stop")
        site.agent(standby, "start")

    assert site.online(ONE) and seconds_until(lambda: site.entries(standby, "src=100.64."), 3) is not None
    site.cleanup.callback(restart, before)
    restart(yaml.safe_dump({key: value for key, value in config.items() if key != "egress"}))
    wait_named(site, standby, "has no section egress")
    seconds_until(lambda: not site.entries(standby, "src=100.64."), 10)
    with suppress(LabError):
        demo.move(site.lab, standby)
    time.sleep(2)
    pool = observe.pool(site.lab)
    assert (pool["owner"], pool["plan"]) == (owner, [])


def flood(site, tenant, count):
    with site.inside(tenant):
        for port in range(65536 - count, 65536):
            with socket.socket(type=socket.SOCK_DGRAM) as sock, suppress(OSError):
                sock.bind(("", port))
                sock.sendto(b"x", (tenants.SERVER, tenants.PORT))
            if port % 128 == 0:
                time.sleep(0.005)


def metric(site, host, name):
    script = "import urllib.request as u; print(u.urlopen('http://127.0.0.1:9179/metrics').read().decode())"
    lines = site.lab.run_on(host, "python3", "-I", "-S", "-c", script).splitlines()
    return float(next(line for line in lines if line.startswith(name) and ONE in line).split()[-1])


def a_flood_of_flows_leaves_ports_for_the_others(site):
    flood(site, ONE, 65_000)
    served = sum(bool(exchange(site.connect(tenant, SERVERS[0]))) for tenant in (TWO, THREE) for _ in range(10))
    seconds_until(lambda: site.policies()[ONE]["limit"], 10)
    site.figures = {"served of 20": served, "drops": metric(site, "node-1", "bgplb_tenant_limit_drops_total")}
    assert served == 20 and site.figures["drops"] > 50_000
    found = site.verdict()
    assert found["word"] == "OK" and any(ONE in note and "8,192" in note for note in found["notes"])
    assert site.policies()[TWO]["limit"] is None
    seconds_until(lambda: site.online(ONE), 45, 1.0)


def the_limit_counts_open_connections_through_other_changes(site):
    site.lab.run_on("node-1", "conntrack", "-F")  # the flows of earlier scenarios
    site.write(maxConnectionsPerTenant=20)
    time.sleep(3)

    def connect():
        return sock if exchange(sock := site.connect(ONE, SERVERS[0], kind=socket.SOCK_STREAM), b"x") else sock.close()

    opened = list(filter(None, (connect() for _ in range(22))))
    assert len(opened) == 20
    site.write((ONE, THREE), maxConnectionsPerTenant=20)
    site.wait_state(TWO, None)
    site.agent("node-1", "stop")
    site.agent("node-1", "start")
    site.move()
    site.wait_state(ONE, "ActiveHealthy")
    assert not connect() and all(exchange(sock, b"x") for sock in opened)
    opened.pop().close()
    time.sleep(0.5)
    assert connect()


def a_tenant_that_loses_its_esp_is_named(site):
    for tenant in (ONE, TWO):
        with site.inside(tenant), socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_ESP) as sock:
            sock.sendto(bytes(16), (tenants.SERVER, 0))
        time.sleep(0.5)
    lost = f"{TWO}/internet: its ESP packets to {tenants.SERVER} are lost"
    seconds_until(lambda: any(lost in note for note in site.verdict()["notes"]), 20, explain=site.describe)
    found = site.verdict()
    assert found["word"] == "OK" and sum("ESP" in note for note in found["notes"]) == 1


SCENARIOS = (
    a_broken_node_is_named_and_moves_nothing,
    a_gateway_that_forwards_only_pings_is_broken,
    a_broken_owner_loses_the_pool,
    a_broken_standby_is_named_and_gets_no_planned_move,
    a_fault_of_the_fabric_or_of_all_gateways_moves_nothing,
    a_rule_against_one_tenant_or_against_the_way_out_is_named,
    a_nodes_routing_that_stops_one_tenant_is_named,
    a_fault_beyond_the_node_that_stops_one_tenant_is_named,
    an_egress_sid_without_a_route_is_named,
    reverse_path_filters_are_lifted_or_named,
    the_limit_counts_open_connections_through_other_changes,
    a_flood_of_flows_leaves_ports_for_the_others,
    a_gateway_without_egress_never_gets_the_pool,
    a_tenant_that_loses_its_esp_is_named,
)

if __name__ == "__main__":
    play(SCENARIOS)
