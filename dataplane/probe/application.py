"""Asks the application behind a TCP connection for an answer, because a kernel completes handshakes on its own.

The server may always speak first. It gets data only in a protocol that the caller names: a printer would print it.
"""

import asyncio
import re
import socket
import ssl
from contextlib import suppress
from enum import Enum, StrEnum, auto
from functools import cache
from http import HTTPStatus
from typing import NamedTuple

from fsm.text import printable

LISTEN_S = 1.0
"""How long a server gets to speak first."""
GUESS_S = 3.0
"""How long a request in a guessed protocol waits, before the end of the stream asks for any reaction."""
BACKEND_ERRORS = frozenset({HTTPStatus.BAD_GATEWAY, HTTPStatus.GATEWAY_TIMEOUT})
"""A proxy sends these only if its backend fails."""
SERVER_ERRORS = frozenset({HTTPStatus.INTERNAL_SERVER_ERROR, HTTPStatus.SERVICE_UNAVAILABLE})
"""A healthy server may send these too, to a request that names none of its sites."""

_KEEPALIVE_S = 20
"""Below the 60 s for which conntrack keeps a half-closed connection."""
_READ_BYTES = 1 << 16
_ALPN = "http/1.1"
_STATUS_LINE = re.compile(rb"HTTP/1\.[01] (\d{3})")
_SSH_VERSION = re.compile(rb"SSH-[\d.]+-[!-~]+")
_TLS_RECORDS = b"\x15\x03", b"\x16\x03"


class Speaks(StrEnum):
    """What a port speaks. The values are stored."""

    UNKNOWN = "unknown"
    """Nothing shows that it ever sends data."""
    OTHER = "other"
    TLS = "tls"
    """TLS around anything but HTTP."""
    HTTP = "http"
    HTTPS = "https"

    @property
    def is_web(self) -> bool:
        return self in (Speaks.HTTP, Speaks.HTTPS)


PRINTER_PORTS = frozenset({515, 9100, 9101, 9102})
USUAL_PORTS = {
    **dict.fromkeys(PRINTER_PORTS, Speaks.UNKNOWN),
    **dict.fromkeys((21, 22, 25, 110, 143, 587, 1883, 3306, 3389, 5222, 5432, 6379), Speaks.OTHER),
    **dict.fromkeys((465, 636, 853, 993, 995, 8883), Speaks.TLS),
    **dict.fromkeys((80, 81, 3000, 8000, 8008, 8080, 8081, 8088, 8096, 8123, 8888), Speaks.HTTP),
    **dict.fromkeys((443, 4443, 6443, 8006, 8443, 9443), Speaks.HTTPS),
}


def guess_protocol(port: int, public_port: int) -> Speaks:
    """Return what a service's `port` usually speaks. That of clients may be a disguise, such as SSH on 443."""
    if port in USUAL_PORTS or port < 1024:
        return USUAL_PORTS.get(port, Speaks.UNKNOWN)
    return USUAL_PORTS.get(public_port, Speaks.UNKNOWN)


class Reaction(Enum):
    """What the server did with a connection."""

    ANSWERED = auto()
    DROPPED = auto()
    """It closed the connection at once, as a TCP proxy does without its backend."""
    CLOSED = auto()
    """It closed the connection after a request."""
    ENDED = auto()
    """It closed the connection after the client, so a program reads it."""
    LOST = auto()
    """The network or the server's host has lost the connection."""


class Answer(NamedTuple):
    """`text` quotes the server only if it has sent an HTTP status or an SSH version."""

    reaction: Reaction
    speaks: Speaks = Speaks.UNKNOWN
    text: str = ""
    status: int | None = None


class Question(NamedTuple):
    """What to send. Without `request`, a web server gets no HTTP request: only a TLS handshake, or no data at all."""

    speaks: Speaks
    host: str
    guessed: bool = False
    request: bool = True


class Conversation:
    """One question on a connected, non-blocking socket. The caller limits the time, and calls `close`."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._has_ended = False
        self.has_received = False
        """While `run` waits, this means that TLS works but the request has no response."""

    def close(self) -> None:
        self._sock.close()

    async def run(self, question: Question) -> Answer:
        """Wait for the server's reaction, however long that takes."""
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
            self._sock.setsockopt(socket.IPPROTO_TCP, option, _KEEPALIVE_S)
        try:
            if (greeting := await self._receive(LISTEN_S)) is not None:
                return _describe(greeting) if greeting else Answer(Reaction.DROPPED)
            if question.speaks in (Speaks.TLS, Speaks.HTTPS):
                return await self._over_tls(question)
            if question.speaks is Speaks.HTTP and question.request:
                return self._conclude(await self._exchange(_request(question), question))
            return self._conclude(await self._end())
        except OSError:
            return Answer(Reaction.LOST)

    async def _over_tls(self, question: Question) -> Answer:
        """The handshake is completed if possible, so that the server logs no error."""
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        session = _tls_context().wrap_bio(incoming, outgoing)
        with suppress(ssl.SSLWantReadError):
            session.do_handshake()
        data = await self._exchange(outgoing.read(), question)
        if not data.startswith(_TLS_RECORDS):
            return self._conclude(data)
        answer = Answer(Reaction.ANSWERED, question.speaks, "TLS")
        # An alert is an answer too. It may ask for a server name, or for the client's certificate.
        with suppress(ssl.SSLError):
            incoming.write(data)
            while not _shake_hands(session):
                await self._send(outgoing.read())
                if not (more := await self._receive()):
                    return answer
                incoming.write(more)
            is_agreed = session.selected_alpn_protocol() == _ALPN
            if question.request and (is_agreed or question.speaks is Speaks.HTTPS):
                session.write(_request(question))
                await self._send(outgoing.read())
                answer = await self._response(session, incoming, is_sure=is_agreed or not question.guessed)
            session.unwrap()
        await self._send(outgoing.read())
        return answer

    async def _response(self, session: ssl.SSLObject, incoming: ssl.MemoryBIO, *, is_sure: bool) -> Answer:
        while (plain := _decrypt(session)) is None:
            data = await self._receive(None if is_sure else GUESS_S)
            if data is None:
                return Answer(Reaction.ANSWERED, Speaks.TLS, "TLS")
            if not data:
                break
            incoming.write(data)
        if not plain:
            return Answer(Reaction.CLOSED, Speaks.HTTPS if is_sure else Speaks.TLS, "TLS")
        inner = _describe(plain)
        return inner._replace(speaks=Speaks.HTTPS if inner.status else Speaks.TLS, text=f"{inner.text} over TLS")

    def _conclude(self, data: bytes) -> Answer:
        return _describe(data) if data else Answer(Reaction.ENDED if self._has_ended else Reaction.CLOSED)

    async def _exchange(self, request: bytes, question: Question) -> bytes:
        await self._send(request)
        data = await self._receive(GUESS_S if question.guessed else None)
        return await self._end() if data is None else data

    async def _end(self) -> bytes:
        """Send a FIN, and return the reply."""
        self._has_ended = True
        with suppress(OSError):  # the server has reset the connection
            self._sock.shutdown(socket.SHUT_WR)
        return await self._receive() or b""

    async def _send(self, data: bytes) -> None:
        with suppress(ConnectionError):  # the next read tells
            await asyncio.get_running_loop().sock_sendall(self._sock, data)

    async def _receive(self, timeout_s: float | None = None) -> bytes | None:
        """Return the next bytes: b"" if the server has closed the connection, and None after `timeout_s`."""
        limit = asyncio.timeout(timeout_s)
        try:
            async with limit:
                data = await asyncio.get_running_loop().sock_recv(self._sock, _READ_BYTES)
        except ConnectionError:
            return b""
        except TimeoutError:
            if limit.expired():
                return None
            raise
        self.has_received |= bool(data)
        return data


def _request(question: Question) -> bytes:
    fields = f"Host: {question.host}", "User-Agent: bgplb-health-check", "Connection: close"
    return "\r\n".join(("HEAD / HTTP/1.1", *fields, "", "")).encode()


@cache
def _tls_context() -> ssl.SSLContext:
    """It accepts any certificate: the server's name is unknown, and the request has no secret."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols([_ALPN])
    return context


def _shake_hands(session: ssl.SSLObject) -> bool:
    """Continue the TLS handshake, and return whether it is complete."""
    try:
        session.do_handshake()
    except ssl.SSLWantReadError:
        return False
    return True


def _decrypt(session: ssl.SSLObject) -> bytes | None:
    """Return the next bytes: b"" at the end of the session, and None if more must be received first."""
    try:
        return session.read(_READ_BYTES)
    except ssl.SSLWantReadError:
        return None


def _describe(data: bytes) -> Answer:
    if match := _STATUS_LINE.match(data):
        return Answer(Reaction.ANSWERED, Speaks.HTTP, match[0].decode(), int(match[1]))
    if data.startswith(_TLS_RECORDS):
        return Answer(Reaction.ANSWERED, Speaks.TLS, "TLS")
    version = _SSH_VERSION.match(data)
    return Answer(
        Reaction.ANSWERED, Speaks.OTHER, printable(version[0].decode(), 60) if version else f"{len(data)} bytes"
    )
