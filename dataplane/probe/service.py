"""Runs a pool's health check, a TCP handshake or an HTTP(S) GET, from a separate network namespace on the gateway.

From there the packets enter the host by an interface and meet its prerouting, DNAT and forward or input rules, as a
client's do. A connection made on the host itself would skip them.
"""

import asyncio
import errno
import os
import re
import socket
import ssl
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from dataclasses import replace
from enum import Enum, auto
from functools import cache
from http import HTTPStatus
from typing import NamedTuple

from dataplane.errors import KernelRefused
from dataplane.host.namespace import in_namespace
from dataplane.host.tls import DEBIAN_BUNDLE, ca_bundle
from dataplane.probe.connect import Rejected, connect, handshake
from fsm.records import HealthCheck

_STATUS_LINE = re.compile(rb"HTTP/1\.[01] (\d{3})\b")
_MAX_INTERIM, _MAX_INTERIM_FIELDS = 10, 200
"""Limits of the 1xx responses that are skipped, such as 103 Early Hints, and of the header lines of each."""
_MAX_RESPONSE_BYTES = 1 << 20
_DRAIN_S = 0.25
"""How long the rest of a response is read. Closing with unread data sends a reset, which servers log as an error."""


class Reach(Enum):
    """How far a check got. Unless it reached the service, clients from other addresses may fare better."""

    SERVICE = auto()
    RESET = auto()
    REJECTED = auto()
    """It drew ICMP port unreachable."""
    HOST = auto()
    """The host is up; its port was silent or not asked."""
    NOTHING = auto()
    UNKNOWN = auto()
    """Nothing replied, but nothing had to."""


def reach_of(error: OSError) -> Reach:
    """Classify the failure of a TCP handshake."""
    if isinstance(error, Rejected):
        return Reach.REJECTED
    return Reach.RESET if isinstance(error, ConnectionRefusedError) else Reach.NOTHING


class CheckResult(NamedTuple):
    """The reason why a health check failed, or "" if it passed, and the HTTP status code if there was one."""

    error: str
    http_status: int | None = None
    reach: Reach = Reach.SERVICE
    port: int | None = None
    """The port of a forwarded range that failed, unless the whole host did."""


def by_node_port(check: HealthCheck, own_addresses: Iterable[str]) -> HealthCheck:
    """Point a check that has a `node_port` at the first of this gateway's addresses that has its IP version.

    kube-proxy applies a Service's traffic policy to its node ports too, but not its source ranges.
    """
    ipv6 = ":" in check.address
    own = next((each for each in own_addresses if each and (":" in each) == ipv6), "")
    if not (check.node_port and own):
        return check
    return replace(check, address=own, port=check.node_port, host=check.host or _target(check))


def _target(check: HealthCheck) -> str:
    return f"[{check.address}]:{check.port}" if ":" in check.address else f"{check.address}:{check.port}"


async def attempt(check: HealthCheck, namespace: str | None, timeout_s: float) -> str:
    """Run a health check once, and return the reason for its failure, or "" if it passed."""
    return (await run_check(check, namespace, timeout_s)).error


async def run_check(check: HealthCheck, namespace: str | None, timeout_s: float) -> CheckResult:
    """Run a TCP, HTTP or HTTPS health check once.

    The result includes nothing from the service's response except the HTTP status code.
    """
    ipv6 = ":" in check.address
    target = _target(check)
    error, status, reach = "connect timed out", None, Reach.NOTHING
    try:
        if not check.path:
            await handshake(check.address, check.port, timeout_s, namespace=namespace)
            return CheckResult("")
        context = await asyncio.to_thread(_tls_context, verify=check.verify_certificate) if check.tls else None
        with in_namespace(namespace):
            sock = socket.socket(socket.AF_INET6 if ipv6 else socket.AF_INET)
        with ExitStack() as stack:
            sock.setblocking(False)
            async with asyncio.timeout(timeout_s):
                await connect(stack.enter_context(sock), check.address, check.port)
                error, reach = "no TLS handshake in time", Reach.SERVICE
                name = _server_name(check.host or target) if context else None
                stack.pop_all()  # from here the transport closes the socket, also if it fails
                reader, writer = await asyncio.open_connection(sock=sock, ssl=context, server_hostname=name)
                stack.callback(writer.transport.abort)
                error = "no HTTP response in time"
                error, status, *_ = await _get(reader, writer, check.path, check.host or target)
            await _finish(reader, writer)
    except TimeoutError:
        pass
    except ssl.SSLCertVerificationError as failure:
        error = f"invalid certificate: {failure.verify_message}"
    except ssl.SSLError as failure:
        error = f"TLS failed: {(failure.reason or 'protocol error').lower().replace('_', ' ')}"
        if not check.host and failure.reason in ("TLSV1_ALERT_INTERNAL_ERROR", "TLSV1_UNRECOGNIZED_NAME"):
            error += "; it may need a server name (--http-host)"
    except ValueError:
        error = "the host is not a valid TLS server name"
    except OSError as failure:
        error = os.strerror(failure.errno or errno.ECONNRESET).lower()
        reach = reach if reach is Reach.SERVICE else reach_of(failure)
    except KernelRefused as failure:
        error = str(failure)
    return CheckResult(f"{target}: {error}" if error else "", status, reach)


async def path_error(
    address: str, port: int, source: str | None, namespace: str | None, timeout_s: float, source_port: int = 0
) -> int:
    """Try a TCP handshake from `source` with a backend; return 0 if it is answered or refused, otherwise the errno.

    A refusal counts as success because only the network path is being tested.
    """
    try:
        await handshake(address, port, timeout_s, source=(source, source_port) if source else None, namespace=namespace)
    except OSError as error:
        return 0 if error.errno == errno.ECONNREFUSED else error.errno or errno.ETIMEDOUT
    return 0


@cache
def _tls_context(*, verify: bool) -> ssl.SSLContext:
    """Blocks while it loads the host's CA certificates."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if verify:
        context.load_default_certs()
        context.load_verify_locations(ca_bundle(DEBIAN_BUNDLE))
    else:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def _server_name(host: str) -> str:
    """Return a Host header without its port and brackets. TLS sends no name for an IP address."""
    return host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]


async def _finish(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Read the rest of a response and close the connection in an orderly way, if that is quick."""
    with suppress(OSError):
        async with asyncio.timeout(_DRAIN_S):
            left = _MAX_RESPONSE_BYTES
            while left > 0 and (data := await reader.read(left)):
                left -= len(data)
            writer.close()
            await writer.wait_closed()


async def _get(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, path: str, host: str) -> CheckResult:
    request = f"GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: bgplb-health-check\r\nConnection: close\r\n\r\n"
    writer.write(request.encode("ascii"))
    skipped = 0
    with suppress(ValueError):  # a line beyond the reader's limit of 64 KiB
        while match := _STATUS_LINE.match(line := await reader.readline()):
            status = int(match[1])
            if status >= 200 or status == HTTPStatus.SWITCHING_PROTOCOLS or skipped == _MAX_INTERIM:
                return CheckResult("" if 200 <= status < 400 else f"HTTP status {status}", status)
            skipped += 1
            for _ in range(_MAX_INTERIM_FIELDS):
                if not (await reader.readline()).strip():
                    break
        if not line:
            return CheckResult("closed without a response")
    return CheckResult("the response is not HTTP")
