"""The path checks on the real kernel. Each verdict is compared with what a client gets, and printed fixes are run."""

import asyncio
import shutil
import socket
import struct
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dataplane.diff import add_rules
from dataplane.host import programs
from dataplane.kernel import LinuxKernel
from fsm.records import TunnelConfig
from fsm.records.forwarding import Forward, PortMapping
from orchestrator.edge.loop_guard import LoopGuard
from orchestrator.monitor.path.layout import Layout
from orchestrator.monitor.path.traffic import QUIET_ROUNDS
from tests.contract.kernel.forward_path import POOLS, SERVICES, SYSCTLS, forward_path
from tests.contract.kernel.forward_path import site as site
from tests.support.kernel.namespaces import inside, socket_in
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.root]
both_hosts = pytest.mark.parametrize("host", ["edge", "gateway"])
STATEFUL = "policy drop; ct state invalid drop; ct state established,related accept"
PROBES = 'iifname "bgplb-p0" accept; oifname "bgplb-p0" accept'
PING = "meta l4proto { icmp, ipv6-icmp } accept"
VPN = """ip link add vpn0 type veth peer name vpn1; ip link set vpn0 up; ip link set vpn1 up
    ip route add default dev vpn0 table 52; ip route add ::/0 dev vpn0 table 52
    ip route add throw 10.0.0.0/8 table 52; ip route add throw fc00::/7 table 52
"""
BLOCKING = (
    "policy drop",
    "reject",
    STATEFUL,
    f"{STATEFUL}; {PING}; {PROBES}",
    'ct state new counter log prefix "no accept " drop comment "accept"',
    "policy drop; ct state vmap { established : accept, invalid : drop }",
    "policy drop; ct state new accept",
    'policy drop; iifname "docker0" accept; iif lo accept; limit rate 1/second log',
    'iifname "bgplb-*" drop',
    "meta l4proto { tcp, udp } reject with icmpx admin-prohibited",
)
PASSING = (
    f"{STATEFUL}; tcp dport 443 accept",
    f"{STATEFUL}; meta l4proto . th dport {{ tcp . 443, udp . 53 }} accept",
    f"{STATEFUL}; tcp dport vmap {{ 22 : drop, 443 : accept }}",
    f"{STATEFUL}; ip saddr 198.51.100.2 accept; ip6 saddr 2001:db8:100::/48 accept",
    f"{STATEFUL}; jump {{ tcp dport 22 drop; accept; }}",
    "policy drop; meta mark != 7 accept",
    "ct state new tcp dport != 443 drop",
    "ct state new tcp dport > 443 drop",
    "ct state ! new,established drop",
    "tcp flags syn,fin / syn,fin drop; meta l4proto udp drop",
    "ip daddr & 0.0.0.255 == 0.0.0.255 drop; limit rate over 100000/second burst 9999 packets drop",
)


async def repair(site, host, faults):
    for fault in faults:
        site.run(host, fault.fix)
    assert await site.faults(host, rounds=1) == ()
    await site.served()


def summary(faults):
    return [(fault.kind, fault.prefixes, fault.certain) for fault in faults]


def faults_for_all_addresses(kind, certain):
    return [(kind, ("0.0.0.0/0",), certain), (kind, ("::/0",), certain)]


@both_hosts
async def test_blocking_forward_chain_is_reported_without_traffic_and_the_suggested_fix_works(site, host):
    for rules in BLOCKING:
        site.filter(host, rules)
        assert await site.faults(host, rounds=1) == (), "a reload in progress is no fault"
        faults = await site.faults(host, rounds=1)
        assert summary(faults) == faults_for_all_addresses("dropped", True), rules
        assert "of chain forward in table inet fw" in faults[0].detail
        assert site.connect() == 0, rules
        await repair(site, host, faults)
        site.run(host, "nft delete table inet fw")


async def test_a_rule_that_blocks_a_new_port_is_reported_in_the_first_round(site):
    site.filter("edge", "udp dport 53 drop")
    assert await site.faults("edge") == ()
    mapping = PortMapping("", "udp", 53, 53, SERVICES[0])
    site.layouts["edge"] = replace(site.layouts["edge"], mappings=(mapping,))
    (fault,) = await site.faults("edge", rounds=1)
    assert fault.certain and "port 53/udp" in fault.detail


@both_hosts
async def test_scans_and_traceroutes_against_a_correct_firewall_raise_no_fault(site, host):
    def noise():
        site.connect([*SERVICES, "192.0.2.20", "2001:db8:2::20"], range(20, 30))
        site.connect(ttl=1 if host == "edge" else 2)

    for rules in PASSING:
        site.filter(host, rules)
        site.run(host, "nft 'insert rule inet fw forward oifname bgplb-p0 accept'")
        assert await site.faults(host, noise) == (), rules
        await site.served()
        site.run(host, "nft delete table inet fw")


@both_hosts
async def test_banned_client_or_invalid_packets_on_an_idle_pool_raise_no_fault(site, host):
    raw = socket_in(site.hosts["client"], socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP)
    syn_without_checksum = struct.pack(">HHIIBBHHH", 40000, 443, 1, 0, 0x50, 0x02, 1000, 0, 0)
    site.filter(host, "ct state invalid drop")
    with raw:
        assert await site.faults(host, lambda: raw.sendto(syn_without_checksum, (SERVICES[0], 0)), 6) == ()
    site.filter(host, "ip saddr 198.51.100.2 drop")
    assert site.connect(SERVICES[:1]) == 0
    assert await site.faults(host, site.connect, 6) == ()


async def test_a_closed_forward_chain_is_no_fault_for_services_on_the_gateway(site):
    site.run("gateway", "nft delete table inet service; ip route add local 192.0.2.10 dev lo")
    site.listen("gateway", 443)
    site.run("gateway", "ip route add default via 10.10.0.2")
    site.filter("gateway", f"policy drop; {PROBES}")
    await site.inspectors["gateway"].inspect(Layout("bgplb-", {}, {}))  # as on a new gateway
    assert site.connect(SERVICES[:1]) == 1
    assert await site.faults("gateway", site.connect) == ()


async def test_path_counters_ignore_service_checks_and_blocked_egress(site):
    site.filter("gateway", 'iifname "bgplb-p0" ct state new drop')
    assert await site.faults("gateway", lambda: site.connect(host="probe")) == ()
    site.run("gateway", "ip route add default via 10.77.0.1")
    site.filter("edge", 'iifname "bgplb-*" ct state new drop')
    assert await site.faults("edge", lambda: site.connect(["198.51.100.2"], host="pod")) == ()


@both_hosts
@pytest.mark.parametrize("match", ["tcp dport 443", "tcp sport 443"])
async def test_packet_counters_detect_a_firewall_rule_dropping_a_service_and_the_fault_clears_when_idle(
    site, host, match
):
    site.filter(host, f"{PROBES}; {match} drop")
    assert await site.faults(host) == ()
    faults = await site.faults(host, site.connect)
    assert summary(faults) == faults_for_all_addresses("lost", False)
    assert f"({match} drop) of chain forward" in faults[0].detail
    site.run(host, "nft delete table inet fw")
    assert await site.faults(host, rounds=QUIET_ROUNDS + 1) == ()


async def test_counters_find_iptables_legacy_also_after_a_flush(site):
    if not shutil.which("iptables-legacy") or inside(site.hosts["edge"], "iptables-legacy", "-S").returncode:
        pytest.skip("needs iptables-legacy")
    site.run("edge", "nft flush ruleset")
    assert await site.faults("edge", site.connect) == ()
    site.run("edge", "iptables-legacy -P FORWARD DROP")
    (fault,) = await site.faults("edge", site.connect)
    assert "iptables-legacy" in fault.detail
    site.run("edge", fault.fix)
    assert await site.faults("edge", site.connect, 1) == ()


async def test_drop_rule_with_an_iptables_match_that_nft_cannot_list_is_not_seen_as_unconditional(site, monkeypatch):
    """kube-proxy writes such a rule from its container, also on nodes without iptables' extensions."""
    site.run("gateway", "iptables-nft -A FORWARD -m conntrack --ctstate INVALID -j DROP")
    monkeypatch.setitem(programs._ENVIRONMENT, "XTABLES_LIBDIR", "/nonexistent")
    assert await site.faults("gateway", site.connect) == ()
    site.run("gateway", "iptables-nft -A FORWARD -j DROP")
    assert summary(await site.faults("gateway", site.connect)) == [("dropped", ("0.0.0.0/0",), True)]


async def test_firewall_check_reports_only_the_one_blocked_prefix_among_a_thousand(site):
    many = {f"2001:db8:2::{n:x}:0/112": "bgplb-g0" for n in range(1000)}
    site.layouts["edge"] = replace(site.layouts["edge"], prefixes=many)
    site.filter("edge", "ip6 daddr 2001:db8:2::7:0/112 drop", "prerouting")
    faults = await site.faults("edge")
    assert summary(faults) == [("dropped", ("2001:db8:2::7:0/112",), True)]
    await repair(site, "edge", faults)


async def test_a_blocked_standby_tunnel_is_a_warning(site):
    site.layouts["edge"] = replace(site.layouts["edge"], tunnels={"bgplb-g0": 0, "bgplb-g1": 0})
    site.filter("edge", f'{STATEFUL}; oifname "bgplb-g0" accept')
    faults = await site.faults("edge", site.connect)
    assert summary(faults) == faults_for_all_addresses("dropped", False)
    assert "through bgplb-g1" in faults[0].detail


async def test_firewall_accepting_only_private_sources_is_a_warning_until_a_client_gets_through(site):
    site.filter("edge", f"{STATEFUL}; meta nfproto ipv6 accept; ip saddr 10.8.0.0/24 accept")
    assert summary(await site.faults("edge")) == faults_for_all_addresses("dropped", False)[:1]
    site.run("client", "ip addr add 10.8.0.2/32 dev lo; ip route change default via 203.0.113.2 src 10.8.0.2")
    assert await site.faults("edge", site.connect) == ()


async def test_pool_without_an_owner_raises_no_forwarding_fault_on_the_edge(site):
    site.run("edge", f"ip route del {POOLS[0]}; ip route del {POOLS[1]}")
    assert await site.faults("edge", site.connect, 1) == ()
    site.layouts["edge"] = replace(site.layouts["edge"], prefixes=dict.fromkeys(POOLS, ""))
    assert await site.faults("edge", site.connect) == ()


@both_hosts
async def test_vpn_ip_rule_diverting_pool_traffic_is_reported_and_the_suggested_fixes_bypass_it(site, host):
    site.run(host, VPN + "for v in 4 6; do ip -$v rule add priority 5270 lookup 52; done")
    assert site.connect() == 0
    faults = await site.faults(host)
    assert summary(faults) == faults_for_all_addresses("misrouted", True)
    assert all("leave by vpn0 (table 52, ip rule 5270)" in fault.detail for fault in faults)
    if host == "edge":  # requests first, then replies
        site.run(host, "\n".join(fault.fix for fault in faults))
        faults = await site.faults(host, site.connect)
        assert summary(faults) == faults_for_all_addresses("misrouted", False)
    await repair(site, host, faults)


async def test_replies_that_a_foreign_mark_diverts_are_found_by_counters(site):
    site.run("gateway", VPN + "for v in 4 6; do ip -$v rule add priority 100 fwmark 7 lookup 52; done")
    site.filter("gateway", 'iifname "lan0" meta mark set 7', "prerouting")
    faults = await site.faults("gateway", site.connect)
    assert summary(faults) == faults_for_all_addresses("misrouted", False)
    assert "leave by vpn0" in faults[0].detail


async def test_strict_rp_filter_with_src_valid_mark_is_reported_with_a_fix(site):
    for setting in ("all.rp_filter=1", "all.src_valid_mark=1", "lan0.rp_filter=2"):
        site.run("gateway", f"sysctl net.ipv4.conf.{setting}")
    (fault,) = await site.faults("gateway")
    assert "rp_filter" in fault.detail
    site.run("gateway", fault.fix)
    assert await site.faults("gateway") == ()


async def test_firewallds_reverse_path_rule_blocks_a_gateway_but_not_an_edge(site):
    rules = f"{PING}; meta nfproto ipv6 fib saddr . mark . iif oif missing drop"
    for host in site.layouts:
        site.filter(host, rules, "prerouting")
    faults = await site.faults("gateway")
    assert (summary(faults), site.connect()) == ([("dropped", ("::/0",), True)], 1)
    await repair(site, "gateway", faults)
    assert await site.faults("edge") == ()


async def test_gateway_with_ipv6_disabled_reports_no_routing_fault(site):
    site.run("gateway", "sysctl net.ipv6.conf.all.disable_ipv6=1")
    assert await site.faults("gateway") == ()


async def test_lost_default_route_is_a_path_fault(site):
    site.run("edge", "ip route del default; ip route del ::/0")
    assert summary(await site.faults("edge", site.connect)) == faults_for_all_addresses("uplink", True)
    site.run("edge", "ip route add default via 203.0.113.1; ip route add ::/0 via 2001:db8:113::1")
    await repair(site, "edge", ())


async def test_rule_that_discards_a_pools_requests_is_not_blamed_on_the_uplink(site):
    site.run("edge", f"sysctl net.ipv4.conf.all.rp_filter=2; ip rule add priority 5 to {POOLS[0]} blackhole")
    (fault,) = await site.faults("edge")
    assert (fault.kind, fault.certain, site.connect(SERVICES[:1])) == ("misrouted", True, 0)
    assert "are discarded" in fault.detail
    site.run("edge", "ip rule del priority 5")
    await repair(site, "edge", ())


async def test_lost_uplink_carrier_is_a_path_fault(site):
    site.run("client", "ip link set eth0 down")
    assert summary(await site.faults("edge")) == faults_for_all_addresses("uplink", True)


async def test_dead_router_fault_is_raised_and_cleared_without_traffic(site):
    site.run("client", "ip addr del 203.0.113.1/24 dev eth0")
    site.run("edge", "ip -4 neigh flush dev eth0")
    (fault,) = await site.faults("edge")
    assert "203.0.113.1 does not answer ARP" in fault.detail
    site.run("client", "ip addr add 203.0.113.1/24 dev eth0")
    async with asyncio.timeout(30):
        while await site.faults("edge", rounds=1):
            await asyncio.sleep(0.1)


async def test_pool_containing_the_edges_own_address_is_a_path_fault(site):
    prefixes = dict.fromkeys([*POOLS, "203.0.113.2/32"], "bgplb-g0")
    site.layouts["edge"] = replace(site.layouts["edge"], prefixes=prefixes)
    site.run("edge", "ip addr add 2001:db8:2::1/128 dev lo nodad")
    found = summary(await site.faults("edge"))
    assert found == [("own-address", ("203.0.113.2/32",), True), ("own-address", ("::/0",), False)]


@pytest.mark.parametrize(("prefix", "via"), [("203.0.113.9/32", "10.77.0.2"), ("2001:db8:113::9/128", "fd77::2")])
async def test_on_link_pool_address_without_a_proxy_neighbour_entry_is_reported_with_a_working_fix(site, prefix, via):
    address, ip = prefix.partition("/")[0], "ip6" if ":" in prefix else "ip"
    site.layouts["edge"] = replace(site.layouts["edge"], prefixes={prefix: "bgplb-g0"})
    site.run("edge", f"ip route add {prefix} via {via}")
    pod = "fd10::2" if ":" in prefix else "10.10.0.2"
    site.run("gateway", f"nft add rule inet service c {ip} daddr {address} dnat {ip} to {pod}")
    (fault,) = await site.faults("edge")
    assert (fault.kind, site.connect([address])) == ("on-link", 0)
    await repair(site, "edge", [fault])
    await eventually(lambda: site.connect([address]), "the on-link address is served", 30)


@pytest.mark.parametrize("host", ["edge", "gateway"])
async def test_firewall_limiting_one_exposed_port_to_private_sources_is_reported(make_namespace, host):
    async with forward_path(make_namespace) as site:
        mapping, forward = (
            PortMapping("", "udp", 53, 53, SERVICES[0]),
            Forward(SERVICES[0], "udp", 53, 53, "10.1.1.1", 53),
        )
        site.layouts[host] = replace(site.layouts[host], mappings=(mapping,), forwards=(forward,))
        chain = "type filter hook forward priority 0; ip saddr 192.168.1.0/24 accept; udp dport 53 drop;"
        site.run(host, f"nft 'table inet wall {{ chain c {{ {chain} }}; }}'")
        (fault,) = await site.faults(host, site.connect)
        assert "53/udp" in fault.detail and fault.certain == (host == "edge")
        site.layouts[host] = replace(site.layouts[host], mappings=(replace(mapping, sources=("192.168.1.0/24",)),))
        assert not any(each.certain for each in await site.faults(host, site.connect))


async def test_vpn_rule_that_takes_the_lan_is_a_fault_only_while_the_lan_is_silent(site):
    site.run("gateway", "ip link add vpn0 up type veth peer name vpn1; ip link set vpn1 up")
    site.run("gateway", "ip route add 10.10.0.0/24 dev vpn0 table 52; ip rule add priority 5270 lookup 52")
    assert await site.faults("gateway") == ()
    site.layouts["gateway"] = replace(site.layouts["gateway"], silent_lan=("10.10.0.2",))
    (fault,) = await site.faults("gateway")
    assert "leave by vpn0 (table 52, ip rule 5270) instead of lan0" in fault.detail
    site.run("gateway", fault.fix)
    await site.served()
    assert await site.faults("gateway") == ()


@pytest.mark.parametrize("scope", ["ipv4.conf.all", "ipv4.conf.eth0", "ipv4.conf.bgplb-g0", "ipv6.conf.all"])
async def test_forwarding_that_is_off_on_an_edge_is_certain_without_clients(site, scope):
    site.run("edge", f"sysctl net.{scope}.forwarding=0")
    (fault,) = await site.faults("edge", rounds=2)
    assert (fault.kind, fault.certain, site.connect()) == ("forwarding-off", True, 1)
    site.run("edge", fault.fix)
    assert await site.faults("edge", rounds=1) == ()
    await site.served()


@pytest.mark.parametrize("route", ["blackhole {}", "prohibit {}", "{} dev eth0", "local {} dev eth0"])
@pytest.mark.parametrize("address", SERVICES)
async def test_a_route_for_one_address_is_a_fault_if_that_is_in_use(site, route, address):
    site.run("edge", f"ip route add {route.format(address)}")
    assert await site.faults("edge") == ()
    layout = site.layouts["edge"]
    for in_use, is_all in ((SERVICES, True), (("192.0.2.0/27", "2001:db8:2::/120"), False)):
        site.layouts["edge"] = replace(layout, in_use=in_use)
        (fault,) = await site.faults("edge")
        assert address in fault.detail and address in fault.fix
        assert (fault.certain, "local route" in fault.detail) == (is_all, route.startswith("local"))


@pytest.mark.parametrize("prefix", POOLS)
async def test_a_local_route_for_a_whole_pool_is_not_blamed_on_the_uplink(site, prefix):
    site.run("edge", f"ip route add local {prefix} dev eth0")
    (fault,) = await site.faults("edge")
    assert (fault.kind, "local route" in fault.detail) == ("own-address", True)


async def test_the_rest_of_a_routed_prefix_does_not_loop(site):
    def arrivals(address):
        site.filter("edge", "udp dport 9 counter", "prerouting")
        site.run("client", f"bash -c 'echo > /dev/udp/{address}/9'")
        site.connect()  # the loop has ended by then
        listing = site.run("edge", "nft list table inet fw; nft delete table inet fw")
        return int(listing.partition("packets ")[2].split()[0])

    async def guard():
        await controller.prepare()
        rules = controller.desired_state().kernel.rules
        await kernel.netlink.apply(add_rules(rules))
        return rules

    config = TunnelConfig(accept=POOLS, aggregates=("192.0.2.0/24", "2001:db8:2::/48"))
    kernel = LinuxKernel.of(site.hosts["edge"])
    pools = SimpleNamespace(state=SimpleNamespace(base=config), runtime=SimpleNamespace(kernel=kernel))
    controller = LoopGuard(pools, site.hosts["edge"])
    rest = "192.0.2.100", "2001:db8:2:1::50"
    site.run("client", f"{SYSCTLS.format(1)} net.ipv4.conf.all.accept_local=1")
    assert min(map(arrivals, rest)) > 10
    assert await guard()
    assert [*map(arrivals, rest), site.connect()] == [1, 1, 2]
    site.run("edge", "ip route add 192.0.2.96/28 dev bgplb-g0")
    assert "bgplb-g0" in site.run("edge", "ip route get 192.0.2.100 from 198.51.100.2 iif eth0")
    await controller.close()
    assert "proto 77" not in site.run("edge", "ip rule; ip -6 rule")
    controller = LoopGuard(pools, site.hosts["edge"])
    site.run("edge", "; ".join(f"ip route add blackhole {prefix}" for prefix in config.aggregates))
    assert not await guard()
    await controller.close()
    await kernel.close()
