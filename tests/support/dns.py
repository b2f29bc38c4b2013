"""A stand-in for the system's resolver. No query leaves the process."""

import socket
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch


class Dns:
    """`records` maps names to addresses. Lookups of names in `hanging` block until `release` is set."""

    def __init__(self) -> None:
        self.records: dict[str, list[str]] = {}
        self.hanging: set[str] = set()
        self.release = threading.Event()
        self.queries = Counter[str]()

    def getaddrinfo(self, host: str, port: int, **_options: int) -> list[tuple]:
        self.queries[host] += 1
        if host in self.hanging:
            self.release.wait()
        if host not in self.records:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [
            (socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM, 0, "", (address, port))
            for address in self.records[host]
        ]


@contextmanager
def private_dns() -> Iterator[Dns]:
    dns = Dns()
    try:
        with patch("socket.getaddrinfo", dns.getaddrinfo):
            yield dns
    finally:
        dns.release.set()
