"""Links, addresses and routes created by iproute2 are read correctly, including types and attributes we rarely use."""

from collections.abc import Iterator

import pytest

from dataplane.model import Address, Link, Route
from dataplane.netlink.reader import RtnetlinkReader
from tests.support.kernel.namespaces import ip, need, wire

TABLE = 10177
PREFIX, PREFIX6 = "192.0.2.0/26", "2001:db8:2::/64"


@pytest.fixture
def reader(namespace: str) -> Iterator[RtnetlinkReader]:
    need("ip")
    wire(namespace, "left", "right")
    ip("-n", namespace, "addr", "add", "10.9.0.1/24", "dev", "left")
    made = RtnetlinkReader(namespace)
    yield made
    made.close()


def route(namespace: str, *words: str) -> None:
    ip("-n", namespace, "route", "add", "table", str(TABLE), "proto", "77", *words)


def test_link_state_is_read_and_a_tun_device_counts_as_wireguard(reader: RtnetlinkReader, namespace: str) -> None:
    ip("-n", namespace, "tuntap", "add", "tun0", "mode", "tun")
    ip("-n", namespace, "link", "set", "tun0", "mtu", "1400", "alias", "bgplb:edge-1")
    ip("-n", namespace, "link", "set", "right", "down")
    links = {link.name: link for link in reader.read_links().values()}
    assert links["tun0"] == Link("tun0", "wireguard", 1400, "bgplb:edge-1", up=False)
    assert links["left"] == Link("left", "veth", 1500, "", up=True)
    assert links["right"] == Link("right", "veth", 1500, "", up=False)


def test_point_to_point_address_is_read_as_its_local_end(reader: RtnetlinkReader, namespace: str) -> None:
    ip("-n", namespace, "addr", "add", "10.9.1.1", "peer", "10.9.1.2/32", "dev", "right")
    links = reader.read_links()
    found = {address for address in reader.read_addresses(links) if ":" not in address.cidr}
    assert found >= {Address("right", "10.9.1.1/32"), Address("left", "10.9.0.1/24")}


def test_address_on_an_unknown_link_is_listed_by_index(reader: RtnetlinkReader) -> None:
    """The interface was created between the two dumps."""
    index = next(number for number, link in reader.read_links().items() if link.name == "left")
    assert Address(f"#{index}", "10.9.0.1/24") in reader.read_addresses({})


def test_route_source_is_read_and_an_unlocked_mtu_is_ignored(reader: RtnetlinkReader, namespace: str) -> None:
    route(namespace, PREFIX, "dev", "left", "src", "10.9.0.1", "mtu", "1300")
    assert reader.read(TABLE) == {Route(PREFIX, TABLE, "left", source="10.9.0.1")}


def test_a_blackhole_has_no_interface_in_either_family(reader: RtnetlinkReader, namespace: str) -> None:
    for prefix in (PREFIX, PREFIX6):
        route(namespace, "blackhole", prefix)
    assert reader.read(TABLE) == {Route(prefix, TABLE, kind="blackhole") for prefix in (PREFIX, PREFIX6)}


def test_unsupported_route_types_are_skipped(reader: RtnetlinkReader, namespace: str) -> None:
    route(namespace, "192.0.2.64/26", "nexthop", "dev", "left", "nexthop", "dev", "right")
    for kind, prefix in (("prohibit", "192.0.2.128/26"), ("throw", "192.0.2.192/26")):
        route(namespace, kind, prefix)
    route(namespace, PREFIX, "dev", "left")
    assert reader.read(TABLE) == {Route(PREFIX, TABLE, "left"), Route("192.0.2.192/26", TABLE, kind="throw")}


def test_cached_routes_follow_an_interface_rename(reader: RtnetlinkReader, namespace: str) -> None:
    """Routes are cached by their raw bytes, which contain only the interface index."""
    route(namespace, PREFIX, "dev", "left")
    assert reader.read(TABLE) == {Route(PREFIX, TABLE, "left")}
    for before, now in (("left", "other"), ("other", "left")):
        ip("-n", namespace, "link", "set", before, "name", now)
        assert reader.read(TABLE) == {Route(PREFIX, TABLE, now)}
