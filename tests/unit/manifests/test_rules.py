"""Objects from an API server are validated individually, and the newer one loses a conflict."""

import ipaddress
from itertools import combinations
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from orchestrator.manifests.loader import Intent, read_objects
from tests.support.config.texts import EDGE_GATEWAY, POOL

GROUP: dict[str, Any] = yaml.safe_load(EDGE_GATEWAY)


def pool(name: str, *addresses: str, group: str = "edge-gateway") -> dict[str, Any]:
    """A pool object as an API server returns it."""
    found: dict[str, Any] = yaml.safe_load(POOL)
    found["metadata"] = {"name": name}
    found["spec"] |= {"addresses": list(addresses), "gatewayRef": group, "aggregate": "192.0.2.0/24"}
    return found


def read(*objects: dict[str, Any]) -> Intent:
    return read_objects([("", value) for value in objects])


def names(intent: Intent) -> list[str]:
    return [spec.name for spec in intent.pools]


def test_invalid_object_is_rejected_without_affecting_the_others() -> None:
    found = read(GROUP, pool("good", "192.0.2.0/26"), pool("bad", "192.0.2.65/26"), pool("lost", group="other"))
    assert found.ok
    assert names(found) == ["good"]
    assert set(found.refused) == {("EIPPool", "bad"), ("EIPPool", "lost")}
    assert "host bits" in str(found.refused["EIPPool", "bad"][0])


def test_overlaps_are_resolved_by_rejecting_the_newer_pool_in_turn() -> None:
    """The wide pool covers two that overlap each other. It is rejected first, and then the newer of those."""
    narrow, inner = pool("a-narrow", "192.0.2.0/27"), pool("b-inner", "192.0.2.0/28")
    found = read(GROUP, narrow, inner, pool("c-wide", "192.0.2.0/25"))
    assert names(found) == ["a-narrow"]
    assert "192.0.2.0/27 of EIPPool/a-narrow" in str(found.refused["EIPPool", "b-inner"][0])


def test_pool_that_overlaps_only_a_rejected_pool_is_accepted() -> None:
    """Otherwise a tenant could block other tenants' changes with an invalid object."""
    found = read(GROUP, pool("old", "192.0.2.0/26"), pool("wide", "192.0.2.0/24"), pool("young", "192.0.2.128/25"))
    assert names(found) == ["old", "young"]


def test_newer_of_a_pool_and_an_overlapping_tunnel_range_is_rejected() -> None:
    tunnels = {**GROUP, "spec": {**GROUP["spec"], "tunnel": {"ipv4": "192.0.0.0/16"}}}
    assert names(read(tunnels, pool("web", "192.0.2.0/26"))) == []
    found = read(pool("web", "192.0.2.0/26"), tunnels)
    assert names(found) == ["web"]
    assert list(found.refused) == [("EdgeGateway", "edge-gateway")]


@given(st.lists(st.tuples(st.integers(0, 15), st.integers(26, 30)), max_size=8))
def test_accepted_pools_never_overlap_and_the_oldest_is_kept(blocks: list[tuple[int, int]]) -> None:
    nets = [ipaddress.ip_network(f"192.0.2.{16 * start}/{bits}", strict=False) for start, bits in blocks]
    pools = [pool(f"pool-{number}", str(net)) for number, net in enumerate(nets)]
    found = read(GROUP, *pools)
    taken = [ipaddress.ip_network(spec.addresses[0]) for spec in found.pools]
    assert not any(one.overlaps(other) for one, other in combinations(taken, 2))
    assert len(found.pools) + len(found.refused) == len(pools)
    assert not pools or "pool-0" in names(found)


@given(st.lists(st.tuples(st.sampled_from(["TCP", "UDP"]), st.integers(1, 30), st.integers(0, 8)), max_size=10))
def test_pool_is_rejected_exactly_if_its_port_mapping_overlaps_an_accepted_pools(ranges):
    pools, expected, taken = [], [], set()
    for n, (protocol, first, more) in enumerate(ranges):
        pools.append(pool(f"p{n}", f"192.0.2.{n}"))
        mapping = {"protocol": protocol, "port": first, "endPort": first + more, "to": f"192.0.2.{n}"}
        pools[-1]["spec"]["portMappings"] = [mapping]
        if taken.isdisjoint(ports := {(protocol, port) for port in range(first, first + more + 1)}):
            expected.append(f"p{n}")
            taken |= ports
    assert names(read(GROUP, *pools)) == expected


@pytest.mark.parametrize("prefix", ["10.77.3.4/32", "10.78.0.0/16", "fd77:0:0:5::/64", "fd78::/32"])
def test_the_newer_of_a_pool_and_a_tunnel_or_probe_range_is_rejected(prefix):
    inside = pool("inside", prefix)
    del inside["spec"]["aggregate"]
    assert set(read(GROUP, inside, pool("web", "192.0.2.0/26")).refused) == {("EIPPool", "inside")}
    assert set(read(inside, GROUP).refused) == {("EdgeGateway", "edge-gateway")}
