"""Hosts with real WireGuard tunnels."""

import asyncio
import socket
import threading
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.netlink.netlink import Netlink
from dataplane.wireguard.kernel import kernel_has_wireguard
from dataplane.wireguard.keys import ensure_private_key
from dataplane.wireguard.userspace import UserspaceWireGuard
from tests.support.kernel.namespaces import inside, ip, need, socket_in, unique


class Host:
    """A namespace with an event loop of its own, in which all sockets are opened there."""

    def __init__(self, namespace: str, stack: AsyncExitStack) -> None:
        self.namespace, self.device, self.loop = namespace, unique("wg"), asyncio.new_event_loop()
        thread = threading.Thread(target=self._serve)
        thread.start()
        stack.callback(self.loop.close)
        stack.callback(thread.join)
        stack.callback(self.loop.call_soon_threadsafe, self.loop.stop)

    def _serve(self) -> None:
        with in_namespace(self.namespace):
            self.loop.run_forever()

    async def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self.loop))

    async def start_wireguard(self, backend: Any, key_file: Path, port: int | None, stack: AsyncExitStack) -> None:
        netlink = Netlink(self.namespace)
        stack.push_async_callback(lambda: self.run(netlink.close()))
        if backend is UserspaceWireGuard:
            need("wireguard-go")
        elif not await self.run(kernel_has_wireguard(netlink, self.device)):
            pytest.skip("needs a kernel with WireGuard (CONFIG_WIREGUARD)")
        self.wireguard, self._key_file = backend(netlink, self.namespace), key_file
        self.key = ensure_private_key(key_file).public
        stack.push_async_callback(lambda: self.run(self.wireguard.close()))
        await self.run(self.change_port(self.device, port))

    async def change_port(self, device: str, port: int | None) -> None:
        await self.wireguard.ensure_device(device, self._key_file, port, 1280, "bgplb:test")

    async def state(self) -> Any:
        return await self.run(self.wireguard.read(self.device))

    def udp(self, address: str, stack: AsyncExitStack) -> socket.socket:
        sock = stack.enter_context(socket_in(self.namespace, socket.AF_INET, socket.SOCK_DGRAM))
        sock.bind((address, 9000))
        sock.setblocking(False)
        return sock


def configure(namespace: str, *commands: str) -> None:
    for command in commands:
        ip("-n", namespace, *command.split())


def nft(namespace: str, script: str) -> None:
    assert (done := inside(namespace, "nft", script)).returncode == 0, done.stderr
