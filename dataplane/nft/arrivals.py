"""The table ``inet bgplb_arrivals``, which records the probes and the clients that reach an edge's public ports.

It drops each probe (`dataplane.probe.outside`) before any list, limit, counter or DNAT. So a probe works for every
port, is nobody's client, and its mark is no way in.
"""

import socket
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket
from dataplane.nft import program
from dataplane.nft.clients import expiring_elements
from dataplane.nft.matches import any_tunnel, destination
from dataplane.nft.owned import OwnedTable
from dataplane.nft.syntax import transport
from dataplane.probe.outside import WINDOW, datagram
from fsm.numbers import Dnat, NftTable, Priority
from fsm.records.forwarding import PortMapping, merged

TABLE = f"inet {NftTable.ARRIVALS}"
_LIFETIMES_S = {"probes": 10, "clients": 300}
_MAX_ELEMENTS = 4096
_FAMILIES = {4: ("ip", socket.AF_INET), 6: ("ip6", socket.AF_INET6)}


class Arrival(NamedTuple):
    """The last new flow to a port, `age_s` seconds ago."""

    address: str
    protocol: str
    port: int
    age_s: float


def script(mappings: Collection[PortMapping], token: int, interface_prefix: str, no_clients: Collection[str]) -> str:
    """Render the table. Packets from the prefixes `no_clients` have not passed the provider's firewall."""
    sets, probes, clients = [], [], []
    for v, (ip, _) in _FAMILIES.items():
        for name, lifetime_s in _LIFETIMES_S.items():
            options = f"size {_MAX_ELEMENTS}; flags dynamic,timeout; timeout {lifetime_s}s;"
            sets.append(f"set {name}{v} {{ type ipv{v}_addr . inet_proto . inet_service; {options} }}")
        key = f"{{ {ip} daddr . meta l4proto . th dport }}"
        probes.append(f"update @probes{v} {key}")
        if ignored := merged(tuple(sorted(each for each in no_clients if (":" in each) == (v == 6)))):
            clients.append(f"{ip} saddr {{ {', '.join(ignored)} }} accept")
        same = [each for each in mappings if each.version == v]
        clients += (f"{match} update @clients{v} {key} accept" for match in _mapped(same))
    inside = f"iifname {any_tunnel(interface_prefix)}", 'iifname "lo"'
    payload = datagram(token)
    lines = [
        *sets,
        *_chain("probe", *(f"{match} drop" for match in inside), *probes, "drop"),
        *_chain(
            "arrivals",
            _hook(is_filtered=any(each.is_filtered for each in mappings)),
            "ct state established,related accept",  # it also turns conntrack on, without which NAT chains are skipped
            f"tcp window {WINDOW} tcp sequence {token} goto probe",
            f"tcp window {WINDOW} tcp option timestamp tsval {token} goto probe",
            f"udp length {8 + len(payload)} @th,64,{8 * len(payload)} {int.from_bytes(payload):#x} goto probe",
            *(f"{match} accept" for match in inside),
            "tcp flags & (syn|rst|ack) != syn accept",
            *clients,
        ),
    ]
    return "\n".join([f"{program.removal(TABLE)}table {TABLE} {{", *lines, "}\n"])


def _hook(*, is_filtered: bool) -> str:
    """A NAT chain costs the later packets of a flow nothing, but it runs after the allow and deny lists."""
    if is_filtered:
        return f"type filter hook prerouting priority {Priority.ARRIVALS};"
    return f"type nat hook prerouting priority {Dnat.ARRIVALS};"


def _chain(name: str, *rules: str) -> list[str]:
    return [f"chain {name} {{", *rules, "}"]


def _mapped(mappings: Iterable[PortMapping]) -> Iterator[str]:
    """Yield one match for the ports of each address and protocol."""
    ranges: dict[tuple[str, str], set[tuple[int, int]]] = {}
    for each in mappings:
        ranges.setdefault((each.address, each.protocol), set()).add((each.port, each.end_port))
    for (address, protocol), ends in sorted(ranges.items()):
        ports = ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in sorted(ends))
        yield f"{transport(protocol)} dport {{ {ports} }} {destination(address) if address else 'fib daddr type local'}"


class Arrivals:
    """Keeps the table in one network namespace, and reads it. Methods raise DataplaneError."""

    def __init__(self, namespace: str | None = None) -> None:
        self._owned, self._socket = OwnedTable(TABLE, namespace), NetlinkSocket(NETLINK_NETFILTER, namespace)

    async def ensure(self, wanted: str | None) -> None:
        """Install a `script` unless the kernel has it, which forgets all arrivals. None removes the table."""
        await self._owned.ensure(wanted)

    def probes(self) -> list[Arrival]:
        return list(self._read("probes"))

    def clients(self) -> list[Arrival]:
        """It blocks for some milliseconds after a scan of a long range."""
        return list(self._read("clients"))

    def _read(self, name: str) -> Iterator[Arrival]:
        for version, (_, family) in _FAMILIES.items():
            for key, left_s in expiring_elements(self._socket, NftTable.ARRIVALS, f"{name}{version}"):
                protocol = "tcp" if key[-8] == socket.IPPROTO_TCP else "udp"
                address, port = socket.inet_ntop(family, key[:-8]), int.from_bytes(key[-4:-2])
                yield Arrival(address, protocol, port, _LIFETIMES_S[name] - left_s)

    def close(self) -> None:
        self._socket.close()
