"""Resets both halves of TCP connections that have lost their gateway. Functions raise OSError.

A host accepts only a reset with the exact sequence number (RFC 5961), which conntrack does not export. But it answers
an unexpected SYN or ACK with an ACK that has the number. Such a *prompt* does not harm a connection.

- The edge prompts the client, whose ACK goes to the pool's new owner. That resets what it cannot continue, so the edge
  need not know which connections survive.
- The edge also names the connections to the gateway that had them. That prompts the backend, and resets it.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from itertools import count

from dataplane.conntrack import wire
from dataplane.conntrack.wire import Connection
from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket
from dataplane.segments import ACK, IPV4_ENDS, IPV6_ENDS, RST, SYN, AckTap, SegmentSender, addresses_of, reverse
from fsm.ports import Clock

BATCH, PAUSE_S = 10, 0.005
"""At most 2,000 connections a second, in bursts too short to queue.

Their resets take 2 Mbit/s of the new owner's line, and a third of a core with wireguard-go. New clients need both.
"""
MAX_WAITING = 250_000
"""Further connections get no prompt. These take 20 MB."""
CLIENT_PROMPTS = ((0.0, SYN | ACK), (0.55, SYN | ACK), (1.5, ACK), (4.0, SYN | ACK))
"""The pause before each prompt of a client that is still connected, and its flags.

A Linux router passes a SYN-ACK whatever its numbers are, but not an ACK outside the window. Linux answers one prompt
per connection in 0.5 s, and before 6.0 only 1,000 SYN-ACKs a second in all, but any number of ACKs.
"""
BACKEND_RETRY_S, BACKEND_SILENT_ROUNDS = 0.55, 3
MAGIC = b"bgr1"
"""Begins an edge's request that names lost connections. The length of their ends follows, and then the ends."""
_REQUEST_BYTES = 468
_OPEN_STATES = (wire.ESTABLISHED, 4, 5)
"""Also FIN_WAIT and CLOSE_WAIT, in which one side still waits for data."""

type Filter = Callable[[Sequence[bytes]], list[bytes]]
"""Selects among connections that are given by their ends."""


def is_open(flow: Connection) -> bool:
    return flow.protocol == wire.TCP and flow.state in _OPEN_STATES


def public_ends(flow: Connection) -> bytes:
    """Return the ends of a connection's requests as they arrive."""
    return flow.source + flow.target + flow.source_port + flow.target_port


def translated_ends(flow: Connection) -> bytes:
    """Return the ends of a connection's requests as they leave."""
    return flow.answered + flow.answering + flow.answered_port + flow.answering_port


def look_up(connections: Sequence[bytes]) -> list[Connection | None]:
    """Return the conntrack entry for each of a batch of ends."""
    requests = [wire.get_request(_key(ends)) for ends in connections]
    with closing(NetlinkSocket(NETLINK_NETFILTER)) as sock:
        replies = sock.batch(requests, wire.with_sequence)
    return [wire.decode(reply) if isinstance(reply, bytes) else None for reply in replies]


def _key(ends: bytes) -> Connection:
    source, target = addresses_of(ends)
    return Connection(wire.TCP, source, ends[-4:-2], target, ends[-2:], b"", b"", b"", b"", 0, 0, 0)


def _batches(connections: Sequence[bytes], size: int) -> Iterator[Sequence[bytes]]:
    return (connections[first : first + size] for first in range(0, len(connections), size))


def still_open(connections: Sequence[bytes], still_listed: Filter) -> list[bytes]:
    """Leave out the connections that have ended. `still_listed` judges those that conntrack does not know.

    A prompt can break the handshake of a new connection that has the same ends.
    """
    try:
        flows = dict(zip(connections, look_up(connections), strict=True))
    except OSError:  # an edge that only routes needs no conntrack
        return still_listed(connections)
    tracked = [ends for ends, flow in flows.items() if flow is not None and is_open(flow)]
    return tracked + still_listed([ends for ends, flow in flows.items() if flow is None])


@dataclass(order=True, slots=True)
class _Round:
    due_s: float
    serial: int
    prompts: Sequence[tuple[float, int]] = field(compare=False)
    """This one and those to follow."""
    is_first: bool = field(compare=False)
    connections: Sequence[bytes] = field(compare=False)


class ClientPrompts:
    """An edge's queue of clients to prompt."""

    def __init__(self, clock: Clock, still_listed: Filter) -> None:
        """See `still_open` for `still_listed`."""
        self._clock, self._still_listed = clock, still_listed
        self._rounds: list[_Round] = []
        self._serials = count()
        self._waiting = 0

    def add(self, connections: Sequence[bytes], from_s: float = 0.0, prompts: int = len(CLIENT_PROMPTS)) -> None:
        """Queue connections by their `public_ends`. Their packets must already go to the new owner.

        Each gets at most that many `prompts`, and none before the clock shows `from_s`.
        """
        for batch in _batches(connections[: MAX_WAITING - self._waiting], BATCH):
            self._push(_Round(from_s, next(self._serials), CLIENT_PROMPTS[:prompts], True, batch))

    def _push(self, round_: _Round) -> None:
        self._waiting += len(round_.connections)
        heapq.heappush(self._rounds, round_)

    async def send(self) -> None:
        """Send prompts until the queue is empty."""
        with SegmentSender() as sender:
            while self._rounds:
                budget = BATCH
                while budget > 0 and self._is_due():
                    budget -= self._send_next(sender)
                await self._clock.sleep(PAUSE_S * (BATCH - min(budget, 0)) / BATCH)

    def _send_next(self, sender: SegmentSender) -> int:
        """Send the earliest round, and return its size."""
        due = heapq.heappop(self._rounds)
        self._waiting -= len(due.connections)
        connections = due.connections if due.is_first else still_open(due.connections, self._still_listed)
        (_, flags), *later = due.prompts
        for ends in connections:
            sender.send(reverse(ends), flags)
        if connections and later:
            self._push(_Round(self._clock.now() + later[0][0], next(self._serials), later, False, connections))
        return len(due.connections)

    def _is_due(self) -> bool:
        return bool(self._rounds) and self._rounds[0].due_s <= self._clock.now()


def encode_requests(connections: Sequence[bytes]) -> Iterator[bytes]:
    """Yield the requests that name connections by their `translated_ends`."""
    for length in (IPV4_ENDS, IPV6_ENDS):
        for batch in _batches([ends for ends in connections if len(ends) == length], _REQUEST_BYTES // length):
            yield MAGIC + bytes([length]) + b"".join(batch)


def decode_request(body: bytes) -> list[bytes]:
    """Return the connections that a request names, or none if it is malformed."""
    length, listed = int.from_bytes(body[len(MAGIC) :][:1]), body[len(MAGIC) + 1 :]
    if length not in (IPV4_ENDS, IPV6_ENDS) or len(listed) % length:
        return []
    return [listed[first : first + length] for first in range(0, len(listed), length)]


class BackendResets:
    """A gateway's queue of lost connections that came through the tunnel `device`.

    Prompt and reset are sent in the client's name, so the connection's conntrack entry leads them to its backend,
    wherever that is. A backend is reset only once its answer has left for that tunnel.
    """

    def __init__(self, clock: Clock, device: str, ends_here: Callable[[Connection], bool]) -> None:
        """`ends_here` says whether no other gateway can reach the backend's half of a connection."""
        self._clock, self._device, self._ends_here = clock, device, ends_here
        self._waiting: set[bytes] = set()
        self._due: list[bytes] = []
        """What remains of the current round."""
        self._prompted: dict[bytes, bytes] = {}
        """The address of each backend that has not answered, by the connection's ends."""

    def add(self, connections: Iterable[bytes]) -> None:
        if len(self._waiting) < MAX_WAITING:
            self._waiting.update(connections)

    def clear(self) -> None:
        """Forget all connections, also during `send`."""
        self._waiting.clear()
        self._due.clear()
        self._prompted.clear()

    async def send(self, mark: int) -> int:
        """Work until the queue is empty, and return the number of resets. `mark` exempts them from the reset guard."""
        total = silent_rounds = 0
        try:
            with SegmentSender(mark) as sender, AckTap(self._device) as tap:
                while self._waiting or (self._prompted and silent_rounds < BACKEND_SILENT_ROUNDS):
                    answered = await self._round(sender, tap)
                    total, silent_rounds = total + answered, 0 if answered else silent_rounds + 1
        finally:
            self.clear()
        return total

    async def _round(self, sender: SegmentSender, tap: AckTap) -> int:
        self._due, self._waiting, answered = [*self._waiting.union(self._prompted)], set(), 0
        tap.watch({addresses_of(ends)[1] for ends in self._due})
        self._prompted.clear()
        while batch := self._due[-BATCH:]:
            del self._due[-BATCH:]
            for ends, flow in zip(batch, look_up(batch), strict=True):
                if flow is not None and is_open(flow) and public_ends(flow) == ends and self._ends_here(flow):
                    self._prompted[ends] = flow.answering
                    sender.send(ends, SYN, translated=flow.answering)
            answered += await self._answer(sender, tap)
        deadline_s = self._clock.now() + BACKEND_RETRY_S
        while self._prompted and self._clock.now() < deadline_s:
            answered += await self._answer(sender, tap)
        return answered

    async def _answer(self, sender: SegmentSender, tap: AckTap) -> int:
        await self._clock.sleep(PAUSE_S)
        before = len(self._prompted)
        for reply, expected in tap.read(50 * BATCH):
            if backend := self._prompted.pop(ends := reverse(reply), None):
                sender.send(ends, RST, expected, translated=backend)
        return before - len(self._prompted)
