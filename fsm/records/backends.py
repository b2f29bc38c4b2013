"""Records about a pool's backends: the choice of primary or backup, their host names and their devices.

`fsm.backend` makes the choice. If a forward's target is a host name, `Forward.to` holds the name itself.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from ipaddress import ip_address
from typing import Annotated

from fsm.records.forwarding import Forward, to_each_target
from fsm.records.limits import Address, AtMost, Name, Number, Text, one_of
from fsm.types import Probe


class BackendState(StrEnum):
    PRIMARY = "Primary"
    WAITING = "Waiting"
    BACKUP = "Backup"
    RETURNING = "Returning"
    BOTH_DOWN = "BothDown"


ON_BACKUP = (BackendState.BACKUP, BackendState.RETURNING)
"""The states in which new connections go to the backup."""


class Advice(StrEnum):
    """What the leader knows from other gateways. Without any, a gateway decides by its own checks."""

    PRIMARY = "primary"
    """The owner uses the primary."""
    BACKUP = "backup"
    """The owner uses the backup."""
    ELSEWHERE = "elsewhere"
    """The owner has trouble with the primary, and the pool can move to a gateway that has none."""


@dataclass(frozen=True, slots=True)
class BackendReport:
    """A gateway's choice, and the results of its checks of both backends as `Probe` values."""

    state: Name = BackendState.PRIMARY
    primary: Annotated[str, one_of(Probe)] = Probe.UNKNOWN
    primary_error: Text = ""
    backup: Annotated[str, one_of(Probe)] = Probe.UNKNOWN
    backup_error: Text = ""
    hold_down_s: Number = 0
    """For how long the primary must pass before new connections return to it."""
    backed_off: bool = False
    """The primary's result is no comparison: it is checked only now and then, or its application fails."""

    @property
    def on_backup(self) -> bool:
        return self.state in ON_BACKUP

    @property
    def chosen(self) -> tuple[str, str]:
        """The result and error of the backend that gets new connections."""
        return (self.backup, self.backup_error) if self.on_backup else (self.primary, self.primary_error)

    @property
    def other(self) -> str:
        """The result of the backend that gets none."""
        return self.primary if self.on_backup else self.backup


@dataclass(frozen=True, slots=True)
class BackendChange:
    """At the Unix time `at_ms`, the leader saw a pool's new connections go to the backup, or leave it."""

    on_backup: bool
    at_ms: int
    cause: str = ""


@dataclass(frozen=True, slots=True)
class BackendStatus:
    """The leader's part: the owner's last known `BackendState`, its `Advice`, and the latest changes, oldest first."""

    state: str = ""
    advice: str = ""
    changes: tuple[BackendChange, ...] = ()


CONFIRM_VERB = "device-confirm"
MAX_RULINGS = 256
"""Of one EdgeGateway. A confirmation then displaces the oldest; the gateways remember their backends themselves."""
_MAC = re.compile(r"[0-9a-f]{2}(:[0-9a-f]{2}){5}")


@dataclass(frozen=True, slots=True)
class DeviceRuling:
    """Whether the device `mac` is the backend `host`, an address or a name as the forwards state it.

    The user has confirmed that it is, or else a gateway has found that it is not.
    """

    host: str
    mac: str
    confirmed: bool = False
    lan: str = ""
    """The only LAN on which it holds, if any. In another house, the same address may be that device's own."""


def is_mac(text: str) -> bool:
    return _MAC.fullmatch(text) is not None


MAX_REPORTED_NAMES, MAX_ALTERNATIVES = 16, 8
"""Limits of a gateway's report on one pool."""
MAX_NAME_LENGTH = 253
_LABEL = "[A-Za-z0-9]([-_A-Za-z0-9]{0,61}[A-Za-z0-9])?"
NAME_PATTERN = rf"^{_LABEL}(\.{_LABEL})*\.?$"
"""DHCP clients also register names with underscores. A final dot turns the search domains off."""
EXCLUDED_PATTERN = r"(?i)((^|\.)([0-9]+|0x[0-9a-f]*|localhost)|^gateway|^([0-9]+\.){3}[^.]+)\.?$"
"""What the resolver would read as an address, loopback, the word for each gateway itself, and mistyped addresses."""
_NAME, _EXCLUDED = re.compile(NAME_PATTERN), re.compile(EXCLUDED_PATTERN)


@lru_cache(maxsize=4096)
def is_name(host: str) -> bool:
    """Return whether `host` is a valid host name. No IP address is one."""
    return len(host) <= MAX_NAME_LENGTH and not _EXCLUDED.search(host) and _NAME.fullmatch(host) is not None


def is_unicast(text: str) -> bool:
    """Return whether `text` is an IP address to which traffic may be forwarded, whether it was typed or resolved."""
    try:
        address = ip_address(text)
    except ValueError:
        return False
    special = address.is_loopback or address.is_link_local or address.is_multicast or address.is_unspecified
    return not (special or "%" in text or text == "255.255.255.255" or getattr(address, "ipv4_mapped", None))


NameKey = tuple[str, int]
"""A host name, and the IP version in which it is looked up."""


def named_targets(forwards: Iterable[Forward]) -> dict[NameKey, list[Forward]]:
    """Return the forwards to each name. A backup counts as a forward of its own."""
    found: dict[NameKey, list[Forward]] = {}
    for each in to_each_target(forwards):
        if is_name(each.to):
            found.setdefault((each.to, each.version), []).append(each)
    return found


class NameProblem(StrEnum):
    """Why a lookup gave no address."""

    NO_ANSWER = "NoAnswer"
    """DNS has failed, which says nothing about the name."""
    NOT_FOUND = "NotFound"
    REFUSED = "Refused"
    """The name has only addresses to which the gateway must not forward."""


@dataclass(frozen=True, slots=True)
class NameAnswer:
    """What a gateway knows about a name. With a `problem`, which `detail` explains, `address` is the last good one."""

    name: Text
    version: Number
    address: Address = ""
    """Where it forwards to; empty if it has no rule."""
    alternatives: Annotated[tuple[Address, ...], AtMost(MAX_ALTERNATIVES)] = ()
    """The name's other usable addresses."""
    problem: Name = ""
    detail: Text = ""
    is_new: bool = False
    """It changed to `address` moments ago, so other gateways may be about to."""

    @property
    def key(self) -> NameKey:
        return self.name, self.version

    def agrees_with(self, other: NameAnswer) -> bool:
        """Return whether one of the two uses an address that the other has for the name too."""
        return self.address in (other.address, *other.alternatives) or other.address in self.alternatives


@dataclass(frozen=True, slots=True)
class NameChange:
    """From the Unix time `at_ms`, a pool's owner `gateway` sent the clients of `name` to `address`, not to `before`."""

    name: str
    address: str
    before: str
    gateway: str
    at_ms: int

    @property
    def key(self) -> NameKey:
        return self.name, 6 if ":" in self.address else 4
