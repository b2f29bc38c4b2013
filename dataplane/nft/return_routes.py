"""Builds a gateway's nftables rules for services that see their clients and reply through a session address. No I/O.

Only the holder of the session address receives such replies. The pool's health check is therefore masqueraded, so that
it works on standbys too, and the holder tests the service's route with a separate check.
"""

from collections.abc import Sequence
from ipaddress import ip_address

from dataplane.nft.matches import (
    by_family,
    destination,
    family,
    nat,
)
from dataplane.nft.rules import base_chain, ruleset_of
from dataplane.nft.syntax import quoted, span, transport
from fsm.numbers import Dnat, Priority, Snat
from fsm.records.forwarding import Forward
from fsm.records.outbound import INTERNAL_NETWORKS
from fsm.records.return_routes import ReturnRoute

_ALIASES = {4: ip_address("169.254.128.1"), 6: ip_address("fd62:6770:6c62:1::1")}


def check_alias(route: ReturnRoute, index: int) -> str:
    """Return the address at which the probe namespace reaches the host of route number `index` as a client would."""
    return str(_ALIASES[ip_address(route.host).version] + index)


def return_route_rules(
    direct: Sequence[Forward], checked: Sequence[ReturnRoute], probe_device: str, first_index: int = 0
) -> str | None:
    """Render the rules that keep the clients' addresses for `direct`, and give each check its own client address."""
    if not direct and not checked:
        return None
    from_probe = f"iifname {quoted(probe_device)}"
    to_host, as_client = [], []
    for index, route in enumerate(checked, first_index):
        alias = destination(check_alias(route, index))
        to_host.append(f"{from_probe} {alias} {nat('dnat', route.host)}")
        as_client.append(f"{from_probe} ct original {alias} {nat('snat', route.check_source)}")
    masqueraded = [f"{from_probe} {_connections(each)} masquerade" for each in direct]
    unchanged = [f"{_connections(each)} snat {family(each.version)} to {family(each.version)} saddr" for each in direct]
    return ruleset_of(
        base_chain("route_checks", "nat", "prerouting", Dnat.FORWARDS, to_host),
        base_chain("clients", "nat", "postrouting", Snat.KEEP_SOURCE, [*as_client, *masqueraded, *unchanged]),
        base_chain("clients_input", "nat", "input", Snat.KEEP_SOURCE, unchanged),
    )


def waiting_rules(forwards: Sequence[Forward], probe_device: str) -> str | None:
    """Render the rules that drop the internet's new connections to `forwards`, whose replies may take the home line."""
    drops, internal = [], by_family(INTERNAL_NETWORKS)
    for each in forwards:
        ip = family(each.version)
        new = f"ct state new iifname != {quoted(probe_device)}"
        drops.append(f"{new} {ip} saddr != {internal[ip]} {destination(each.to)} {_connections(each)} drop")
    return ruleset_of(base_chain("clients_waiting", "filter", "forward", Priority.FILTER, drops)) if drops else None


def hiding_rules(forwards: Sequence[Forward]) -> str | None:
    """Render the rules that masquerade the new clients of `forwards`, unless they have got a session address."""
    rules = [f"{_connections(each)} {destination(each.to)} masquerade" for each in forwards]
    return ruleset_of(base_chain("clients_hidden", "nat", "postrouting", Snat.FORWARDS, rules)) if rules else None


def _connections(forward: Forward) -> str:
    ports = f"meta l4proto {transport(forward.protocol)} ct original proto-dst {span(forward.port, forward.end_port)}"
    return f"ct original {destination(forward.address)} {ports}"
