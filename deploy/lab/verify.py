"""The lab mode of `bgplb verify datapath`: adds the tests that count packets inside hosts or cut their power.

A pool's owner is the gateway that serves its addresses. OWNER is the gateway that serves the pool at the start.
"""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from bgplb_lab import observe, report
from bgplb_lab.addresses import CLIENT, TCP_PORT, UDP_PORT
from bgplb_lab.demo import EDGE, OWNER, cut_and_return, settled_at_owner
from bgplb_lab.lab import Lab
from bgplb_lab.probes import RouteWatches

from orchestrator.cli.verify.datapath import ASK_TIMEOUT_S, Answers, Ask, Row, fragments, passing

OUTSIDE_MTU = 600
RECOVERY_MS = 3000
"""The failover time that the specification reports for the loss of the active gateway."""


@contextmanager
def counting(lab: Lab, machine: str, match: str) -> Iterator[list[int]]:
    """Count matching packets that enter a lab host, before reassembly.

    Yields an empty list, to which the count is appended when the `with` block ends.
    """
    found: list[int] = []
    rule = f"table inet lab_verify {{ chain c {{ type filter hook prerouting priority -450; {match} counter; }}; }}\n"
    lab.inside(machine, "nft", "-f", "-", stdin=rule)
    try:
        yield found
        listing = lab.inside(machine, "nft", "list", "table", "inet", "lab_verify")
        found += map(int, re.findall(r"counter packets (\d+)", listing))
    finally:
        lab.inside(machine, "nft", "delete", "table", "inet", "lab_verify")


@contextmanager
def narrow_outside(lab: Lab) -> Iterator[None]:
    """Temporarily limit the IPv4 MTU between client and provider to OUTSIDE_MTU, in both directions."""
    narrow = ("mtu", "lock", str(OUTSIDE_MTU))
    default = ("default", "via", "198.51.100.1")
    wire = ("198.51.100.0/24", "dev", "client0", "proto", "kernel", "scope", "link", "src", "198.51.100.1")
    ends = {"client": default, "transit": wire}
    try:
        for machine, route in ends.items():
            lab.inside(machine, "ip", "route", "replace", *route, *narrow)
        yield
    finally:
        for machine, route in ends.items():
            lab.inside(machine, "ip", "route", "replace", *route)


def reassembly_fails(lab: Lab, machine: str) -> int:
    """Return a lab host's ipReasmFails counter (RFC 1213)."""
    names, values = (
        line.split() for line in lab.inside(machine, "cat", "/proc/net/snmp").splitlines() if line.startswith("Ip:")
    )
    return int(values[names.index("ReasmFails")])


def fragments_in_lab(lab: Lab, ask: Ask, address: str) -> Row:
    """Test that UDP datagrams fragmented by a small client-side MTU reach the gateway, reassemble and are echoed."""
    before = reassembly_fails(lab, OWNER)
    match = f'iifname "bgplb-*" ip daddr {address} ip frag-off & 0x3fff != 0'
    with narrow_outside(lab), counting(lab, OWNER, match) as seen:
        row = fragments(ask, address, UDP_PORT)
    fails = reassembly_fails(lab, OWNER) - before
    return replace(
        row,
        condition=f"{row.condition}, MTU outside {OUTSIDE_MTU}",
        wanted="10 / 10; 70 fragments; ReasmFails 0",
        found=f"{row.found}; {seen[0]} fragments; ReasmFails {fails}",
        ok=row.ok and seen[0] == 70 and fails == 0,
    )


def return_path(lab: Lab, ask: Ask, address: str) -> Row:
    """Test that replies from a pod on another node reach the edge through the owner's tunnel, with the service's IP."""
    device = next(name for name, gateway in observe.gateway_devices(lab, EDGE).items() if gateway == OWNER)
    match = f'iifname "{device}" ip saddr {address} ip daddr {CLIENT} udp sport {UDP_PORT}'
    with counting(lab, EDGE, match) as seen:
        answers = ask("udp", address, UDP_PORT, 20, 64)
    found = f"{answers['answered']} / 20; {seen[0]} via the edge"
    wanted = "source address preserved, via the edge"
    return Row("return path", "pod on a non-gateway node", wanted, found, answers["answered"] == seen[0] == 20)


def power_cut(lab: Lab) -> Row:
    """Test that the same address answers within RECOVERY_MS of cutting the owner's power; returns a result row."""
    before = settled_at_owner(lab, "the power of this gateway is cut")
    watch = RouteWatches(lab)
    cut = cut_and_return(lab, watch, before, lambda: None)
    watch.stop()
    found = f"{cut.outage.outage_ms:.0f} ms, of which BFD needs {report.milliseconds(cut.floor_ms)}; same address"
    good = 0 < cut.outage.outage_ms <= RECOVERY_MS and cut.recovery.lost == 0
    return Row("failover", "power cut of the active gateway", "about 3 s, same address", found, good)


def counted_in_lab(lab: Lab) -> list[Row]:
    """Run every datapath test except the power cut and return their results. Gateway gw-a must be serving the pool."""

    def ask(*words: object) -> Answers:
        script = lab.programs.script("echo_client", *map(str, words))
        return dict(json.loads(lab.inside("client", *script, timeout_s=ASK_TIMEOUT_S)))

    addresses = list(lab.topology.services.values())
    rows = passing(ask, addresses, UDP_PORT, TCP_PORT)
    return [*rows, fragments_in_lab(lab, ask, addresses[0]), return_path(lab, ask, addresses[0])]


def in_lab(lab: Lab) -> list[Row]:
    """Run every datapath test in a running lab, including a gateway power cut, and return a result row for each."""
    settled_at_owner(lab, "its packets are counted")
    lab.say("testing the service from outside")
    rows = counted_in_lab(lab)
    lab.say(f"cutting the power of {OWNER}")
    return [*rows, power_cut(lab)]
