"""BIRD's commands as typed calls. Results are determined by reply code, not by text.

Every call can raise the client's BirdUnreachable, BirdTimeout and ProtocolError, and BirdRefused for an error reply.
All commands are idempotent, so they can be retried after an indeterminate failure.
"""

import re
from dataclasses import dataclass
from enum import Enum
from functools import cached_property, lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address
from pathlib import Path

from birdctl.client import BirdClient
from birdctl.errors import BirdRefused, ProtocolError
from birdctl.names import reference
from birdctl.protocol import Reply
from birdctl.replies import Code

Address = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network

# `Since` holds a space when BIRD's `timeformat protocol` is `iso long`; ours is a single word.
_PROTOCOL_ROW = re.compile(
    r"(?P<name>\S+)\s+(?P<kind>\S+)\s+(?P<table>\S+)\s+(?P<state>\S+)"
    r"\s+(?P<since>\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\S*|\S+)\s*(?P<info>.*)"
)
_BFD_ROW_WORDS = 6
_IMPORT_COUNTERS = ("Routes:", "Import updates:", "Import withdraws:")
_PREFIX = re.compile(r"^[0-9a-f.:]+/\d+(?= |$)", re.MULTILINE)
"""Begins a network's first row. Its other routes and its next hops begin with white space."""


class Reconfigure(Enum):
    """The progress of `configure` when BIRD replies. Every value means that the configuration was accepted."""

    DONE = "done"
    IN_PROGRESS = "in progress"
    """Accepted; protocols that stop are still being flushed."""
    QUEUED = "queued"
    """Accepted; begins after the one in progress."""


@dataclass(frozen=True, slots=True)
class BirdStatus:
    """The output of `show status`, plus the process id from `BirdClient.process`.

    `last_reconfiguration` is BIRD's wall-clock text. Equal text means the same configuration; different text may be
    only rounding jitter.
    """

    version: str
    router_id: str
    process: str
    last_reconfiguration: str


@dataclass(frozen=True, slots=True)
class ProtocolState:
    """A row of BIRD's `show protocols`. For a BGP session, `up` means Established.

    `since` is the time of the last state change; compare it only for equality. `info` is free text for display.
    """

    name: str
    kind: str
    table: str
    up: bool
    state: str
    since: str
    info: str


@dataclass(frozen=True, slots=True)
class BfdSession:
    """A row of `show bfd sessions`. `state` is AdminDown, Down, Init or Up (RFC 5880 section 4.1).

    `interval_ms` is the transmit interval in force, `timeout_ms` the detection time (0 until negotiated).
    `interface` is None for a multihop session.
    """

    address: Address
    interface: str | None
    state: str
    since: str
    interval_ms: float
    timeout_ms: float

    @property
    def up(self) -> bool:
        return self.state == "Up"


class Bird:
    """The typed command interface of one BIRD."""

    def __init__(self, client: BirdClient) -> None:
        self.client = client

    @property
    def process(self) -> str:
        """An id of the BIRD process that replied last; see `BirdClient.process`."""
        return self.client.process

    async def check(self, path: Path | None = None) -> None:
        """Read and verify a configuration, the one BIRD was started with by default; changes nothing.

        Raises BirdRefused (8002) with BIRD's FILE:LINE:COLUMN text when it is wrong.
        """
        command = "configure check" if path is None else f"configure check {_quoted(str(path))}"
        _raise_if_refused(command, await self.client.command(command))

    async def configure(self) -> Reconfigure:
        """Make BIRD reload its configuration file and re-import or re-export the routes of changed filters.

        Sessions whose own settings did not change stay up (route refresh, RFC 2918). Any protocol that was
        enabled or disabled by command goes back to what the file says.
        """
        return await self._configure("configure")

    async def configure_soft(self) -> Reconfigure:
        """Like `configure`, but changed filters apply only to later route updates."""
        return await self._configure("configure soft")

    async def _configure(self, command: str) -> Reconfigure:
        reply = _raise_if_refused(command, await self.client.command(command))
        if reply.has(Code.RECONFIGURATION_QUEUED):
            return Reconfigure.QUEUED
        return Reconfigure.IN_PROGRESS if reply.has(Code.RECONFIGURATION_IN_PROGRESS) else Reconfigure.DONE

    async def enable(self, *names: str) -> tuple[bool, ...]:
        """Enable protocols until the next `configure`. Returns whether each changed; unknown names raise (8003)."""
        return await self.switch(enable=names, disable=())

    async def disable(self, *names: str) -> tuple[bool, ...]:
        """Disable protocols until the next `configure`. Returns whether each changed; unknown names raise (8003)."""
        return await self.switch(enable=(), disable=names)

    async def switch(self, *, enable: tuple[str, ...], disable: tuple[str, ...]) -> tuple[bool, ...]:
        """Disable, then enable protocols in one batch. Returns whether each changed, the disabled ones first.

        All commands are sent even if one is refused; the first refusal is then raised.
        """
        # A quoted name is answered 8003 when unknown, a bare one 9001 like any syntax error.
        commands = [f"disable {_quoted(name)}" for name in disable] + [f"enable {_quoted(name)}" for name in enable]
        replies = await self.client.commands(commands)
        for command, reply in zip(commands, replies, strict=True):
            _raise_if_refused(command, reply)
        return tuple(reply.has(Code.ENABLED) or reply.has(Code.DISABLED) for reply in replies)

    async def status(self) -> BirdStatus:
        """Return the version, router id, process id and time of the last reconfiguration."""
        reply = _raise_if_refused("show status", await self.client.command("show status"))
        facts = reply.texts(Code.UPTIME)
        return BirdStatus(
            version=" ".join(reply.texts(Code.VERSION)).removeprefix("BIRD").strip(),
            router_id=_after("Router ID is ", facts),
            process=self.process,
            last_reconfiguration=_after("Last reconfiguration on ", facts),
        )

    async def protocols(self) -> tuple[ProtocolState, ...]:
        """Return the state of every BIRD protocol instance, in the order of `show protocols`."""
        reply = _raise_if_refused("show protocols", await self.client.command("show protocols"))
        return tuple(_protocol_row(text) for text in reply.texts(Code.PROTOCOL_ROW))

    async def bfd_sessions(self) -> tuple[BfdSession, ...]:
        """Return all of BIRD's BFD sessions, or an empty tuple if no BFD protocol is running."""
        reply = await self.client.command("show bfd sessions")
        if reply.code == Code.PARSE_ERROR:
            # 2.0.12 answers 9001 "There is no BFD protocol running" to a command that has no other fault.
            return ()
        rows = _raise_if_refused("show bfd sessions", reply).texts(Code.BFD_ROW)
        return tuple(session for row in rows if (session := _bfd_row(row)) is not None)

    async def exported(self, protocol: str) -> tuple[Network, ...]:
        """Return the prefixes that BIRD exports to this protocol's neighbour; empty if the session is down.

        Refused (9001) when there is no such protocol.
        """
        command = f"show route exported {reference(protocol)}"
        reply = await self.client.command(command)
        if reply.code == Code.PARSE_ERROR and await self._exists(protocol):
            return ()
        return tuple(map(network, _prefixes(command, reply)))

    async def routes(self, protocol: str) -> tuple[Network, ...]:
        """Return the prefixes of all routes from this protocol, best or not.

        Raises BirdRefused (9001) if the protocol does not exist.
        """
        return tuple(map(network, await self.prefixes(protocol)))

    async def prefixes(self, protocol: str) -> tuple[str, ...]:
        """Like `routes`, but return the prefixes as BIRD prints them."""
        command = f"show route protocol {reference(protocol)}"
        return _prefixes(command, await self.client.command(command))

    async def import_counters(self, protocol: str) -> tuple[str, ...]:
        """Return the lines of `show protocols all` that change whenever this protocol imports or withdraws a route.

        They are empty while it is down. Raises BirdRefused (8003) if it does not exist.
        """
        command = f"show protocols all {_quoted(protocol)}"
        details = _raise_if_refused(command, await self.client.command(command)).texts(Code.PROTOCOL_DETAILS)
        return tuple(line for line in details if line.lstrip().startswith(_IMPORT_COUNTERS))

    async def _exists(self, protocol: str) -> bool:
        # 9001 is the answer for a session that is down and for an unknown name alike.
        return any(row.name == protocol for row in await self.protocols())


def _raise_if_refused(command: str, reply: Reply) -> Reply:
    if reply.refused:
        raise BirdRefused(reply.code, reply.text, command)
    return reply


def _quoted(text: str) -> str:
    if '"' in text:
        raise ValueError(f"BIRD's commands cannot carry a double quote: {text!r}")
    return f'"{text}"'


def _after(prefix: str, texts: tuple[str, ...]) -> str:
    return next((text.removeprefix(prefix) for text in texts if text.startswith(prefix)), "")


def _protocol_row(text: str) -> ProtocolState:
    match = _PROTOCOL_ROW.fullmatch(text.rstrip())
    if match is None:
        raise ProtocolError(f"not a row of `show protocols`: {text!r}")
    row = match.groupdict()
    return ProtocolState(
        name=row["name"],
        kind=row["kind"],
        table=row["table"],
        up=row["state"] == "up",
        state=row["state"],
        since=row["since"],
        info=row["info"].strip(),
    )


def _bfd_row(text: str) -> BfdSession | None:
    words = text.split()
    if len(words) < _BFD_ROW_WORDS:
        return None
    try:
        address = ip_address(words[0])
    except ValueError:
        return None  # the protocol's name, or the heading
    try:
        interval_s, timeout_s = float(words[-2]), float(words[-1])
    except ValueError as error:
        raise ProtocolError(f"not a row of `show bfd sessions`: {text!r}") from error
    return BfdSession(
        address=address,
        interface=None if words[1] == "---" else words[1],
        state=words[2],
        since=" ".join(words[3:-2]),
        interval_ms=round(interval_s * 1000, 3),
        timeout_ms=round(timeout_s * 1000, 3),
    )


class _Network4(IPv4Network):
    """Computes its hash once: reading back thousands of announcements is mostly set lookups."""

    _hash = cached_property(IPv4Network.__hash__)

    def __hash__(self) -> int:
        return self._hash


class _Network6(IPv6Network):
    _hash = cached_property(IPv6Network.__hash__)

    def __hash__(self) -> int:
        return self._hash


@lru_cache(maxsize=65536)
def network(text: str) -> Network:
    """Parse an IP prefix into a network object, with a cache because the same ones recur. Raises ValueError."""
    return _Network6(text) if ":" in text else _Network4(text)


def _prefixes(command: str, reply: Reply) -> tuple[str, ...]:
    if reply.code == Code.ROUTE_NOT_FOUND:
        return ()
    return tuple(dict.fromkeys(_PREFIX.findall("\n".join(_raise_if_refused(command, reply).texts(Code.ROUTE_ROW)))))
