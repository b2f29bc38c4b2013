"""Which connections follow a pool to its next owner, in every layout. The others stay with the former owner."""

from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest

from fsm.health.gateway import GatewayView
from fsm.pool.portable import MAX_PORTABLE, is_unreplicated, portable_traffic
from fsm.records import PoolRecord, PoolSpec, SyncReport
from fsm.records.backends import BackendStatus
from fsm.records.cluster import LocalService, PoolServices
from fsm.records.forwarding import Forward
from fsm.records.outbound import Outbound, SourceNat
from fsm.types import Health

RECORD = PoolRecord("web", "ActiveHealthy", owner="gw-a")
BARE = PoolSpec("web", "", ("192.0.2.0/28", "2001:db8::/64"), "group")
NAT, NEXT_HOP = {"session_addresses": ("10.10.0.200",)}, {"session_addresses": ("247.1.2.3",)}
HIDDEN = Forward("192.0.2.1", "tcp", 80, 82, "10.10.0.20", 8080)
KEPT, ON_GATEWAY = replace(HIDDEN, masquerade=False), replace(HIDDEN, to="")
LOCAL = (LocalService("shop/web", "192.0.2.1", ("gw-a",)),)
OUTBOUND = Outbound(hosts=(SourceNat("10.10.0.20/32", "192.0.2.2", on_lan=True),))
SAMPLES = {
    "forward": ("192.0.2.1", "tcp", 82),
    "next-port": ("192.0.2.1", "tcp", 83),
    "udp": ("192.0.2.1", "udp", 80),
    "next-address": ("192.0.2.2", "tcp", 80),
    "ipv6": ("2001:db8::1", "tcp", 80),
}
IPV4 = "forward next-port udp next-address"


def following(spec, record=RECORD):
    listed = portable_traffic(record, spec)
    return " ".join(
        name
        for name, (address, protocol, port) in SAMPLES.items()
        if any(
            ip_address(address) in ip_network(each.prefix)
            and (not each.protocol or (each.protocol == protocol and each.port <= port <= each.end_port))
            for each in listed
        )
    )


LAYOUTS = {
    "routed": ({}, ""),
    "routed with a session address": (NAT, IPV4),
    "one for each version": ({"session_addresses": ("10.10.0.200", "fd10::200")}, f"{IPV4} ipv6"),
    "hidden clients": ({"forwards": (HIDDEN,)}, ""),
    "hidden clients with a session address": ({"forwards": (HIDDEN,), **NAT}, IPV4),
    "hidden clients with only a next hop": ({"forwards": (HIDDEN,), **NEXT_HOP}, ""),
    "kept client addresses": ({"forwards": (KEPT,), **NEXT_HOP}, "forward"),
    "a host that routes through one gateway": ({"forwards": (KEPT,)}, ""),
    "a name": ({"forwards": (replace(KEPT, to="nas.home.arpa"),), **NEXT_HOP}, "forward"),
    "on the gateway": ({"forwards": (ON_GATEWAY,), **NAT}, "next-port udp next-address"),
    "only Local Services": ({"services": PoolServices(LOCAL), **NAT}, ""),
    "a Local Service and others": ({"services": PoolServices(LOCAL, mixed=True), **NAT}, "next-address"),
    "outbound": ({"outbound": OUTBOUND, **NEXT_HOP}, IPV4),
    "outbound and hidden clients": (
        {"outbound": OUTBOUND, "forwards": (HIDDEN,), **NEXT_HOP},
        "next-port udp next-address",
    ),
    "tenants": ({"locator": "fd00:1::/48"}, f"{IPV4} ipv6"),
    "shards": ({"spread": 3}, ""),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_connection_follows_only_if_its_replies_do(layout):
    fields, expected = LAYOUTS[layout]
    assert following(replace(BARE, **fields)) == expected


def test_the_backend_in_use_decides():
    spec = replace(BARE, forwards=(replace(KEPT, backup_port=8081),), **NEXT_HOP)
    assert following(spec) == "forward"
    assert following(spec, replace(RECORD, backends=BackendStatus("Backup"))) == ""


@pytest.mark.parametrize(
    "fields", [{"sync": SyncReport(ipvs=("web",))}, {"sync": SyncReport(), "replacement": "cilium"}]
)
def test_translations_outside_conntrack_stay_even_after_the_owner_falls_silent(fields):
    spec, silent = replace(BARE, **NAT), GatewayView("gw-a", Health.DEAD, False)
    assert is_unreplicated(RECORD, spec, replace(silent, **fields))
    record = replace(RECORD, unreplicated=True)
    assert following(spec, record) == ""
    assert is_unreplicated(record, spec, silent)
    assert not is_unreplicated(record, spec, replace(silent, sync=SyncReport()))


def test_scattered_local_services_do_not_make_the_command_too_long():
    local = tuple(LocalService(f"shop/s{n}", f"2001:db8::{n:x}:0:0:1") for n in range(1, 200))
    spec = replace(BARE, session_addresses=("fd10::200",), services=PoolServices(local, mixed=True))
    assert len(portable_traffic(RECORD, spec)) == MAX_PORTABLE
