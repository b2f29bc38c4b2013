"""Builds an edge's rules for port mappings and outbound traffic, whole or without the requests that are refused."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from dataplane.nft.forwarding import mapping_rules
from dataplane.nft.matches import (
    destination,
    destination_ports,
)
from dataplane.nft.rules import base_chain, joined, ruleset_of
from fsm.numbers import Priority
from fsm.records.forwarding import PortMapping
from fsm.records.outbound import SourceNat
from fsm.records.two_way import public_ports
from orchestrator.agent.rules.requests import Request


@dataclass(frozen=True)
class MappingRules:
    """The arguments of `mapping_rules`. `sources` has the edge's own public address of each IP version."""

    mappings: Sequence[PortMapping]
    interface_prefix: str
    source_nat: Sequence[SourceNat]
    own: Collection[str]
    connected: Collection[int]
    egress: Collection[str]
    sources: Mapping[int, str]
    with_filters: bool

    def requests(self) -> Iterator[Request]:
        yield from map(port_request, self.mappings)
        yield from map(_outbound_request, self.source_nat)

    def render(self, left_out: Collection[Request] = ()) -> str | None:
        """A port is closed rather than opened without its lists, and outbound traffic is dropped."""
        mappings, source_nat = self.mappings, self.source_nat
        closed = [each for each in mappings if left_out and each.is_filtered and port_request(each) in left_out]
        if left_out:
            mappings = [each for each in mappings if port_request(each) not in left_out]
            source_nat = [replace(each, to="") if _outbound_request(each) in left_out else each for each in source_nat]
        ruleset = mapping_rules(
            mappings,
            self.interface_prefix,
            source_nat,
            self.own,
            self.connected,
            self.egress,
            with_filters=self.with_filters,
            two_way=public_ports(mappings, source_nat, self.sources),
        )
        return joined(ruleset, _closing_rules(closed))


def _closing_rules(mappings: Sequence[PortMapping]) -> str | None:
    """A filter also guards the pool address, which may be routed. These rules need no module."""
    drops = [f"{destination(x.to)} {destination_ports(x.protocol, x.port, x.end_port)} drop" for x in mappings]
    return ruleset_of(base_chain("refused", "filter", "prerouting", Priority.ALLOW_LISTS, drops)) if drops else None


def port_request(mapping: PortMapping) -> Request:
    """The request for a port's DNAT together with its lists."""
    allowed, denied = (mapping.sources, mapping.allow_lists), (mapping.deny, mapping.deny_lists)
    options = [name for name, lists in (("--allow", allowed), ("--deny", denied)) if any(lists)]
    option = " with ".join(options) or "the port mapping"
    variant = bool(mapping.address), mapping.protocol
    return Request(option, "the port is closed", (mapping.to,), mapping.label, True, True, (allowed, denied), variant)


def _outbound_request(rule: SourceNat) -> Request:
    return Request("outbound traffic", "it is dropped", (rule.source,), settings=rule.to)
