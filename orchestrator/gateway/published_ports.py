"""Finds the forwards that must not be handed to a container engine's DNAT rule, because it would pick a wrong port.

Podman publishes consecutive ports with one rule for the range. The kernel takes the offset into that range from the
port that the client asked for, not from the rewritten packet, so the two must be equal.
"""

import asyncio
from collections.abc import Collection
from contextlib import closing, suppress
from ipaddress import ip_network

from dataplane.errors import DataplaneError
from dataplane.firewall.evaluation import Firewall, Packets
from dataplane.nft.path_table import Handshakes
from fsm.overlap import span
from fsm.problems import FaultKind
from fsm.records import PathFault
from fsm.records.forwarding import Forward


class PublishedRanges:
    """Compares local forwards with the host's NAT rules. It lists them only if a forward changes the port number."""

    def __init__(self, interface_prefix: str, namespace: str | None = None) -> None:
        self._device, self._namespace = f"{interface_prefix}e0", namespace
        self._generation, self._firewall = b"", Firewall()
        self.excluded: frozenset[Forward] = frozenset()
        """Forwards that lead into a range, or did until its container stopped: it may start again at any moment."""
        self.faults: tuple[PathFault, ...] = ()

    async def refresh(self, local: Collection[Forward]) -> None:
        """Find those of the `local` forwards that lead into a published range at another port number."""
        found: dict[Forward, list[str]] = {}
        if shifted := sorted((each for each in local if each.to_port != each.port), key=lambda each: each.label):
            with suppress(DataplaneError), closing(Handshakes(self._namespace)) as nft:  # the path checks report this
                if (generation := nft.generation()) != self._generation:
                    self._firewall = await asyncio.to_thread(Firewall, await nft.listing())
                    self._generation = generation
            found = await asyncio.to_thread(lambda: {each: self._published(each) for each in shifted})
        in_range = [each for each, ports in found.items() if any("-" in value for value in ports)]
        self.excluded = frozenset((*in_range, *(each for each in self.excluded if found.get(each) == [])))
        self.faults = tuple(map(_fault, in_range))

    def _published(self, forward: Forward) -> list[str]:
        """Return the ports and ranges of the NAT rules that may match a forward's target."""
        packets = Packets(forward.version, forward.protocol, iif=(self._device,), daddr=span(forward.to))
        ports = range(forward.to_port, forward.translated(forward.end_port) + 1)
        matches = (match for _, _, rule in self._firewall.redirects(packets, ports) for match in rule.matches)
        return [value for match in matches if match.key.endswith("dport") for value in match.values]


def _fault(forward: Forward) -> PathFault:
    detail = (
        f"{forward.target}/{forward.protocol} is published as part of a port range, which cannot be reached from "
        f"another port number ({forward.port})"
    )
    fix = (
        f"publish the container's port as {forward.port} and expose that; or publish it on a port whose neighbours "
        "are not published, since Podman joins consecutive ports into a range"
    )
    return FaultKind.PUBLISHED_RANGE.report(detail, (str(ip_network(forward.address)),), fix=fix)
