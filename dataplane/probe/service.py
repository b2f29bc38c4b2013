"""Runs a pool's health check, a TCP handshake or an HTTP GET, from a separate network namespace on the gateway.

From there the packets enter the host by an interface and meet its prerouting, DNAT and forward or input rules, as a
client's do. A connection made on the host itself would skip them.
"""

import asyncio
import errno
import os
import re
import socket

from dataplane.errors import KernelRefused
from dataplane.host.namespace import entered
from dataplane.probe.connect import handshake
from fsm.records import HealthCheck

_STATUS_LINE = re.compile(rb"HTTP/1\.[01] (\d{3})\b")
_LONGEST_LINE = 4096
_LONGEST_RESPONSE = 65_536


async def attempt(check: HealthCheck, namespace: str | None, timeout_s: float) -> str:
    """Run a TCP or HTTP health check once, and return the reason for its failure, or "" if it passed.

    The reason includes nothing from the service's response except the HTTP status code.
    """
    ipv6 = ":" in check.address
    target = f"[{check.address}]:{check.port}" if ipv6 else f"{check.address}:{check.port}"
    error = "connect timed out"
    try:
        if not check.path:
            await handshake(check.address, check.port, timeout_s, namespace=namespace)
            return ""
        with entered(namespace):
            sock = socket.socket(socket.AF_INET6 if ipv6 else socket.AF_INET)
        with sock:
            sock.setblocking(False)
            async with asyncio.timeout(timeout_s):
                await asyncio.get_running_loop().sock_connect(sock, (check.address, check.port))
                error = "no HTTP response in time"
                error = await _get(sock, check.path, check.host or target)
    except TimeoutError:
        pass
    except OSError as failure:
        error = os.strerror(failure.errno or 0).lower()
    except KernelRefused as failure:
        error = str(failure)
    return f"{target}: {error}" if error else ""


async def path_error(address: str, port: int, source: str | None, namespace: str | None, timeout_s: float) -> int:
    """Try a TCP handshake from `source` with a backend; return 0 if it is answered or refused, otherwise the errno.

    A refusal counts as success because only the network path is being tested.
    """
    try:
        await handshake(address, port, timeout_s, source=source, namespace=namespace)
    except OSError as error:
        return 0 if error.errno == errno.ECONNREFUSED else error.errno or errno.ETIMEDOUT
    return 0


async def _get(sock: socket.socket, path: str, host: str) -> str:
    loop = asyncio.get_running_loop()
    request = f"GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: bgplb-health-check\r\nConnection: close\r\n\r\n"
    await loop.sock_sendall(sock, request.encode("ascii"))
    head = b""
    while b"\n" not in head and len(head) < _LONGEST_LINE and (data := await loop.sock_recv(sock, _LONGEST_RESPONSE)):
        head += data
    if (match := _STATUS_LINE.match(head)) is None:
        return "the response is not HTTP" if head else "closed without a response"
    return "" if 200 <= int(match[1]) < 400 else f"HTTP status {int(match[1])}"
