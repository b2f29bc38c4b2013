"""The README's site with echo services, and clients that record when they get an answer."""

import asyncio
import re
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import pairwise
from pathlib import Path

from dataplane.host.namespace import in_namespace
from tests.support.benchmarks.servers import by_program, cpu_s
from tests.support.runners.interrupts import handle_interrupts, interrupt_once
from tests.support.sites.home_site import SERVER, SERVICE, Line
from tests.support.sites.several_servers import ECHO, SeveralServers

TCP_PORT, UDP_PORT = 7001, 7000
ECHO_STREAMS = """
import asyncio, contextlib, sys
async def echo(reader, writer):
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
async def serve():
    await (await asyncio.start_server(echo, port=int(sys.argv[1]), backlog=1024)).serve_forever()
asyncio.run(serve())
"""
PATIENCE_S = 30.0
"""A connection that gets no answer for this long counts as broken."""


class EchoSite(SeveralServers):
    def set_up(self, packages: Path, more_servers: Sequence[str] = ()) -> None:
        """The clients use only the first server."""
        if more_servers:
            self.boot(*more_servers, packages=packages)
        else:
            self.install_packages(packages)
        self._start(self.service, "-c", ECHO)
        self._start(self.service, "-c", ECHO_STREAMS, str(TCP_PORT))
        self.init_and_join()
        self.enter(SERVER, f"bgplb expose {TCP_PORT}/tcp --to {SERVICE}")
        self.enter(SERVER, f"bgplb expose {UDP_PORT}/udp --to {SERVICE} --check host")
        self.wait_healthy()
        for name in more_servers:
            self.enter(name, f"{self.invitation(name)} --open-firewall")
            self.wait_healthy()
        for verb in ("drain", "undrain"):
            self.enter(SERVER, f"bgplb gateway {verb} gw-b --reason 'one owner for both pools'")
        self.wait_healthy()

    def client_socket(self, kind: socket.SocketKind = socket.SOCK_STREAM) -> socket.socket:
        with in_namespace(f"/proc/{self.client.pid}/ns/net"):
            return socket.socket(socket.AF_INET, kind | socket.SOCK_NONBLOCK)

    def edge_cpu_s(self) -> float:
        used = by_program(self, SERVER, cpu_s)
        return sum(
            seconds for name, seconds in used.items() if re.fullmatch(r"bgplb-edge-agent: (bgplb|python).*", name)
        )

    def detours(self) -> int:
        return self[SERVER].run("journalctl", "-u", "bgplb-edge-agent", "-o", "cat").count("detour began")


@contextmanager
def installed(packages: Path, line: Line, log: Path, more_servers: Sequence[str] = ()) -> Iterator[EchoSite]:
    """Yield a healthy site. This process's output goes to `log` from now on, and SIGTERM removes the site."""
    handle_interrupts(interrupt_once)
    sys.stdout, EchoSite.line = log.open("w", buffering=1), line
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, EchoSite(Path(folder)) as site:
        site.set_up(packages, more_servers)
        yield site


class Clients:
    """Each method is one kind of client, and runs until it is cancelled unless it says otherwise."""

    def __init__(self, site: EchoSite) -> None:
        self._site, self._loop = site, asyncio.get_running_loop()
        self.datagrams_s: list[float] = []
        """When each answered datagram was sent."""
        self.connected_s: list[float] = []
        self.broken: list[str] = []

    async def datagrams(self, interval_s: float) -> None:
        with closing(self._site.client_socket(socket.SOCK_DGRAM)) as client:
            self._loop.add_reader(client, lambda: self.datagrams_s.append(float(client.recv(100))))
            try:
                while True:
                    client.sendto(b"%f" % time.monotonic(), (self._site.public, UDP_PORT))
                    await asyncio.sleep(interval_s)
            finally:
                self._loop.remove_reader(client)

    async def connections(self, interval_s: float, requests: int = 1) -> None:
        async with asyncio.TaskGroup() as group:
            while True:
                group.create_task(self.converse(requests))
                await asyncio.sleep(interval_s)

    async def converse(self, requests: int, pause_s: float = 0.1, size: int = 10) -> None:
        """Open one connection, and return after that many requests or a failure."""
        with closing(self._site.client_socket()) as client:
            try:
                await asyncio.wait_for(self._loop.sock_connect(client, (self._site.public, TCP_PORT)), PATIENCE_S)
                self.connected_s.append(time.monotonic())
                for _ in range(requests):
                    await asyncio.gather(self._loop.sock_sendall(client, bytes(size)), self._receive(client, size))
                    await asyncio.sleep(pause_s)
            except OSError as error:
                self.broken.append(f"{time.strftime('%T')} {error!r}")

    async def _receive(self, client: socket.socket, size: int) -> None:
        while size:
            if not (data := await asyncio.wait_for(self._loop.sock_recv(client, size), PATIENCE_S)):
                raise ConnectionAbortedError
            size -= len(data)


async def meanwhile(action: Callable[[], object], *clients) -> None:
    """Run the coroutines `clients` until the blocking `action` has returned."""
    tasks = list(map(asyncio.create_task, clients))
    try:
        await asyncio.to_thread(action)
    finally:
        for task in tasks:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task


def longest_gap_ms(times_s: list[float], until_s: float) -> float:
    return 1000 * max(later - earlier for earlier, later in pairwise(sorted([*times_s, until_s])))
