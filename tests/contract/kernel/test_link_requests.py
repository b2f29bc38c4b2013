"""iproute2 shows interfaces and addresses as bgplb wrote them."""

import errno
import json

import pytest

from dataplane.diff import AddAddress, DeleteAddress, SetLink
from dataplane.errors import KernelRefused
from dataplane.model import ROUTE_PROTOCOL, Address, Link
from dataplane.netlink.netlink import Netlink
from tests.support.kernel.namespaces import ip

pytestmark = pytest.mark.root


@pytest.fixture
async def netlink(namespace):
    made = Netlink(namespace)
    await made.create_veth(Link("near0", "veth", 1400, "first"), "far0")
    yield made
    await made.close()


def shown(namespace, *words):
    (found,) = json.loads(ip("-n", namespace, "-j", *words, "dev", "near0"))
    return found


async def test_interface_settings_are_written_and_cleared(namespace, netlink):
    def settings():
        link = shown(namespace, "link", "show")
        return link["link"], link["mtu"], link.get("ifalias", ""), "UP" in link["flags"], "MULTICAST" in link["flags"]

    assert settings() == ("far0", 1400, "first", True, True)
    await netlink.apply([SetLink(Link("near0", "veth", 1300, up=False))])
    assert settings() == ("far0", 1300, "", False, True)


async def test_deleted_interface_can_be_deleted_again_but_not_changed(netlink):
    for _ in range(2):
        await netlink.delete_link("near0")
    with pytest.raises(KernelRefused, match="no interface near0") as caught:
        await netlink.apply([SetLink(Link("near0", "veth", 1300))])
    assert caught.value.errno == errno.ENODEV


async def test_existing_interface_is_not_taken_over(netlink):
    with pytest.raises(KernelRefused) as caught:
        await netlink.create_link("near0", "veth")
    assert caught.value.errno == errno.EEXIST


@pytest.mark.parametrize(
    ("cidr", "peer", "expected"),
    [
        ("10.77.0.1/24", "", {"scope": "global", "address": None, "noprefixroute": None}),
        ("10.77.0.1/32", "10.77.0.2", {"scope": "host", "address": "10.77.0.2", "noprefixroute": True}),
        ("fd77::1/64", "", {"nodad": True, "address": None, "deprecated": None}),
    ],
)
async def test_address_is_added_and_deleted_idempotently(namespace, netlink, cidr, peer, expected):
    address = Address("near0", cidr, peer)
    await netlink.apply([AddAddress(address)] * 2)
    (info,) = shown(namespace, "address", "show")["addr_info"]
    assert f"{info['local']}/{info['prefixlen']}" == cidr
    assert {name: info.get(name) for name in expected} == expected
    await netlink.apply([DeleteAddress(address)] * 2)
    assert shown(namespace, "address", "show")["addr_info"] == []


@pytest.mark.parametrize(("cidr", "preferred"), [("10.77.0.1/32", True), ("fd77::1/128", False)])
async def test_leased_address_is_preferred_only_with_ipv4(namespace, netlink, cidr, preferred):
    assert await netlink.lease_address(Address("near0", cidr), 600)
    (info,) = shown(namespace, "address", "show")["addr_info"]
    assert 0 < info["valid_life_time"] <= 600
    assert bool(info["preferred_life_time"]) == preferred


async def test_temporary_local_route_has_our_protocol_and_expires(namespace, netlink):
    await netlink.add_local_route(Address("near0", "fd77::1/64"))
    route = shown(namespace, "-6", "route", "show", "table", "local", "protocol", str(ROUTE_PROTOCOL))
    assert (route["type"], route["dst"], route["metric"]) == ("local", "fd77::1", 1)
    assert route["expires"] <= 2
