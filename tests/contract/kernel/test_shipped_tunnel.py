"""The patches of deploy/setup/wireguard-go, on a real tunnel."""

import asyncio
import socket
import sys
from pathlib import Path

import pytest

from dataplane.host import programs
from dataplane.host.namespace import in_namespace
from tests.contract.kernel import tunnel_path
from tests.contract.kernel.conftest import inside, ip
from tests.pinned import pinned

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


@pytest.mark.parametrize(("underlay_mtu", "address"), [(1500, "fd77::1"), (1300, "::ffff:10.77.0.1")])
async def test_a_transfer_arrives_intact_even_if_the_underlay_needs_fragments(path, underlay_mtu, address):
    ip("-n", path.edge, "link", "set", "u0", "mtu", str(underlay_mtu))
    received, sent = await asyncio.gather(
        asyncio.to_thread(inside, path.gateway, sys.executable, "-c", RECEIVE),
        asyncio.to_thread(inside, path.edge, sys.executable, "-c", SEND, address),
    )
    assert received.stdout == "True\n", received.stderr + sent.stderr


async def test_packets_that_exceed_a_buffer_do_not_end_the_tunnel(path):
    ip("-n", path.edge, "link", "set", path.edge_device, "mtu", "9000")
    inside(path.edge, sys.executable, "-c", OVERSIZED).check_returncode()
    await tunnel_path.wait_for_handshake(path)


@pytest.mark.parametrize("segments", [1, 2])
async def test_an_ipv6_datagram_whose_checksum_works_out_as_zero_arrives(path, segments):
    with in_namespace(path.gateway):
        receiver = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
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
