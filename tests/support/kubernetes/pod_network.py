"""A network namespace for a program with a fixed port, so that parallel tests can each run one. It needs root."""

import os
import socket
import subprocess
import threading
from contextlib import ExitStack, suppress

from dataplane.host.namespace import anonymous_namespace, in_namespace

LOOPBACK = "127.0.0.1"


class PodNetwork(ExitStack):
    """Has only loopback, with single TCP ports relayed to and from the host's. `enter` runs a command in it."""

    def __init__(self) -> None:
        super().__init__()
        self._path = f"/proc/{os.getpid()}/fd/{self.enter_context(anonymous_namespace())}"
        self.enter = ("nsenter", f"--net={self._path}")
        subprocess.run([*self.enter, "ip", "link", "set", "lo", "up"], check=True)

    def publish(self, port: int) -> int:
        """Return a port of the host that leads to this port of the namespace."""
        return self._relay(None, 0, self._path, port)

    def reach(self, port: int) -> None:
        """Let the namespace reach this port of the host."""
        self._relay(self._path, port, None, port)

    def _relay(self, source: str | None, source_port: int, target: str | None, target_port: int) -> int:
        with in_namespace(source):
            listener = self.enter_context(socket.create_server((LOOPBACK, source_port)))

        def accept() -> None:
            with suppress(OSError):
                while True:
                    client, _ = listener.accept()
                    with in_namespace(target):
                        server = socket.socket()
                    in_thread(join, client, server, target_port)

        self.callback(in_thread(accept).join)
        self.callback(listener.shutdown, socket.SHUT_RDWR)
        return listener.getsockname()[1]


def in_thread(function, *arguments) -> threading.Thread:
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def join(client: socket.socket, server: socket.socket, port: int) -> None:
    with client, server, suppress(OSError):
        server.connect((LOOPBACK, port))
        replies = in_thread(copy, server, client)
        copy(client, server)
        replies.join()


def copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65536):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
