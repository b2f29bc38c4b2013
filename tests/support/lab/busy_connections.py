"""TCP connections that carry a packet every 2 ms, so that even a short fault resets them."""

import subprocess
import sys

from bgplb_lab import control
from bgplb_lab.topology import Service

TALK = """
import select, socket, sys
sockets = [socket.create_connection((sys.argv[1], int(sys.argv[2])), float(sys.argv[3])) for _ in range(20)]
print("connected", flush=True)
last = False
while not last:
    last = bool(select.select([sys.stdin], [], [], 0.002)[0])
    for each in sockets:
        each.sendall(b"x")
    assert all(each.recv(65536) for each in sockets)
print("alive")
"""
STREAM = """
import contextlib, select, socket
server, connections = socket.create_server(("", 8443)), []
while True:
    if select.select([server], [], [], 0.002)[0]:
        connections.append(server.accept()[0])
    for each in connections:
        with contextlib.suppress(OSError):
            each.send(b"x", socket.MSG_DONTWAIT)
"""
DOWNLOAD_SERVER = Service("stream", (sys.executable, "-I", "-S", "-c", STREAM))
"""Sends on port 8443 without being asked."""


class BusyConnections:
    """Twenty connections from the lab's client."""

    def __init__(self, lab, address, port, timeout_s=10):
        argv = [sys.executable, "-I", "-S", "-c", TALK, address, str(port), str(timeout_s)]
        command = control.nsenter(lab.pid("client"), argv, all_namespaces=True)
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout.readline() == "connected\n"

    def survived(self):
        return self._process.communicate("\n", timeout=60)[0] == "alive\n"
