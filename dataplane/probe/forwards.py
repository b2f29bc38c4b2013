"""Checks a gateway's forwarded ports from a separate network namespace, so checks pass the same rules as clients."""

import asyncio
import os
import socket
from contextlib import closing, suppress

from dataplane.errors import KernelRefused
from dataplane.host.namespace import entered
from dataplane.host.readable import Readable
from dataplane.probe.connect import handshake
from dataplane.probe.icmp import EchoSocket
from dataplane.probe.service import path_error
from fsm.records.forwarding import EVERY_PORT, HOST, Forward, socket_text

PORTS_PER_ATTEMPT = 32
_ICMP_WAIT_SHARE = 1 / 3
"""The part of the timeout for which a UDP port that need not reply may still be rejected."""


class ForwardProbe:
    """Checks the service behind one port forwarding rule. `slots` limits the number of open sockets."""

    def __init__(self, forward: Forward, namespace: str | None, slots: asyncio.Semaphore) -> None:
        self._forward, self._namespace, self._slots = forward, namespace, slots
        self._ports = forward.ports if forward.check == EVERY_PORT else forward.ports[:1]
        self._failed: int | None = None
        self._next = 0
        self._complete = False
        """Whether every port has passed since the last failure."""

    async def attempt(self, timeout_s: float) -> str:
        """Check the forwarded ports and return the reason for a failure, or "". `timeout_s` applies to each reply.

        All ports are tried at first and after a failure; later attempts take PORTS_PER_ATTEMPT in turn. A failed port
        is tried alone until it recovers, since hosts limit the rate of ICMP errors.
        """
        if not self._forward.to:
            return f"the gateway has no IPv{self._forward.version} default route, so its services cannot reply"
        if self._failed is not None and (error := await self._try(range(self._failed, self._failed + 1), timeout_s)):
            return error
        while not (error := await self._try(self._ports[self._next : self._next + PORTS_PER_ATTEMPT], timeout_s)):
            self._next += PORTS_PER_ATTEMPT
            if self._next >= len(self._ports):
                self._next, self._complete = 0, True
            if self._complete:
                break
        return error

    async def _try(self, ports: range, timeout_s: float) -> str:
        forward = self._forward
        results = await asyncio.gather(*(self._port(port, timeout_s) for port in ports))
        if all(result is None for result in results):
            async with self._slots:
                if not await _is_alive(forward.to, forward.to_port, timeout_s):
                    results[0] = "no reply, and the host answers neither ping nor TCP"
        for port, error in zip(ports, results, strict=True):
            if error:
                self._failed, self._next, self._complete = port, 0, False
                target = forward.translated(port)
                return f"{socket_text(forward.to, target, target)}/{forward.protocol}: {error}"
        self._failed = None
        return ""

    async def _port(self, port: int, timeout_s: float) -> str | None:
        """Check one forwarded port, and return the reason for a failure, or "" if it passes.

        Returns None (inconclusive) if a UDP port is silent and the check does not require a reply.
        """
        forward, tcp = self._forward, self._forward.protocol == "tcp"
        must_reply = tcp or bool(forward.udp_request)
        try:
            async with self._slots:
                if tcp:
                    await handshake(forward.address, port, timeout_s, namespace=self._namespace)
                else:
                    await self._datagram(port, timeout_s if must_reply else timeout_s * _ICMP_WAIT_SHARE)
        except TimeoutError:
            return "no reply" if must_reply else None
        except ConnectionRefusedError:
            return "" if forward.check == HOST else "connection refused" if tcp else "port unreachable"
        except OSError as error:
            return os.strerror(error.errno or 0).lower()
        except KernelRefused as error:
            return str(error)
        return ""

    async def _datagram(self, port: int, timeout_s: float) -> None:
        """Send a datagram and wait for any reply. Raises OSError for an ICMP error or a timeout."""
        forward, readable = self._forward, asyncio.Event()
        with entered(self._namespace):
            sock = socket.socket(socket.AF_INET if forward.version == 4 else socket.AF_INET6, socket.SOCK_DGRAM)
        with sock, closing(Readable(sock.fileno(), readable.set)):
            sock.setblocking(False)
            sock.connect((forward.address, port))
            sock.send(bytes.fromhex(forward.udp_request))
            async with asyncio.timeout(timeout_s):
                await readable.wait()
            sock.recv(1)


async def _is_alive(address: str, port: int, timeout_s: float) -> bool:
    """Return whether a host answers a ping, or answers or refuses a TCP handshake."""
    answered = asyncio.Event()
    with suppress(TimeoutError, KernelRefused), closing(EchoSocket(None, address)) as echo:
        echo.listen(lambda: echo.receive(lambda _number, _sender: answered.set()))
        echo.send(address, 0)
        await asyncio.wait_for(answered.wait(), timeout_s / 3)
    with suppress(OSError):
        return answered.is_set() or not await path_error(address, port, None, None, timeout_s / 3)
    return False
