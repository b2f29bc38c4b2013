"""The usual ways in which an edge's own BIRD or FRR announces its prefixes, and what the transit sees of that."""

import re
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from bgplb_lab import configs
from bgplb_lab.addresses import AGGREGATE, AGGREGATE_IPV6, EDGE_ASN, SITES, TRANSIT_ASN
from bgplb_lab.demo import EDGE
from bgplb_lab.standard import OPERATOR_BIRD
from bgplb_lab.topology import OPERATOR_BIRD_SOCKET

from tests.support.pinned import unavailable
from tests.support.waiting import until

SITE, ANNOUNCED, FRR = SITES[0], {AGGREGATE, AGGREGATE_IPV6}, Path("/usr/lib/frr")
LARGE = "198.18.8.0/22", "2001:db8:40::/46"
"""Prefixes of which the internet would accept parts too."""
STATIC_ROUTES = f"ip route {AGGREGATE} blackhole\nipv6 route {AGGREGATE_IPV6} blackhole"
PARTS = "ip route 192.0.2.254/32 blackhole\nipv6 route 2001:db8:2:ffff::1/128 blackhole"


class Way(NamedTuple):
    """`statement` is FRR's for each prefix. The routes of `kernel_routes` come from `ip route add`."""

    daemon: str
    statement: str = ""
    routes: str = ""
    kernel_routes: tuple[str, ...] = ()


WAYS = {
    "BIRD, static": Way("bird"),
    "BIRD, learned from the kernel": Way("bird", kernel_routes=(*ANNOUNCED,)),
    "FRR, network": Way("frr", "network {}", STATIC_ROUTES),
    "FRR, redistribute static": Way("frr", "redistribute static", STATIC_ROUTES),
    "FRR, redistribute kernel": Way("frr", "redistribute kernel route-map public", kernel_routes=(*ANNOUNCED,)),
    "FRR, aggregate": Way("frr", "redistribute static\naggregate-address {} summary-only", PARTS),
}


def frr_config(way):
    """Only the redistribution of kernel routes has a filter, which admits what the internet would."""
    sessions = ("ipv4", SITE.transit, AGGREGATE), ("ipv6", SITE.transit_ipv6, AGGREGATE_IPV6)
    lines = [
        way.routes,
        *(f"ip prefix-list public permit {prefix} le 24" for prefix in (AGGREGATE, LARGE[0])),
        *(f"ipv6 prefix-list public permit {prefix} le 48" for prefix in (AGGREGATE_IPV6, LARGE[1])),
        "route-map public permit 10\nmatch ip address prefix-list public\nexit",
        "route-map public permit 20\nmatch ipv6 address prefix-list public\nexit",
        f"router bgp {EDGE_ASN}\nbgp router-id {SITE.address}",
        "no bgp ebgp-requires-policy\nno bgp default ipv4-unicast\nbgp graceful-restart-disable",
    ]
    for family, neighbor, prefix in sessions:
        lines += f"neighbor {neighbor} remote-as {TRANSIT_ASN}", f"neighbor {neighbor} timers connect 1"
        lines += f"address-family {family} unicast", f"neighbor {neighbor} activate", way.statement.format(prefix)
        lines.append("exit-address-family")
    return "\n".join([*lines, ""])


def bird_config(way):
    text = configs.edge_bird(SITE)
    if way.kernel_routes:
        text = re.sub(r"protocol static aggregate.*\n", "", text)
        text = re.sub(r"protocol kernel \{ (ipv.) \{ import none;", r"protocol kernel { learn; \1 { import all;", text)
        text = text.replace('proto = "aggregate4"', f"net ~ [ {AGGREGATE} ]")
        text = text.replace('proto = "aggregate6"', f"net ~ [ {AGGREGATE_IPV6} ]")
    return text


def stop_bird(lab):
    lab.command(EDGE, {"cmd": "stop", "name": OPERATOR_BIRD.name})
    until(lambda: not transit_routes(lab), "the end of the announcements", 30)


@contextmanager
def _bird(lab, way):
    lab.path_in(EDGE, "/etc/bird/bird.conf").write_text(bird_config(way))
    lab.command(EDGE, {"cmd": "start", "name": OPERATOR_BIRD.name})
    try:
        yield
    finally:
        stop_bird(lab)


@contextmanager
def _frr(lab, way):
    if not (FRR / "bgpd").exists():
        unavailable("needs FRR: python3 deploy/setup/setup.py --rivals")
    lab.run_on(EDGE, "install", "--directory", "--owner=frr", "--group=frr", "/run/frr")
    daemons = [name for name in ("zebra", "mgmtd", "staticd", "bgpd") if (FRR / name).exists()]
    for name in daemons:
        lab.run_on(EDGE, "sh", "-c", f"{FRR / name} --daemon --vty_port 0 >/dev/null 2>&1")
    try:
        lab.path_in(EDGE, "/run/frr/announce.conf").write_text(frr_config(way))
        lab.run_on(EDGE, "vtysh", "--inputfile", "/run/frr/announce.conf")
        yield
    finally:
        for name in reversed(daemons):
            stop = f"pid=$(cat /run/frr/{name}.pid); kill $pid; while kill -0 $pid 2>/dev/null; do sleep 0.1; done"
            lab.run_on(EDGE, "sh", "-c", stop)
        until(lambda: not transit_routes(lab), "the end of the announcements", 30)


@contextmanager
def announcing(lab, way):
    """Run the edge's routing daemon, while its usual BIRD is stopped."""
    for prefix in way.kernel_routes:
        lab.run_on(EDGE, "ip", "route", "add", "blackhole", prefix, "proto", "static")
    try:
        with _bird(lab, way) if way.daemon == "bird" else _frr(lab, way):
            yield
    finally:
        for prefix in way.kernel_routes:
            lab.run_on(EDGE, "ip", "route", "delete", "blackhole", prefix)


def _transit(lab, command):
    return lab.run_on("transit", "birdc", "-s", OPERATOR_BIRD_SOCKET, command)


def accept_everything(lab):
    """Remove the transit's filter, which would hide a leak."""
    file = lab.path_in("transit", "/etc/bird/bird.conf")
    file.write_text(re.sub(r"import where net ~ \[.*?\]", "import where net.len > 0", file.read_text()))
    assert "Reconfigur" in _transit(lab, "configure")


def transit_routes(lab):
    return set(re.findall(r"(?m)^(\S+/\d+) ", _transit(lab, "show route where source = RTS_BGP")))


def transit_updates(lab):
    """Return how many updates and withdrawals each session has brought, and the ports that a reset would change.

    BIRD's own time of establishment will not do: it varies by a millisecond from one reading to the next.
    """
    listing = _transit(lab, 'show protocols all "customer*"')
    sockets = lab.run_on("transit", "ss", "-Htn", "state", "established", "( sport = 179 or dport = 179 )")
    connections = sorted(line.split()[2:] for line in sockets.splitlines())
    assert len(connections) == 2, sockets
    return re.findall(r"Import (?:updates|withdraws): +\d+", listing), connections
