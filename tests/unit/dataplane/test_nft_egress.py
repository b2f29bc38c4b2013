"""Rules that keep tenants apart, as far as they are text; the lab shows that no packet gets through."""

import pytest

from dataplane.nft.egress import ComputeEgressRules, GatewayEgressRules, SnatMapping
from dataplane.nft.rules import outline_of

SEGMENTS = "2001:db8:5000::/36"


def rules(ruleset: str, chain: str) -> list[str]:
    return outline_of(ruleset).rules[chain]


def test_nft_drops_tenant_packets_addressed_to_srv6_segments() -> None:
    text = ComputeEgressRules("out0", SEGMENTS, {"tenant1": 1001, "tenant2": 1002}, {}).ruleset()
    first = rules(text, "egress_first")
    forged = [f'iifname "{name}" ip6 daddr {SEGMENTS} counter drop' for name in ("tenant1", "tenant2")]
    assert first[:2] == forged, "before anything lets the packet pass untracked"


@pytest.mark.parametrize(
    ("inner", "allowed"),
    [
        ({}, ["", ""]),
        ({1001: ("100.64.0.2",)}, ["100.64.0.2", ""]),
        (
            {1001: ("100.64.0.10", "fd64::1"), 1002: ("100.64.0.9",)},
            ["{ 100.64.0.9, 100.64.0.10 }", "fd64::1"],
        ),
    ],
)
def test_compute_node_lets_only_inner_source_addresses_out(
    inner: dict[int, tuple[str, ...]], allowed: list[object]
) -> None:
    last = rules(ComputeEgressRules("out0", SEGMENTS, {"tenant1": 1001}, inner).ruleset(), "egress_last")
    assert [rule.removesuffix(" counter drop").partition("saddr != ")[2] for rule in last] == allowed
    assert all(rule.endswith(" counter drop") for rule in last)


def test_gateway_nft_rules_block_tenant_traffic_to_the_gateway_and_to_denied_networks() -> None:
    exits = (SnatMapping("100.64.0.0/18", "192.0.2.200"), SnatMapping("fd64::/64", "2001:db8:2::1"))
    text = GatewayEgressRules("fab0", ("tun0",), SEGMENTS, exits, ("10.0.0.0/8", "fc00::/7")).ruleset()
    assert len(rules(text, "egress_input")) == 2
    closed = "\n".join(rules(text, "egress_pass"))
    assert all(address in closed for address in ("10.0.0.0", "fc00::", "2001:db8:5000::"))
