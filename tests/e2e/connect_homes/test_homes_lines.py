"""One router with two lines, from the packages and behind ufw. It keeps each flow on the line where that began."""

import subprocess
from collections.abc import Iterator

import pytest
from bgplb_lab.guest import link_emulator

from tests.e2e.connect_homes.homes_site import FIBRE_SOURCE, LTE_RTT_MS, LTE_SOURCE, HomesSite
from tests.support import speed
from tests.support.host_step import HIDDEN
from tests.support.sites.home_site import GATEWAYS, PUBLIC, SERVER, SERVICE, ip

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]

ECHO = """
import socket, threading
def serve(connection):
    while data := connection.recv(100):
        connection.sendall(data)
def accept(server):
    while True:
        threading.Thread(target=serve, args=(server.accept()[0],)).start()
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.setsockopt(socket.SOL_SOCKET, 33, 1 << 22)
udp.bind(("", 7000))
threading.Thread(target=accept, args=(socket.create_server(("", 7000)),)).start()
while True:
    udp.sendto(*udp.recvfrom(100))
"""
CLIENT = """
import contextlib, select, socket, sys, time
connections = [socket.create_connection((sys.argv[1], 7000), 10) for _ in range(20)]
print("connected", flush=True)
input()
udp, sent, received = socket.socket(type=socket.SOCK_DGRAM), 0, set()
udp.connect((sys.argv[1], 7000))
udp.setblocking(False)
def read():
    with contextlib.suppress(BlockingIOError):
        while True:
            received.add(udp.recv(100))
while not select.select([sys.stdin], [], [], 0.005)[0]:
    udp.send(b"%d" % (sent := sent + 1))
    read()
end = time.monotonic() + 5
while len(received) < sent and time.monotonic() < end:
    time.sleep(0.05), read()
print(sent, sent - len(received), sum(each.send(b"x") and each.recv(1) == b"x" for each in connections))
"""
ROUTER = """table ip lines {
  chain choose {}
  chain from_lan {
    type filter hook prerouting priority -150
    iifname "lan" ct state new jump choose
    iifname "lan" meta mark set ct mark
  }
  chain nat { type nat hook postrouting priority 90; oifname "out2" masquerade; }
}"""


class TwoLines(HomesSite):
    def add_backup_line(self) -> None:
        self._start(self.internet, link_emulator.__file__, str(LTE_RTT_MS), "0", "0", "0", "lte", "out2")
        self.wait(lambda: "out2:" in self.internet.run("ip", "link"), "the link emulator")
        ip(self.internet, f"link set out2 netns {self.router.pid}", "link set lte up")
        ip(self.internet, "address add 100.64.2.1/30 dev lte")
        ip(self.router, "link set out2 up", f"address add {LTE_SOURCE}/30 dev out2")
        ip(self.router, "route add default via 100.64.2.1 table 2", "rule add fwmark 2 table 2")
        self.router.run("sysctl", "-qw", "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.out2.rp_filter=0")
        self.router.run("nft", ROUTER)

    def fail_main_line(self) -> None:
        self.cut()
        self.router.run("nft", "add rule ip lines choose ip daddr != 192.168.1.0/24 ct mark set 2")

    def restore_main_line(self) -> None:
        self.restore()
        self.router.run("nft", "flush chain ip lines choose")

    def etcd_clients(self) -> set[str]:
        """The lines from which the server has connections to etcd."""
        listed = self[SERVER].run("ss", "-Htn", "state", "established", "sport = 2379")
        return {source for source in (FIBRE_SOURCE, LTE_SOURCE) if source in listed}

    def lost_leases(self) -> int:
        return sum(self[name].run("journalctl", "-u", "bgplb-node-agent").count("lease lost") for name in GATEWAYS)

    def sources(self) -> set[str | None]:
        return {tunnel.get("source") for edge in self.status()["edges"] for tunnel in edge["tunnels"].values()}


@pytest.fixture
def site(tmp_path) -> Iterator[TwoLines]:
    with TwoLines(tmp_path, installed=True) as made:
        made.add_backup_line()
        made.init_and_join_in_turn()
        made._start(made.service, "-c", ECHO)
        made.wait(lambda: made.service.run("ss", "-Hltn", "sport = 7000"), "the echo service")
        for protocol in ("tcp", "udp"):
            made.enter(SERVER, f"bgplb expose 7000/{protocol} --to {SERVICE} {HIDDEN}")
        made.wait_healthy()
        yield made


@pytest.mark.timed
def test_tunnels_return_to_the_main_line_without_loss(site: TwoLines) -> None:
    site.wait(lambda: site.sources() == {FIBRE_SOURCE}, "the status shows the main line")
    assert "source_changes" not in site.history()
    client = site._start(site.client, "-c", CLIENT, PUBLIC, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert client.stdout.readline() == "connected\n"
    moves = site.moves()

    site.fail_main_line()
    site.wait(lambda: site.sources() == {LTE_SOURCE}, "the status shows the backup line")
    note = f"the source address of gw-a, gw-b changed from {FIBRE_SOURCE} to {LTE_SOURCE}"
    site.wait(lambda: note in str(site.status().get("notes")), "the note")
    site[SERVER].run("systemctl", "restart", "bgplb-edge-agent")  # it must remember the change
    site.wait_healthy()
    assert note in (shown := site.enter(SERVER, "bgplb status -o wide")) and shown.count(LTE_SOURCE) > len(GATEWAYS)

    assert LTE_SOURCE in site.etcd_clients()
    lost_leases = site.lost_leases()
    print(file=client.stdin, flush=True)
    site.restore_main_line()
    took_s = site.wait(lambda: site.sources() == {FIBRE_SOURCE}, "the tunnels return", 180)
    speed.target("return to the main line, in seconds", took_s, 120)
    site.wait(lambda: note not in str(site.status().get("notes")), "the note ends")
    sent, lost, alive = map(int, client.communicate("\n", timeout=60)[0].split())
    print(f"{lost} of {sent} datagrams lost, {alive} of 20 connections alive")
    assert (lost, alive, site.moves()) == (0, 20, moves) and sent > 1000

    changes = [(x["gateway"], x["from"], x["to"], x["followed"]) for x in site.history()["source_changes"]]
    there_and_back = (FIBRE_SOURCE, LTE_SOURCE, False), (LTE_SOURCE, FIBRE_SOURCE, True)
    assert sorted(changes) == [(name, *change) for name in GATEWAYS for change in there_and_back]
    assert f"gw-a, gw-b: {LTE_SOURCE} -> {FIBRE_SOURCE}" in site.enter(SERVER, "bgplb history")
    site.wait(lambda: site.etcd_clients() == {FIBRE_SOURCE}, "etcd's connections return")
    assert site.lost_leases() == lost_leases
    site.wait_healthy()
