"""The text of the matches and statements that the nftables rule builders share."""

import pytest

from dataplane.nft import matches
from fsm.records.forwarding import PortMapping
from fsm.records.outbound import SourceNat


def test_prefixes_are_grouped_by_family_and_a_family_without_any_is_left_out():
    prefixes = ["192.0.2.0/24", "2001:db8::1/128", "198.51.100.1/32"]
    assert matches.by_family(prefixes) == {"ip": "{ 192.0.2.0/24, 198.51.100.1 }", "ip6": "2001:db8::1"}
    assert matches.by_family(["2001:db8::/64"]) == {"ip6": "2001:db8::/64"}


@pytest.mark.parametrize(
    ("key", "mask", "text"), [("ct mark", 0xF00, "ct mark & 0xf00"), ("ct mark", 0xFFFFFFFF, "ct mark")]
)
def test_a_mark_is_masked_unless_all_of_its_bits_count(key, mask, text):
    assert matches.masked(key, mask) == text


@pytest.mark.parametrize(
    ("value", "mask", "text"),
    [
        (0x100, 0xF00, "meta mark set meta mark & 0xfffff0ff | 0x100"),
        (0, 0xF00, "meta mark set meta mark & 0xfffff0ff"),
        (0x100, 0xFFFFFFFF, "meta mark set 0x100"),
    ],
)
def test_setting_a_mark_keeps_the_bits_outside_the_mask(value, mask, text):
    assert matches.set_bits("meta mark", value, mask) == text


def test_a_translation_puts_an_ipv6_address_in_brackets_only_before_a_port():
    assert matches.nat("snat", "192.0.2.1") == "snat ip to 192.0.2.1"
    assert matches.nat("snat", "2001:db8::1") == "snat ip6 to 2001:db8::1"
    assert matches.nat("dnat", "192.0.2.1", "80") == "dnat ip to 192.0.2.1:80"
    assert matches.nat("dnat", "2001:db8::1", "80-90") == "dnat ip6 to [2001:db8::1]:80-90"


@pytest.mark.parametrize(
    ("public", "pool", "text"),
    [
        ("203.0.113.1", "192.0.2.1", "ip daddr 203.0.113.1 udp dport 53-54"),
        ("", "192.0.2.1", "ip daddr != 127.0.0.0/8 udp dport 53-54 fib daddr type local"),
        ("", "2001:db8::1", "ip6 daddr != ::1 udp dport 53-54 fib daddr type local"),
    ],
)
def test_a_mapping_without_an_address_matches_every_local_one_except_loopback(public, pool, text):
    assert matches.arrives_at(PortMapping(public, "udp", 53, 54, pool)) == text


@pytest.mark.parametrize(
    ("sources", "tests"),
    [
        ([], [""]),
        (["192.0.2.0/25"], ["ip saddr != 192.0.2.0/25 ", "meta nfproto ipv6 "]),
        (["2001:db8::/64"], ["meta nfproto ipv4 ", "ip6 saddr != 2001:db8::/64 "]),
        (
            ["192.0.2.0/24", "2001:db8::/64", "192.0.2.1/32"],
            ["ip saddr != 192.0.2.0/24 ", "ip6 saddr != 2001:db8::/64 "],
        ),
    ],
    ids=["none", "IPv4", "IPv6", "both, with an overlap"],
)
def test_of_a_tunnels_packets_only_those_of_outbound_hosts_reach_the_mappings(sources, tests):
    rules = matches.not_hairpin([SourceNat(source, "") for source in sources], "bgplb-")
    assert list(rules) == [f'iifname "bgplb-*" {test}accept' for test in tests]
