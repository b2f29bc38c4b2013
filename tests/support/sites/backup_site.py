"""A site from the packages with two hosts on its LAN, A and B, that run nginx, and clients that log every request."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import NamedTuple

from tests.support.daemons.box import need
from tests.support.kernel.routed_site import in_folder
from tests.support.sites import backup_clients
from tests.support.sites.home_site import PUBLIC, SERVER, SERVICE
from tests.support.sites.quick_start import QuickStart
from tests.support.sites.small_internet import NetworkNamespace

A, B = SERVICE, "192.168.1.21"
NGINX = """daemon off; master_process off; user root; pid {folder}/{name}-{port}.pid; error_log /dev/null; events {{}}
http {{ access_log off; keepalive_requests 1000000; server {{ listen {port};
  location = /health {{ if (-f {folder}/{name}.sick) {{ return 503; }} return 200; }}
  location / {{ return 200 "{name} $remote_addr"; }}
}} }}"""
UDP_SERVICE = """
import socket, sys
sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sock.bind(("", int(sys.argv[2])))
while True:
    request, peer = sock.recvfrom(100)
    if request:
        sock.sendto(sys.argv[1].encode(), peer)
"""


class Request(NamedTuple):
    began_s: float
    ended_s: float
    answer: str
    """The name of the backend, or "!" and an error."""
    source: str = ""


class Client:
    def __init__(self, log) -> None:
        self._log = log

    def requests(self, since_s: float = 0) -> list[Request]:
        lines = (line.split() for line in self._log.read_text().split("\n")[:-1])
        return [Request(float(began), float(ended), *rest) for began, ended, *rest in lines if float(began) >= since_s]

    def answers(self, since_s: float = 0) -> set[str]:
        return {each.answer for each in self.requests(since_s)}


class BackupSite(QuickStart):
    def set_up(self, *join_options: str) -> None:
        need("nginx")
        self.backends = {"A": self.service, "B": self.enter_context(closing(NetworkNamespace("backup")))}
        self._connect(self.backends["B"], B)
        self._programs: dict[tuple[str, int], subprocess.Popen] = {}
        self.init_and_join_in_turn(*join_options)

    def start(self, name: str, port: int, *, udp: bool = False) -> None:
        """Start nginx, or a UDP service, on A, B or a gateway. Both answer with that name."""
        host, config = self.backends.get(name) or self[name], self.folder / f"{name}-{port}.conf"
        config.write_text(NGINX.format(folder=self.folder, name=name, port=port))
        nginx = "nginx", "-e", "/dev/null", "-c", str(config)
        command = (sys.executable, "-I", "-S", "-c", UDP_SERVICE, name, str(port)) if udp else nginx
        self._programs[name, port] = self.spawn(host, *command)
        self.wait(lambda: host.run("ss", "-Hlntu", f"sport = {port}"), f"port {port} of {name}")

    def kill(self, name: str, port: int) -> float:
        """Kill a service, and return the time of its death."""
        os.kill(self._programs[name, port].pid, signal.SIGKILL)
        self._programs.pop((name, port)).wait()
        return time.monotonic()

    def route_replies(self, name: str, address: str, *options: str) -> None:
        """Run a backend's script, with its files in a folder."""
        script = self[SERVER].run("bgplb", "expose", "routes", address, *options)
        (folder := self.folder / f"etc-{name}").mkdir(exist_ok=True)
        self.backends[name].run("sh", stdin=in_folder(script, folder))

    @contextmanager
    def clients(self, kind: str, port: int) -> Iterator[Client]:
        """Run `load` (new connections), `open` (one connection) or `udp` (one flow) until the block ends.

        `stream` is a UDP flow that does not slow down without answers.
        """
        log = self.folder / f"{kind}-{port}-{time.monotonic_ns()}.log"
        with log.open("w") as out:
            process = self._start(self.client, backup_clients.__file__, kind, PUBLIC, str(port), stdout=out)
        try:
            self.wait((client := Client(log)).requests, "the first request")
            yield client
        finally:
            process.kill()

    def await_answer(self, client: Client, name: str, since_s: float) -> float:
        """Return when `name` first answered a request that ended after `since_s`."""

        def times() -> list[float]:
            return [x.ended_s for x in client.requests() if x.answer == name and x.ended_s > since_s]

        self.wait(times, f"an answer from {name}")
        return min(times())

    def await_requests(self, client: Client, count: int = 40) -> set[str]:
        """Return the answers to the next requests."""
        now_s = time.monotonic()
        self.wait(lambda: len(client.requests(now_s)) >= count, "more requests")
        return client.answers(now_s)

    def await_verdict(self, word: str, *codes: str) -> None:
        def is_reached() -> bool:
            verdict = self.status()["verdict"]
            return (verdict["word"], set(verdict["reason_codes"])) == (word, set(codes))

        self.wait(is_reached, f"{word} with {codes}")
