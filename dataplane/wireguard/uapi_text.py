"""The text protocol of userspace WireGuard's control socket: values to text and back, no IO.

Source: https://www.wireguard.com/xplatform/ ("set=1" and "get=1", keys in hexadecimal, "errno=0" ends an answer).
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from operator import itemgetter

from dataplane.model import canonical
from dataplane.wireguard.keys import PrivateKey, public_key_bytes, public_key_text
from dataplane.wireguard.port import DeviceState, PeerState, PeerUpdate

GET = "get=1\n\n"
_LINES = re.compile(r"allowed_ip=.*(?:\nallowed_ip=.*)*+|.+")
"""Matches a line, or a whole run of the thousands of `allowed_ip` lines."""
_MAX_SORTED = 100
"""The order of prefixes does not matter to WireGuard, and sorting thousands would delay a failover."""


def set_device(private_key: PrivateKey | None = None, listen_port: int | None = None) -> str:
    """Build a wireguard-go request that sets the private key and listen port, omitting either if it is None."""
    lines = ["set=1"]
    if private_key is not None:
        lines.append(f"private_key={private_key.secret_hex()}")
    if listen_port is not None:
        lines.append(f"listen_port={listen_port}")
    return "\n".join(lines) + "\n\n"


def set_peers(updates: Sequence[PeerUpdate]) -> str:
    """Build one wireguard-go `set` request that applies these peer updates in order.

    Endpoints must be numeric. Raises ValueError for an invalid public key.
    """
    return "\n".join(["set=1", *(line for update in updates for line in _peer_lines(update))]) + "\n\n"


def _peer_lines(update: PeerUpdate) -> Iterator[str]:
    yield f"public_key={public_key_bytes(update.public_key).hex()}"
    if update.remove:
        if update != PeerUpdate(update.public_key, remove=True):
            raise ValueError(f"peer {update.public_key}: removed and changed in one update")
        yield "remove=true"
        return
    if update.endpoint is not None:
        yield f"endpoint={update.endpoint}"
    if update.keepalive_s is not None:
        yield f"persistent_keepalive_interval={update.keepalive_s}"
    if update.replace_allowed_ips is not None:
        yield "replace_allowed_ips=true"
    prefixes = [*update.add_allowed_ips, *(update.replace_allowed_ips or ())]
    if len(prefixes) <= _MAX_SORTED:
        prefixes.sort()
    if prefixes:
        yield "allowed_ip=" + "\nallowed_ip=".join(map(itemgetter(0), map(canonical, prefixes)))


def reply_errno(reply: str) -> int:
    """Return the positive errno in a wireguard-go reply, or 0 for success. Raises ValueError if it has none."""
    for line in reversed(reply[reply.rfind("\nerrno=") + 1 :].splitlines()):
        name, _, value = line.partition("=")
        if name == "errno":
            return abs(int(value))
    raise ValueError("a reply from the WireGuard socket has no errno line")


@dataclass
class _PeerDraft:
    allowed_ips: set[str] = field(default_factory=set)
    numbers: dict[str, int] = field(default_factory=dict)
    endpoint: str | None = None

    def state(self) -> PeerState:
        seconds = self.numbers.get("last_handshake_time_sec", 0)
        nanoseconds = self.numbers.get("last_handshake_time_nsec", 0)
        return PeerState(
            allowed_ips=frozenset(self.allowed_ips),
            endpoint=self.endpoint,
            last_handshake_s=seconds + nanoseconds / 1e9 if seconds or nanoseconds else None,
            rx_bytes=self.numbers.get("rx_bytes", 0),
            tx_bytes=self.numbers.get("tx_bytes", 0),
            keepalive_s=self.numbers.get("persistent_keepalive_interval") or None,
        )


def parse_device(answer: str) -> DeviceState:
    """Parse wireguard-go's reply to a `get` request into the device's state, ignoring unknown lines."""
    peers: dict[str, _PeerDraft] = {}
    current: _PeerDraft | None = None
    public_key: str | None = None
    listen_port = 0
    for line in _LINES.findall(answer):
        name, _, value = line.partition("=")
        if name == "private_key":
            raw = bytes.fromhex(value)
            public_key = PrivateKey(raw).public if any(raw) else None
        elif name == "listen_port":
            listen_port = int(value)
        elif name == "public_key":
            current = peers.setdefault(public_key_text(bytes.fromhex(value)), _PeerDraft())
        elif current is None:
            continue
        elif name == "allowed_ip":
            current.allowed_ips.update(map(itemgetter(0), map(canonical, value.split("\nallowed_ip="))))
        elif name == "endpoint":
            current.endpoint = value
        elif name.startswith(("last_handshake", "rx_", "tx_", "persistent_")):
            current.numbers[name] = int(value)
    return DeviceState(listen_port, {key: draft.state() for key, draft in peers.items()}, public_key)
