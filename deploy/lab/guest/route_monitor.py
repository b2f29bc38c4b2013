"""Logs timestamped kernel route changes; standard library only.

Run on an edge as `python -I -S route_monitor.py OUT [--sparse] TABLE...`. Each line of OUT is a JSON object: `t_ns`
(CLOCK_MONOTONIC when the message was read), `event` (new or del), `table`, `prefix`, `device` (interface index or
null). The first event is `listening`; `overrun` means that the kernel dropped messages.

With thousands of pools, reading a message per route would slow down the failover that is being measured. `--sparse`
stops logging deletions after the first, and logs one `nexthop` event with its `id` in place of the routes that use a
nexthop object.

This measures a failover's baseline: the time from the cut until BIRD deletes a prefix that bgplb does not manage.
"""

import ctypes
import errno
import json
import os
import socket
import struct
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

NETLINK_ROUTE_GROUPS = 0x40 | 0x400  # RTMGRP_IPV4_ROUTE, RTMGRP_IPV6_ROUTE
NETLINK_NEXTHOP_GROUP = 1 << 31  # RTNLGRP_NEXTHOP
RTM_NEWROUTE, RTM_DELROUTE, RTM_NEWNEXTHOP = 24, 25, 104
RTA_DST, RTA_OIF, RTA_TABLE, RTA_NH_ID = 1, 4, 15, 30
SO_ATTACH_FILTER, SO_RCVBUFFORCE = 26, 33
QUIET_S = 0.1
MAX_BURST_NS = 2_000_000_000
HEADER, ROUTE, ATTRIBUTE = struct.Struct("=IHHII"), struct.Struct("=BBBBBBBBI"), struct.Struct("=HH")


def route_changes(data: bytes) -> Iterator[dict[str, Any]]:
    """Yield the route additions and deletions in one read from a netlink socket (linux/rtnetlink.h)."""
    offset = 0
    while offset + HEADER.size <= len(data):
        length, kind, *_ = HEADER.unpack_from(data, offset)
        if length < HEADER.size:
            return
        if kind in (RTM_NEWROUTE, RTM_DELROUTE):
            yield parse_route(kind, data[offset + HEADER.size : offset + length])
        elif kind == RTM_NEWNEXTHOP:  # its first attribute is the id
            yield {"event": "nexthop", "id": struct.unpack_from("=I", data, offset + HEADER.size + 12)[0]}
        offset += (length + 3) & ~3


def parse_route(kind: int, body: bytes) -> dict[str, Any]:
    """Parse one RTM_NEWROUTE or RTM_DELROUTE message."""
    family, dst_bits, _, _, table, *_ = ROUTE.unpack_from(body)
    attributes: dict[int, bytes] = {}
    offset = ROUTE.size
    while offset + ATTRIBUTE.size <= len(body):
        length, name = ATTRIBUTE.unpack_from(body, offset)
        if length < ATTRIBUTE.size:
            break
        attributes[name] = body[offset + ATTRIBUTE.size : offset + length]
        offset += (length + 3) & ~3
    unspecified = bytes(4 if family == socket.AF_INET else 16)
    address = socket.inet_ntop(family, attributes.get(RTA_DST, unspecified))
    return {
        "event": "new" if kind == RTM_NEWROUTE else "del",
        "table": int.from_bytes(attributes[RTA_TABLE], sys.byteorder) if RTA_TABLE in attributes else table,
        "prefix": f"{address}/{dst_bits}",
        "device": int.from_bytes(attributes[RTA_OIF], sys.byteorder) if RTA_OIF in attributes else None,
    }


def main() -> None:
    """Append route changes in the given kernel tables to the output file as JSON lines, until killed."""
    sparse = "--sparse" in sys.argv
    tables = {int(argument) for argument in sys.argv[2 + sparse :]}
    with (
        socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 0) as listener,
        Path(sys.argv[1]).open("a", encoding="utf-8", buffering=1) as out,
    ):
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
        if sparse:
            listener.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 26)
            attach_sparse(listener, deletions=True)
        listener.bind((0, NETLINK_ROUTE_GROUPS | (NETLINK_NEXTHOP_GROUP if sparse else 0)))
        out.write('{"event": "listening"}\n')
        while True:
            # Timestamp a whole burst before writing it, so that logging does not distort the measurement.
            set_realtime(True)
            changes = read_burst(listener, sparse)
            set_realtime(False)
            for stamp_ns, data in changes:
                if data is None:
                    out.write('{"event": "overrun"}\n')
                    continue
                for change in route_changes(data):
                    if "table" not in change or change["table"] in tables:
                        out.write(json.dumps({"t_ns": stamp_ns, **change}) + "\n")


def attach_sparse(listener: socket.socket, deletions: bool) -> None:
    """Attach the classic BPF program of `--sparse` (linux/filter.h): opcode, jump if true, jump if false, value."""
    steps = (
        (0x28, 0, 0, 4),  # the message's type
        (0x15, 6, 0, socket.htons(RTM_NEWNEXTHOP)),
        (0x15, 5 if deletions else 4, 0, socket.htons(RTM_DELROUTE)),
        (0x01, 0, 0, RTA_NH_ID),  # a new route: search its attributes, from offset 28, for this one
        (0x00, 0, 0, 28),
        (0x20, 0, 0, 0xFFFFF00C),  # SKF_AD_NLATTR
        (0x15, 1, 0, 0),
        (0x06, 0, 0, 0),  # drop
        (0x06, 0, 0, 0xFFFFFFFF),  # accept
    )
    program = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *step) for step in steps))
    listener.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", len(steps), ctypes.addressof(program)))


def set_realtime(on: bool) -> None:
    """Switch real-time scheduling on or off; a late timestamp would look like a slow failover.

    Does nothing where that is not permitted (RT group scheduling, no CAP_SYS_NICE).
    """
    policy = os.SCHED_FIFO if on else os.SCHED_OTHER
    with suppress(OSError):
        os.sched_setscheduler(0, policy, os.sched_param(os.sched_get_priority_min(policy)))


def read_burst(listener: socket.socket, sparse: bool = False) -> list[tuple[int, bytes | None]]:
    """Read (timestamp, data) until netlink is idle for QUIET_S, or for MAX_BURST_NS at most. None marks an overrun."""
    messages: list[tuple[int, bytes | None]] = []
    listener.settimeout(None)
    end_ns = 0
    while True:
        try:
            data = listener.recv(1 << 16)
        except TimeoutError:
            return messages
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
            messages.append((time.monotonic_ns(), None))
            continue
        now_ns = time.monotonic_ns()
        messages.append((now_ns, data))
        if sparse and HEADER.unpack_from(data)[1] == RTM_DELROUTE:
            attach_sparse(listener, deletions=False)
            sparse = False
        end_ns = end_ns or now_ns + MAX_BURST_NS
        if now_ns >= end_ns:
            return messages  # messages keep arriving
        listener.settimeout(QUIET_S)


if __name__ == "__main__":
    main()
