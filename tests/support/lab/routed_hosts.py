"""The home network with ufw and IPv6, for hosts that route through a session address."""

import shlex
import shutil
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from bgplb_lab import control
from bgplb_lab.addresses import SITES
from bgplb_lab.demo import EDGE
from bgplb_lab.home import ADDRESSES, ISP, NETWORK, PUBLIC, SERVICE_HOST
from bgplb_lab.topology import Service

from dataplane.firewall import host_firewall
from dataplane.firewall.host_rules import missing_rules
from dataplane.firewall.openings import Opening
from tests.support.daemons.box import need
from tests.support.lab.home import home_lab

GATEWAYS = ("gw-a", "gw-b")
SERVICE_IPV6, PUBLIC_IPV6, CLIENT_IPV6 = "fd00::20", SITES[0].address_ipv6, "2001:db8:51::10"
PORT = 7000
SERVER = f"""
import contextlib, select, socket
tcp = socket.create_server(("::", {PORT}), family=socket.AF_INET6, dualstack_ipv6=True, backlog=512)
udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
udp.bind(("::", {PORT}))
poll, peers = select.poll(), {{}}
poll.register(tcp, select.POLLIN), poll.register(udp, select.POLLIN)
while True:
    for number, _ in poll.poll(50):
        with contextlib.suppress(OSError):
            if number == udp.fileno():
                _, peer = udp.recvfrom(99)
                udp.sendto(peer[0].removeprefix("::ffff:").encode().ljust(1400, b"."), peer)  # above the tunnels' MTU
            elif number == tcp.fileno():
                sock, peer = tcp.accept()
                peers[sock.fileno()] = sock, peer[0].removeprefix("::ffff:").encode()
                poll.register(sock, select.POLLIN)
            else:
                poll.unregister(number)
                sock, address = peers.pop(number)
                if asked := sock.recv(99):
                    sock.sendall(address + b"." * (300_000 if asked == b"L" else 0) + b"\\n")
                    peers[number] = sock, address
                    poll.register(sock, select.POLLIN)

    for sock, _ in peers.values():
        with contextlib.suppress(OSError):
            sock.send(b".", socket.MSG_DONTWAIT)
"""
"""Tells each peer its address. It also sends unasked, as the far end may be the first to speak after a move."""
SERVICE = Service("who", (sys.executable, "-I", "-S", "-c", SERVER))
ASK = """
import contextlib, select, socket, sys
address, kind, port = sys.argv[1:]
family = socket.AF_INET6 if ":" in address else socket.AF_INET
with contextlib.suppress(OSError), socket.socket(family, getattr(socket, kind)) as sock:
    sock.settimeout(2)
    sock.connect((address, int(port)))
    sock.send(b"L")
    if kind == "SOCK_DGRAM" and not select.select([sock], [], [], 0.5)[0]:
        sock.send(b"L")  # the first reply teaches its sender the path MTU
    print((sock.recv(1400) if kind == "SOCK_DGRAM" else sock.makefile("rb").readline()).decode().strip(".\\n"))
"""
HOLD = f"""
import socket, sys, time
held = [socket.create_connection((sys.argv[1], {PORT}), 10) for _ in range(200)]
def alive(sock, deadline):
    sock.settimeout(max(deadline - time.monotonic(), 0.01))
    try:
        while data := sock.recv(65536):
            if b"\\n" in data:
                return True
            if time.monotonic() > deadline:
                break
    except OSError:
        pass
    return False
for _ in sys.stdin:
    deadline = time.monotonic() + float(sys.argv[2])
    for sock in held:
        try:
            sock.send(b"?")
        except OSError:
            pass
    print(sum(alive(sock, deadline) for sock in held), flush=True)
"""
POOL = "expose-host-192-168-1-20"


def with_ipv6(topology):
    hosts = dict(topology.machines)
    for name in (*GATEWAYS, SERVICE_HOST):
        (port,) = hosts[name].ports
        address = f"fd00::{ADDRESSES[name].rpartition('.')[2]}/64"
        hosts[name] = replace(hosts[name], ports=(replace(port, addresses=(*port.addresses, address)),))
    hosts[EDGE] = replace(hosts[EDGE], routes=(*hosts[EDGE].routes, f"default via {SITES[0].transit_ipv6}"))
    hosts["transit"] = replace(hosts["transit"], routes=(f"{ISP}.0/24 via {PUBLIC}",))  # the home line
    for name in ("client", SERVICE_HOST):
        hosts[name] = replace(hosts[name], services=(*hosts[name].services, SERVICE))
    return replace(topology, machines=hosts)


def _enable_ufw(lab, host, folder: Path, openings):
    """Turn ufw on with its default policies, and add the rules that `--open-firewall` adds."""
    settings = shutil.copytree("/etc/ufw", folder / host)
    (settings / "sysctl.conf").write_text("")

    def confined(script):
        mounts = f"mount --bind {shlex.quote(str(settings))} /etc/ufw; mount -t tmpfs none /run"
        argv = control.nsenter(
            lab.pid(host), ["unshare", "--mount", "sh", "-ec", f"{mounts}; {script}"], all_namespaces=False
        )
        subprocess.run(argv, check=True, capture_output=True, timeout=120)

    lab_links = "ufw route allow in on nat-a0; ufw route allow in on mgmt0;" if host == EDGE else ""
    confined(f"ufw --force reset; {lab_links} ufw --force enable")
    ruleset = lab.run_on(host, "nft", "--handle", "--stateless", "--terse", "list", "ruleset")
    confined("; ".join(map(str, missing_rules(ruleset, openings, ufw_folder=settings, thorough=True))))


def enable_gateway_ufw(lab, gateway, folder: Path):
    _enable_ufw(lab, gateway, folder, [host_firewall.BFD, Opening("tcp", 3780, lan=f"{NETWORK}.0/24")])


@contextmanager
def ufw_lab(lab_id, folder: Path):
    need("ufw")
    with home_lab(lab_id, with_ipv6) as lab:
        _enable_ufw(lab, EDGE, folder, [host_firewall.BFD, host_firewall.BGP, Opening("udp", 51820, 2)])
        for gateway in GATEWAYS:
            enable_gateway_ufw(lab, gateway, folder)
        yield lab


@contextmanager
def routed_lab(lab_id, folder: Path):
    with ufw_lab(lab_id, folder) as lab:
        expose(lab, "range 192.168.1.240-249 fd00::f0-fd00::f9")
        yield lab


def expose(lab, words, code=0):
    done = lab.expose(*words.split())
    print(f"$ bgplb expose {words}\n{done.stdout}{done.stderr}")
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def install_routes(lab, address, host=SERVICE_HOST):
    """Run the printed script on the host. The lab's hosts have no systemd, so the unit stays in their /run."""
    script = lab.expose("routes", address).stdout.replace("/etc/systemd/system/", "/run/")
    lab.run_on(host, "sh", stdin=script)


def seen_as(lab, host, address, protocol="tcp", port=PORT):
    """Return the address at which the server at `address` sees `host`, or "" without an answer."""
    kind = "SOCK_STREAM" if protocol == "tcp" else "SOCK_DGRAM"
    return lab.run_on(host, sys.executable, "-I", "-S", "-c", ASK, address, kind, str(port)).strip()


class Connections:
    """200 TCP connections from `host`."""

    def __init__(self, lab, host, address, patience_s=20):
        argv = sys.executable, "-I", "-S", "-c", HOLD, address, str(patience_s)
        command = control.nsenter(lab.pid(host), argv, all_namespaces=True)
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self.alive() == 200

    def alive(self):
        print(file=self._process.stdin, flush=True)
        return int(self._process.stdout.readline())

    def close(self):
        self._process.communicate(timeout=30)


def other(gateway):
    return next(name for name in GATEWAYS if name != gateway)
