"""The egress chains of the table ``inet bgplb``. No I/O.

On a compute node each attachment has its own conntrack zone, so tenants' addresses may overlap, and is translated to an
inner address that is unique in the fabric. A gateway translates inner addresses to the public one. ``egress_last`` is
the safety net: it drops whatever would leave untranslated.

An attachment is a tenant network's connection to a compute node.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Any

from dataplane.nft.rules import Json, chain, is_, meta, prefix_of, rules, ruleset_of

PORTS = (1024, 65535)
"""The SNAT port range. All gateways use the whole range, because conntrack sync gives them the same connections."""
_RAW, _FILTER, _SRCNAT, _LAST = -300, 0, 100, 300
_WITH_PORTS = {4: ["icmp", "tcp", "udp"], 6: ["tcp", "udp", "ipv6-icmp"]}
_IP = {4: "ip", 6: "ip6"}
_FAMILY = {4: "ipv4", 6: "ipv6"}


def _address(side: str, version: int) -> Json:
    return {"payload": {"protocol": _IP[version], "field": side}}


def _version(text: str) -> int:
    return ip_network(text).version


def _in_prefix(side: str, prefix: str) -> Json:
    return is_(_address(side, _version(prefix)), prefix_of(prefix))


@dataclass(frozen=True)
class SnatMapping:
    """An SNAT mapping for tenants' outbound traffic: sources in the prefix `inner` become the public `address`."""

    inner: str
    address: str


@dataclass(frozen=True)
class GatewayEgressRules:
    """A gateway's egress rules.

    `fabric` is its fabric interface, `tunnels` its tunnels, `segments` the prefix of all SIDs, and `closed` the
    destinations that tenants must not reach.
    """

    fabric: str
    tunnels: tuple[str, ...]
    segments: str
    mappings: tuple[SnatMapping, ...]
    closed: tuple[str, ...] = ()

    def ruleset(self) -> str:
        return ruleset_of(
            [
                chain("egress_first", "filter", "prerouting", _RAW),
                chain("egress_input", "filter", "input", _FILTER),
                chain("egress_pass", "filter", "forward", _FILTER),
                chain("egress_translate", "nat", "postrouting", _SRCNAT),
                chain("egress_last", "filter", "postrouting", _LAST),
            ],
            [
                *rules("egress_first", [untracked(self.segments), *self._inbound_drops()]),
                *rules("egress_input", [[*self._tenant_matches(mapping), _COUNT, _DROP] for mapping in self.mappings]),
                *rules("egress_pass", self._forward_drops()),
                *rules("egress_translate", [rule for tunnel in self.tunnels for rule in self._translations(tunnel)]),
                *rules("egress_last", [rule for tunnel in self.tunnels for rule in self._leak_drops(tunnel)]),
            ],
        )

    def _inbound_drops(self) -> list[list[Json]]:
        """Build rules that drop packets arriving from the tunnels for a tenant's fabric-internal address."""
        return [
            [is_(meta("iifname"), tunnel), _in_prefix("daddr", mapping.inner), _COUNT, _DROP]
            for tunnel in self.tunnels
            for mapping in self.mappings
        ]

    def _tenant_matches(self, mapping: SnatMapping) -> list[Json]:
        """Build the matches for a tenant's decapsulated packets."""
        return [is_(meta("iifname"), self.fabric), _in_prefix("saddr", mapping.inner)]

    def _forward_drops(self) -> list[list[Json]]:
        """Build rules that drop tenant packets bound for the fabric, an SRv6 SID or a prefix in `closed`."""
        result = []
        for mapping in self.mappings:
            version = _version(mapping.inner)
            result.append([*self._tenant_matches(mapping), is_(meta("oifname"), self.fabric), _COUNT, _DROP])
            result += [
                [*self._tenant_matches(mapping), _in_prefix("daddr", prefix), _COUNT, _DROP]
                for prefix in (*self.closed, self.segments)
                if _version(prefix) == version
            ]
        return result

    def _translations(self, tunnel: str) -> list[list[Json]]:
        result = []
        for mapping in self.mappings:
            version = _version(mapping.inner)
            source = [is_(meta("oifname"), tunnel), _in_prefix("saddr", mapping.inner)]
            to = {"family": _IP[version], "addr": mapping.address}
            ports = {"port": {"range": list(PORTS)}}
            result.append([*source, is_(meta("l4proto"), {"set": _WITH_PORTS[version]}), {"snat": {**to, **ports}}])
            result.append([*source, {"snat": to}])
        return result

    def _leak_drops(self, tunnel: str) -> list[list[Json]]:
        leaving = is_(meta("oifname"), tunnel)
        return [[leaving, _in_prefix("saddr", mapping.inner), _COUNT, _DROP] for mapping in self.mappings]


@dataclass(frozen=True)
class ComputeEgressRules:
    """A compute node's egress rules.

    `device` is the interface of the tenants' default routes. `zones` maps tenant interfaces to conntrack zones, and
    `inner` maps zones to their inner addresses.
    """

    device: str
    segments: str
    zones: Mapping[str, int]
    inner: Mapping[int, Sequence[str]]

    def ruleset(self) -> str:
        zoned = {"ct": {"key": "zone", "dir": "original"}}
        of_interface = [[name, zone] for name, zone in sorted(self.zones.items())]
        setting = [{"mangle": {"key": zoned, "value": _mapped(meta("iifname"), of_interface)}}] if self.zones else []
        translations: list[list[Json]] = []
        leaks: list[list[Json]] = []
        # A tenant that sends to a SID itself could reach another tenant's network.
        to_sid = _in_prefix("daddr", self.segments)
        forged = [[is_(meta("iifname"), name), to_sid, _COUNT, _DROP] for name in sorted(self.zones)]
        for version in (4, 6):
            pairs = [[z, a] for z, given in sorted(self.inner.items()) for a in given if _version(a) == version]
            if pairs:
                to = {"snat": {"family": _IP[version], "addr": _mapped(zoned, pairs)}}
                translations.append([is_(meta("oifname"), self.device), to])
            leaves = [is_(meta("oifname"), self.device), is_(meta("nfproto"), _FAMILY[version])]
            inner = [str(address) for _, address in pairs]
            untranslated = [is_(_address("saddr", version), _any(inner), "!=")] if pairs else []
            leaks.append([*leaves, *untranslated, _COUNT, _DROP])
        return ruleset_of(
            [
                chain("egress_first", "filter", "prerouting", _RAW),
                chain("egress_output", "filter", "output", _RAW),
                chain("egress_translate", "nat", "postrouting", _SRCNAT),
                chain("egress_last", "filter", "postrouting", _LAST),
            ],
            [
                *rules("egress_first", [*forged, untracked(self.segments), *([setting] if setting else [])]),
                *rules("egress_output", [untracked(self.segments)]),
                *rules("egress_translate", translations),
                *rules("egress_last", leaks),
            ],
        )


def untracked(segments: str) -> list[Json]:
    """Build an nft rule that exempts outer SRv6 packets from conntrack; the encapsulated packets are still tracked."""
    return [is_(_address("daddr", 6), prefix_of(segments)), {"notrack": None}]


def _any(addresses: Sequence[str]) -> Any:
    """Build the nft operand that matches any of these IP addresses, sorted as the kernel lists them."""
    ordered = [str(address) for address in sorted({ip_address(text) for text in addresses}, key=int)]
    return ordered[0] if len(ordered) == 1 else {"set": ordered}


def _mapped(key: Json, pairs: list[Any]) -> Json:
    return {"map": {"key": key, "data": {"set": pairs}}}


_COUNT: Json = {"counter": None}
_DROP: Json = {"drop": None}
