"""Checks a gateway's forwarded ports from a separate network namespace, so checks pass the same rules as clients."""

import asyncio
import os
import socket
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from ipaddress import ip_address
from typing import NamedTuple

from dataplane.conntrack import query, wire
from dataplane.errors import KernelRefused
from dataplane.host.namespace import call_in_namespace
from dataplane.host.readable import Readable
from dataplane.host.socket_diag import AcceptQueue
from dataplane.netlink.lookup import RouteLookup
from dataplane.probe.application import Conversation
from dataplane.probe.connect import Rejected, connect, handshake
from dataplane.probe.icmp import EchoSocket
from dataplane.probe.service import CheckResult, Reach, path_error, reach_of
from fsm.records.forwarding import CONNECT, EVERY_PORT, HOST, NO_CHECK, Forward, format_ports

PORTS_PER_ATTEMPT = 32
_WAIT_FRACTION = 1 / 3
"""The part of the timeout for which a service that need not reply may still reject a check."""
_GREETING_BYTES = 4096
_MAX_FORMER_BACKENDS = 8

_Endpoint = tuple[str, int]


class Handover(NamedTuple):
    """Asks for a full TCP connection to `port` in place of a handshake. `take` gets it, and must close it."""

    port: int
    take: Callable[[Conversation], None]


class ForwardProbe:
    """Checks the service behind one port forwarding rule. `slots` limits the number of open sockets.

    `local` says that the target is an address of this host, whose sockets and conntrack entries then tell more.
    """

    def __init__(
        self, forward: Forward, namespace: str | None, slots: asyncio.Semaphore, *, local: bool = False
    ) -> None:
        self._forward, self._namespace, self._slots, self._local = forward, namespace, slots, local
        self._queues: dict[int, AcceptQueue] = {}
        self._backends: dict[int, _Endpoint] = {}
        """By UDP port, where the last datagram went after NAT."""
        self._ports = forward.ports if forward.check == EVERY_PORT else forward.ports[:1]
        self._failed_port: int | None = None
        self._next = 0
        self._complete = False
        """Whether every port has passed since the last failure."""
        self._host_has_answered = False

    async def attempt(self, timeout_s: float) -> str:
        """Check the forwarded ports and return the reason for a failure, or ""."""
        return (await self.run(timeout_s)).error

    async def run(self, timeout_s: float, *, one_port: bool = False, handover: Handover | None = None) -> CheckResult:
        """Check the forwarded ports, or with `one_port` only one of them. `timeout_s` applies to each reply.

        All ports are tried at first and after a failure; later attempts take PORTS_PER_ATTEMPT in turn. A failed port
        is tried alone until it recovers, since hosts limit the rate of ICMP errors.
        """
        forward = self._forward
        if not forward.to:
            return CheckResult(f"the gateway has no IPv{forward.version} default route, so its services cannot reply")
        if forward.check == NO_CHECK:
            return CheckResult("")
        if forward.check == HOST:
            return await self._check_host(timeout_s)
        if one_port or self._failed_port or handover:
            port = self._failed_port or (handover.port if handover else forward.port)
            result = await self._check_ports(range(port, port + 1), timeout_s, handover)
            if result.error or one_port or len(self._ports) == 1:
                return result
        while not (result := await self._check_ports(self._ports[self._next :][:PORTS_PER_ATTEMPT], timeout_s)).error:
            self._next += PORTS_PER_ATTEMPT
            if self._next >= len(self._ports):
                self._next, self._complete = 0, True
            if self._complete:
                break
        return result

    async def _check_ports(self, ports: range, timeout_s: float, handover: Handover | None = None) -> CheckResult:
        forward = self._forward
        checks = [self._check_port(port, timeout_s, handover) for port in ports]
        results = await asyncio.gather(*checks) if len(checks) > 1 else [await checks[0]]  # saves the cost of a task
        for port, result in zip(ports, results, strict=True):
            if result.error:
                self._failed_port, self._next, self._complete = port, 0, False
                target = format_ports(forward.to, forward.translated(port), forward.translated(port))
                return result._replace(error=f"{target}/{forward.protocol}: {result.error}", port=port)
        self._failed_port = None
        if all(result.reach is Reach.UNKNOWN for result in results):
            return await self._check_host(timeout_s)
        self._host_has_answered = True
        return CheckResult("")

    async def _check_host(self, timeout_s: float) -> CheckResult:
        """Check only the host. Behind a router, its silence is a failure only if it has answered before."""
        forward, wait_s = self._forward, timeout_s * _WAIT_FRACTION
        async with self._slots:
            up = await is_up(forward.to, wait_s)
            if up is None and forward.check != HOST:
                up = not await path_error(forward.to, forward.to_port, None, None, wait_s) or None
        if up:
            self._host_has_answered = True
            return CheckResult("", reach=Reach.HOST)
        target = f"{forward.target}/{forward.protocol}"
        if up is None and not self._host_has_answered:
            proof = "--udp-request" if forward.protocol == "udp" else "--check first-port"
            error = f"{target}: not proven, as its host answers no ping; {proof} would prove it"
            return CheckResult(error, reach=Reach.UNKNOWN)
        return CheckResult(f"{target}: the host does not answer", reach=Reach.NOTHING)

    async def _check_port(self, port: int, timeout_s: float, handover: Handover | None = None) -> CheckResult:
        """Check one forwarded port. A silent UDP port gives Reach.UNKNOWN, unless the check requires a reply."""
        forward, tcp = self._forward, self._forward.protocol == "tcp"
        must_reply = tcp or bool(forward.udp_request)
        try:
            if not tcp:
                await self._datagram(port, timeout_s if must_reply else timeout_s * _WAIT_FRACTION)
                return CheckResult("")
            async with self._slots:
                if forward.check == CONNECT:
                    stays_open = await self._stays_open(port, timeout_s)
                    return CheckResult("" if stays_open else "closed at once, without a response")
                if handover and handover.port == port:
                    sock = await self._connect(port, timeout_s)
                    source = sock.getsockname()[:2]
                    handover.take(Conversation(sock))
                else:
                    source = await handshake(forward.address, port, timeout_s, namespace=self._namespace)
        except TimeoutError:
            return CheckResult("no reply", reach=Reach.NOTHING) if must_reply else CheckResult("", reach=Reach.UNKNOWN)
        except OSError as error:
            return _failure(error, tcp=tcp)
        except KernelRefused as error:
            return CheckResult(str(error), reach=Reach.NOTHING)
        stalled = self._local and await self._is_stalled(source, port)
        return CheckResult("clients are waiting, but the program accepts no connection" if stalled else "")

    async def _stays_open(self, port: int, timeout_s: float) -> bool:
        """Connect, and return whether the service sends something or waits. A proxy without its program does neither.

        Raises OSError if the connection fails or is reset.
        """
        loop = asyncio.get_running_loop()
        with await self._connect(port, timeout_s * (1 - _WAIT_FRACTION)) as sock, suppress(TimeoutError):
            return bool(await asyncio.wait_for(loop.sock_recv(sock, _GREETING_BYTES), timeout_s * _WAIT_FRACTION))
        return True

    async def _connect(self, port: int, timeout_s: float) -> socket.socket:
        """Return a connected, non-blocking TCP socket. Raises OSError."""
        with ExitStack() as stack:
            sock = stack.enter_context(await self._socket(socket.SOCK_STREAM))
            async with asyncio.timeout(timeout_s):
                await connect(sock, self._forward.address, port)
            stack.pop_all()
        return sock

    async def _socket(self, kind: socket.SocketKind) -> socket.socket:
        family = socket.AF_INET if self._forward.version == 4 else socket.AF_INET6
        return await call_in_namespace(self._namespace, partial(socket.socket, family, kind | socket.SOCK_NONBLOCK))

    async def _is_stalled(self, source: _Endpoint, port: int) -> bool:
        """Return whether the handshake from `source` was answered by a local socket whose program accepts nothing.

        Podman reserves a published port with such a socket, which does no harm while its DNAT rule exists.
        """
        target = self._forward.to, self._forward.translated(port)
        if not await self._queues.setdefault(port, AcceptQueue(*target)).is_stalled():
            return False
        return self._backend(wire.TCP, source, port) == target

    def _backend(self, protocol: int, source: _Endpoint, port: int) -> _Endpoint:
        """Return where a check from `source` went after NAT, or the forward's target if that is unknown."""
        requested = self._forward.address, port
        with suppress(OSError):
            if (found := query.destination(protocol, source, requested)) != requested:
                return found
        return self._forward.to, self._forward.translated(port)

    async def _datagram(self, port: int, timeout_s: float) -> None:
        """Send a datagram and wait for any reply. Raises OSError for an ICMP error or a timeout."""
        forward, readable, backend = self._forward, asyncio.Event(), None
        try:
            async with self._slots, asyncio.timeout(timeout_s):
                sock = await self._socket(socket.SOCK_DGRAM)
                with sock, closing(Readable(sock.fileno(), readable.set)):
                    sock.connect((forward.address, port))
                    sock.send(bytes.fromhex(forward.udp_request))
                    try:
                        await readable.wait()
                    finally:
                        backend = self._backend(wire.UDP, sock.getsockname()[:2], port) if self._local else None
                    sock.recv(1)
        except OSError:
            await self._track_backend(port, backend, timeout_s)
            raise
        await self._track_backend(port, backend, timeout_s)

    async def _track_backend(self, port: int, backend: _Endpoint | None, timeout_s: float) -> None:
        """If a local UDP port has a new backend, delete the conntrack entries that hold clients at a dead one.

        A container may restart with another address, and a client that keeps sending would keep the old one forever.
        A backend that works keeps its clients, since a NAT rule may balance between several.
        """
        forward = self._forward
        if backend is None or backend == self._backends.get(port, (forward.to, forward.translated(port))):
            return
        self._backends[port] = backend
        with suppress(OSError):
            former = await asyncio.to_thread(_udp_flows, forward.address, port)
            former.pop(backend, None)
            for (address, number), flows in list(former.items())[:_MAX_FORMER_BACKENDS]:
                probe = ForwardProbe(Forward(address, "udp", number, number, address, number), None, self._slots)
                dead = await probe.attempt(timeout_s)
                await asyncio.to_thread(query.delete, [x for x in flows if dead or not x.status & wire.SEEN_REPLY])


def _failure(error: OSError, *, tcp: bool) -> CheckResult:
    if isinstance(error, Rejected):
        return CheckResult("connection refused by a firewall or its rate limit", reach=Reach.REJECTED)
    if isinstance(error, ConnectionRefusedError) and not tcp:
        return CheckResult("port unreachable", reach=Reach.REJECTED)
    reach = Reach.SERVICE if isinstance(error, ConnectionResetError) else reach_of(error)
    return CheckResult(os.strerror(error.errno or 0).lower(), reach=reach)


def _udp_flows(address: str, port: int) -> dict[_Endpoint, list[wire.Connection]]:
    """Return the translated UDP flows to a port, grouped by their destination after NAT. Blocks."""
    found: dict[_Endpoint, list[wire.Connection]] = {}
    target = wire.UDP, ip_address(address).packed, port.to_bytes(2)
    for flow in query.entries(query.DESTINATION_NAT, query.DESTINATION_NAT):
        if (flow.protocol, flow.target, flow.target_port) == target:
            found.setdefault((str(ip_address(flow.answering)), int.from_bytes(flow.answering_port)), []).append(flow)
    return found


async def answers_ping(address: str, timeout_s: float, namespace: str | None = None) -> bool:
    answered = asyncio.Event()
    with suppress(TimeoutError, KernelRefused), closing(EchoSocket(None, address, namespace=namespace)) as echo:
        echo.listen(lambda: echo.receive(lambda _number, _sender: answered.set()))
        echo.send(address, 0)
        async with asyncio.timeout(timeout_s):
            await answered.wait()
    return answered.is_set()


async def is_up(address: str, timeout_s: float) -> bool | None:
    """Return whether a host answers ping or, since firewalls leave those alone, ARP or NDP.

    Returns None for a silent host behind a router. Takes up to twice `timeout_s`.

    It sends nothing to the host's ports.
    """
    with suppress(OSError, KernelRefused):
        if await answers_ping(address, timeout_s):
            return True
        with closing(RouteLookup()) as lookup:
            hop = lookup.own_route(address)
            if hop is None or hop.local:
                return hop is not None
            solicited = not hop.via and lookup.solicit(hop.index, address)
            if await answers_ping(address, timeout_s):
                return True
            return lookup.is_confirmed(hop.index, address) if solicited else None
    return False
