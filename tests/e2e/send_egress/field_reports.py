"""Scenarios for the guest kernel: faults of health checks and connection limits that other projects have reported."""

import socket
import struct
import time

from bgplb_lab import observe

from tests.e2e.send_egress.path_faults import TARGET_S, drop
from tests.e2e.send_egress.tenant_site import GATEWAYS, ONE, SERVERS, THREE, TWO, exchange, play
from tests.support.waiting import seconds_until

TCP, LIMIT, SILENT_PORT = socket.SOCK_STREAM, 10, 7200
RESET_ON_CLOSE = socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)


def connect(site, address=SERVERS[0]):
    """Return a TCP connection of the first tenant that has had a reply, or None."""
    sock = site.connect(ONE, address, kind=TCP)
    return sock if exchange(sock, b"x") else sock.close()


def connect_until_refused(site):
    """Return the connections that the first tenant can open, at most one more than LIMIT."""
    opened = []
    while len(opened) <= LIMIT and (sock := connect(site)):
        opened.append(sock)
    return opened


def all_answer(socks):
    return all(exchange(sock, b"x") for sock in socks)


def wait_limited(site):
    seconds_until(lambda: f"_{LIMIT}_" in site.lab.run_on("node-1", "nft", "list", "ruleset"), TARGET_S, 0.5)


def set_limit(site):
    site.lab.run_on("node-1", "conntrack", "-F")  # the flows of earlier scenarios
    site.write(maxConnectionsPerTenant=LIMIT)
    wait_limited(site)


def blocked_probes_break_no_connection(site):
    """opnsense/core#9789: lost pings to the monitored address ended all connections, with no better gateway to use."""
    opened, epoch = [connect(site, address) for address in SERVERS], observe.pool(site.lab)["epoch"]
    assert all(opened)
    for gateway in GATEWAYS:
        site.nft(gateway, drop('iifname "fab0" meta l4proto { icmp, ipv6-icmp }'))
    site.wait_state(ONE, "RouteFailed", TARGET_S)
    for _ in range(4):
        assert all_answer(opened) and all(map(site.online, (ONE, THREE)))
        time.sleep(1)
    assert observe.pool(site.lab)["epoch"] == epoch


def closed_and_reset_connections_free_their_slots(site):
    """projectcalico/calico#13880: a connection still counted for two minutes if a packet had crossed its reset."""
    set_limit(site)
    for number in range(6 * LIMIT):
        sock = connect(site, SERVERS[number % 2])
        assert sock, f"refused after {number} short connections"
        if number % 3:
            sock.send(b"x")  # the echo crosses the reset
            sock.setsockopt(*RESET_ON_CLOSE)
        sock.close()
        time.sleep(0.02)  # the kernel frees slots once per tick, and on virtual time LIMIT connections fit into one
    time.sleep(1)
    site.figures["open afterwards"] = count = len(connect_until_refused(site))
    assert count == LIMIT


def abandoned_connection_attempts_free_their_slots(site):
    """cilium/cilium#3232: attempts that never had a reply filled the connection table, and expired too slowly.

    Each holds a public port, so it counts against its own tenant until conntrack's timeout, which is shortened here.
    """
    set_limit(site)
    site.sysctl("node-1", "net.netfilter.nf_conntrack_tcp_timeout_syn_sent", 5)
    site.nft("client", drop(f"tcp dport {SILENT_PORT}", "input"))
    attempts = [site.socket(ONE, SERVERS[0], TCP) for _ in range(LIMIT)]
    for sock in attempts:
        sock.setblocking(False)
        sock.connect_ex((SERVERS[0], SILENT_PORT))
    seconds_until(lambda: len(site.entries("node-1", f"dport={SILENT_PORT} ")) == LIMIT, 2)
    for sock in attempts:
        sock.close()
    assert site.online(TWO) and not connect(site)
    site.figures["locked out"] = round(seconds_until(lambda: connect(site), TARGET_S, 1.0), 1)


def the_limit_survives_a_firewall_reload(site):
    """cloudfoundry/silk-release#31: each change of the host's rules made connlimit forget the open connections."""
    set_limit(site)
    opened = connect_until_refused(site)
    assert len(opened) == LIMIT
    site.nft("node-1", drop(f"tcp dport {SILENT_PORT}"))
    time.sleep(1)
    assert not connect(site), "another table has reset the count"
    site.lab.run_on("node-1", "nft", "flush ruleset")  # the first line of Debian's nftables.conf
    began = time.monotonic()
    wait_limited(site)
    site.figures["unlimited"] = round(time.monotonic() - began, 1)
    seconds_until(lambda: all_answer(opened), 5)
    site.figures["beyond the limit"] = extra = len(connect_until_refused(site))
    assert extra <= LIMIT, "the limit has not returned"
    assert extra == 0, "the reload has reset the count"


def a_restart_during_a_path_fault_moves_nothing(site):
    """ovn-kubernetes/ovn-kubernetes#2153: a restart during a fault left the health checker with a wrong state.

    Each gateway serves only one of the nodes here, so a move would cut off the tenants that still work.
    """
    epoch = observe.pool(site.lab)["epoch"]
    replies = (site.owner(), "fcbb:bb00:c2::/48"), (site.standby(), "fcbb:bb00:c1::/48")
    repairs = [site.nft(gateway, drop(f"ip6 daddr {locator}", "postrouting")) for gateway, locator in replies]
    site.wait_state(THREE, "RouteFailed", TARGET_S)
    time.sleep(2)
    assert site.online(ONE) and observe.pool(site.lab)["epoch"] == epoch, "wrong before the restart"
    site.agent("node-1", "stop")
    try:
        time.sleep(3)
    finally:
        site.agent("node-1", "start")
    time.sleep(6)
    site.figures = {"epochs": observe.pool(site.lab)["epoch"] - epoch, "online": site.online(ONE)}
    assert site.figures == {"epochs": 0, "online": True}
    for repair in repairs:
        repair()
    site.wait_state(THREE, "ActiveHealthy", TARGET_S)


SCENARIOS = (
    blocked_probes_break_no_connection,
    closed_and_reset_connections_free_their_slots,
    abandoned_connection_attempts_free_their_slots,
    the_limit_survives_a_firewall_reload,
    a_restart_during_a_path_fault_moves_nothing,
)

if __name__ == "__main__":
    play(SCENARIOS)
