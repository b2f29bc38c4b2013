"""The table that keeps a host from routing for its neighbours after bgplb has turned IP forwarding on.

``forward``      passes what enters or leaves by an interface of bgplb or of a guest, and refuses the rest
``from_guest``   accepts by the input interface's kind or name, so that a new guest works without the agent
``to_guest``     the same by the output interface
``refused_ipvN`` drops, or during a trial counts what shows that a neighbour routes through the host
``redirects``    drops ICMP redirects, which the kernel sends before the forward hook
"""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace

from dataplane.host.networks import GUEST_KINDS, GUEST_PREFIXES
from dataplane.nft import netlink, program
from dataplane.nft.owned import OwnedTable, RulesRefused
from dataplane.nft.syntax import quoted
from dataplane.nft.tunnel_match import tunnel_match
from fsm.numbers import DeviceGroup, NftTable, Priority
from fsm.overlap import aggregate
from fsm.records.outbound import INTERNAL_NETWORKS

TABLE = f"inet {NftTable.ROUTING}"
_TENANTS = "vrf"
"""The kind of interface by which a tenant's packets and their replies enter the forward hook."""
_IP = {4: "ip", 6: "ip6"}
_REDIRECT = {4: "icmp type redirect", 6: "icmpv6 type nd-redirect"}


@dataclass(frozen=True)
class OwnTraffic:
    """What is bgplb's although it crosses none of its interfaces."""

    lan: str = ""
    pools: frozenset[str] = frozenset()
    """The pools' prefixes and session addresses, to and from which a gateway may route within the `lan`."""
    hosts: frozenset[str] = frozenset()
    """The LAN hosts that have this gateway as their router. It passes on what is not for a tunnel."""


@dataclass(frozen=True)
class GuardRules:
    """`enforced` and `counted` are IP versions. `prefixes` begin the names of bgplb's interfaces."""

    enforced: tuple[int, ...]
    counted: tuple[int, ...]
    prefixes: tuple[str, ...]
    own: OwnTraffic = OwnTraffic()
    not_guests: tuple[str, ...] = ()
    """Interfaces that only have a guest's kind or name."""
    bridges: tuple[tuple[str, str], ...] = ()
    """The name and MAC address of the bridges among them."""
    hotspots: tuple[str, ...] = ()
    """Cards that lead to guests."""
    docker: tuple[str, ...] = ()
    """Docker's bridges. It closes its unpublished ports by a policy that it sets only if it turns forwarding on."""
    subnets: tuple[str, ...] = ()
    """The host's own, for `counted`."""
    tracked: bool = True
    """Whether the rules may use conntrack, which they would otherwise turn on."""
    ipsec: bool = True

    def script(self) -> str:
        chains = {
            "from_guest": [*self._guests("iif")],
            "to_guest": [*self._unpublished(), *self._guests("oif")],
            **{f"refused_ipv{version}": ["counter drop"] for version in self.enforced},
            **{f"refused_ipv{version}": [*self._evidence(version)] for version in self.counted},
            "forward": [_base("forward"), *self._forward()],
        }
        if self.enforced:
            chains["redirects"] = [_base("output"), *(f"{_REDIRECT[version]} drop" for version in self.enforced)]
        lines = [f"table {TABLE} {{", *(f"counter ipv{version} {{ }}" for version in self.counted)]
        for name, rules in chains.items():
            lines += (f"chain {name} {{", *rules, "}")
        return program.removal(TABLE) + "\n".join([*lines, "}", ""])

    @property
    def _versions(self) -> tuple[int, ...]:
        return *self.enforced, *self.counted

    def _forward(self) -> Iterator[str]:
        # The names alone would do, but cost the clients' packets more.
        yield from (f"{tunnel_match(side, '', DeviceGroup.TUNNELS)} accept" for side in "io")
        yield from (f"{side}name {quoted(f'{prefix}*')} accept" for prefix in self.prefixes for side in ("iif", "oif"))
        yield from ("jump from_guest", "jump to_guest")
        for name, address in self.bridges:
            if bridge := _names([name]):  # with br_netfilter, the frames that it only switches pass this hook too
                yield f"iifname {bridge} oifname {bridge} ether daddr != {address} accept"
        yield from self._within_lan()
        if self.ipsec:  # such a VPN needs no interface
            yield from ("meta ipsec exists accept", "rt ipsec exists accept")
        if self.tracked:
            yield from self._translated()
        yield from (f"meta nfproto ipv{version} goto refused_ipv{version}" for version in self._versions)

    def _guests(self, side: str) -> Iterator[str]:
        if shared := _names(self.hotspots):
            yield f"{side}name {shared} accept"
        if excepted := _names(self.not_guests):
            yield f"{side}name {excepted} return"
        yield f"meta {side}kind {_names((*GUEST_KINDS, _TENANTS))} accept"
        yield from (f"{side}name {quoted(f'{prefix}*')} accept" for prefix in GUEST_PREFIXES)

    def _unpublished(self) -> Iterator[str]:
        if self.tracked and (bridges := _names(self.docker)):
            yield f"oifname {bridges} ct state != {{ established, related }} return"

    def _within_lan(self) -> Iterator[str]:
        lan = _names([self.own.lan])
        for version in self._versions if lan else ():
            for field, prefixes in (("saddr", (*self.own.pools, *self.own.hosts)), ("daddr", self.own.pools)):
                if listed := _prefixes(version, prefixes):
                    yield f"iifname {lan} oifname {lan} {_IP[version]} {field} {listed} accept"

    def _translated(self) -> Iterator[str]:
        """Yield the rules for DNAT, as by kube-proxy. A gateway's own must not lead from another network to the LAN."""
        lan = _names([self.own.lan])
        for version in self._versions if lan else ():
            if pools := _prefixes(version, self.own.pools):
                to_pool = f"ct direction original ct original {_IP[version]} daddr {pools}"
                yield f"iifname != {lan} {to_pool} goto refused_ipv{version}"
        yield "ct status dnat accept"

    def _evidence(self, version: int) -> Iterator[str]:
        """Yield rules that count a neighbour's packets and open connections, but no scan of a server's prefix."""
        count = f'counter name "ipv{version}" accept'
        yield f"{_IP[version]} saddr {_prefixes(version, (*INTERNAL_NETWORKS, *self.subnets))} {count}"
        yield f"tcp flags & (syn | rst | ack) == ack {count}"


class GuardTable:
    """Methods raise DataplaneError."""

    def __init__(self, namespace: str | None = None) -> None:
        self._table = OwnedTable(TABLE, namespace)
        self._loaded: GuardRules | None = None

    async def ensure(self, rules: GuardRules | None) -> None:
        """Load the rules unless they are in force. A kernel that lacks IPsec or conntrack gets them without that."""
        if rules is None:
            await self._table.remove()
        elif rules != self._loaded or not await self._table.is_applied():
            await self._load(rules)
        self._loaded = rules

    async def _load(self, rules: GuardRules) -> None:
        for choice in (rules, replace(rules, ipsec=False)):
            with suppress(RulesRefused):
                return await self._table.load(choice.script())
        return await self._table.load(replace(rules, ipsec=False, tracked=False).script())

    async def routed_versions(self) -> set[int]:
        """Return the `counted` IP versions in which the host has routed for a neighbour since the last load."""
        counts = await asyncio.to_thread(self._counts)
        return {version for version in _IP if counts.get(f"ipv{version}")}

    def _counts(self) -> dict[str, int]:
        with netlink.connect(self._table.namespace) as sock:
            return netlink.counters(sock, TABLE)


def _base(hook: str) -> str:
    return f"type filter hook {hook} priority {Priority.FILTER};"


def _names(names: Iterable[str]) -> str:
    """Return an anonymous set, or "" if it would be empty. Names that nft cannot quote are left out."""
    return _set(quoted(name) for name in sorted(set(names)) if name and not set(name) & set('"\\*'))


def _prefixes(version: int, prefixes: Iterable[str]) -> str:
    return _set(aggregate(each for each in prefixes if (":" in each) == (version == 6)))


def _set(elements: Iterable[str]) -> str:
    return f"{{ {listed} }}" if (listed := ", ".join(elements)) else ""
