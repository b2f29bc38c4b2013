"""Classic BPF socket filters, which discard unwanted packets in the kernel (socket(7), linux/filter.h)."""

import ctypes
import socket
import struct
from collections.abc import Sequence

LOAD_1, LOAD_2, LOAD_4, IS, HAS, RETURN = 0x30, 0x28, 0x20, 0x15, 0x45, 0x06
"""Opcodes: load 1, 2 or 4 bytes in network order, jump if equal, jump if any bit is set, return."""
ALL, NOTHING = 0xFFFFFFFF, 0
"""Filter return values: the number of bytes of the packet to accept."""
NETWORK_HEADER = 0xFFF00000
"""Add this to an offset to make it relative to the IP header (``SKF_NET_OFF``)."""

_SO_ATTACH_FILTER = 26

Instruction = tuple[int, int, int, int]
"""A BPF instruction: (opcode, jump if true, jump if false, value or offset)."""


def attach(sock: socket.socket, instructions: Sequence[Instruction]) -> None:
    """Attach a filter, which applies to packets that arrive from now on. Raises OSError."""
    program = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *step) for step in instructions))
    sock_fprog = struct.pack("HP", len(instructions), ctypes.addressof(program))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, sock_fprog)
