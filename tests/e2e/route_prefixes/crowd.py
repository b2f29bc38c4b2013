"""A lab with an active-active pool on three gateways, and clients that each have an address of their own."""

import asyncio
import os
import socket
import sys
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from ipaddress import ip_network
from itertools import count

import yaml
from bgplb_lab import addresses, control, standard
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Service

from tests.support.internals import in_namespace
from tests.support.lab.lifecycle import lab_options, need_machine, running_lab

CLIENTS = {4: ip_network("198.19.0.0/16"), 6: ip_network("2001:db8:cc::/64")}
NEXT_HOPS = {4: addresses.CLIENT, 6: "2001:db8:51::10"}
ROUTED = addresses.SERVICES
MAPPED = (addresses.SITES[0].address, addresses.SITES[0].address_ipv6)
PORT, DOWNLOAD_BYTES = 9000, 8000
IP_FREEBIND, IP_MTU_DISCOVER = 15, 10

SERVER = f"""
import asyncio, contextlib, socket, struct, sys
letter = sys.argv[1].encode()

class Datagrams(asyncio.DatagramProtocol):
    def datagram_received(self, data, peer):
        udp.sendto(letter * len(data), peer)

async def stream(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while request := await reader.read(1):
            if request == b"R":
                writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                return
            writer.write(letter * ({DOWNLOAD_BYTES} if request == b"D" else 1))
            while request == b"B":
                writer.write(letter * 16384)
                await writer.drain()

async def main():
    await asyncio.get_running_loop().create_datagram_endpoint(Datagrams, sock=udp)
    await (await asyncio.start_server(stream, port={PORT}, backlog=500)).serve_forever()

udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
udp.setsockopt(socket.SOL_SOCKET, 33, 1 << 22)
udp.bind(("::", {PORT}))
asyncio.run(main())
"""
"""Runs on each gateway and answers with its letter. It sees the clients, so it learns each one's path MTU anew."""

_numbers = count(1)


@contextmanager
def spread_lab(decided_by="leader", **options):
    need_machine()
    topology = standard.topology(replace(lab_options(gateways=3), **options))
    hosts = {name: host for name, host in topology.machines.items() if name not in ("orch-2", "orch-3")}
    for name in topology.gateways:
        server = Service("letters", (sys.executable, "-I", "-S", "-c", SERVER, name[-1]))
        hosts[name] = replace(hosts[name], services=(*hosts[name].services, server))
    local = (f"local {each} dev lo" for each in CLIENTS.values())
    hosts["client"] = replace(hosts["client"], routes=(*hosts["client"].routes, *local))
    hosts["transit"] = replace(hosts["transit"], routes=tuple(f"{CLIENTS[v]} via {NEXT_HOPS[v]}" for v in CLIENTS))
    group, pool = map(yaml.safe_load, topology.manifests.values())
    group["spec"]["tunnel"] = {"mtu": 1400}
    group["spec"]["failover"]["decidedBy"] = decided_by
    ports = [{"protocol": protocol, "port": PORT} for protocol in ("TCP", "UDP")]
    pool["spec"]["forwards"] = [x | {"address": to} for x in ports for to in (*ROUTED, *addresses.SECOND_SERVICES)]
    pool["spec"]["portMappings"] = [x | {"to": to} for x in ports for to in ROUTED]
    manifests = dict(zip(topology.manifests, map(yaml.safe_dump, (group, pool)), strict=True))
    with running_lab(Lab(f"sp{os.getpid()}", print, replace(topology, machines=hosts, manifests=manifests))) as lab:
        wait_ok(lab)
        yield lab


def wait_ok(lab):
    lab.run_on("orch-1", lab.programs.bgplb, "status", "--wait", "90", timeout_s=120)


def set_spread(lab, spread, **fields):
    file = lab.disk_folder / "manifests" / f"{lab.topology.pool}.yaml"
    pool = yaml.safe_load(file.read_text())
    pool["spec"] |= {"spread": spread, **fields}
    (draft := lab.disk_folder / "draft").write_text(yaml.safe_dump(pool))
    draft.replace(file)
    wait_for_gateways(lab, spread)


def end_remaining_connections(lab):
    """Reset the flows that former owners keep of a pool with one shard, and return its owner."""
    with Crowd(lab, ROUTED[0], 10) as crowd:
        (owner,) = set(crowd.ask())
    move = ("pool", "move", lab.topology.pool, "--to", owner, "--connections", "end", "--reason", "test")
    lab.run_on("orch-1", lab.programs.bgplb, *move)
    return owner


def wait_for_gateways(lab, number):
    """Wait until this many gateways serve clients, and the status is OK."""
    sources = [str(CLIENTS[4][next(_numbers)]) for _ in range(60)]

    def is_reached():
        with Crowd(lab, ROUTED[0], sources=sources) as crowd:  # an earlier flow would stay with its gateway
            answers = Counter(crowd.ask())
        return (None not in answers and len(answers) == number) or None

    control.wait_for(f"{number} gateways to serve", is_reached, 120, interval_s=0.5)
    wait_ok(lab)


class Crowd(ExitStack):
    """Sockets to one service address, from `size` new client addresses or from `sources`."""

    def __init__(self, lab, target, size=90, *, tcp=False, sources=()):
        super().__init__()
        family, network = (socket.AF_INET6, CLIENTS[6]) if ":" in target else (socket.AF_INET, CLIENTS[4])
        self.sources = sources or [str(network[next(_numbers)]) for _ in range(size)]
        with in_namespace(f"/proc/{lab.pid('client')}/ns/net"):
            kind = socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM
            self.sockets = [self.enter_context(socket.socket(family, kind)) for _ in self.sources]
        for sock, source in zip(self.sockets, self.sources, strict=True):
            sock.setsockopt(socket.SOL_IP, IP_FREEBIND, 1)
            sock.setsockopt(socket.SOL_IP, IP_MTU_DISCOVER, int(tcp))
            sock.settimeout(10)
            sock.bind((source, 0))
            sock.connect((target, PORT))
            sock.setblocking(False)

    def _each(self, exchange, pause_s):
        async def paced(index, sock):
            await asyncio.sleep(index * pause_s)
            return await exchange(asyncio.get_running_loop(), sock)

        async def run():
            return await asyncio.gather(*(paced(*each) for each in enumerate(self.sockets)))

        return asyncio.run(run())

    def ask(self, request=b"?", reply_bytes=None, timeout_s=5, pause_s=0.004):
        """Return for each client the gateway that sent the whole reply, or None."""

        async def exchange(loop, sock):
            reply = b""
            with suppress(OSError):
                async with asyncio.timeout(timeout_s):
                    await loop.sock_sendall(sock, request)
                    while part := await loop.sock_recv(sock, 65536):
                        if len(reply := reply + part) >= (reply_bytes or len(request)):
                            return f"gw-{chr(reply[0])}"
            return None

        return self._each(exchange, pause_s)

    def download_mbit(self, seconds=15):
        """Count from the start: after a warm-up, data that waited for a retransmission would inflate the rate."""

        async def exchange(loop, sock):
            received = 0
            await loop.sock_sendall(sock, b"B")
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    while part := await loop.sock_recv(sock, 65536):
                        received += len(part)
            return received

        return sum(self._each(exchange, 0)) * 8 / seconds / 1e6

    def one_per_gateway(self):
        return dict(zip(self.ask(), self.sources, strict=True))
