"""Reads which ports and networks other programs use on this host."""

import asyncio
from collections.abc import Collection
from contextlib import closing
from dataclasses import replace

from dataplane.errors import DataplaneError
from dataplane.firewall.evaluation import Firewall
from dataplane.host.networks import HostNetwork, host_networks
from dataplane.host.socket_diag import listeners
from dataplane.nft.path_table import Handshakes
from fsm.ports import Clock
from fsm.records.usage import PortUse, UsageReport

_PAUSE_S_PER_BYTE = 10e-6
"""Between two listings: kube-proxy may change megabytes of rules every second."""
_PAUSE_PER_READ_S, _MAX_PAUSE_S = 200, 60.0
"""Between two reads of the routes. The kernel walks a full BGP table even to return none of its routes."""


class NatRules:
    """The ports that foreign NAT rules redirect. nft runs only after the rule set has changed."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = asyncio.Lock()
        self._generation = b""
        self._list_at_s = 0.0
        self._firewall = Firewall()
        self._found: dict[str, list[PortUse]] = {}
        self.is_current = False

    async def read(self, addresses: Collection[str], *, at_once: bool = False) -> list[PortUse]:
        """Return the redirected ports of `addresses`. If nft fails, these are the last known, and not `is_current`."""
        async with self._lock:
            if at_once or self._clock.now() >= self._list_at_s:
                try:
                    await self._refresh()
                    self.is_current = True
                except DataplaneError:  # the path checks run the same command, and report its error
                    self.is_current = False
            for address in set(addresses) - self._found.keys():
                self._found[address] = await asyncio.to_thread(list, self._firewall.redirected_ranges(address))
            return [use for address in sorted(addresses) for use in self._found[address]]

    async def _refresh(self) -> None:
        with closing(Handshakes()) as nft:
            generation = nft.generation()
            if generation == self._generation:
                return
            listing = await nft.listing()
        self._firewall = await asyncio.to_thread(Firewall, listing)
        self._found = {}
        self._generation = generation
        self._list_at_s = self._clock.now() + len(listing) * _PAUSE_S_PER_BYTE


class Networks:
    """The host's subnets and configured routes. The longer the routes take to read, the less often they are."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._routes: list[HostNetwork] = []
        self._read_at_s = 0.0

    def read(self) -> list[HostNetwork]:
        """Blocks. Raises DataplaneError."""
        if (began_s := self._clock.now()) < self._read_at_s:
            return [*host_networks(routes=False), *self._routes]
        networks = host_networks(learned=False)
        self._read_at_s = began_s + min((self._clock.now() - began_s) * _PAUSE_PER_READ_S, _MAX_PAUSE_S)
        self._routes = [each for each in networks if not each.address]
        return networks


async def read_usage(nat_rules: NatRules, host: Networks) -> UsageReport:
    """Return what this host uses, however long the lists are. Raises DataplaneError."""
    networks, sockets = await asyncio.to_thread(lambda: (host.read(), listeners(("tcp", "udp"))))
    addresses = sorted({each.address for each in networks if each.address})
    reachable = {"0.0.0.0", "::", *addresses}  # noqa: S104
    bound = {PortUse(x.protocol, x.port, x.port, x.address) for x in sockets if x.address in reachable}
    redirected = await nat_rules.read(addresses)
    return UsageReport(
        ports=(*sorted(bound), *_merged(redirected, addresses)),
        addresses=tuple(addresses),
        networks=tuple(sorted({each.prefix for each in networks if each.address})),
        routes=tuple(sorted({each.prefix for each in networks if not each.address})),
        complete=nat_rules.is_current,
    )


def _merged(uses: Collection[PortUse], addresses: Collection[str]) -> list[PortUse]:
    """List a rule for all IPv4 addresses only once. A container host has an address on each of its bridges."""
    ipv4 = {address for address in addresses if ":" not in address}
    matched: dict[PortUse, set[str]] = {}
    for use in uses:
        matched.setdefault(replace(use, address="0.0.0.0"), set()).add(use.address)  # noqa: S104
    return [
        replace(use, address=address)
        for use, own in matched.items()
        for address in sorted(own - ipv4 | {use.address} if ipv4 and own >= ipv4 else own)
    ]
