"""Builds an edge's rules for port mappings and outbound traffic, whole or without the requests that are refused."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from dataplane.nft.forwarding import mapping_rules
from fsm.records._two_way import public_ports
from fsm.records.forwarding import PortMapping
from fsm.records.outbound import SourceNat
from orchestrator.agents._rules.requests import Request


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
        yield from (deny_request(each) for each in self.mappings if each.deny)
        yield from map(_outbound_request, self.source_nat)

    def render(self, left_out: Collection[Request] = ()) -> str | None:
        """A port is closed rather than opened without its allow-list, and outbound traffic is dropped."""
        mappings, source_nat = self.mappings, self.source_nat
        if left_out:
            mappings = [each for each in mappings if port_request(each) not in left_out]
            mappings = [replace(each, deny=()) if deny_request(each) in left_out else each for each in mappings]
            source_nat = [replace(each, to="") if _outbound_request(each) in left_out else each for each in source_nat]
        return mapping_rules(
            mappings,
            self.interface_prefix,
            source_nat,
            self.own,
            self.connected,
            self.egress,
            with_filters=self.with_filters,
            two_way=public_ports(mappings, source_nat, self.sources),
        )


def port_request(mapping: PortMapping) -> Request:
    """The request for a port's DNAT together with its allow-list."""
    option = "--allow" if mapping.sources or mapping.allow_lists else "the port mapping"
    settings = mapping.sources, mapping.allow_lists
    return Request(option, "the port is closed", (mapping.to,), mapping.label, True, True, settings)


def deny_request(mapping: PortMapping, option: str = "--deny") -> Request:
    return Request(option, "those clients are served", (mapping.to,), mapping.label, settings=mapping.deny)


def _outbound_request(rule: SourceNat) -> Request:
    return Request("outbound traffic", "it is dropped", (rule.source,), settings=rule.to)
