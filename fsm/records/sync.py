"""The parts of desired state and reports that concern conntrack sync."""

from collections.abc import Mapping
from dataclasses import dataclass, field

MAX_IPVS_POOLS = 1024


@dataclass(frozen=True, slots=True)
class SyncPeer:
    """Another gateway of the group, with its LAN address and the TLS certificate to expect (DER in base64)."""

    name: str
    address: str
    certificate: str


@dataclass(frozen=True, slots=True)
class SyncReport:
    """A gateway's `SyncState` with each expected peer, by name."""

    peers: Mapping[str, str] = field(default_factory=dict)
    ipvs: tuple[str, ...] = ()
    """The pools with session addresses that IPVS serves on this gateway outside conntrack, up to `MAX_IPVS_POOLS`."""
