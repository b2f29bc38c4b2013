"""Long-lived TCP connections and UDP flows, and their backend. A script that needs only the standard library.

flows.py serve PORT ADDRESS...
flows.py run FIRST_SOURCE_PORT COUNT PORT,PORT... ADDRESS...

The client opens COUNT flows per protocol, port and address. At the start and for each line of input it prints how many
are alive, as JSON: {port: [TCP, UDP]}. A flow is alive if it gets a reply and its backend still sees the same source
address and port. Replies to background traffic are delayed, so that after a move half the backends send first.
"""

import asyncio
import itertools
import json
import resource
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress

PERIOD_S, REPLY_TIMEOUT_S = 2.0, 15.0
BACKGROUND = b"0"
FIRST_SOURCE_PORTS = itertools.cycle(range(21_000, 60_000, 2500))
"""Each client gets fresh ones: a UDP flow would inherit the NAT mapping of an earlier test's flow."""


class Backend(asyncio.Protocol):
    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.reply(data, self.transport.get_extra_info("peername"), self.transport.write)

    def datagram_received(self, data, peer):
        self.reply(data, peer, lambda reply: self.transport.sendto(reply, peer))

    def error_received(self, error):
        pass

    def reply(self, data, peer, send):
        for token in data.split():
            delay_s = PERIOD_S / 2 if token == BACKGROUND else 0
            asyncio.get_running_loop().call_later(delay_s, send, token + f" {peer[0]} {peer[1]}\n".encode())


async def serve(port, *addresses):
    loop = asyncio.get_running_loop()
    for address in addresses:
        await loop.create_datagram_endpoint(Backend, (address, int(port)))
    await (await loop.create_server(Backend, addresses, int(port), backlog=1024)).serve_forever()


class Flow:
    def __init__(self, source_port, kind, address, port):
        self.kind, self.port = kind, port
        self.asked = self.answered = BACKGROUND
        self.sources, self.broken = set(), False
        self.socket = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
        self.socket.settimeout(REPLY_TIMEOUT_S)
        self.socket.bind(("", source_port))
        self.socket.connect((address, port))
        self.socket.setblocking(False)
        asyncio.get_running_loop().add_reader(self.socket, self.receive)

    @property
    def waiting(self):
        return self.asked != self.answered and not self.broken

    @property
    def alive(self):
        return self.asked == self.answered and not self.broken and len(self.sources) == 1

    def send(self):
        with suppress(OSError):
            self.socket.send((self.asked if self.waiting else BACKGROUND) + b"\n")

    def receive(self):
        data = b""
        with suppress(OSError):
            data = self.socket.recv(4096)
        if not data and self.kind == socket.SOCK_STREAM:
            self.broken = True
            asyncio.get_running_loop().remove_reader(self.socket)
        for token, _, source in (line.partition(b" ") for line in data.splitlines()):
            self.sources.add(source)
            if token == self.asked:
                self.answered = token


async def send_forever(flows):
    while True:
        for first in range(100):
            for flow in flows[first::100]:
                flow.send()
            await asyncio.sleep(PERIOD_S / 100)


async def run(first_source_port, count, ports, *addresses):
    kinds, loop = (socket.SOCK_STREAM, socket.SOCK_DGRAM), asyncio.get_running_loop()
    ports = [int(port) for port in ports.split(",")]
    targets = list(itertools.product(kinds, addresses, ports)) * int(count)
    flows = [Flow(number, *target) for number, target in enumerate(targets, int(first_source_port))]
    sending, number = asyncio.create_task(send_forever(flows)), 0
    while ports:
        number, end = number + 1, loop.time() + REPLY_TIMEOUT_S
        asked = [flow for flow in flows if flow.port in ports]
        for flow in asked:
            flow.asked = b"%d" % number
        while any(flow.waiting for flow in asked) and loop.time() < end:
            await asyncio.sleep(0.1)
        alive = [(flow.port, flow.kind) for flow in asked if flow.alive]
        await asyncio.sleep(PERIOD_S / 2)  # until delayed replies are pending again
        print(json.dumps({port: [alive.count((port, kind)) for kind in kinds] for port in ports}), flush=True)
        ports = [int(port) for port in (await asyncio.to_thread(sys.stdin.readline)).split()]
    sending.cancel()


def command(*arguments):
    return (sys.executable, "-I", "-S", __file__, *map(str, arguments))


@contextmanager
def opened(pid, count, ports, addresses):
    """Open flows from that process's network namespace. Yields a function that counts survivors for some ports."""
    script = command("run", next(FIRST_SOURCE_PORTS), count, ",".join(map(str, ports)), *addresses)
    argv = ["nsenter", f"--target={pid}", "--net", *script]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:

        def read():
            return {int(port): tuple(alive) for port, alive in json.loads(client.stdout.readline()).items()}

        def survivors(among=ports):
            print(*among, file=client.stdin, flush=True)
            return read()

        try:
            first = read()
            assert first == dict.fromkeys(ports, (count * len(addresses),) * 2), f"before any move: {first}"
            yield survivors
        finally:
            client.kill()


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    asyncio.run({"serve": serve, "run": run}[sys.argv[1]](*sys.argv[2:]))
