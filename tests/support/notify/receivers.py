"""Real receivers on loopback: an HTTP server with optional TLS, and a DNS server."""

import ctypes
import json
import socket
import socketserver
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


@dataclass
class Request:
    at_s: float
    method: str
    path: str
    body: bytes

    @property
    def json(self):
        return json.loads(self.body)


class Serving:
    def start(self, tls):
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.port = self.server_address[1]
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *error):
        self.shutdown()
        self.server_close()


class HttpReceiver(Serving, ThreadingHTTPServer):
    """Answers with `status`. A request for /slow is never answered, and redirects lead to /moved, which is OK."""

    def __init__(self, tls=None, address="127.0.0.1"):
        super().__init__((address, 0), HttpHandler)
        self.requests, self.status, self.release = [], 200, threading.Event()
        self.answer, self.forbidden = b'{"ok": true}', None
        """A request whose body contains `forbidden` gets status 403."""
        self.start(tls)
        self.url = f"{'https' if tls else 'http'}://{address}:{self.port}"

    def server_bind(self):
        socketserver.TCPServer.server_bind(self)  # without HTTPServer's reverse lookup

    def server_close(self):
        self.release.set()
        super().server_close()

    def at(self, path):
        return [each for each in self.requests if each.path.startswith(path)]

    def events(self, path="/"):
        return [each.json["event"] for each in self.at(path) if each.method == "POST"]


class HttpHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, answer = self.server.status, b"ok" if self.path.startswith("/slack") else self.server.answer
        if self.server.forbidden and self.server.forbidden in body:
            status = 403
        self.server.requests.append(Request(time.time(), self.command, self.path, body))
        if self.path.startswith("/slow"):
            self.server.release.wait(60)
            return
        self.send_response(200 if self.path == "/moved" else status)
        self.send_header("Location", "/moved")
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    do_GET = do_POST

    def log_message(self, *arguments):
        pass


class LoopbackDns(Serving, socketserver.UDPServer):
    """Resolves every name to `answer`. It needs port 53, and so a network namespace."""

    answer = "127.0.0.1"

    def __init__(self):
        super().__init__(("127.0.0.1", 53), DnsHandler)
        self.start(None)


class DnsHandler(socketserver.BaseRequestHandler):
    def handle(self):
        query, sock = self.request
        question = query[12 : query.index(0, 12) + 5]
        is_ipv4 = question.endswith(bytes.fromhex("0001 0001"))
        answer = (bytes.fromhex("c00c 0001 0001 00000000 0004") + socket.inet_aton(self.server.answer)) * is_ipv4
        header = query[:2] + bytes.fromhex(f"8180 0001 {is_ipv4:04x} 0000 0000")
        sock.sendto(header + question + answer, self.client_address)


def inside(pid, server, *arguments):
    """Create a server in the network namespace of a test's own machine."""

    def create():
        with open(f"/proc/{pid}/ns/net") as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
        return server(*arguments)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(create).result()
