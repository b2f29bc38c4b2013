"""An active-active pool with real packets: routed and mapped addresses, in both IP versions."""

import socket
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import product

import pytest
from bgplb_lab import addresses, control, observe
from bgplb_lab.demo import EDGE
from bgplb_lab.faults import catalog as faults
from bgplb_lab.probes import Prober, RouteWatch

from tests.e2e.route_prefixes.crowd import (
    CLIENTS,
    DOWNLOAD_BYTES,
    MAPPED,
    NEXT_HOPS,
    PORT,
    ROUTED,
    Crowd,
    end_remaining_connections,
    set_spread,
    spread_lab,
    wait_for_gateways,
    wait_ok,
)
from tests.support import speed
from tests.support.internals import in_namespace
from tests.support.lab.versions import other_version, replace_daemon
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.timeout(300)]
GATEWAYS = set(addresses.GATEWAYS)
STRICT_FILTER = """table inet strict { chain c { type filter hook prerouting priority -290
iifname "bgplb-*" fib saddr . mark . iif oif missing drop; }; }"""
"""A reverse path filter like firewalld's."""


@pytest.fixture(scope="module")
def site():
    with spread_lab() as lab:
        lab.run_on(EDGE, "sysctl", "net.ipv4.conf.all.rp_filter=2")
        yield lab


@pytest.fixture
def lab(site):
    set_spread(site, 3)
    yield site
    faults.heal_all(site, print)


@pytest.fixture
def connections(lab):
    """TCP connections to every address, and the gateway of each."""
    with ExitStack() as stack:
        crowds = [stack.enter_context(Crowd(lab, target, 30, tcp=True)) for target in (*ROUTED, *MAPPED)]

        def ask():
            return [gateway for crowd in crowds for gateway in crowd.ask()]

        before = ask()
        assert set(before) == GATEWAYS
        yield ask, before


def start_probers(lab, target, measured=""):
    with Crowd(lab, target) as crowd:
        sources = crowd.one_per_gateway()
    assert set(sources) == GATEWAYS
    return {
        gateway: Prober(lab, services={"": target}, source=source, interval_us=2000 if gateway == measured else 5000)
        for gateway, source in sources.items()
    }


def accepted_from(lab):
    devices = observe.gateway_devices(lab, EDGE).items()
    peers = {name: observe.parse_allowed_ips(lab.run_on(EDGE, "wg", "show", each, "dump")) for each, name in devices}
    return {name for name, lists in peers.items() if any(set(lab.topology.prefixes) & set(each) for each in lists)}


@pytest.mark.parametrize("target", [*ROUTED, *MAPPED])
def test_a_thousand_clients_are_divided_evenly(lab, target):
    shares = Counter()
    for _ in range(2):
        with Crowd(lab, target, 500) as crowd:
            shares.update(crowd.ask(pause_s=0.002))
    print(f"{target}: {dict(shares)}")
    assert set(shares) == GATEWAYS
    assert all(abs(share * 3 / 1000 - 1) <= 0.15 for share in shares.values())


@pytest.mark.parametrize("target", [*ROUTED, *MAPPED])
def test_fragments_reach_their_clients_gateway(lab, target):
    with Crowd(lab, target) as crowd:
        gateways = crowd.ask()
        assert set(gateways) == GATEWAYS
        if ":" in target:
            crowd.ask(bytes(4000), timeout_s=1)  # IPv6 routers do not fragment: this one learns the tunnel's MTU
        assert crowd.ask(bytes(4000), pause_s=0.01) == gateways


@pytest.mark.parametrize("router", ["transit", EDGE])
def test_downloads_cross_a_narrow_hop(lab, router):
    site = addresses.SITES[0]
    hops = NEXT_HOPS if router == "transit" else {4: site.transit, 6: site.transit_ipv6}
    with ExitStack() as stack:
        # Connect first, or the edge would clamp the MSS to its own narrow route.
        crowds = [stack.enter_context(Crowd(lab, target, tcp=True)) for target in (*ROUTED, *MAPPED)]
        routes = [f"route replace {CLIENTS[version]} via {hop}" for version, hop in hops.items()]
        stack.callback(lab.ip_batch, router, routes)
        lab.ip_batch(router, [f"{route} mtu lock 1280" for route in routes])
        for crowd in crowds:
            gateways = crowd.ask(b"D", DOWNLOAD_BYTES, pause_s=0.01)
            assert set(gateways) == GATEWAYS
            for gateway, client in dict(zip(gateways, crowd.sources, strict=True)).items():
                # IPv4 replies have a locked MTU, and are fragmented on the way.
                assert ":" not in client or "pmtu:1280" in lab.run_on(gateway, "ss", "-tni", "dst", f"[{client}]")


@pytest.mark.parametrize("target", ROUTED)
def test_each_gateway_can_reset_its_own_clients(lab, target):
    with Crowd(lab, target, 30, tcp=True) as crowd:
        assert set(crowd.ask()) == GATEWAYS
        for sock in crowd.sockets:
            sock.settimeout(5)
            sock.send(b"R")
            with pytest.raises(ConnectionResetError):
                sock.recv(1)


def test_replies_pass_a_strict_reverse_path_filter(lab, connections):
    ask, before = connections
    lab.run_on(EDGE, "nft", "-f", "-", stdin=STRICT_FILTER)
    try:
        assert ask() == before
        for (device, gateway), target in product(observe.gateway_devices(lab, EDGE).items(), ROUTED):
            with in_namespace(f"/proc/{lab.pid(EDGE)}/ns/net"):
                probe = socket.socket(socket.AF_INET6 if ":" in target else socket.AF_INET)
            with probe:  # like a Service probe
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
                probe.settimeout(5)
                probe.connect((target, PORT))
                probe.send(b"?")
                assert probe.recv(1).decode() == gateway[-1]
    finally:
        lab.run_on(EDGE, "nft", "delete table inet strict")


def test_firewall_reloads_and_an_agent_restart_reset_no_connection(lab, connections):
    ask, before = connections
    saved = lab.run_on(EDGE, "nft", "list", "ruleset")

    def disturb():
        for ruleset in ("", "", saved):
            lab.run_on(EDGE, "nft", "-f", "-", stdin=f"flush ruleset\n{ruleset}")
            time.sleep(1.3)
        replace_daemon(lab, EDGE, lab.programs.bgplb)

    with ThreadPoolExecutor() as pool:
        disturbing = pool.submit(disturb)
        while not disturbing.done():
            assert ask() == before
        disturbing.result()
    assert ask() == before


def test_changing_the_spread_keeps_connections_and_moves_only_the_last_shards_clients(lab, connections):
    ask, before = connections
    with Crowd(lab, ROUTED[0], tcp=True) as crowd:
        sources, with_three = crowd.sources, crowd.ask()
    set_spread(lab, 2)
    assert ask() == before
    with Crowd(lab, ROUTED[0], sources=sources, tcp=True) as crowd:
        with_two = crowd.ask()
    (removed,) = GATEWAYS - set(with_two)
    assert None not in with_two
    assert {old for old, new in zip(with_three, with_two, strict=True) if old != new} == {removed}
    for spread in (3, 1):
        set_spread(lab, spread)
        assert ask() == before
    owner = end_remaining_connections(lab)
    until(lambda: accepted_from(lab) == {owner}, "the former owners' fence", 10)
    assert ask() == [gateway if gateway == owner else None for gateway in before]
    listing = "nft list ruleset; for v in 4 6; do ip -$v rule; ip -$v route show table all proto 77; done"

    def is_clean():
        text = lab.run_on(EDGE, "sh", "-c", listing)
        return not any(word in text for word in ("jhash", "fwmark", "table 1007", "metric 819")) or None

    control.wait_for("the shards' rules and routes to go", is_clean, 15)


@pytest.mark.timed
@pytest.mark.parametrize("cut", range(3 if speed.BENCHMARK else 1))
@pytest.mark.parametrize(("target", "etcd"), [(ROUTED[0], "running"), (ROUTED[1], "stopped")])
def test_a_power_cut_touches_only_that_gateways_shard_which_later_returns(lab, connections, target, etcd, cut):
    ask, before = connections
    if speed.BENCHMARK:  # a new leader ends flap damping, which each repetition would double
        replace_daemon(lab, "orch-1", lab.programs.bgplb)
    watch = RouteWatch(lab, EDGE)
    if etcd == "stopped":
        faults.inject(lab, "etcd-stop", "all")
    probers = start_probers(lab, target, "gw-a")
    time.sleep(1)
    cut_ns = faults.inject(lab, "power-cut", "gw-a")
    time.sleep(lab.topology.profile.detection_ms / 1000 + 1)
    baseline_ms = (control.wait_for("BFD", lambda: watch.baseline_after(cut_ns), 10) - cut_ns) / 1e6
    until(lambda: accepted_from(lab) == {"gw-b", "gw-c"}, "the fence", 10)
    survivors = [None if gateway == "gw-a" else gateway for gateway in before]
    assert ask() == survivors
    recovered = probers["gw-a"].current_seq()
    faults.heal_all(lab, print)
    wait_for_gateways(lab, 3)
    runs = {gateway: prober.stop() for gateway, prober in probers.items()}
    assert ask() == survivors
    assert (runs["gw-b"].counts.lost, runs["gw-c"].counts.lost) == (0, 0)
    failover, back = (runs["gw-a"].subrange(*part).counts for part in ((0, recovered), (recovered, None)))
    assert failover.lost > 0 == back.lost
    print(f"etcd {etcd}, cut {cut + 1}: outage {failover.outage_ms:.0f} ms, BFD {baseline_ms:.0f} ms")
    speed.target("outage over BFD's time", failover.outage_ms / baseline_ms, 1.15)
    lab.run_on("orch-1", lab.programs.bgplb, "history", "check", "--live")


@pytest.mark.chaos
def test_gateways_of_the_previous_release_serve_shards_and_take_over_without_loss(lab, tmp_path):
    old, probers = other_version(tmp_path), start_probers(lab, ROUTED[0])
    for version in (old, lab.programs.bgplb):
        for gateway in sorted(GATEWAYS):
            replace_daemon(lab, gateway, version)
            wait_ok(lab)
        wait_for_gateways(lab, 3)
    assert [prober.stop().counts.lost for prober in probers.values()] == [0, 0, 0]
