"""What the agents are told about a pool's addresses."""

import pytest

from fsm.overlap import aggregate
from fsm.pool.prefixes import addresses_in_use, routed_prefixes
from fsm.records import HealthCheck, PoolSpec
from fsm.records.cluster import PoolServices


@pytest.mark.parametrize(
    ("announced", "prefix", "routed"),
    [
        ("", "192.0.2.0/24", ("192.0.2.0/25", "192.0.2.128/25")),
        ("", "2001:db8:2::/48", ("2001:db8:2::/49", "2001:db8:2:8000::/49")),
        ("192.0.2.8/29", "192.0.2.8/29", ("192.0.2.8/30", "192.0.2.12/30")),
        ("2001:db8:2::/64", "2001:db8:2::/64", ("2001:db8:2::/65", "2001:db8:2:0:8000::/65")),
        ("192.0.2.0/24", "192.0.2.0/25", ("192.0.2.0/25",)),
        ("192.0.2.8/32", "192.0.2.8/32", ("192.0.2.8/32",)),
    ],
)
def test_a_prefix_that_may_be_announced_is_routed_as_halves(announced, prefix, routed):
    assert routed_prefixes(PoolSpec("web", announced, (prefix,), "group")) == routed


@pytest.mark.parametrize(
    ("prefix", "count", "length"),
    [
        ("198.18.0.0/23", 4, 25),
        ("198.18.0.0/19", 64, 25),
        ("2001:db8::/43", 64, 49),
        ("198.18.0.0/18", 2, 19),
        ("2001:db8::/32", 2, 33),
        ("10.80.0.0/22", 2, 23),
    ],
)
def test_a_public_prefix_is_routed_in_parts_that_the_internet_refuses_unless_they_are_too_many(prefix, count, length):
    routed = routed_prefixes(PoolSpec("web", "", (prefix,), "group"))
    assert [each.partition("/")[2] for each in routed] == [str(length)] * count
    assert aggregate(routed) == (prefix,)


def test_the_addresses_in_use_are_those_of_checks_and_services():
    check, services = HealthCheck("192.0.2.10", 443), PoolServices(in_use=("192.0.2.0/30", "192.0.2.11/32"))
    spec = PoolSpec("web", "", ("192.0.2.0/26",), "group", health_check=check, services=services)
    assert addresses_in_use(spec) == ("192.0.2.0/30", "192.0.2.10/31")
    assert addresses_in_use(PoolSpec("web", "", ("192.0.2.10/32",), "group", health_check=check)) == ()
