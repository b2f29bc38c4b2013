"""What the edges and gateways are told about a pool's addresses."""

from functools import lru_cache
from ipaddress import ip_network

from fsm.overlap import aggregate, span
from fsm.records import PoolSpec
from fsm.records.cluster import MAX_IN_USE
from fsm.records.outbound import INTERNAL_NETWORKS
from fsm.records.two_way import covers

_LONGEST_ANNOUNCED = {4: 24, 6: 48}
"""The longest prefixes that the internet accepts."""
_MAX_SPLIT_BITS = 6
"""A prefix becomes at most 64 routes, since a failover has to move each of them."""


def routed_prefixes(spec: PoolSpec) -> tuple[str, ...]:
    """Return the pool's prefixes, with parts in place of each that the operator may announce.

    A routing daemon announces such a prefix because it has a route for it, usually one that discards. A second route
    for the same prefix would either lose against that one, or replace it and so end the announcement. If possible,
    the parts are too long for the internet, so that the filter of a daemon that redistributes kernel routes stops them.
    """
    if spec.source_nat:  # its addresses are private
        return spec.addresses
    return _split(spec.addresses, aggregates(spec))


def aggregates(spec: PoolSpec) -> tuple[str, ...]:
    return tuple(prefix for prefix in (spec.aggregate, spec.aggregate_ipv6) if prefix)


@lru_cache(maxsize=32_768)
def _split(prefixes: tuple[str, ...], announced: tuple[str, ...]) -> tuple[str, ...]:
    routed: list[str] = []
    for prefix in prefixes:
        network = ip_network(prefix)
        bits = _LONGEST_ANNOUNCED[network.version] + 1 - network.prefixlen
        if 0 < bits <= _MAX_SPLIT_BITS and not covers(INTERNAL_NETWORKS, prefix):
            routed += map(str, network.subnets(bits))
        elif bits > 0 or span(prefix) in map(span, announced):
            routed += map(str, network.subnets())  # a single address stays as it is
        else:
            routed.append(prefix)
    return tuple(dict.fromkeys(routed))


def addresses_in_use(spec: PoolSpec) -> tuple[str, ...]:
    """Return the blocks of addresses that are known to have a service, unless each prefix is a single address."""
    if all(first == last for _, first, last in map(span, spec.addresses)):
        return ()
    named = [each.address for each in spec.forwards] + [each.to for each in spec.port_mappings]
    if spec.health_check is not None:
        named.append(spec.health_check.address)
    if spec.outbound is not None:
        named += (each.to for each in spec.outbound.hosts)
    return _blocks((*named, *(spec.services.in_use if spec.services else ())))


@lru_cache(maxsize=4096)
def _blocks(addresses: tuple[str, ...]) -> tuple[str, ...]:
    return aggregate(filter(None, addresses))[:MAX_IN_USE]
