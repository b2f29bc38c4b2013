"""Numbered UDP datagrams from a HomeSite's client to an echo service, one every 5 ms."""

import subprocess
from typing import NamedTuple

from tests.support.sites.home_site import PUBLIC, HomeSite

INTERVAL_MS = 5
ECHO = """
import socket, sys
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.setsockopt(socket.SOL_SOCKET, 33, 1 << 22)
udp.bind(("", int(sys.argv[1])))
while True:
    udp.sendto(*udp.recvfrom(100))
"""
CLIENT = f"""
import contextlib, select, socket, sys, time
udp, sent, received = socket.socket(type=socket.SOCK_DGRAM), 0, set()
udp.setblocking(False)
def read():
    with contextlib.suppress(BlockingIOError):
        while True:
            received.add(udp.recv(100))
while not select.select([sys.stdin], [], [], {INTERVAL_MS / 1000})[0]:
    udp.sendto(b"%d" % (sent := sent + 1), ("{PUBLIC}", int(sys.argv[1])))
    read()
end = time.monotonic() + 2
while len(received) < sent and time.monotonic() < end:
    time.sleep(0.05), read()
print(sent, sent - len(received))
"""


class Result(NamedTuple):
    sent: int
    lost: int


def start_echo(site: HomeSite, port: int) -> None:
    site._start(site.service, "-c", ECHO, str(port))
    site.wait(lambda: site.service.run("ss", "-Hlun", f"sport = {port}"), "the echo service")


class Probes:
    def __init__(self, site: HomeSite, port: int) -> None:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._process = site._start(site.client, "-c", CLIENT, str(port), text=True, **pipes)

    def stop(self) -> Result:
        return Result(*map(int, self._process.communicate("\n", timeout=60)[0].split()))
