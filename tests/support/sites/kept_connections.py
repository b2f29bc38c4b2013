"""Open connections from a HomeSite's client, to see which survive a move."""

import socket
from contextlib import suppress

from tests.support.notify.receivers import inside
from tests.support.sites.home_site import PUBLIC, HomeSite

ECHO = """
import os, socketserver, sys, time
class Echo(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            while line.startswith(b"/") and not os.path.exists(line.strip()):  # a path is echoed once it exists
                time.sleep(0.1)
            self.wfile.write(line)
socketserver.ThreadingTCPServer.handle_error = lambda *_: None
socketserver.ThreadingTCPServer(("", int(sys.argv[1])), Echo).serve_forever()
"""


def connect(site: HomeSite, port: int) -> socket.socket:
    return site.enter_context(inside(site.client.pid, socket.create_connection, (PUBLIC, port), 8))


def echoes(connection: socket.socket) -> bool:
    with suppress(OSError):
        connection.sendall(b"ping\n")
        return connection.recv(100) == b"ping\n"
    return False
