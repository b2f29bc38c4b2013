"""Asks the application behind a TCP port for an answer, because a kernel completes handshakes on its own.

Each call makes one connection. Unless the protocol is known, it sends no data: a printer would print it.
"""

import asyncio
import re
import socket
import ssl
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from dataplane.host.namespace import in_namespace
from fsm.text import printable

if TYPE_CHECKING:
    from fsm.records import HealthCheck

TIMEOUT_S = 4.0
"""The limit for each of the connection and the answer. It allows for a few retransmissions."""
BANNER_TIMEOUT_S = 1.0
"""How long a server gets to speak first."""
_TLS_PORTS = frozenset({443, 465, 636, 853, 993, 995, 6443, 8443, 8883})
_HTTP_PORTS = frozenset({80, 8000, 8080})
_GREETING = re.compile(rb"HTTP/1\.[01] \d{3}|SSH-[\d.]+-[!-~]+")


class Protocol(StrEnum):
    """How to get an answer from the application."""

    AUTO = "auto"
    BANNER = "banner"
    HTTP = "http"
    TLS = "tls"
    NONE = "none"


class Result(StrEnum):
    """What one connection proved about the application."""

    ANSWERED = "answered"
    UNPROVEN = "unproven"
    """Only the TCP handshake succeeded, which may be all that this application allows."""
    FAILED = "failed"


@dataclass(frozen=True)
class Reply:
    result: Result
    text: str


def guess_protocol(*ports: int) -> Protocol:
    """Return the protocol of the first well-known port among `ports`, or AUTO if there is none."""
    for port in ports:
        if port in _TLS_PORTS or port in _HTTP_PORTS:
            return Protocol.TLS if port in _TLS_PORTS else Protocol.HTTP
    return Protocol.AUTO


def run_check(check: "HealthCheck", namespace: str | None) -> Reply:
    """Run a pool's HTTP health check once, as a client."""
    from dataplane.probe.service import attempt

    if error := asyncio.run(attempt(check, namespace, 2 * TIMEOUT_S)):
        return Reply(Result.FAILED, f"GET {check.path} fails: {error}")
    return Reply(Result.ANSWERED, f"GET {check.path} passes")


def probe(address: str, port: int, protocol: Protocol, namespace: str | None = None, *, guessed: bool = False) -> Reply:
    """Connect once and try to get an answer. If `protocol` is `guessed` or AUTO, any reaction counts as one."""
    if protocol is Protocol.NONE:
        return Reply(Result.UNPROVEN, "not asked for an answer")
    with in_namespace(namespace):
        sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    with sock:
        sock.settimeout(TIMEOUT_S)
        try:
            sock.connect((address, port))
        except OSError as error:
            return Reply(Result.FAILED, f"cannot connect: {error.strerror or error}".lower())
        lenient = guessed or protocol is Protocol.AUTO
        data = _exchange(sock, protocol, f"[{address}]:{port}" if ":" in address else f"{address}:{port}")
        if data:
            return _describe(data, protocol, lenient)
        if data is not None:
            return Reply(Result.UNPROVEN if lenient else Result.FAILED, "the connection was closed without an answer")
        if lenient and (data := _half_close(sock)) is not None:
            closed = Reply(Result.ANSWERED, "the application accepted the connection, and closed it after the client")
            return _describe(data, protocol, lenient) if data else closed
    result = Result.UNPROVEN if protocol is Protocol.AUTO else Result.FAILED
    return Reply(result, "the TCP handshake succeeds, but no application answers")


def _exchange(sock: socket.socket, protocol: Protocol, host: str) -> bytes | None:
    """Send the protocol's first message, if any, and return the reply: b"" if the server closes, None on timeout."""
    try:
        if protocol is Protocol.TLS:
            return _tls_handshake(sock)
        if protocol is Protocol.HTTP:
            sock.sendall(f"HEAD / HTTP/1.0\r\nHost: {host}\r\nUser-Agent: bgplb-verify\r\n\r\n".encode())
        sock.settimeout(BANNER_TIMEOUT_S if protocol is Protocol.AUTO else TIMEOUT_S)
        return sock.recv(4096)
    except TimeoutError:
        return None
    except OSError:
        return b""


def _tls_handshake(sock: socket.socket) -> bytes:
    """Return the server's first reply to a ClientHello. The handshake is completed if possible, so no error is logged.

    The certificate is not verified: no data follows, and the server's name is unknown.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    incoming, outgoing, first = ssl.MemoryBIO(), ssl.MemoryBIO(), b""
    session = context.wrap_bio(incoming, outgoing)
    try:
        while not _advance(session):
            sock.sendall(outgoing.read())
            if not (data := sock.recv(65536)):
                return first
            first = first or data
            incoming.write(data)
        with suppress(ssl.SSLWantReadError):
            session.unwrap()
        sock.sendall(outgoing.read())
    except OSError:  # includes TLS errors
        if not first:
            raise
    return first


def _advance(session: ssl.SSLObject) -> bool:
    """Continue the TLS handshake, and return whether it is complete."""
    try:
        session.do_handshake()
    except ssl.SSLWantReadError:
        return False
    return True


def _half_close(sock: socket.socket) -> bytes | None:
    """Send a FIN and return the reaction as `_exchange` does. Only a program that reads the connection reacts."""
    try:
        sock.shutdown(socket.SHUT_WR)
        sock.settimeout(TIMEOUT_S)
        return sock.recv(4096)
    except TimeoutError:
        return None
    except OSError:
        return b""


def _describe(data: bytes, protocol: Protocol, lenient: bool) -> Reply:
    """Describe the first bytes of an answer. They are quoted only if they are an HTTP status or an SSH version."""
    tls, greeting = data[:2] in (b"\x15\x03", b"\x16\x03"), _GREETING.match(data)
    text = printable(greeting[0].decode(), 60) if greeting else "TLS" if tls else f"{len(data)} bytes"
    expected = {Protocol.TLS: tls, Protocol.HTTP: data.startswith(b"HTTP/")}.get(protocol, True)
    if not (expected or lenient):
        return Reply(Result.FAILED, f"the application answers with {text}, which is not {protocol.upper()}")
    return Reply(Result.ANSWERED, f"the application answers with {text}")
