"""The kernel's conntrack table over ctnetlink: events, dumps, and batched reads and writes."""

import errno
import socket
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from dataplane.conntrack import wire
from dataplane.conntrack.wire import Connection
from dataplane.errors import KernelRefused
from dataplane.host.socket_filter import ALL, IS, LOAD_2, LOAD_4, NOTHING, RETURN, Instruction
from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket, open_socket
from dataplane.netlink.wire import HEADER

_EVENT_GROUPS = (1, 2, 3)
"""NFNLGRP_CONNTRACK_NEW, _UPDATE and _DESTROY."""
_BUFFER_BYTES, _DUMP_BYTES, _MESSAGE_BYTES = 64 << 20, 1 << 16, 4096
"""The buffer holds some 50,000 events while this process is not scheduled."""
_EVENTS_PER_READ, _REQUESTS_PER_SEND = 4000, 200
TOLERANCE_S = 2
"""Timeouts that differ by no more than this count as equal: the kernel reports whole seconds."""
STICKY_BITS = wire.SEEN_REPLY | wire.ASSURED
"""The kernel never clears these bits, so an update without them is a new flow with the same tuple."""
_TIMEOUTS = Path("/proc/sys/net/netfilter")
_STATES = ("syn_sent", "syn_recv", "established", "fin_wait", "close_wait", "last_ack", "time_wait", "close")


def _seconds(name: str) -> int:
    return int((_TIMEOUTS / f"nf_conntrack_{name}").read_text())


class Events(NamedTuple):
    """A batch of conntrack events, keeping only each flow's latest. `overrun` means that the kernel dropped events."""

    changed: list[Connection]
    destroyed: list[Connection]
    overrun: bool


class Table:
    """Reads, writes and monitors this namespace's conntrack table. Raises KernelRefused if a request can't be sent."""

    def __init__(self, mask: int = 0) -> None:
        """Open the netlink sockets. `mask` selects the conntrack mark bits that identify the edge a flow came from."""
        self._mask = mask
        self._requests = NetlinkSocket(NETLINK_NETFILTER, buffer_bytes=_BUFFER_BYTES)
        needed = event_filter(self._requests.open().getsockname()[0])
        self.event_socket = open_socket(
            NETLINK_NETFILTER, buffer_bytes=_BUFFER_BYTES, groups=_EVENT_GROUPS, packet_filter=needed
        )
        self.dump_socket = open_socket(NETLINK_NETFILTER, buffer_bytes=_BUFFER_BYTES)
        """`event_socket` is readable when `events` has something, and `dump_socket` when `read_dump` has."""
        self.refused: Counter[str] = Counter()
        """Writes that the kernel rejected, by errno name."""
        self.on_unsupported: Callable[[bytes], None] | None = None
        """Gets each event, and each part of a dump, with an entry that `wire` does not parse."""
        self.read_timeouts()

    def read_timeouts(self) -> None:
        """Read the timeout sysctls again; kube-proxy, for one, changes them when it starts."""
        tcp = {(wire.TCP, number): _seconds(f"tcp_timeout_{name}") for number, name in enumerate(_STATES, 1)}
        tcp[wire.TCP, 9] = tcp[wire.TCP, 1]  # SYN_SENT2, a simultaneous open
        udp = {(wire.UDP, 0): _seconds("udp_timeout"), (wire.UDP, wire.ASSURED): _seconds("udp_timeout_stream")}
        self._timeouts_s = tcp | udp
        self._established_s = tcp[wire.TCP, wire.ESTABLISHED]
        self._unacknowledged_s = min(_seconds("tcp_timeout_unacknowledged"), self._established_s)
        self.shortest_timeout_s = min(self._unacknowledged_s, *udp.values())
        """The shortest timeout that packets extend without raising an event."""

    def events(self) -> Events:
        """Return a bounded batch of queued conntrack events, omitting those caused by this process's own writes."""
        latest: dict[bytes, bytes] = {}
        overrun, receive, key_of = False, self.event_socket.recv, wire.event_key
        try:
            for _ in range(_EVENTS_PER_READ):
                data = receive(_MESSAGE_BYTES)
                latest[key_of(data)] = data
        except OSError as error:
            if not (overrun := error.errno == errno.ENOBUFS) and error.errno != errno.EAGAIN:
                raise
        batch, stateless = Events([], [], overrun), []
        for data in latest.values():
            if (flow := wire.event(data)) is None:
                if self.on_unsupported is not None:
                    self.on_unsupported(data)
                continue
            if HEADER.unpack_from(data)[1] == wire.DELETE:
                batch.destroyed.append(flow)
            elif flow.protocol == wire.TCP and not flow.state:
                stateless.append(flow)
            else:
                batch.changed.append(flow)
        if stateless:
            batch.changed.extend(filter(None, self.get(stateless)))
        return batch

    def changes(self) -> tuple[list[Connection], bool]:
        """Read a batch of conntrack events, and return (new or changed entries, whether the kernel dropped events)."""
        changed, _, overrun = self.events()
        return changed, overrun

    def discard_events(self) -> None:
        """Discard queued conntrack events, up to a limit because a busy gateway keeps producing them."""
        for _ in range(_BUFFER_BYTES // 256):
            try:
                self.event_socket.recv(1)
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    return

    def begin_dump(self) -> None:
        """Ask the kernel to dump the whole conntrack table; `read_dump` then returns the entries in batches."""
        self.dump_socket.send(wire.dumping())

    def read_dump(self) -> tuple[Sequence[Connection], bool]:
        """Return the next entries of the conntrack dump started by `begin_dump`, and whether the dump is complete.

        The kernel prepares the following part during this read.
        """
        flows, complete, unsupported = [], False, False
        for kind, _, flow in wire.parse(data := self.dump_socket.recv(_DUMP_BYTES)):
            if isinstance(flow, Connection):
                flows.append(flow)
            elif flow is None:
                unsupported = True
            complete = complete or kind in (wire.DONE, wire.ERROR)
        if unsupported and self.on_unsupported is not None:
            self.on_unsupported(data)
        return flows, complete

    def age_s(self, one: Connection) -> int:
        """Estimate the seconds since a conntrack entry's last packet from its remaining timeout.

        Returns `wire.AGE_REPLICA` if the timeout exceeds this host's sysctl, so that no local packet can have set it.
        """
        full_s = self._timeouts_s[one.protocol, one.status & wire.ASSURED if one.protocol != wire.TCP else one.state]
        if one.state == wire.ESTABLISHED and one.timeout_s <= self._unacknowledged_s:
            full_s = self._unacknowledged_s
        return full_s - one.timeout_s if one.timeout_s <= full_s else wire.AGE_REPLICA

    def replica_timeout_s(self, age_s: int, one: Connection) -> int:
        """Return the timeout with which to install a peer's conntrack entry, normally its remaining timeout.

        Established TCP is capped by this host's sysctl, and gets that full value if it has just carried a packet: the
        kernel shortens the timeout while data is in flight, and the ACK restores it without an event. If no ACK came,
        the next table scan corrects the timeout.
        """
        if one.state != wire.ESTABLISHED:
            return one.timeout_s
        in_flight = age_s <= TOLERANCE_S and one.timeout_s <= self._unacknowledged_s < self._established_s
        if age_s == wire.AGE_LIVE or in_flight:
            return self._established_s
        return min(one.timeout_s, self._established_s)

    def get(self, entries: Sequence[Connection]) -> list[Connection | None]:
        """Look up each flow by its original tuple, and return the kernel's entries in order, None where absent."""
        replies = self._send([wire.get_request(flow) for flow in entries])
        return [reply if isinstance(reply, Connection) else None for reply in replies]

    def missing(self, entries: Sequence[Connection]) -> list[Connection]:
        """Return the given entries whose original tuple is not in the kernel's conntrack table."""
        if not entries:
            return []
        replies = self._send([wire.get_request(flow) for flow in entries])
        return [flow for flow, reply in zip(entries, replies, strict=True) if reply == errno.ENOENT]

    def delete(self, entries: Iterable[Connection]) -> None:
        """Delete these conntrack entries by their original tuple, ignoring any that are already gone."""
        self._write([wire.delete_requests(flow)[0] for flow in entries], errno.ENOENT)

    def update(self, entries: Sequence[Connection]) -> list[bool]:
        """Set the state and timeout of entries that are known to exist with the same NAT, and return which succeeded.

        This takes one request per entry, where `put` needs three.
        """
        return [code == 0 for code in self._send([wire.update_request(flow, self._mask) for flow in entries])]

    def put(
        self, received: Sequence[tuple[int, Connection]], is_unused_replica: Callable[[Connection], bool]
    ) -> list[Connection]:
        """Write a peer's (age in seconds, entry) pairs to the conntrack table, and return the entries written.

        An existing entry is replaced only by one with a later packet. `is_unused_replica` tests whether a local entry
        is a replica that no packet has used.
        """
        codes = self._write([wire.create_request(flow) for _, flow in received], errno.EEXIST)
        done = [flow for (_, flow), code in zip(received, codes, strict=True) if code == 0]
        if len(done) == len(received):
            return done
        conflicts = [
            pair
            for pair, code in zip(received, codes, strict=True)
            if code == errno.EEXIST and pair[0] != wire.AGE_REPLICA
        ]
        updates: list[bytes] = []
        for (age_s, flow), ours in zip(conflicts, self.get([flow for _, flow in conflicts]), strict=True):
            is_live = age_s == wire.AGE_LIVE
            if not is_live and ours is not None and not is_unused_replica(ours) and age_s + 1 >= self.age_s(ours):
                continue
            done.append(flow)
            if ours is not None and ours.translated == flow.translated and not ours.status & STICKY_BITS & ~flow.status:
                updates.append(wire.update_request(flow, self._mask))
            else:
                updates += *wire.delete_requests(flow), wire.create_request(flow)
        self._write(updates, errno.ENOENT)
        return done

    def _write(self, requests: Sequence[bytes], harmless: int) -> list[Connection | int | None]:
        """Send ctnetlink requests and return their results, counting each errno except `harmless` in `refused`."""
        replies = self._send(requests)
        for code in replies:
            if code not in (0, harmless) and isinstance(code, int):
                self.refused[errno.errorcode.get(code, str(code))] += 1
        return replies

    def _send(self, requests: Sequence[bytes]) -> list[Connection | int | None]:
        """Send ctnetlink requests in batches, and return the result of each: an entry, an errno, or 0 for success."""
        replies: list[bytes | int | None] = []
        try:
            for first in range(0, len(requests), _REQUESTS_PER_SEND):
                replies += self._requests.batch(requests[first : first + _REQUESTS_PER_SEND], wire.with_sequence)
        except OSError as error:
            raise KernelRefused(error.errno or 0, "access the conntrack table") from error
        return [wire.decode(reply) if isinstance(reply, bytes) else reply or 0 for reply in replies]

    def close(self) -> None:
        for sock in (self.event_socket, self.dump_socket, self._requests):
            sock.close()


_TYPE_OFFSET, _PORT_ID_OFFSET, _ATTRIBUTES_OFFSET = 4, 12, 20
_SET_A, _SET_X, _A_TO_X, _LOAD_1_AT_X = 0x00, 0x01, 0x07, 0x50
_FIND, _FIND_NESTED = 0xFFFFF00C, 0xFFFFF010
"""SKF_AD_NLATTR and SKF_AD_NLATTR_NEST: the offset of attribute X, at or within offset A, or 0 if there is none."""
_PATH_TO_STATE = (_FIND, 4), (_FIND_NESTED, 1), (_FIND_NESTED, 1)
"""CTA_PROTOINFO, CTA_PROTOINFO_TCP and CTA_PROTOINFO_TCP_STATE."""
_FIN_WAIT = 4
_ACCEPT, _DISCARD = (RETURN, 0, 0, ALL), (RETURN, 0, 0, NOTHING)


def event_filter(own_port_id: int) -> list[Instruction]:
    """Return a filter that discards the events of our own writes, and that of a TCP connection's first FIN.

    Reading the former would cost a standby as much as the writes. The latter is replaced by the event of its ACK, and
    until then a replica that is still established carries the connection just as well.
    """
    steps = [(LOAD_4, 0, 0, _PORT_ID_OFFSET), (IS, 0, 1, socket.htonl(own_port_id)), _DISCARD]
    steps += (LOAD_2, 0, 0, _TYPE_OFFSET), (IS, 1, 0, socket.htons(wire.NEW)), _ACCEPT
    steps.append((_SET_A, 0, 0, _ATTRIBUTES_OFFSET))
    for search, attribute in _PATH_TO_STATE:
        steps += (_SET_X, 0, 0, attribute), (LOAD_4, 0, 0, search), (IS, 0, 1, 0), _ACCEPT
    return [*steps, (_A_TO_X, 0, 0, 0), (_LOAD_1_AT_X, 0, 0, 4), (IS, 0, 1, _FIN_WAIT), _DISCARD, _ACCEPT]
