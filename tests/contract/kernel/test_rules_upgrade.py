"""The tables and guards of the previous release and the current ones replace each other under traffic."""

import asyncio
import os
import socket
import sys
from contextlib import ExitStack

import pytest

from dataplane.host.namespace import in_namespace
from fsm.numbers import DeviceGroup
from tests.contract.kernel.agent_start import PORT, PUBLIC
from tests.contract.kernel.forward_path import forward_path
from tests.support.releases import PREVIOUS, REPOSITORY, unpack

pytestmark = [pytest.mark.root, pytest.mark.slow]
SOURCES = "fsm", "dataplane", "birdctl", "orchestrator"
START = "tests/contract/kernel/agent_start.py"
"""Each version has its own, since Python names change. That of 0.7.0 takes the tunnels' group as a third argument."""


class Clients(ExitStack):
    """An old and a new flow of each protocol. Over veth pairs a packet arrives within the call, or is lost."""

    def __init__(self, site):
        super().__init__()
        self._site = site
        self._listener, self._server = (self._socket("pod", kind) for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM))
        for each in (self._listener, self._server):
            self.enter_context(each).bind(("", PORT))
        self._listener.listen()
        self._old = self._connect(self)

    def _socket(self, host, kind):
        with in_namespace(self._site.hosts[host]):
            sock = socket.socket(type=kind)
        sock.settimeout(10)
        return sock

    def _connect(self, stack):
        tcp, udp = (stack.enter_context(self._socket("client", x)) for x in (socket.SOCK_STREAM, socket.SOCK_DGRAM))
        for each in (tcp, udp):
            each.connect((PUBLIC, PORT))
        return tcp, stack.enter_context(self._listener.accept()[0]), udp

    def exchange(self):
        with ExitStack() as stack:
            for tcp, accepted, udp in (self._old, self._connect(stack)):
                tcp.send(b"?")
                accepted.send(accepted.recv(1))
                udp.send(b"?")
                self._server.sendto(*self._server.recvfrom(1))
                assert tcp.recv(1) == udp.recv(1) == b"?"

    def retransmissions(self):
        """Those after a timeout. A tail loss probe also follows a mere pause of the machine."""
        counts = (
            self._site.run(host, "nstat -saz TcpExtTCPSynRetrans TcpExtTCPTimeouts") for host in ("client", "pod")
        )
        return sum(int(line.split()[1]) for text in counts for line in text.splitlines()[1:])


async def test_an_upgrade_and_a_rollback_lose_no_packet_and_leave_nothing_behind(make_namespace, tmp_path):
    unpack(PREVIOUS, tmp_path, *SOURCES, START)
    sources = {"old": tmp_path, "new": REPOSITORY}

    async def start(version):
        arguments = site.hosts["edge"], site.hosts["gateway"], str(DeviceGroup.TUNNELS)
        command = sys.executable, "-P", sources[version] / START, *arguments
        process = await asyncio.create_subprocess_exec(*command, env=os.environ | {"PYTHONPATH": str(sources[version])})
        assert await process.wait() == 0

    def state():
        """Tables are listed in the order of their creation."""
        texts = (site.run(host, "nft --stateless --terse list ruleset; ip rule") for host in ("edge", "gateway"))
        return [
            sorted(text.split("\ntable ")) for text in (f"\n{each}".replace("\n0:", "\ntable 0:") for each in texts)
        ]

    async with forward_path(make_namespace) as site:
        site.run("edge", f"ip link set bgplb-g0 group {DeviceGroup.TUNNELS}")
        site.run("gateway", f"ip link set bgplb-e0 group {DeviceGroup.TUNNELS}")
        fresh = {}
        for version in ("new", "old"):
            for host in ("edge", "gateway"):
                site.run(host, "nft flush ruleset")
            await start(version)
            fresh[version] = state()
        with Clients(site) as clients:
            before = clients.retransmissions()
            for version in ("new", "old", "new", "old"):
                starting, exchanges = asyncio.create_task(start(version)), 0
                while not starting.done():
                    clients.exchange()
                    exchanges += 1
                    await asyncio.sleep(0.002)
                await starting
                clients.exchange()
                assert exchanges and state() == fresh[version]
            assert clients.retransmissions() == before
