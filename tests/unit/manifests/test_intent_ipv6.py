"""IPv6 prefixes and ranges in manifests, with exact error messages."""

import pytest

from tests.support.config.manifests import GROUP, read, refusal
from tests.support.config.refusals import FIRST
from tests.support.config.texts import BOTH, EDGE_GATEWAY, POOL


def test_dual_stack_pool_is_accepted() -> None:
    intent = read({"a.yaml": EDGE_GATEWAY, "b.yaml": BOTH})
    assert intent.problems == ()
    pool = intent.pools[0]
    assert (pool.aggregate, pool.aggregate_ipv6) == ("192.0.2.0/24", "2001:db8::/32")
    assert pool.addresses == ("192.0.2.0/26", "2001:db8:2::/64")


@pytest.mark.parametrize("prefix", ["2001:db8::/32", "2001:db8:2::/64", "2001:db8:2::10/128"])
def test_ipv6_only_pool_is_accepted(prefix: str) -> None:
    text = POOL.replace("192.0.2.0/24", "2001:db8::/32").replace("192.0.2.0/26", prefix)
    intent = read({"a.yaml": EDGE_GATEWAY, "b.yaml": text})
    assert intent.problems == ()
    assert (intent.pools[0].aggregate, intent.pools[0].aggregate_ipv6) == ("2001:db8::/32", "")
    assert intent.pools[0].addresses == (prefix,)


def test_ipv6_prefixes_are_normalised() -> None:
    text = POOL.replace("192.0.2.0/24", "2001:0DB8::/32").replace("192.0.2.0/26", "2001:db8:0002:0::/64")
    assert read({"a.yaml": EDGE_GATEWAY, "b.yaml": text}).pools[0].addresses == ("2001:db8:2::/64",)


def test_overlapping_ipv6_pools_are_rejected() -> None:
    other = BOTH.replace("pool-1", "pool-2").replace("192.0.2.0/26", "192.0.2.64/26").replace("2::/64", "2::/48")
    assert refusal({"a.yaml": EDGE_GATEWAY, "b.yaml": BOTH, "c.yaml": other}) == [
        "c.yaml: EIPPool/external-ip-pool-2: spec.addresses[1]: value '2001:db8:2::/48': must be a prefix that does "
        "not "
        f"overlap 2001:db8:2::/64 of {FIRST} in b.yaml"
    ]


def test_pool_overlapping_ipv6_tunnel_or_probe_ranges_is_rejected() -> None:
    text = BOTH.replace("2001:db8::/32", "fd00::/8").replace("2001:db8:2::/64", "fd77::/48")
    probes = EDGE_GATEWAY + "  tunnel: {probe: {ipv6: 'fd77:1::/64'}}\n"
    assert refusal({"a.yaml": EDGE_GATEWAY, "b.yaml": text}) == [
        f"a.yaml: {GROUP}: spec.tunnel.ipv6: value 'fd77::/48': must be a prefix that does not overlap fd77::/48 of "
        f"{FIRST} in "
        "b.yaml"
    ]
    assert refusal({"a.yaml": probes, "b.yaml": text.replace("[192.0.2.0/26, fd77::/48]", "['fd77:1::/48']")})[0] == (
        f"a.yaml: {GROUP}: spec.tunnel.probe.ipv6: value 'fd77:1::/64': must be a prefix that does not overlap "
        "fd77:1::/48 of "
        f"{FIRST} in b.yaml"
    )


def test_overlapping_ipv6_probe_and_tunnel_ranges_are_rejected() -> None:
    text = EDGE_GATEWAY + "  tunnel: {probe: {ipv6: 'fd77::/64'}}\n"
    assert refusal({"a.yaml": text, "b.yaml": POOL}) == [
        f"a.yaml: {GROUP}: spec.tunnel.probe.ipv6: value 'fd77::/64': must be a prefix that does not overlap "
        "tunnel.ipv6, "
        "fd77::/48"
    ]


@pytest.mark.parametrize(("length", "valid"), [(32, False), (48, False), (128, True)])
def test_an_egress_pool_holds_a_single_ipv6_address(length: int, valid: bool) -> None:
    pool = BOTH.replace("/26", "/32").replace("2001:db8:2::/64", f"2001:db8::/{length}")
    gateway = (
        "apiVersion: networking.example.net/v1alpha1\nkind: NetworkGateway\nmetadata: {name: out}\n"
        "spec: {poolRef: external-ip-pool-1, egressSID: 'fd50::/48'}\n"
    )
    problems = read({"a.yaml": EDGE_GATEWAY, "b.yaml": pool, "c.yaml": gateway}).problems
    assert [problem.field for problem in problems] == ([] if valid else ["spec.poolRef"])


@pytest.mark.parametrize(("file", "field"), [("b.yaml", "spec.failover"), ("d.yaml", "spec.poolRef")])
def test_the_newer_of_a_per_edge_pool_and_its_network_gateway_is_rejected(file, field):
    files = {"a.yaml": EDGE_GATEWAY, "c.yaml": POOL.replace("/26", "/32") + "  failover: PerEdge\n"}
    assert [pool.may_split for pool in read(files).pools] == [True]
    files[file] = (
        "apiVersion: networking.example.net/v1alpha1\nkind: NetworkGateway\nmetadata: {name: out}\n"
        "spec: {poolRef: external-ip-pool-1, egressSID: 'fd50::/48'}\n"
    )
    (problem,) = read(dict(sorted(files.items()))).problems
    assert problem.field == field and "egress needs all edges to use the same gateway" in str(problem)


@pytest.mark.parametrize(("file", "field"), [("b.yaml", "spec.spread"), ("d.yaml", "spec.poolRef")])
def test_the_newer_of_a_spread_pool_and_its_network_gateway_is_rejected(file, field):
    files = {"a.yaml": EDGE_GATEWAY, "c.yaml": POOL.replace("/26", "/32") + "  spread: 16\n"}
    assert [pool.spread for pool in read(files).pools] == [16]
    files[file] = (
        "apiVersion: networking.example.net/v1alpha1\nkind: NetworkGateway\nmetadata: {name: out}\n"
        "spec: {poolRef: external-ip-pool-1, egressSID: 'fd50::/48'}\n"
    )
    (problem,) = read(dict(sorted(files.items()))).problems
    assert problem.field == field and "egress needs a single gateway" in str(problem)
