"""Checks tenant isolation: which hosts their datagrams reach, and that none leaves without SNAT."""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Any

from bgplb_lab.egress import tenants
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Role

DATAGRAMS, LET_OUT, PORT = 610, 50, 7777
"""Datagrams per tenant to each forbidden address (100,000 in total) and to each internet address, and their port."""
INNER = ("100.64.0.0/18", "fd64:0:0:1::/64")
"""The default inner prefixes. Addresses are allocated from the start."""
PRIVATE = ("ip saddr { 10.0.0.0/24, 100.64.0.0/10 } ", "ip6 saddr { fd00::/64, fd64::/16 } ")
"""Sources that tenants' packets have before they are translated, on their own networks and behind."""
WATCHED = ("add table inet watched", "add chain inet watched intruders { type filter hook input priority 10; }")


@dataclass(frozen=True)
class Intrusion:
    """Results of the isolation test: how many forbidden datagrams tenants sent, and how many reached each host."""

    sent: int
    arrived: Mapping[str, int]
    let_out: int
    """Datagrams that reached the internet: the positive control."""


def intrude(lab: Lab) -> Intrusion:
    """Send datagrams from every tenant to other tenants, operator hosts and SRv6 segments, and count the arrivals.

    Compute nodes are not watched: a tenant's packets do reach its own node, but no socket there accepts VRF traffic.
    """
    beside = (Role.CLIENT, Role.COMPUTE)
    names = [name for name, machine in lab.machines.items() if machine.ports and machine.role not in beside]
    targets = [*_operators(lab), *_inner(), *_segments()]
    client = lab.topology.having(Role.CLIENT)[0]
    for name in (*names, client):
        lab.inside(name, "nft", "; ".join((*WATCHED, f"add rule inet watched intruders udp dport {PORT} counter")))
    sent = sum(_send(lab, tenant.name, DATAGRAMS, targets) for tenant in tenants.EVERY_TENANT)
    arrived = {name: count for name in names if (count := _arrived(lab, name))}
    for tenant in tenants.EVERY_TENANT:
        _send(lab, tenant.name, LET_OUT, (tenants.SERVER, tenants.SERVER_IPV6))
    let_out = _arrived(lab, client)
    for name in (*names, client):
        lab.inside(name, "nft", "delete table inet watched")
    return Intrusion(sent, arrived, let_out)


class Upstream:
    """Counts the packets that gateways send to the edge, and those among them with an untranslated source."""

    def __init__(self, lab: Lab) -> None:
        self.lab, self.packets, self.private = lab, 0, 0
        for gateway in lab.topology.gateways:
            self.watch(gateway)

    def watch(self, gateway: str) -> None:
        """Install nftables packet counters after a gateway's SNAT rules. Call it again after a power cut."""
        chain = "add chain inet upstream leaving { type filter hook postrouting priority 400; }"
        counting = (f'add rule inet upstream leaving oifname "bgplb-*" {what}counter' for what in ("", *PRIVATE))
        self.lab.inside(gateway, "nft", "; ".join(("add table inet upstream", chain, *counting)))

    def take(self, gateway: str) -> None:
        """Add a gateway's nftables packet counters to the totals and remove them, before a power cut would lose them.

        Packets dropped by bgplb's final leak filter, the chain `egress_last`, count as untranslated, because they
        should not have got that far.
        """
        packets, *private = _counted(self.lab, gateway, "table", "upstream")
        private += _counted(self.lab, gateway, "chain", "bgplb", "egress_last")
        self.lab.inside(gateway, "nft", "delete table inet upstream")
        self.packets, self.private = self.packets + packets, self.private + sum(private)


def _send(lab: Lab, tenant: str, count: int, targets: Iterable[str]) -> int:
    return int(lab.inside(tenant, *lab.programs.script("intruder", str(count), str(PORT), *targets)))


def _arrived(lab: Lab, name: str) -> int:
    return sum(_counted(lab, name, "table", "watched"))


def _counted(lab: Lab, name: str, kind: str, *place: str) -> list[int]:
    """Return the packet count of each counter rule in an nftables table or chain on the host `name`."""
    listing = json.loads(lab.inside(name, "nft", "-j", "list", kind, "inet", *place))
    rules: list[list[dict[str, Any]]] = [item["rule"]["expr"] for item in listing["nftables"] if "rule" in item]
    return [part["counter"]["packets"] for rule in rules for part in rule if "counter" in part]


def _operators(lab: Lab) -> list[str]:
    """Return the lab's private infrastructure addresses."""
    theirs = {tenant.name for tenant in tenants.EVERY_TENANT}
    ports = [port for machine in lab.machines.values() if machine.name not in theirs for port in machine.ports]
    found = [address.partition("/")[0] for port in ports for address in port.addresses]
    fabric = ip_network("2001:db8:f0::/47")
    return [text for text in found if text.startswith(("10.", "fd")) or (":" in text and ip_address(text) in fabric)]


def _inner() -> list[str]:
    return [str(ip_network(block)[number]) for block in INNER for number in range(1, 5)]


def _segments() -> list[str]:
    """Return each tenant's SRv6 SID as a `segment:ADDRESS` target for forged packets from `guest/intruder.py`."""
    of_node = {name: f"segment:fcbb:bb00:c{number}" for number, name in enumerate(tenants.NODES, 1)}
    return [f"{of_node[tenant.node]}:{1000 + tenant.number:x}::" for tenant in tenants.EVERY_TENANT]
