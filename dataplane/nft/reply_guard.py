"""Builds the rules that keep replies to a tunnel's clients off the home line, and remembers who those clients are.

Policy rules send the unmarked packets of exposed services to `DEAD_END`; see `orchestrator.gateway.reply_guard`.

``guard_own``, ``guard_hosts``  select those packets, of the gateway itself and of the hosts behind it
``guard_release``               marks them as keeping their usual route, unless conntrack has lost their connection
``postrouting``                 drops the rest. It is shared with `dataplane.nft.rules`, in either order
``guard_astray``                drops replies whose tunnel or policy rule is missing
"""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from ipaddress import ip_address
from itertools import islice
from typing import NamedTuple

from dataplane.errors import KernelRefused
from dataplane.nft import netlink
from dataplane.nft.clients import expiring_elements
from dataplane.nft.matches import (
    NOT_OPENING,
    by_family,
    family,
)
from dataplane.nft.owned import OwnedTable
from dataplane.nft.rules import Chain, base_chain, last_chain, ruleset_of
from dataplane.nft.syntax import address, one_of, quoted
from fsm.numbers import NftTable, Priority
from fsm.overlap import aggregate
from fsm.records.outbound import INTERNAL_NETWORKS

DEAD_END = {4: "169.254.77.63", 6: "fe80::77:63"}
"""Next hops that no host has. They are link-local, so a router with proxy ARP must not answer either (RFC 3927)."""
_TO_INTERNET = {ip: f"{ip} daddr != {internal}" for ip, internal in by_family(aggregate(INTERNAL_NETWORKS)).items()}


def reply_guard_rules(
    hosts: Collection[str],
    versions: Collection[int],
    edge_marks: Collection[int],
    tunnels: str,
    mask: int,
    usual_mark: int,
) -> str:
    """Render the rules for the IP `versions` that have a dead end.

    `hosts` have exposed services, and `tunnels` is the pattern of the tunnels' names.
    """
    at_dead_end = [f"rt {family(version)} nexthop {DEAD_END[version]}" for version in sorted(versions)]
    own = [f"{match} goto guard_release" for match in at_dead_end]
    from_hosts = [
        f"meta mark 0 {ip} saddr {operand} {_TO_INTERNET[ip]} goto guard_release"
        for ip, operand in by_family(aggregate(hosts)).items()
    ]
    release = ["ct state invalid accept", f"ct state new {NOT_OPENING} accept", f"meta mark set {usual_mark:#x}"]
    chains = [base_chain("guard_own", "route", "output", Priority.REPLY_GUARD, own)]
    if from_hosts:
        chains.append(base_chain("guard_hosts", "filter", "prerouting", Priority.REPLY_GUARD, from_hosts))
    last = last_chain([*(f"{match} drop" for match in at_dead_end), *_to_astray(edge_marks, tunnels)])
    return ruleset_of(*chains, last, Chain("guard_release", release), _astray(edge_marks, mask))


def astray_rules(edge_marks: Collection[int], tunnels: str, mask: int) -> str:
    """Render only the rules for a missing tunnel, for a gateway whose services another program selects."""
    return ruleset_of(last_chain(_to_astray(edge_marks, tunnels)), _astray(edge_marks, mask))


def _to_astray(edge_marks: Collection[int], tunnels: str) -> list[str]:
    return [f"ct direction reply oifname != {quoted(tunnels)} jump guard_astray"] if edge_marks else []


def _astray(edge_marks: Collection[int], mask: int) -> Chain:
    of_an_edge = f"ct mark & {mask:#x} == {one_of(map(hex, sorted(edge_marks)))}"
    return Chain("guard_astray", [f"{of_an_edge} {match} drop" for match in _TO_INTERNET.values() if edge_marks])


_CLIENTS_TABLE = f"inet {NftTable.REPLIES}"
_MAX_CLIENTS, _MAX_CONTAINER_PORTS = 65535, 256
_MAX_SAVED = 4096
"""More would delay the repair of the main table."""
_SETS = {"clients": f"size {_MAX_CLIENTS}; timeout 7d", "containers": f"size {_MAX_CONTAINER_PORTS}; timeout 1m"}
_KEPT = [f"{name}{version}" for name in _SETS for version in (4, 6)]


class Element(NamedTuple):
    address: str
    protocol: int
    port: int


class TunnelClients:
    """The table ``inet bgplb_replies``, which remembers who has reached a gateway's own services through a tunnel.

    `tunnels` is the pattern of the tunnels' names. Methods raise DataplaneError.

    Without its conntrack entry, a datagram for such a client looks like the start of a flow, as a time server or a VPN
    peer may well begin from an exposed port. Only the client's address tells them apart. The sets outlive changes of
    the rules.

    ``clientsN``     client . protocol . the service's port. No flow from that port to it starts by the home line.
    ``containersN``  address . protocol . port to which a container engine has translated a request
    """

    def __init__(self, tunnels: str, namespace: str | None) -> None:
        self._tunnels, self._namespace = tunnels, namespace
        self._table = OwnedTable(_CLIENTS_TABLE, namespace)
        self._chains: list[str] = []
        self._saved = ""

    def save(self) -> None:
        """Have the present clients restored after a flush. No request will bring back those of a closed port."""
        self._saved = "".join(map(_addition, islice(self._elements("clients"), _MAX_SAVED)))

    async def ensure(self, pool_addresses: Collection[str], mask: int) -> None:
        """Learn from the requests to `pool_addresses`, and guard the clients. `mask` selects the edges' marks."""
        chains = [*_learning(pool_addresses), *self._guard(mask, prolongs=True)]
        restored = "" if (await self._table.read()).exists else self._saved
        if self._chains != chains or not await self._table.is_applied():
            await self._table.load(_script(chains) + restored, keep=_KEPT)
            self._chains = chains

    async def remove(self) -> None:
        await self._table.remove()
        self._saved = ""

    async def leave(self, connected: Collection[Element], mask: int) -> bool:
        """Leave a table that needs no agent and guards the `connected` clients too, unless it would guard nobody.

        Returns whether it did.
        """
        known = set(self._elements("clients"))
        if not known and not connected:
            await self.remove()
            return False
        added = list(set(connected) - known)[: max(_MAX_CLIENTS - len(known), 0)]
        script = _script(self._guard(mask, prolongs=False)) + "".join(map(_addition, added))
        await self._table.load(script, keep=_KEPT)
        return True

    def containers(self) -> list[Element]:
        """Return where requests have been forwarded to in the last minute."""
        return list(self._elements("containers"))

    def _elements(self, name: str) -> Iterator[Element]:
        with netlink.connect(self._namespace) as sock, suppress(KernelRefused):  # the table is missing
            for version in (4, 6):
                for key, _ in expiring_elements(sock, NftTable.REPLIES, f"{name}{version}"):
                    yield Element(str(ip_address(key[:-8])), key[-8], int.from_bytes(key[-4:-2]))

    def _guard(self, mask: int, *, prolongs: bool) -> Iterator[str]:
        yield f"chain leaving {{ type filter hook postrouting priority {Priority.BEFORE_SNAT};"
        yield f"oifname {quoted(self._tunnels)} accept"
        yield f"ct direction reply ct mark & {mask:#x} == 0 accept"  # the client has come by the home line itself
        for version in (4, 6):
            key, name = f"{family(version)} daddr . meta l4proto . th sport", f"@clients{version}"
            prolong = f"update {name} {{ {key} }} " if prolongs else ""
            yield f"{key} {name} {prolong}drop"
        yield "}"


def _script(chains: Iterable[str]) -> str:
    sets = (
        f"set {name}{v} {{ type ipv{v}_addr . inet_proto . inet_service; flags dynamic,timeout; {limits}; }}"
        for name, limits in _SETS.items()
        for v in (4, 6)
    )
    return "\n".join((f"table {_CLIENTS_TABLE} {{", *sets, *chains, "}\n"))


def _learning(pool_addresses: Collection[str]) -> Iterator[str]:
    clients, containers = [], []
    for version in (4, 6):
        ip = family(version)
        if pools := _listed(pool_addresses, version):
            exposed = f"ct original {ip} daddr {pools}"
            public = f"ct original {ip} saddr != {_listed(INTERNAL_NETWORKS, version)}"
            client = f"ct original {ip} saddr . meta l4proto . ct reply proto-src"
            clients.append(f"meta l4proto udp {exposed} {public} update @clients{version} {{ {client} }}")
            target = f"update @containers{version} {{ {ip} daddr . meta l4proto . th dport }}"
            translated = f"{exposed} {ip} daddr != {pools}"
            containers.append(f"ct state new meta l4proto {{ tcp, udp }} {translated} {target}")
    for name, hook, listed in (
        ("requests", "prerouting", clients),
        ("replies", "output", clients),
        ("forwarded", "forward", containers),
    ):
        yield from (f"chain {name} {{ type filter hook {hook} priority {Priority.REPLY_GUARD};", *listed, "}")


def _listed(prefixes: Iterable[str], version: int) -> str:
    same = sorted(address(each) for each in prefixes if (":" in each) == (version == 6))
    return f"{{ {', '.join(same)} }}" if same else ""


def _addition(client: Element) -> str:
    element = f"{address(client.address)} . {client.protocol} . {client.port}"
    return f"add element {_CLIENTS_TABLE} clients{ip_address(client.address).version} {{ {element} }}\n"
