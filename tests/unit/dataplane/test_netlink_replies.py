"""Netlink replies that the real kernel cannot be made to send on demand: stale, missing, or failing late."""

import errno
import socket
import struct
from contextlib import closing

import pytest

from dataplane.errors import KernelRefused, KernelTimeout
from dataplane.model import Route
from dataplane.netlink import transport, wire
from dataplane.netlink.netlink import Netlink
from dataplane.netlink.reader import RtnetlinkReader
from dataplane.netlink.route_writer import RouteWriter


@pytest.fixture
def reply(monkeypatch):
    """A function that queues a reply to the transport's nth request."""
    kernel, ours = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    ours.setblocking(False)
    monkeypatch.setattr(transport, "open_socket", lambda *_, **__: ours)
    with kernel, ours:
        yield lambda nth, kind, body: kernel.send(wire.message(kind, 0, body, wire.FIRST_SEQUENCE + nth))


def link(name):
    return wire.IFINFOMSG.pack(0, 1, 7, 1, 0) + wire.attribute(3, name.encode() + b"\0")


def link_names():
    with closing(RtnetlinkReader()) as reader:
        return [each.name for each in reader.read_links().values()]


def test_netlink_reader_skips_replies_to_an_earlier_request(reply):
    for nth, name in enumerate(("old", "new")):
        reply(nth, wire.RTM_NEWLINK, link(name))
        reply(nth, wire.NLMSG_DONE, bytes(4))
    assert link_names() == ["new"]


@pytest.mark.parametrize("kind", [wire.NLMSG_DONE, wire.NLMSG_ERROR])
def test_netlink_dump_that_fails_midway_raises_its_errno(reply, kind):
    reply(1, wire.RTM_NEWLINK, link("first"))
    reply(1, kind, struct.pack("=i", -errno.EPERM))
    with pytest.raises(KernelRefused, match="read links") as caught:
        link_names()
    assert caught.value.errno == errno.EPERM


def test_netlink_reader_returns_no_routes_for_a_nonexistent_table(reply):
    for nth in (1, 2):
        reply(nth, wire.NLMSG_ERROR, struct.pack("=i", -errno.ENOENT))
    assert RtnetlinkReader().read(10177) == set()


def test_netlink_dump_without_a_done_message_times_out(reply):
    reply(1, wire.RTM_NEWLINK, link("first"))
    with pytest.raises(KernelTimeout, match="read links"):
        link_names()


@pytest.mark.parametrize("acknowledged", [1, 2])
def test_missing_netlink_ack_for_a_route_write_raises_a_timeout(reply, acknowledged):
    reply(acknowledged, wire.NLMSG_ERROR, bytes(4))
    with pytest.raises(KernelTimeout, match="and 1 more"):
        RouteWriter(namespace=None).write_all([("add", Route(f"192.0.2.{n}/32", 10177, "lo")) for n in (1, 2)])


async def test_interface_change_without_an_acknowledgement_has_an_unknown_outcome(reply):
    with pytest.raises(KernelTimeout):
        await Netlink().create_link("test0", "dummy")
