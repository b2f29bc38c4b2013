"""Connects a node in the lab's own kernel, which has no network drivers, through its serial ports.

    python -I -S serial_links.py host COUNT SOCKET KERNEL...   runs the kernel, with the devices tap0, tap1, ...
    python -I -S serial_links.py guest COUNT                   creates their other ends eth0, eth1, ...

The first port carries the frames. The second carries commands, and is served at SOCKET as qemu does.
"""

import fcntl
import os
import select
import socket
import struct
import subprocess
import sys
import tty
from contextlib import suppress
from threading import Thread

TUNSETIFF, IFF_TAP_NO_PI = 0x400454CA, 0x1002
HEADER = struct.Struct("!BH")
"""The link's number and the frame's length."""
ACK, ACK_BYTES, WINDOW = 255, 1024, 3072
"""The guest's port stops for good once 4 KiB are unread. So it acknowledges each KiB, with an empty frame."""


def open_tap(name: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP_NO_PI))
    return tap


def relay(line: int, taps: list[int], *, is_guest: bool) -> None:
    os.set_blocking(line, False)
    received, unsent = bytearray(), bytearray()
    credit, unacknowledged = sys.maxsize if is_guest else WINDOW, 0
    while True:
        readable, _, _ = select.select([line] if unsent else [line, *taps], [line] if unsent and credit else [], [])
        for source in readable:
            data = os.read(source, 65535)
            if source == line:
                received += data
                count, unacknowledged = divmod(unacknowledged + len(data), ACK_BYTES)
                unsent += HEADER.pack(ACK, 0) * count if is_guest else b""
            else:
                unsent += HEADER.pack(taps.index(source), len(data)) + data
        if unsent:
            with suppress(BlockingIOError):
                credit -= (sent := os.write(line, unsent[:credit]))
                del unsent[:sent]
        while len(received) >= HEADER.size:
            link, length = HEADER.unpack_from(received)
            if len(received) < (end := HEADER.size + length):
                break
            if link == ACK:
                credit += ACK_BYTES
            else:
                with suppress(OSError):  # the link is down
                    os.write(taps[link], received[HEADER.size : end])
            del received[:end]


def forward_commands(path: str, guest: socket.socket) -> None:
    with socket.create_server(path, family=socket.AF_UNIX) as server, guest.makefile("rb") as replies:
        while True:
            with server.accept()[0] as client, client.makefile("rb") as requests, suppress(BrokenPipeError):
                guest.sendall(requests.readline())
                client.sendall(replies.readline())


def host(count: str, path: str, *kernel: str) -> None:
    (frames, first), (commands, second) = socket.socketpair(), socket.socketpair()
    ports = first.fileno(), second.fileno()
    subprocess.Popen([*kernel, *(f"ssl{n}=fd:{port}" for n, port in enumerate(ports))], pass_fds=ports)
    Thread(target=forward_commands, args=(path, commands), daemon=True).start()
    frames.recv(1)  # until then, the guest's terminal driver would edit and echo frames
    relay(frames.fileno(), [open_tap(f"tap{n}") for n in range(int(count))], is_guest=False)


def guest(count: str) -> None:
    line = os.open("/dev/ttyS0", os.O_RDWR | os.O_NOCTTY)
    tty.setraw(line)
    os.write(line, b"\n")
    taps = [open_tap(f"eth{n}") for n in range(int(count))]
    if os.fork() == 0:
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
        relay(line, taps, is_guest=True)


if __name__ == "__main__":
    {"host": host, "guest": guest}[sys.argv[1]](*sys.argv[2:])
