"""A HomeSite with more rented servers, and clients that count their lost packets at each."""

import json
import socket
import subprocess
import sys
from base64 import b64decode
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from dataplane.host.namespace import in_namespace
from orchestrator.site.join.access import KEYS
from orchestrator.store.session.heartbeat import decode_beat
from tests.support.host_step import HIDDEN
from tests.support.sites.home_site import (
    ONE_TO_ONE_NAT,
    PRIVATE,
    PUBLIC,
    SERVER,
    SERVICE,
    Line,
    fetch_from,
    first_hop,
    ip,
)
from tests.support.sites.quick_start import QuickStart, join_command
from tests.support.sites.small_internet import NetworkNamespace

SECOND, THIRD = "server-2", "server-3"
ADDRESSES = {SERVER: PUBLIC, SECOND: "203.0.113.11", THIRD: "192.0.2.13"}
"""The public addresses. THIRD is behind 1:1 NAT."""
SECOND_RTT_MS = 80
"""The distance of SECOND from the other servers and the client."""
ECHO = """
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 7000))
while True:
    server.sendto(*server.recvfrom(100))
"""
TELL_SOURCE = """
import contextlib, socketserver, sys
class Handler(socketserver.BaseRequestHandler):
    def handle(self):
        with contextlib.suppress(OSError):
            while self.request.recv(1):
                self.request.sendall(self.client_address[0].encode())
socketserver.ThreadingTCPServer(("", int(sys.argv[1])), Handler).serve_forever()
"""
COUNT = """
import select, socket, sys
client, sent, answered = socket.socket(type=socket.SOCK_DGRAM), 0, set()
def receive(timeout_s):
    while len(answered) < sent and select.select([client], [], [], timeout_s)[0]:
        answered.add(client.recv(100))
print(flush=True)
while not select.select([sys.stdin], [], [], 0.02)[0]:
    client.sendto(b"%d" % (sent := sent + 1), (sys.argv[1], 7000))
    receive(0)
receive(2)
print(sent, sent - len(answered))
"""


class SeveralServers(QuickStart):
    def _switch(self, address: str) -> tuple[NetworkNamespace, str]:
        if address == ADDRESSES[SECOND]:
            return self.abroad, "cloud"
        return (self.internet, "provider") if address == PRIVATE else super()._switch(address)

    def boot(self, *servers: str, packages: Path | None = None) -> None:
        """Boot more servers, and install the packages everywhere unless the site `is_installed`."""
        self.abroad = self.enter_context(closing(NetworkNamespace("abroad")))
        self._add_long_link("abroad", self.abroad, Line(SECOND_RTT_MS))
        ip(self.abroad, "link add cloud up type bridge forward_delay 0", "link set out master cloud")
        ip(self.internet, "link set abroad master cloud")
        ip(self.internet, "link add provider up address 02:00:00:00:00:01 type bridge forward_delay 0")
        ip(self.internet, f"address add {first_hop(PRIVATE)}/24 dev provider")
        self.internet.run("nft", ONE_TO_ONE_NAT.replace(PUBLIC, ADDRESSES[THIRD]).replace("cloud", "provider"))
        self.add_hosts({name: PRIVATE if name == THIRD else ADDRESSES[name] for name in servers})
        if not self.is_installed:
            self.install_packages(packages)

    def set_up_first(self) -> None:
        """Set up a site with one server, both gateways, and a TCP and a UDP port."""
        self._start(self.service, "-c", ECHO)
        self.init_and_join()
        self.enter(SERVER, f"bgplb expose 443/tcp --to {SERVICE} {HIDDEN}")
        self.enter(SERVER, f"bgplb expose 7000/udp --to {SERVICE} {HIDDEN} --check host")
        self.wait_healthy()

    def tell_sources(self, port: int) -> None:
        """Start a TCP service on the LAN that answers each byte with its client's address."""
        self._start(self.service, "-c", TELL_SOURCE, str(port))

    def connect(self, server: str, port: int, timeout_s: float = 30) -> socket.socket:
        with in_namespace(f"/proc/{self.client.pid}/ns/net"):
            return socket.create_connection((ADDRESSES[server], port), timeout_s)

    def invitation(self, name: str) -> str:
        """Return the command that makes `name` a server."""
        command = join_command(self.enter(self.asked, "bgplb token create --role server"))
        return f"{command} --role server --address {ADDRESSES[name]}"

    def add_server(self, name: str) -> None:
        self.enter(name, f"{self.invitation(name)} --open-firewall")
        self.wait_served(name)
        self.wait_healthy()

    def wait_healthy(self) -> None:
        self.enter(self.asked, "bgplb status --wait 60")

    def wait_served(self, *servers: str, port: int = 443) -> float:
        def answers(name: str) -> bool:
            return "service" in fetch_from(self.client, ADDRESSES[name], port)

        return self.wait(lambda: all(map(answers, servers)), f"an answer through {servers}", 30)

    def etcdctl(self, voter: str, words: str) -> dict[str, Any]:
        return json.loads(self.run_etcdctl(voter, f"{words} -w json"))

    def idle_daemons(self) -> int:
        beats = self.etcdctl(SERVER, f"get --prefix {KEYS.heartbeats_prefix}")["kvs"]
        return sum(decode_beat(b64decode(each["value"])).idle for each in beats)

    def wait_until_idle(self, daemons: int, within_s: float) -> None:
        self.wait(lambda: self.idle_daemons() == daemons, "idle daemons", within_s, interval_s=4)

    def run_etcdctl(self, voter: str, words: str) -> str:
        login = f"--endpoints https://{self.addresses[voter]}:2379 --cacert ca.pem --cert root.pem --key root.key"
        program = "$(command -v bgplb-etcdctl || echo etcdctl)"
        return self[voter].type(f"{program} {login} {words}", "/etc/bgplb/site/pki")

    def members(self, voter: str) -> tuple[int, int]:
        """Return the numbers of voters and learners, as etcd itself lists them."""
        listed = self.etcdctl(voter, "member list")["members"]
        learners = sum(each.get("isLearner", False) for each in listed)
        return len(listed) - learners, learners

    def wait_stopped(self, name: str, *units: str) -> None:
        def stopped(unit: str) -> bool:
            return set(self[name].property(unit, "MainPID,UnitFileState").split()) == {"0", "disabled"}

        self.wait(lambda: all(map(stopped, units)), f"{name} to stop {units}")

    @contextmanager
    def no_loss(self, *servers: str, allowed: float = 0) -> Iterator[None]:
        """Send a datagram through each server every 20 ms during the block, and require all but `allowed` replies."""
        command = ["nsenter", f"--target={self.client.pid}", "--net", sys.executable, "-I", "-S", "-c", COUNT]
        with ExitStack() as stack:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            clients = {x: stack.enter_context(subprocess.Popen([*command, ADDRESSES[x]], **pipes)) for x in servers}
            for client in clients.values():
                client.stdout.readline()
            yield
            counts = {name: [*map(int, client.communicate()[0].split())] for name, client in clients.items()}
        print(f"datagrams sent and lost: {counts}")
        assert all(sent and lost <= allowed for sent, lost in counts.values()), counts
