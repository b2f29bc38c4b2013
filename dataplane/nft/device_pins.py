"""Builds the table that lets forwarded packets leave for a backend only in frames to its own MAC addresses.

The kernel resolves the address as ever, so the host's own traffic reaches whichever device has it. Only the egress
hook sees the result of that resolution, and it needs Linux 5.16.
"""

import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from dataplane.host.programs import host_version
from dataplane.nft import features, program
from dataplane.nft.matches import destination, destination_ports
from dataplane.nft.syntax import address, quoted
from fsm.numbers import NftTable, Priority

TABLE = f"netdev {NftTable.DEVICES}"
_FAMILIES = {4: "ip", 6: "ip6"}
_LATER_FRAGMENTS = ("ip frag-off & 0x1fff != 0", "frag frag-off != 0")
_NFT_WITHOUT_HOOK = re.compile(r"nftables v(0\.|1\.0\.0 )")
"""These versions list the egress hook as "unknown"."""
_PRESENT_AT_BOOT = ("", "dsa", "veth")
"""The link kinds of hardware and of a container's interface. The host creates the others after loading its firewall."""


@dataclass(frozen=True, slots=True)
class Pin:
    """A backend's address on `interface`, its MAC addresses, and its exposed (protocol, first port, last port)."""

    interface: str
    address: str
    macs: frozenset[str]
    ports: frozenset[tuple[str, int, int]]

    @property
    def version(self) -> int:
        return 6 if ":" in self.address else 4


async def can_be_saved(link_kind: str, namespace: str | None) -> bool:
    """Whether the host could load a rule set at boot that it has saved with pins on an interface of this kind.

    nft loads all of a file or nothing, so the host would otherwise start without its firewall. Raises DataplaneError.
    """
    if _NFT_WITHOUT_HOOK.match(await host_version("nft")):
        return False
    return link_kind in _PRESENT_AT_BOOT or await features.works(features.ABSENT_DEVICES, namespace)


def pin_table(pins: Collection[Pin]) -> str | None:
    if not pins:
        return None
    ordered = sorted(pins, key=lambda pin: pin.address)
    families = {ip: same for v, ip in _FAMILIES.items() if (same := [pin for pin in ordered if pin.version == v])}
    lines = [line for ip, same in families.items() for line in _sets(ip, same)]
    lines += ["chain backend {", *(f"{ip} daddr . ether daddr @known_{ip} accept" for ip in families)]
    lines += ["meta skuid >= 0 accept", *(f"{match} drop" for match in _LATER_FRAGMENTS)]  # only local packets have one
    lines += [*(rule for pin in ordered for rule in _drops(pin)), "}"]
    for number, interface in enumerate(sorted({pin.interface for pin in pins})):
        hook = f"type filter hook egress device {quoted(interface)} priority {Priority.FILTER};"
        lines += [f"chain link{number} {{", hook]
        lines += [*(f"{ip} daddr @backends_{ip} goto backend" for ip in families), "}"]
    return "\n".join([f"{program.removal(TABLE)}table {TABLE} {{", *lines, "}\n"])


def _sets(ip: str, pins: Collection[Pin]) -> Iterator[str]:
    addresses = ", ".join(address(pin.address) for pin in pins)
    pairs = ", ".join(f"{address(pin.address)} . {address(mac)}" for pin in pins for mac in sorted(pin.macs))
    yield f"set backends_{ip} {{ typeof {ip} daddr; elements = {{ {addresses} }}; }}"
    yield f"set known_{ip} {{ typeof {ip} daddr . ether daddr; elements = {{ {pairs} }}; }}"


def _drops(pin: Pin) -> Iterator[str]:
    for protocol, first, last in sorted(pin.ports):
        yield f"{destination(pin.address)} {destination_ports(protocol, first, last)} drop"
