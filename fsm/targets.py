"""The destinations to which a gateway's own configuration limits the traffic from its tunnels."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import ip_network

from fsm.overlap import intersects, span
from fsm.records.forwarding import Forward

GATEWAY = "gateway"
TARGET_RULE = (
    "an address, a prefix or 'gateway', then optionally :PORT or :FIRST-LAST, and /tcp or /udp, "
    "such as 192.168.1.0/24, gateway:443/tcp or [fd00::20]:53"
)
_TARGET = re.compile(
    r"(?:\[(?P<bracketed>[^]%]+)]|(?P<plain>[^:%]+?)|(?P<ipv6>[^]%]*:[^]%]*:[^]%]*?)(?=(?:/tcp|/udp)?$))"
    r"(?::(?P<first>[0-9]{1,5})(?:-(?P<last>[0-9]{1,5}))?)?(?:/(?P<protocol>tcp|udp))?"
)


@dataclass(frozen=True, slots=True)
class Target:
    """Ports of the hosts in `prefix`, or of the gateway itself if that is empty.

    Without `protocol`, `ports` are those of TCP and UDP. Without both, every protocol is allowed.
    """

    prefix: str
    protocol: str = ""
    ports: range | None = None

    @classmethod
    def parse(cls, text: str) -> Target:
        """Parse a target as `TARGET_RULE` describes it. Raises ValueError with that rule."""
        if (found := _TARGET.fullmatch(text)) is None:
            raise ValueError(TARGET_RULE)
        host = found["bracketed"] or found["plain"] or found["ipv6"]
        try:
            prefix = "" if host == GATEWAY else str(ip_network(host))
        except ValueError:
            raise ValueError(TARGET_RULE) from None
        ports = range(int(found["first"]), int(found["last"] or found["first"]) + 1) if found["first"] else None
        if ports is not None and not 1 <= ports.start < ports.stop <= 65536:
            raise ValueError("a target with ports of 1 to 65535, the lower one first")
        return cls(prefix, found["protocol"] or "", ports)


def permits(targets: Iterable[Target], forward: Forward, local: bool) -> bool:
    """Return whether `targets` cover all ports of a forward's service. `local`: its address is the gateway's."""
    ranges = [
        target.ports or range(65536)
        for target in targets
        if target.protocol in ("", forward.protocol)
        and (intersects(span(target.prefix), span(forward.to)) if target.prefix else local)
    ]
    uncovered = forward.to_port
    for ports in sorted(ranges, key=lambda each: each.start):
        if uncovered in ports:
            uncovered = ports.stop
    return uncovered > forward.translated(forward.end_port)
