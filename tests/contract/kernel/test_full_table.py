"""Beside a routing daemon's large table, bgplb neither reads its events nor walks it for every read."""

import select
from contextlib import closing

import pytest

from dataplane.model import ROUTE_PROTOCOL, TABLE_MAIN
from dataplane.netlink import own_routes
from dataplane.netlink.events import RouteEvents
from dataplane.netlink.reader import RtnetlinkReader
from tests.support.kernel.namespaces import shell

pytestmark = pytest.mark.root
SETUP = """ip link add one type veth peer name two; ip link set one up; ip link set two up
    ip address add 10.1.0.1/24 dev one
    ip route add 192.0.2.0/26 dev one proto 77; ip route add 2001:db8:2::/64 dev one proto 77"""
FOREIGN = """ip route add 10.9.0.0/24 dev two proto bird; ip route replace 10.9.0.0/24 dev one proto bird
    ip route delete 10.9.0.0/24; ip route add 2001:db8:9::/48 dev two proto bird; ip route delete 2001:db8:9::/48"""
TOLD_BY_EVENTS = (
    FOREIGN,
    "ip route add 192.0.2.64/26 dev two proto 77; ip route add 192.0.2.64/26 dev one proto 77 metric 9",
    "ip route replace 192.0.2.0/26 dev two proto 77 mtu lock 1300; ip route replace 2001:db8:2::/64 dev two proto 77",
    "ip route delete 192.0.2.64/26 metric 9; ip route add 192.0.2.0/26 dev one proto 77 table 10077",
    "ip route add 2001:db8:3::/64 dev one proto 77; ip route delete 2001:db8:2::/64",
)
NEED_A_DUMP = (
    "ip route replace 192.0.2.0/26 dev one proto static",
    "ip nexthop add id 5 dev one proto 77; ip route add 192.0.2.128/26 nhid 5 proto 77",
    "ip nexthop replace id 5 dev two proto 77",
    "ip nexthop delete id 5",
    "ip link set two down",
)


def test_our_routes_are_followed_without_a_dump_once_one_was_slow(namespace, monkeypatch):
    shell(namespace, f"sysctl -q net.ipv6.conf.default.addr_gen_mode=1; {SETUP}")
    monkeypatch.setattr(own_routes, "SLOW_DUMP_S", 0.0)
    monkeypatch.setattr(own_routes, "SETTLE_S", own_routes.AUDIT_S)
    dumps, dump = [], RtnetlinkReader._dump_routes
    monkeypatch.setattr(RtnetlinkReader, "_dump_routes", lambda self, *args: dumps.append(self) or dump(self, *args))
    with closing(RtnetlinkReader(namespace)) as reader:
        previous = [reader.read(TABLE_MAIN, ROUTE_PROTOCOL) for _ in range(2)][-1]
        for script in (*TOLD_BY_EVENTS, *NEED_A_DUMP):
            shell(namespace, script)
            dumps.clear()
            with closing(RtnetlinkReader(namespace)) as fresh:
                expected = fresh.read(TABLE_MAIN, ROUTE_PROTOCOL)
            assert reader.read(TABLE_MAIN, ROUTE_PROTOCOL) == expected, script
            assert (expected == previous) == (script == FOREIGN), script
            assert (reader in dumps) == (script in NEED_A_DUMP), script
            previous = expected


async def test_the_events_of_other_tables_do_not_reach_the_process(namespace):
    shell(namespace, f"sysctl -q net.ipv6.conf.default.addr_gen_mode=1; {SETUP}")
    events = RouteEvents(10177, lambda change: None, lambda: None, namespace)
    await events.start()
    try:
        events.poll()
        shell(namespace, FOREIGN)
        assert select.select([events._subscription.socket], [], [], 0)[0] == []
        shell(namespace, "ip route add 192.0.2.1 dev one table 10177; ip route add 2001:db8::1 dev one table 10177")
        events.poll()
        assert set(events.routes) == {"192.0.2.1/32", "2001:db8::1/128"}
    finally:
        events.close()
