"""The patches of deploy/setup/wireguard-go, on a real tunnel."""

import asyncio
import os
import random
import signal
import socket
import sys
from pathlib import Path

import pytest

from dataplane.host import programs
from dataplane.host.namespace import in_namespace
from dataplane.wireguard.port import PeerUpdate
from tests.support.kernel import tunnel_path
from tests.support.kernel.namespaces import inside, ip, socket_in
from tests.support.pinned import pinned

pytestmark = pytest.mark.slow

RECEIVE = """
import random, socket
socket.setdefaulttimeout(20)
sock, _ = socket.create_server(("::", 9000), family=socket.AF_INET6, dualstack_ipv6=True).accept()
print(sock.makefile("rb").read() == random.Random(1).randbytes(20_000_000))
"""
SEND = """
import random, socket, sys, time
while (sock := socket.socket(socket.AF_INET6)).connect_ex((sys.argv[1], 9000)):
    time.sleep(0.05)
sock.settimeout(20)
sock.sendall(random.Random(1).randbytes(20_000_000))
"""
OVERSIZED = """
import socket
sock = socket.socket(type=socket.SOCK_DGRAM)
sock.sendto(bytes(8000), ("10.77.0.1", 9))
sock.setsockopt(socket.SOL_UDP, 103, 4000)  # UDP_SEGMENT
sock.sendto(bytes(8000), ("10.77.0.1", 9))
"""


@pytest.fixture
async def path(make_namespace, tmp_path, monkeypatch):
    monkeypatch.setattr(programs, "BUNDLED", Path(pinned("wireguard-go")))
    monkeypatch.setattr(tunnel_path, "KernelWireGuard", tunnel_path.UserspaceWireGuard)
    async with tunnel_path.tunnel_path(make_namespace, tmp_path) as made:
        await tunnel_path.wait_for_handshake(made)
        yield made


def open_socket(namespace, kind=socket.SOCK_DGRAM):
    with in_namespace(namespace):
        sock = socket.socket(type=kind)
    sock.settimeout(5)
    return sock


def assert_datagram_arrives(sender, receiver, address):
    with open_socket(sender) as source, open_socket(receiver) as sink:
        sink.bind((address, 9000))
        source.sendto(b"hello", (address, 9000))
        assert sink.recv(9) == b"hello"


async def transfer(sender, receiver, address):
    received, sent = await asyncio.gather(
        asyncio.to_thread(inside, receiver, sys.executable, "-c", RECEIVE),
        asyncio.to_thread(inside, sender, sys.executable, "-c", SEND, address),
    )
    assert received.stdout == "True\n", received.stderr + sent.stderr


@pytest.mark.parametrize(("underlay_mtu", "address"), [(1500, "fd77::1"), (1300, "::ffff:10.77.0.1")])
async def test_a_transfer_arrives_intact_even_if_the_underlay_needs_fragments(path, underlay_mtu, address):
    ip("-n", path.edge, "link", "set", "u0", "mtu", str(underlay_mtu))
    await transfer(path.edge, path.gateway, address)


async def test_packets_that_exceed_a_buffer_do_not_end_the_tunnel(path):
    ip("-n", path.edge, "link", "set", path.edge_device, "mtu", "9000")
    inside(path.edge, sys.executable, "-c", OVERSIZED).check_returncode()
    await tunnel_path.wait_for_handshake(path)


@pytest.mark.parametrize("segments", [1, 2])
async def test_an_ipv6_datagram_whose_checksum_works_out_as_zero_arrives(path, segments):
    receiver = socket_in(path.gateway, socket.AF_INET6, socket.SOCK_DGRAM)
    with receiver, in_namespace(path.edge), socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as sender:
        receiver.bind(("::", 9000))
        receiver.settimeout(2)
        sender.connect(("fd77::1", 9000))
        sender.setsockopt(socket.SOL_UDP, 103, 2)  # UDP_SEGMENT
        total = socket.IPPROTO_UDP + 2 * 10  # the length counts twice
        for address, port, *_ in (sender.getsockname(), sender.getpeername()):
            total += int.from_bytes(socket.inet_pton(socket.AF_INET6, address)) + port
        for checksum in (1, 0):
            payload = (-(total + checksum) % 0xFFFF).to_bytes(2)
            sender.send(payload * segments)
            assert [receiver.recv(9) for _ in range(segments)] == [payload] * segments


@pytest.mark.parametrize("endpoint", [tunnel_path.EDGE_ENDPOINT, "[2001:db8:113::1]:51820"])
async def test_the_edge_replies_from_the_address_that_the_gateway_dialled(path, endpoint):
    """A NAT would drop a reply from any other. Here the gateway would adopt it as the endpoint."""
    ip("-n", path.edge, "addr", "add", "2001:db8:5::5/64", "dev", "u0")
    ip("-n", path.gateway, "addr", "add", "2001:db8:5::6/64", "dev", "u0")
    ip("-n", path.gateway, "route", "add", "default", "via", "2001:db8:5::5")
    key = (await path.edge_wireguard.read(path.edge_device)).public_key
    await path.gateway_wireguard.update(path.gateway_device, [PeerUpdate(key, endpoint=endpoint)])
    await transfer(path.gateway, path.edge, "fd77::")
    assert (await path.gateway_wireguard.read(path.gateway_device)).peers[key].endpoint == endpoint


async def test_a_gateway_sends_from_its_new_address_at_once(path):
    ip("-n", path.gateway, "addr", "add", "198.51.100.6/32", "dev", "u0")
    ip("-n", path.gateway, "addr", "del", "203.0.113.6/30", "dev", "u0")
    ip("-n", path.gateway, "route", "replace", "default", "dev", "u0")
    ip("-n", path.edge, "route", "add", "198.51.100.6", "dev", "u0")
    assert_datagram_arrives(path.gateway, path.edge, "10.77.0.0")


async def test_the_edge_replies_by_its_route_even_if_packets_arrive_on_another_link(path):
    ip("-n", path.edge, "link", "add", "u1", "up", "type", "veth", "peer", "name", "u1", "netns", path.gateway)
    ip("-n", path.gateway, "link", "set", "u1", "up")
    inside(path.gateway, "sysctl", "-qw", "net.ipv4.conf.u1.arp_ignore=8").check_returncode()
    ip("-n", path.gateway, "route", "add", tunnel_path.EDGE_SOURCE, "dev", "u1", "src", "203.0.113.6")
    assert_datagram_arrives(path.gateway, path.edge, "10.77.0.0")
    ip("-n", path.edge, "neigh", "flush", "dev", "u1")
    assert_datagram_arrives(path.edge, path.gateway, "10.77.0.1")


async def test_a_client_with_a_small_mss_loses_no_segments(path):
    """The kernel hands over one packet with more segments than fit into a batch."""
    ip("-n", path.edge, "route", "add", "10.77.0.1", "dev", path.edge_device, "initcwnd", "1000")
    data = random.Random(1).randbytes(30_000)
    with open_socket(path.gateway, socket.SOCK_STREAM) as server, open_socket(path.edge, socket.SOCK_STREAM) as sender:
        server.setsockopt(socket.SOL_TCP, socket.TCP_MAXSEG, 100)
        server.bind(("", 9000))
        server.listen()
        sender.connect(("10.77.0.1", 9000))
        sender.sendall(data)
        with server.accept()[0] as receiver:
            assert receiver.recv(len(data), socket.MSG_WAITALL) == data
        info = sender.getsockopt(socket.SOL_TCP, socket.TCP_INFO, 104)
    assert int.from_bytes(info[100:], sys.byteorder) < 10  # tcpi_total_retrans; a stall may cause a few


@pytest.mark.parametrize(("count", "segments"), [(31, 128), (1, 0)], ids=["more than a batch", "empty"])
async def test_stray_datagrams_do_not_affect_the_next_packet(path, count, segments):
    (pid,) = map(int, ip("netns", "pids", path.edge).split())
    with open_socket(path.gateway) as source, open_socket(path.edge) as sink:
        sink.bind(("", 9000))
        source.setsockopt(socket.SOL_UDP, 103, 10)  # UDP_SEGMENT
        os.kill(pid, signal.SIGSTOP)  # so that wireguard-go reads them together
        try:
            for _ in range(count):
                source.sendto(bytes(10 * segments), (tunnel_path.EDGE_SOURCE, 51820))
        except OSError:
            pytest.skip("needs a kernel that merges 128 datagrams")
        else:
            source.sendto(b"hello", ("10.77.0.0", 9000))
            await asyncio.sleep(0.05)
        finally:
            os.kill(pid, signal.SIGCONT)
        assert sink.recv(9) == b"hello"
