"""Records when each service behind a gateway was last asked by a client, and when it last answered one.

The records are expiring set elements in the table of `dataplane.nft.path_table`. Only packets that cross a tunnel
count, which leaves out the gateway's own checks. Resets and ICMP errors are no answers. Answers are always recorded,
and requests only while a chain with `request_rule` is attached.
"""

import socket
from collections.abc import Iterator
from math import inf
from typing import NamedTuple

from dataplane.netlink.transport import NetlinkSocket
from dataplane.nft import netlink
from dataplane.nft.netlink import Attr
from dataplane.nft.tunnel_match import tunnel_match
from fsm.numbers import Priority

LIFETIME_S, MAX_PORTS = 300, 4096
_SETS = ("requested", "answered", "sent_data", "sent_http", "sent_tls")
_OPENINGS = {"sent_http": (32, 0x48545450), "sent_tls": (16, 0x1603)}
"""The length in bits and the value with which a payload begins: "HTTP", and a TLS handshake record."""
_HEADER_WORDS = 8, 5
"""The lengths of a TCP header with and without timestamps. Older kernels cannot find the payload by themselves."""
_FAMILIES = {4: ("ip", socket.AF_INET), 6: ("ip6", socket.AF_INET6)}


class Activity(NamedTuple):
    """Seconds since a port's last request (SYN or datagram), answer (SYN-ACK or datagram) and TCP payload.

    The last two are since a payload that began like an HTTP response, and like a TLS handshake.
    """

    requested_s: float = inf
    answered_s: float = inf
    sent_data_s: float = inf
    sent_http_s: float = inf
    sent_tls_s: float = inf


Activities = dict[tuple[str, str], dict[int, Activity]]
"""By the (address, protocol) and the port that clients connect to."""


def _no_opening(header_words: int) -> str:
    """Return the rule that spares most payloads those for each opening and IP version."""
    first_bytes = (value >> (bits - 8) for bits, value in _OPENINGS.values())
    others = " ".join(f"@th,{32 * header_words},8 != {byte:#x}" for byte in first_bytes)
    return f"{others} tcp doff {header_words} accept"


def declarations(prefix: str, last_rule: str, group: int, other_rule: str) -> list[str]:
    """Render the sets and chains, for tunnels whose names start with `prefix`. See also `request_rule`.

    `last_rule` sees every packet that leaves the host, except TCP segments with neither SYN nor PSH. See `tunnel_match`
    for `group`. `other_rule` sees those that leave by a tunnel and are no answers.
    """
    options = f"size {MAX_PORTS}; flags dynamic,timeout; timeout {LIFETIME_S}s;"
    sets, requests, replies, openings = [], [], [], [*map(_no_opening, _HEADER_WORDS)]
    for v, (ip, _) in _FAMILIES.items():
        sets += [f"set {name}{v} {{ type ipv{v}_addr . inet_proto . inet_service; {options} }}" for name in _SETS]
        target, source = (f"{ip} {side}addr . meta l4proto . th {side}port" for side in "ds")
        # Only for ports that have answered, so that a port scan cannot fill the set.
        requested = f"{target} @answered{v} update @requested{v} {{ {target} }} accept"
        requests += [f"{match} {requested}" for match in ("meta l4proto udp", "tcp flags & (syn|rst|ack) == syn")]
        for match, name, verdict in (
            ("meta l4proto udp", "answered", "accept"),
            ("tcp flags & (syn|rst|psh) == psh", "sent_data", "goto client_data"),
            ("tcp flags & (syn|rst|ack) == syn|ack", "answered", "accept"),
        ):
            replies.append(f"{match} ct direction reply update @{name}{v} {{ {source} }} {verdict}")
        openings += [
            f"@th,{32 * words},{bits} {value:#x} tcp doff {words} update @{name}{v} {{ {source} }} accept"
            for name, (bits, value) in _OPENINGS.items()
            for words in _HEADER_WORDS
        ]
    plain, elsewhere = "tcp flags & (syn|psh) == 0 accept", tunnel_match("o", f"{prefix}e*", group, negated=True)
    return [
        *sets,
        *("chain client_requests {", *requests, "}"),
        *("chain client_data {", *openings, "}"),
        f"chain client_replies {{ type filter hook postrouting priority {Priority.COUNT_LAST};",
        *(plain, last_rule, f"{elsewhere} accept", *replies, other_rule, "}"),
    ]


def request_rule(prefix: str, group: int) -> str:
    """Render the rule that must see SYNs and UDP datagrams on the prerouting hook, before the DNAT.

    It ends the base chain for a request that it records.
    """
    return f"{tunnel_match('i', f'{prefix}e*', group)} jump client_requests"


def read(table: str, namespace: str | None = None) -> Activities:
    """Return the activity of the last LIFETIME_S. Blocks, and raises KernelRefused if the sets are missing."""
    found: Activities = {}
    with netlink.connect(namespace) as sock:
        for version, (_, family) in _FAMILIES.items():
            for name in _SETS:
                for key, left_s in expiring_elements(sock, table, f"{name}{version}"):
                    protocol = "tcp" if key[-8] == socket.IPPROTO_TCP else "udp"
                    ports = found.setdefault((socket.inet_ntop(family, key[:-8]), protocol), {})
                    port = int.from_bytes(key[-4:-2])
                    ports[port] = ports.get(port, Activity())._replace(**{f"{name}_s": LIFETIME_S - left_s})
    return found


def expiring_elements(sock: NetlinkSocket, table: str, name: str) -> Iterator[tuple[bytes, float]]:
    """Yield the key and the remaining seconds of each element of a set. Each part of a key is padded to four bytes."""
    for fields in netlink.elements(sock, f"inet {table}", name):
        key = netlink.fields_of(fields[Attr.ELEMENT_KEY])[Attr.DATA_VALUE]
        yield key, int.from_bytes(fields.get(Attr.ELEMENT_EXPIRATION, b"")) / 1000
