"""Socket read callbacks on the daemons' event loop, including after a socket error."""

import asyncio
import errno
import select
import socket
from collections.abc import Iterator
from ipaddress import ip_address

import pytest

from dataplane.errors import KernelRefused
from dataplane.host.readable import Readable
from dataplane.netlink.events import RouteEvents
from dataplane.probe.icmp import EchoSocket
from dataplane.probe.lan import LanProbe
from dataplane.probe.prober import Prober
from orchestrator.process.clock import BootClock
from tests.support.kernel.namespaces import inside, socket_in
from tests.support.waiting import eventually

RTMGRP_IPV4_IFADDR = 0x10
TIGHT_BYTES = 2048
"""For a few messages: the kernel doubles it, and what comes then is an overrun."""


class AddressListener:
    """A netlink socket subscribed to address events. It records the length or errno of each read."""

    def __init__(self, namespace: str) -> None:
        self.socket = socket_in(namespace, socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, TIGHT_BYTES)
        self.socket.bind((0, RTMGRP_IPV4_IFADDR))
        self.received: list[int] = []
        self.errors: list[int] = []

    def has_data(self) -> bool:
        poll = select.poll()
        poll.register(self.socket, select.POLLIN)
        return bool(poll.poll(0))

    def read(self) -> None:
        try:
            self.received.append(len(self.socket.recv(65536)))
        except BlockingIOError:
            return
        except OSError as error:
            self.errors.append(error.errno or 0)


@pytest.fixture
def listener(namespace: str) -> Iterator[AddressListener]:
    made = AddressListener(namespace)
    yield made
    made.socket.close()


def addresses(namespace: str, verb: str, count: int) -> None:
    first = ip_address("10.9.0.1")
    lines = "\n".join(f"address {verb} {first + number}/32 dev lo" for number in range(count))
    done = inside(namespace, "sh", "-c", f"ip -batch - <<'.'\n{lines}\n.")
    assert done.returncode == 0, done.stderr


async def test_socket_reader_continues_after_a_socket_error(namespace: str, listener: AddressListener) -> None:
    readable = Readable(listener.socket.fileno(), listener.read)
    addresses(namespace, "add", 64)
    await eventually(lambda: errno.ENOBUFS in listener.errors, "an overrun", 30)
    await eventually(lambda: not listener.has_data(), "an empty socket", 30)
    before = len(listener.received)
    addresses(namespace, "delete", 1)
    await eventually(lambda: len(listener.received) > before, "a message after the overrun", 30)
    readable.close()


async def test_closed_socket_reader_makes_no_callback(namespace: str, listener: AddressListener) -> None:
    Readable(listener.socket.fileno(), listener.read).close()
    addresses(namespace, "add", 1)
    await asyncio.sleep(0.1)
    assert listener.received == []


async def test_socket_reader_calls_back_until_all_data_is_read(namespace: str, listener: AddressListener) -> None:
    addresses(namespace, "add", 3)
    readable = Readable(listener.socket.fileno(), listener.read)
    await eventually(lambda: len(listener.received) >= 3, "all messages", 30)
    assert len(listener.received) == 3
    readable.close()


@pytest.fixture
def exhaust_descriptors(monkeypatch: pytest.MonkeyPatch) -> Iterator[pytest.MonkeyPatch]:
    """Simulate file descriptor exhaustion until it is undone."""

    def refuse() -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(select, "epoll", refuse)
        yield patch


async def test_probes_resume_after_file_descriptor_exhaustion(exhaust_descriptors: pytest.MonkeyPatch) -> None:
    prober = Prober("lo", "127.0.0.1", "127.0.0.1", 20, BootClock(), lambda _: None)
    reach = LanProbe(BootClock())
    reach.set_targets(["127.0.0.1"], 20)
    for asks in (prober, reach):
        asks.start()
    await eventually(lambda: prober.evaluate().send_errno, "a failed probe", 30)
    assert prober.evaluate().send_errno == errno.EMFILE
    assert reach.reached() == frozenset()
    exhaust_descriptors.undo()
    await eventually(lambda: prober.evaluate().stats.last_reply_s is not None, "an answer to the probe", 30)
    await eventually(reach.reached, "an answer on the LAN", 30)
    for asks in (prober, reach):
        asks.close()


async def test_echo_socket_is_closed_if_it_cannot_be_watched(exhaust_descriptors: pytest.MonkeyPatch) -> None:
    sock = EchoSocket(None, "127.0.0.1")
    with pytest.raises(KernelRefused, match="EMFILE"):
        sock.listen(lambda: None)
    assert sock._socket.fileno() == -1


async def test_route_monitor_fails_if_its_socket_cannot_be_watched(
    namespace: str, exhaust_descriptors: pytest.MonkeyPatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    events = RouteEvents(4711, lambda _: None, lambda: None, namespace)
    refusing = select.epoll
    exhaust_descriptors.undo()
    await events.start()
    monkeypatch.setattr(select, "epoll", refusing)
    events._on_error(errno.ENOBUFS)
    with pytest.raises(KernelRefused, match="EMFILE"):
        await asyncio.wait_for(events.wait_failed(), 20)
    events.close()
