"""Prefix aggregation and the overlap index, compared with the standard library."""

from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network
from random import Random

import pytest

from fsm.overlap import PrefixIndex, aggregate


def some_prefixes(seed: int) -> list[str]:
    draw = Random(seed)
    ipv4 = [f"198.18.0.{draw.randrange(256)}/{draw.choice((32, 32, 31, 30, 28))}" for _ in range(60)]
    ipv6 = [f"2001:db8::{draw.randrange(64):x}/{draw.choice((128, 127, 125))}" for _ in range(20)]
    return [str(ip_network(prefix, strict=False)) for prefix in (*ipv6, *ipv4)]


@pytest.mark.parametrize("prefixes", [*map(some_prefixes, range(5)), [], ["0.0.0.0/1", "128.0.0.0/1", "::/0"]])
def test_prefix_aggregation_matches_the_standard_library(prefixes: list[str]) -> None:
    networks = list(map(ip_network, prefixes))
    ipv4 = collapse_addresses(each for each in networks if isinstance(each, IPv4Network))
    ipv6 = collapse_addresses(each for each in networks if isinstance(each, IPv6Network))
    assert aggregate(prefixes) == tuple(map(str, (*ipv4, *ipv6)))


@pytest.mark.parametrize("seed", range(3))
def test_incrementally_built_prefix_index_finds_every_overlap(seed: int) -> None:
    prefixes, index = some_prefixes(seed), PrefixIndex[int]({})
    networks = list(map(ip_network, prefixes))
    for number, prefix in enumerate(prefixes):
        index.add(prefix, number)
    for asked in map(ip_network, some_prefixes(seed + 100)):
        assert index.holders(str(asked)) == {number for number, each in enumerate(networks) if each.overlaps(asked)}
