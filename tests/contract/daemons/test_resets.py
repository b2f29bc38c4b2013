"""Connections that the other side resets, on the event loop of the daemons: there even a write may raise."""

import asyncio
import socket
import ssl
import struct
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from dataplane.wireguard import userspace
from orchestrator.process.admin import AdminServer
from tests.support.waiting import eventually


@pytest.fixture
async def unhandled_errors() -> list[Mapping[str, Any]]:
    """Collect the unhandled exceptions of tasks and callbacks."""
    seen: list[Mapping[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: seen.append(context))
    return seen


class ResettingPeer:
    """A server that follows its script on each connection, then closes with unread bytes to cause a reset."""

    def __init__(self, path: Path) -> None:
        self._listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._listening.bind(str(path))
        self._listening.listen()
        self.callers = 0

    def serve(self, *acts: Callable[[socket.socket], None]) -> None:
        """Run one scripted action per connection, in a thread."""

        def work() -> None:
            for act in acts:
                caller, _ = self._listening.accept()
                self.callers += 1
                caller.settimeout(10)
                act(caller)
                caller.close()

        threading.Thread(target=work, daemon=True).start()

    def close(self) -> None:
        self._listening.close()


@pytest.fixture
def resetting_peer(tmp_path: Path) -> Iterator[ResettingPeer]:
    peer = ResettingPeer(tmp_path / "wg9.sock")
    yield peer
    peer.close()


def read_to(caller: socket.socket, end: bytes) -> None:
    data = b""
    while not data.endswith(end):
        data += caller.recv(1)


async def test_admin_client_disconnect_leaves_no_unhandled_error(
    tmp_path: Path, unhandled_errors: list[Mapping[str, Any]]
) -> None:
    asked, go_on = asyncio.Event(), asyncio.Event()

    async def slow(_request: Mapping[str, Any]) -> object:
        asked.set()
        await go_on.wait()
        return {}

    async def quick(_request: Mapping[str, Any]) -> object:
        return {}

    server = AdminServer(tmp_path / "a.sock", {"slow": slow, "quick": quick})
    await server.start()
    caller = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    caller.connect(str(tmp_path / "a.sock"))
    caller.send(b'{"cmd":"quick"}\n{"cmd":"slow"}\n')
    await asyncio.wait_for(asked.wait(), 5)
    caller.close()  # with the first answer unread
    await asyncio.sleep(0.05)
    go_on.set()
    await asyncio.sleep(0.05)
    await server.close()
    assert unhandled_errors == []


async def test_wireguard_go_client_reconnects_after_a_reset(
    tmp_path: Path, resetting_peer: ResettingPeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(userspace, "SOCKET_DIR", tmp_path)
    control = userspace._Control("wg9", 5.0)

    def half_read(caller: socket.socket) -> None:
        caller.recv(3)
        caller.send(b"errno=0\n\n")

    def whole(caller: socket.socket) -> None:
        read_to(caller, b"\n\n")
        caller.send(b"listen_port=7\nerrno=0\n\n")

    resetting_peer.serve(half_read, whole)
    assert await control.exchange("get=1\n\n", "get") == "errno=0\n\n"
    await eventually(lambda: control._streams is not None and control._streams[1].is_closing(), "the reset")
    assert await control.exchange("get=1\n\n", "get") == "listen_port=7\nerrno=0\n\n"
    assert resetting_peer.callers == 2
    control.close()


async def test_tls_reset_during_the_handshake_leaves_no_stale_socket() -> None:
    """uvloop before 0.24 kept the socket's object, which later closed whatever had got its number (decision 0028)."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        caller = socket.create_connection(listening.getsockname())
        peer, _ = listening.accept()
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        peer.close()
        await asyncio.sleep(0.05)
        with pytest.raises(OSError):
            await asyncio.get_running_loop().create_connection(
                asyncio.Protocol, sock=caller, ssl=ssl.create_default_context(), server_hostname="gw-a.example"
            )
        await eventually(lambda: caller.fileno() == -1, "the socket is released")
