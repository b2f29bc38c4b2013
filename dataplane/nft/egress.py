"""The egress chains of the table ``inet bgplb``. No I/O.

On a compute node each attachment has its own conntrack zone, so tenants' addresses may overlap, and is translated to an
inner address that is unique in the fabric. A gateway translates inner addresses to the public one. ``egress_last`` is
the safety net: it drops whatever would leave untranslated.

A flow gets only one DNAT. ``egress_no_dnat`` gives a tenant's flow one that changes nothing, so the host's own rules,
such as kube-proxy's, never see it. After End.DX4 or End.DX6, a real one drops the packet or crashes the kernel.

An attachment is a tenant network's connection to a compute node.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address

from dataplane.nft.matches import (
    by_family,
    destination,
    family_of,
    nat,
    source,
)
from dataplane.nft.rules import Map, base_chain, ruleset_of
from dataplane.nft.syntax import address, interfaces, quoted, rule, span
from fsm.numbers import Dnat, Priority, Snat, Zone

PORTS = (1024, 65535)
"""The SNAT port range. All gateways use the whole range, because conntrack sync gives them the same connections."""
PROBE_ZONE = Zone.PROBES
_WITH_PORTS = {"ip": "{ icmp, tcp, udp }", "ip6": "{ tcp, udp, icmpv6 }"}
_ICMP = {"ip": "icmp", "ip6": "icmpv6"}
_NFPROTO = {"ip": "ipv4", "ip6": "ipv6"}
_ZONE = "ct original zone"


@dataclass(frozen=True)
class SnatMapping:
    """An SNAT mapping for tenants' outbound traffic: sources in the prefix `inner` become the public `address`."""

    inner: str
    address: str


@dataclass(frozen=True)
class GatewayEgressRules:
    """A gateway's egress rules.

    `fabric` is its fabric interface, `tunnels` its tunnels, `segments` the prefix of all SIDs, and `closed` the
    destinations that tenants must not reach. `sources` lists the inner addresses in use, and None admits all. Those in
    `probes` may only ping the first address of a pair in `ends`, the edge's and the gateway's on the tunnel. Those in
    `direct_probes` too, and they are translated to the second. Spot checks ping it from the tenants' addresses.
    """

    fabric: str
    tunnels: tuple[str, ...]
    segments: str
    mappings: tuple[SnatMapping, ...]
    closed: tuple[str, ...] = ()
    sources: tuple[str, ...] | None = None
    probes: tuple[str, ...] = ()
    direct_probes: tuple[str, ...] = ()
    ends: tuple[tuple[str, str], ...] = ()

    def ruleset(self) -> str:
        first = [_untracked(self.segments), *self._inbound_drops(), *self._unassigned_drops()]
        no_dnat = [f"{self._from_tenants(mapping)} {_no_dnat(family_of(mapping.inner))}" for mapping in self.mappings]
        to_host = [f"{self._from_tenants(mapping)} counter drop" for mapping in self.mappings]
        forwarded = [*self._probe_filter(), *self._forward_drops()]
        translations = [*self._direct_translations(), *self._translations()]
        leaks = [f"{match} counter drop" for match, _ in self._leaving()]
        return ruleset_of(
            base_chain("egress_first", "filter", "prerouting", Priority.ZONES, first),
            base_chain("egress_no_dnat", "nat", "prerouting", Dnat.TENANTS, no_dnat),
            base_chain("egress_input", "filter", "input", Priority.FILTER, to_host),
            base_chain("egress_pass", "filter", "forward", Priority.FILTER, forwarded),
            base_chain("egress_translate", "nat", "postrouting", Snat.TENANTS, translations),
            base_chain("egress_last", "filter", "postrouting", Priority.GUARDS, leaks),
        )

    def _inbound_drops(self) -> Iterator[str]:
        """Yield rules that drop packets arriving from the tunnels for a tenant's fabric-internal address."""
        for tunnel in self.tunnels:
            for mapping in self.mappings:
                yield f"iifname {quoted(tunnel)} {destination(mapping.inner)} counter drop"

    def _unassigned_drops(self) -> Iterator[str]:
        """Yield rules that keep an inner address without a holder from making conntrack entries."""
        if self.sources is not None:
            assigned = _distinct(self.sources)
            for mapping in self.mappings:
                yield rule(self._from_tenants(mapping), _not_from(family_of(mapping.inner), assigned), "counter drop")

    def _probe_filter(self) -> Iterator[str]:
        """Yield rules that let probes reach the edge at the other end of the tunnel, and nothing else."""
        from_fabric = f"iifname {quoted(self.fabric)}"
        for ip, probes in _distinct((*self.probes, *self.direct_probes)).items():
            for edge in (edge for edge, _ in self.ends if family_of(edge) == ip):
                yield f"{from_fabric} {destination(edge)} {_ICMP[ip]} type echo-request accept"
            yield f"{from_fabric} {ip} saddr {probes} drop"

    def _direct_translations(self) -> Iterator[str]:
        probes = _distinct(self.direct_probes)
        for edge, own in self.ends:
            if (ip := family_of(own)) in probes:
                yield f"{ip} saddr {probes[ip]} {destination(edge)} {nat('snat', own)}"

    def _from_tenants(self, mapping: SnatMapping) -> str:
        """Match a tenant's decapsulated packets."""
        return f"iifname {quoted(self.fabric)} {source(mapping.inner)}"

    def _forward_drops(self) -> Iterator[str]:
        """Yield rules that drop tenant packets bound for the fabric, an SRv6 SID or a prefix in `closed`."""
        for mapping in self.mappings:
            yield f"{self._from_tenants(mapping)} oifname {quoted(self.fabric)} counter drop"
            for prefix in (*self.closed, self.segments):
                if family_of(prefix) == family_of(mapping.inner):
                    yield f"{self._from_tenants(mapping)} {destination(prefix)} counter drop"

    def _translations(self) -> Iterator[str]:
        for match, mapping in self._leaving():
            with_ports = f"meta l4proto {_WITH_PORTS[family_of(mapping.inner)]}"
            yield f"{match} {with_ports} {nat('snat', mapping.address, span(*PORTS))}"
            yield f"{match} {nat('snat', mapping.address)}"

    def _leaving(self) -> Iterator[tuple[str, SnatMapping]]:
        """Yield the match for each mapping's untranslated packets on their way into each tunnel."""
        for tunnel in self.tunnels:
            for mapping in self.mappings:
                yield f"oifname {quoted(tunnel)} {source(mapping.inner)}", mapping


@dataclass(frozen=True)
class ComputeEgressRules:
    """A compute node's egress rules.

    `device` is the interface of the tenants' default routes. `zones` maps tenant interfaces to conntrack zones, and
    `inner` maps zones to their inner addresses. The host's DNAT rules still apply to the destinations in `private`,
    such as a metadata service. `ports` maps zones to the number of TCP source ports that they may use. `probes`
    maps the source addresses of path probes, whose interface has PROBE_ZONE, to their inner addresses. `edges` are
    their destinations.
    """

    device: str
    segments: str
    zones: Mapping[str, int]
    inner: Mapping[int, Sequence[str]]
    private: tuple[str, ...] = ()
    ports: Mapping[int, int] = field(default_factory=dict)
    probes: Mapping[str, str] = field(default_factory=dict)
    edges: tuple[str, ...] = ()

    def ruleset(self) -> str:
        outbound, maps = f"oifname {quoted(self.device)}", list[Map]()
        # A tenant that sends to a SID itself could reach another tenant's network.
        first = [f"iifname {quoted(name)} {destination(self.segments)} counter drop" for name in sorted(self.zones)]
        first += _untracked(self.segments), *self._spot_check_drops()
        if self.zones:
            maps.append(Map.of("iifname", _ZONE, ((quoted(name), zone) for name, zone in sorted(self.zones.items()))))
            first.append(f"{_ZONE} set {maps[-1].lookup}")
        translations: list[str] = []
        for ip in _NFPROTO:
            for probe, inner in self.probes.items():
                if family_of(probe) == ip:
                    translations.append(f"{outbound} {_ZONE} {PROBE_ZONE} {source(probe)} {nat('snat', inner)}")
            for by_zone, translation in self._translations(ip):
                maps.append(by_zone)
                translations.append(f"{outbound} {translation}")
        # NAT skips these, so they could pass `egress_last` with another tenant's inner address as their source.
        tracked = [f"{outbound} ct state invalid,untracked counter drop", *self._edge_ping_drops()]
        own = _distinct((*self._inner_addresses(), *self.probes.values()))
        leaks = [rule(outbound, f"meta nfproto {_NFPROTO[ip]}", _not_from(ip, own), "counter drop") for ip in _NFPROTO]
        return ruleset_of(
            base_chain("egress_first", "filter", "prerouting", Priority.ZONES, first),
            base_chain("egress_no_dnat", "nat", "prerouting", Dnat.TENANTS, list(self._no_dnat())),
            base_chain("egress_output", "filter", "output", Priority.ZONES, [_untracked(self.segments)]),
            base_chain("egress_tracked", "filter", "postrouting", Priority.FILTER, tracked),
            base_chain("egress_translate", "nat", "postrouting", Snat.TENANTS, translations),
            base_chain("egress_last", "filter", "postrouting", Priority.GUARDS, leaks),
            maps=maps,
        )

    def _inner_addresses(self) -> list[str]:
        return [inner for given in self.inner.values() for inner in given]

    def _spot_check_drops(self) -> Iterator[str]:
        """Yield rules that keep the replies to spot checks out of the tenants' networks."""
        inner = _distinct(self._inner_addresses())
        for ip, edges in _distinct(self.edges).items():
            if ip in inner:
                yield f"{ip} saddr {edges} {ip} daddr {inner[ip]} {_ICMP[ip]} type echo-reply drop"

    def _edge_ping_drops(self) -> Iterator[str]:
        """Yield rules that drop a tenant's own pings to an edge, which a gateway cannot tell from spot checks."""
        for ip, edges in _distinct(self.edges).items():
            ping = f"{ip} daddr {edges} {_ICMP[ip]} type echo-request"
            yield f"oifname {quoted(self.device)} {ping} {_ZONE} != {PROBE_ZONE} counter drop"

    def _no_dnat(self) -> Iterator[str]:
        private = by_family(self.private)
        for ip in _NFPROTO if self.zones else ():
            public = f"{ip} daddr != {private[ip]}" if ip in private else ""
            yield rule(f"iifname {interfaces(self.zones)}", public, _no_dnat(ip))

    def _translations(self, ip: str) -> Iterator[tuple[Map, str]]:
        """Yield the translations to inner addresses, with their maps.

        Those to a part of the ports come first. That bounds the closed connections that still hold one.
        """
        pairs = [
            (zone, address(inner))
            for zone, given in sorted(self.inner.items())
            for inner in given
            if family_of(inner) == ip
        ]
        narrow: dict[int, list[tuple[int, str]]] = {}
        for zone, inner in pairs:
            if count := self.ports.get(zone):
                narrow.setdefault(count, []).append((zone, inner))
        for count, members in sorted(narrow.items()):
            by_zone = Map.of(_ZONE, f"{ip} daddr", members)
            yield by_zone, f"meta l4proto tcp snat {ip} to {by_zone.lookup}:{span(PORTS[1] + 1 - count, PORTS[1])}"
        if pairs:
            by_zone = Map.of(_ZONE, f"{ip} daddr", pairs)
            yield by_zone, f"snat {ip} to {by_zone.lookup}"


def _no_dnat(ip: str) -> str:
    return f"dnat {ip} to {ip} daddr"


def _not_from(ip: str, sources: Mapping[str, str]) -> str:
    """Match the packets of a family that are not from its `sources`, which are all if it has none."""
    return f"{ip} saddr != {sources[ip]}" if ip in sources else ""


def _untracked(segments: str) -> str:
    """Build the rule that exempts outer SRv6 packets from conntrack; the encapsulated packets are still tracked."""
    return f"{destination(segments)} notrack"


def _distinct(listed: Iterable[str]) -> dict[str, str]:
    """Like `by_family`, for addresses in any order and with repetitions."""
    return by_family(map(str, sorted(set(map(ip_address, listed)), key=int)))
