"""A home lab with services to expose, and a client for them."""

import sys
from dataclasses import replace

import pytest
from bgplb_lab import standard
from bgplb_lab.demo import EDGE
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Service

from tests.support.lab.lifecycle import need_machine, running_lab

GATEWAYS = ("gw-a", "gw-b")
SERVER = """
import select, socket, sys
name, sockets = sys.argv[1], []
for port in sys.argv[2:]:
    sockets.append(socket.create_server(("::", int(port)), family=socket.AF_INET6, dualstack_ipv6=True))
    sockets.append(socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
    sockets[-1].bind(("::", int(port)))
while True:
    for sock in select.select(sockets, [], [])[0]:
        request, peer = sock.accept() if sock.type == socket.SOCK_STREAM else sock.recvfrom(99)
        reply = f"{name} {sock.getsockname()[1]} {peer[0].removeprefix('::ffff:')}".encode()
        if sock.type == socket.SOCK_STREAM:
            request.send(reply), request.close()
        elif request == b"who":
            sock.sendto(reply, peer)
"""
CLIENT_PROGRAM = """
import socket, sys
address, port, protocol = sys.argv[1:]
kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
sock.settimeout(3)
try:
    if protocol == "udp":
        sock.bind(("", 40000))  # always the same flow, which a stale conntrack entry would capture
    sock.connect((address, int(port)))
    if protocol == "udp":
        sock.send(b"who")
    print(sock.recv(99).decode())
except OSError as error:
    print(type(error).__name__)
"""


def serving(machine, **ports):
    """Add services that tell TCP and UDP clients the host's name, the port and the client's address."""
    argv = (sys.executable, "-I", "-S", "-c", SERVER, machine.name)
    added = (Service(name, (*argv, *map(str, numbers))) for name, numbers in ports.items())
    return replace(machine, services=(*machine.services, *added))


@pytest.fixture(scope="module")
def lab():
    need_machine()
    topology = standard.topology(standard.Options(profile=standard.Profile.WAN))
    hosts = {name: host for name, host in topology.machines.items() if name not in ("orch-2", "orch-3")}
    hosts["worker-1"] = serving(hosts["worker-1"], web=[443], game=[6000, 6001], last=[6002])  # it has no default route
    hosts[EDGE] = serving(hosts[EDGE], ssh=[22])
    hosts |= {name: serving(hosts[name], local=[8081]) for name in GATEWAYS}
    manifests = {"edge-gateway.yaml": topology.manifests["edge-gateway.yaml"]}
    with running_lab(Lab("expose", print, replace(topology, machines=hosts, manifests=manifests))) as running:
        running.run_on("transit", "ip", "address", "add", "203.0.113.129/25", "dev", "edge0")
        running.run_on(EDGE, "ip", "address", "add", "203.0.113.254/25", "dev", "up0")
        running.run_on("orch-1", running.programs.bgplb, "status", "--wait", "60", timeout_s=90)
        yield running


def ask(lab, address, port, protocol="tcp", on="client"):
    return lab.run_on(on, sys.executable, "-I", "-S", "-c", CLIENT_PROGRAM, address, str(port), protocol).strip()
