"""`egress.closed` adds to the networks that a gateway closes by default, and `egress.open` makes exceptions."""

import re
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest
from pydantic import ValidationError

from dataplane.nft.rules import outline_of
from fsm.records import GatewayEgress
from orchestrator.config.egress import PRIVATE_RANGES, Egress
from orchestrator.egress.state import EgressState, closed_warnings, kernel_state
from orchestrator.gateway.state import Uplink
from orchestrator.migrations.closed_networks import with_closed_meaning
from orchestrator.store.schema.records import decode, encode

FABRIC = {"interface": "eth1", "router": "2001:db8:f0::1", "segments": "fd05::/32", "locator": "fd05:0:a::/48"}
SPEC = GatewayEgress("fd05:0:e::/48", ("192.0.2.200/32", "2001:db8:2::1/128"), ("100.64.0.0/18", "fd64::/64"), {})
OWN = "203.0.113.0/24"
ADDRESSES = ("10.1.0.1", "10.2.0.1", "169.254.169.254", "fd00::1", "203.0.113.1", "198.51.100.1")


def started(state, **settings):
    """Return the configuration, and the state after an agent has read it from disk and received its NetworkGateway."""
    config = Egress(**FABRIC, **settings)
    return config, replace(with_closed_meaning(decode(encode(state), EgressState, ""), config), gateways={"e": SPEC})


def reachable(config, state):
    rules = outline_of(kernel_state(config, state, Uplink(1, ("t",))).nft).rules["egress_pass"]
    dropped = [ip_network(prefix) for prefix in re.findall(r"daddr (\S+) counter drop", "\n".join(rules))]
    return [address for address in ADDRESSES if not any(ip_address(address) in each for each in dropped)]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, ["203.0.113.1", "198.51.100.1"]),
        ({"closed": [OWN]}, ["198.51.100.1"]),
        ({"closed": [OWN], "open": ["10.1.0.0/16", "fd00::/8"]}, ["10.1.0.1", "fd00::1", "198.51.100.1"]),
        ({"closed": [OWN, "10.2.0.0/16"], "open": ["10.0.0.0/8"]}, ["10.1.0.1", "198.51.100.1"]),
    ],
)
def test_a_list_adds_to_the_default_also_if_it_is_written_later(settings, expected):
    for before in (EgressState(), started(EgressState())[1]):
        config, state = started(before, **settings)
        assert (reachable(config, state), closed_warnings(state)) == (expected, [])


def test_an_exception_within_the_operators_own_list_is_refused():
    with pytest.raises(ValidationError, match="closed"):
        Egress(**FABRIC, closed=["10.0.0.0/8"], open=["10.1.0.0/16"])


@pytest.mark.parametrize("closed", [[], [OWN]])
def test_an_upgraded_gateway_keeps_its_open_networks_and_reports_them_until_open_is_set(closed):
    config, state = started(EgressState({"e": SPEC}), closed=closed)
    config, state = started(state, closed=[OWN])
    assert reachable(config, state) == [each for each in ADDRESSES if each != "203.0.113.1"]
    assert "egress.open" in closed_warnings(state)[0].fix
    config, state = started(state, closed=[OWN], open=[])
    assert (reachable(config, state), closed_warnings(state)) == (["198.51.100.1"], [])
    assert reachable(*started(state, closed=[OWN])) == ["198.51.100.1"]


@pytest.mark.parametrize("settings", [{}, {"closed": [*PRIVATE_RANGES, OWN]}])
def test_an_upgraded_gateway_that_closed_the_private_networks_reports_nothing(settings):
    config, state = started(EgressState({"e": SPEC}), **settings)
    assert ("10.1.0.1" in reachable(config, state), closed_warnings(state)) == (False, [])
