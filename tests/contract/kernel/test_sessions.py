"""Connection survival on the real kernel: how its rules read back, and neighbour updates."""

import asyncio
import time
from collections.abc import Callable

import pytest

from dataplane.nft.egress import ComputeEgressRules, GatewayEgressRules, SnatMapping
from dataplane.nft.rules import outline_of
from dataplane.nft.sessions import SessionNat, SessionRules
from dataplane.nft.table import Nft
from tests.support.kernel.namespaces import announce_address, ip, need

SEGMENTS = "fcbb:bb00::/32"
RULES: dict[str, SessionRules | GatewayEgressRules | ComputeEgressRules] = {
    "pools": SessionRules(
        "lan0",
        (SessionNat("192.0.2.0/26", "10.10.0.200"), SessionNat("2001:db8:2::/64", "fd10::200")),
        0xFF000000,
        ("10.10.0.11", "fd10::11"),
        (("10.10.0.200", "10.244.1.10"),),
    ),
    "many pools": SessionRules("lan0", tuple(SessionNat(f"192.0.2.{n}/32", f"10.10.0.{n}") for n in range(1, 101))),
    "a gateway of tenants": GatewayEgressRules(
        "fab0",
        ("bgplb-e0", "bgplb-e1"),
        SEGMENTS,
        (SnatMapping("100.64.0.0/18", "192.0.2.200"), SnatMapping("fd64:0:0:1::/64", "2001:db8:2:ff::1")),
        ("10.0.0.0/8", "fc00::/7"),
        probes=("100.64.63.254", "fd64:0:0:1::ffff"),
        ends=(("10.255.0.1", "10.255.0.2"), ("fd55::1", "fd55::2")),
    ),
    "a compute node": ComputeEgressRules(
        "bgplb-egress",
        SEGMENTS,
        {"tenant1": 1001, "tenant2": 1002},
        {1001: ("100.64.0.1", "fd64:0:0:1::1"), 1002: ("100.64.0.2",)},
        edges=("10.255.0.1", "10.255.0.3", "10.255.0.1", "fd55::1"),
    ),
    "a compute node without tenants": ComputeEgressRules("bgplb-egress", SEGMENTS, {}, {}),
}


def test_number_of_per_packet_nft_rules_does_not_grow_with_the_number_of_pools() -> None:
    rules = outline_of(RULES["many pools"].ruleset()).rules
    assert len(rules["transit"]) + len(rules["transit_output"]) == 4


@pytest.mark.root
@pytest.mark.parametrize("whose", RULES)
async def test_session_nft_rules_read_back_unchanged(make_namespace: Callable[[], str], whose: str) -> None:
    """Otherwise every reconcile pass would rewrite them."""
    need("nft")
    nft, wanted = Nft(make_namespace()), RULES[whose].ruleset()
    await nft.apply(wanted)
    assert await nft.read() == wanted


@pytest.mark.root
@pytest.mark.parametrize("address", ["10.1.0.200", "fd10::200"])
async def test_address_announcement_updates_neighbour_caches_at_once(
    make_namespace: Callable[[], str], address: str
) -> None:
    here, there = make_namespace(), make_namespace()
    ip("link", "add", "v0", "netns", here, "type", "veth", "peer", "name", "v0", "netns", there)
    for namespace in (here, there):
        ip("-n", namespace, "link", "set", "v0", "up")
    # For this long after an entry's last change, Linux lets only a well-formed gratuitous ARP override it.
    ip("-n", there, "ntable", "change", "name", "arp_cache", "dev", "v0", "locktime", "60000")
    ip("-n", there, "neigh", "replace", address, "lladdr", "02:00:00:00:00:99", "dev", "v0", "nud", "reachable")
    end = time.monotonic() + 10
    while "02:00:00:00:00:99" in ip("-n", there, "neigh", "show", address):
        assert time.monotonic() < end, "the neighbour never heard of it"
        announce_address(here, "v0", address)
        await asyncio.sleep(0.1)
    mac = ip("-n", here, "-br", "link", "show", "v0").split()[2]
    assert mac in ip("-n", there, "neigh", "show", address)
