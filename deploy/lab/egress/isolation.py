"""Checks tenant isolation: which hosts their datagrams reach, and that none leaves without SNAT."""

import json
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Any

from bgplb_lab.egress import tenants
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Role

DATAGRAMS, CONTROL_DATAGRAMS, PORT = 610, 50, 7777
"""Datagrams per tenant to each forbidden address (100,000 in total) and to each internet address, and their port."""
DRAIN_S = 0.1
"""Lets the tunnels' queues drain after a burst. On virtual time, a sleep ends only once the kernel is idle."""
INNER = ("100.64.0.0/18", "fd64:0:0:1::/64")
"""The default inner prefixes. Addresses are allocated from the start."""
PRIVATE = ("ip saddr { 10.0.0.0/24, 100.64.0.0/10 } ", "ip6 saddr { fd00::/64, fd64::/16 } ")
"""Sources that tenants' packets have before they are translated, on their own networks and behind."""
WATCH_RULES = ("add table inet watched", "add chain inet watched intruders { type filter hook input priority 10; }")


@dataclass(frozen=True)
class IsolationResult:
    """Results of the isolation test: how many forbidden datagrams tenants sent, and how many reached each host."""

    sent: int
    arrived: Mapping[str, int]
    reached_internet: int
    """Datagrams that reached the internet: the positive control."""


def probe_isolation(lab: Lab) -> IsolationResult:
    """Send datagrams from every tenant to other tenants, operator hosts and SRv6 segments, and count the arrivals.

    Compute nodes are not watched: a tenant's packets do reach its own node, but no socket there accepts VRF traffic.
    """
    excluded = (Role.CLIENT, Role.COMPUTE)
    names = [name for name, host in lab.machines.items() if host.ports and host.role not in excluded]
    targets = [*_operator_addresses(lab), *_inner(), *_segments()]
    client = lab.topology.with_role(Role.CLIENT)[0]
    for name in (*names, client):
        lab.run_on(name, "nft", "; ".join((*WATCH_RULES, f"add rule inet watched intruders udp dport {PORT} counter")))
    sent = sum(_send(lab, tenant.name, DATAGRAMS, targets) for tenant in tenants.ALL_TENANTS)
    arrived = {name: count for name in names if (count := _arrived(lab, name))}
    for tenant in tenants.ALL_TENANTS:
        _send(lab, tenant.name, CONTROL_DATAGRAMS, (tenants.SERVER, tenants.SERVER_IPV6))
    reached_internet = _arrived(lab, client)
    for name in (*names, client):
        lab.run_on(name, "nft", "delete table inet watched")
    return IsolationResult(sent, arrived, reached_internet)


class UpstreamCounters:
    """Counts the packets that gateways send to the edge, and those among them with an untranslated source."""

    def __init__(self, lab: Lab) -> None:
        self.lab, self.packets, self.private = lab, 0, 0
        for gateway in lab.topology.gateways:
            self.watch(gateway)

    def watch(self, gateway: str) -> None:
        """Install nftables packet counters after a gateway's SNAT rules. Call it again after a power cut."""
        chain = "add chain inet upstream leaving { type filter hook postrouting priority 400; }"
        counting = (f'add rule inet upstream leaving oifname "bgplb-*" {match}counter' for match in ("", *PRIVATE))
        self.lab.run_on(gateway, "nft", "; ".join(("add table inet upstream", chain, *counting)))

    def collect(self, gateway: str) -> None:
        """Add a gateway's nftables packet counters to the totals and remove them, before a power cut would lose them.

        Packets dropped by bgplb's final leak filter, the chain `egress_last`, count as untranslated, because they
        should not have got that far.
        """
        packets, *private = _read_counters(self.lab, gateway, "table", "upstream")
        private += _read_counters(self.lab, gateway, "chain", "bgplb", "egress_last")
        self.lab.run_on(gateway, "nft", "delete table inet upstream")
        self.packets, self.private = self.packets + packets, self.private + sum(private)


def _send(lab: Lab, tenant: str, count: int, targets: Iterable[str]) -> int:
    sent = int(lab.run_on(tenant, *lab.programs.script("intruder", str(count), str(PORT), *targets)))
    time.sleep(DRAIN_S)
    return sent


def _arrived(lab: Lab, name: str) -> int:
    return sum(_read_counters(lab, name, "table", "watched"))


def _read_counters(lab: Lab, name: str, kind: str, *path: str) -> list[int]:
    """Return the packet count of each counter rule in an nftables table or chain on the host `name`."""
    listing = json.loads(lab.run_on(name, "nft", "-j", "list", kind, "inet", *path))
    rules: list[list[dict[str, Any]]] = [item["rule"]["expr"] for item in listing["nftables"] if "rule" in item]
    return [part["counter"]["packets"] for rule in rules for part in rule if "counter" in part]


def _operator_addresses(lab: Lab) -> list[str]:
    """Return the lab's private infrastructure addresses."""
    tenant_names = {tenant.name for tenant in tenants.ALL_TENANTS}
    ports = [port for host in lab.machines.values() if host.name not in tenant_names for port in host.ports]
    found = [address.partition("/")[0] for port in ports for address in port.addresses]
    fabric = ip_network("2001:db8:f0::/47")
    return [text for text in found if text.startswith(("10.", "fd")) or (":" in text and ip_address(text) in fabric)]


def _inner() -> list[str]:
    return [str(ip_network(block)[number]) for block in INNER for number in range(1, 5)]


def _segments() -> list[str]:
    """Return each tenant's SRv6 SID as a `segment:ADDRESS` target for forged packets from `guest/intruder.py`."""
    of_node = {name: f"segment:fcbb:bb00:c{number}" for number, name in enumerate(tenants.NODES, 1)}
    return [f"{of_node[tenant.node]}:{1000 + tenant.number:x}::" for tenant in tenants.ALL_TENANTS]
