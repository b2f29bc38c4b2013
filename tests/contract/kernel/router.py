"""A router in its own network namespace, whose interfaces are TUN devices, for testing rules packet by packet.

The kernel handles a packet within the call that writes it, so a drop is known without a timeout. The namespace has no
name and no link to another, and ends with its file descriptors.
"""

import ctypes
import fcntl
import itertools
import os
import re
import socket
import struct
import subprocess
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from dataplane.diff import AddRule
from dataplane.host.namespace import in_namespace
from dataplane.host.programs import path_of
from dataplane.netlink.netlink import Netlink
from dataplane.nft.table import transaction

FIN, SYN, ACK = 0x01, 0x02, 0x10
ICMP_TYPES = {
    "echo-request": {4: 8, 6: 128},
    "echo-reply": {4: 0, 6: 129},
    "unreachable": {4: 3, 6: 1},
    "redirect": {4: 5, 6: 137},
    "solicitation": {6: 135},
}
_ICMP = {4: socket.IPPROTO_ICMP, 6: socket.IPPROTO_ICMPV6}
_CHECKSUM_AT = {socket.IPPROTO_TCP: 16, socket.IPPROTO_UDP: 6, socket.IPPROTO_ICMP: 2, socket.IPPROTO_ICMPV6: 2}
_CLONE_NEWNET, _TUNSETIFF, _TUN_WITHOUT_HEADER = 0x40000000, 0x400454CA, 0x1001
_client_ports, _serials = itertools.cycle(range(20000, 30000)), itertools.count()


class Segment(NamedTuple):
    protocol: int
    header: bytes


def tcp(port, flags=SYN, source_port=0):
    header = struct.pack("!HHIIBBH4x", source_port or next(_client_ports), port, 1, 1, 5 << 4, flags, 1000)
    return Segment(socket.IPPROTO_TCP, header)


def udp(port, source_port=0):
    return Segment(socket.IPPROTO_UDP, struct.pack("!HHH2x", source_port or next(_client_ports), port, 16))


def _with_checksum(data, offset, pseudo_header=b""):
    checksum = 0xFFFF - int.from_bytes(pseudo_header + data) % 0xFFFF
    return data[:offset] + checksum.to_bytes(2) + data[offset + 2 :]


def packet(source, target, segment, fragment=None):
    """Build an IP packet that ends with eight unique bytes. `fragment` is an offset; only 0 has more fragments."""
    ends, protocol = ip_address(source).packed + ip_address(target).packed, segment.protocol
    body = segment.header + b"%08d" % next(_serials)
    pseudo_header = b"" if protocol == socket.IPPROTO_ICMP else ends + struct.pack("!HH", protocol, len(body))
    body = _with_checksum(body, _CHECKSUM_AT[protocol], pseudo_header)
    if ":" not in source:
        offset = 0x2000 if fragment == 0 else fragment or 0
        return _with_checksum(struct.pack("!BxH2xHBB2x", 0x45, 20 + len(body), offset, 64, protocol) + ends, 10) + body
    if fragment is not None:
        body = struct.pack("!BxH4x", protocol, fragment << 3 | (fragment == 0)) + body
        protocol = socket.IPPROTO_FRAGMENT
    return struct.pack("!IHBB", 6 << 28, len(body), protocol, 64) + ends + body


class Router(ExitStack):
    """`routes` maps each interface to the prefixes behind it. The router itself has the addresses `own`."""

    def __init__(self, version, routes, own):
        super().__init__()
        self.version = version
        with in_namespace("/proc/thread-self/ns/net"):  # returns to it after the block
            assert ctypes.CDLL(None).unshare(_CLONE_NEWNET) == 0
            self.namespace = f"/proc/{os.getpid()}/fd/{self._open('/proc/thread-self/ns/net', os.O_RDONLY)}"
            for name in ("all", "default"):
                Path(f"/proc/sys/net/ipv4/conf/{name}/rp_filter").write_text("0")
                Path(f"/proc/sys/net/ipv{version}/conf/{name}/forwarding").write_text("1")
            self._devices = {name: self._tun(name) for name in routes}
            self._sockets = {x: self._raw_socket(x) for x in (socket.IPPROTO_TCP, socket.IPPROTO_UDP, _ICMP[version])}
        self.ip(
            *(f"link set {name} up" for name in ("lo", *routes)),
            *(f"address add {address} dev lo {'nodad' * (version == 6)}" for address in own),
            *(f"route replace local {address} dev lo" for address in own),  # IPv6 would add it a moment later
            *(f"route add {prefix} dev {name}" for name, prefixes in routes.items() for prefix in prefixes),
        )

    def _open(self, path, flags):
        descriptor = os.open(path, flags)
        self.callback(os.close, descriptor)
        return descriptor

    def _tun(self, name):
        descriptor = self._open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TUN_WITHOUT_HEADER))
        return descriptor

    def _raw_socket(self, protocol):
        family = socket.AF_INET if self.version == 4 else socket.AF_INET6
        return self.enter_context(socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol))

    def run(self, program, *arguments, text=""):
        with in_namespace(self.namespace):
            done = subprocess.run(
                [path_of(program), *arguments], input=text, capture_output=True, text=True, check=False
            )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def ip(self, *commands):
        self.run("ip", f"-{self.version}", "-batch", "-", text="\n".join(commands))

    def load(self, ruleset):
        self.run("nft", "-f", "-", text=transaction("inet bgplb", ruleset))

    def counted(self, chain):
        """The packets that the counters of a loaded chain have seen."""
        return sum(map(int, re.findall(r"counter packets (\d+)", self.run("nft", f"list chain inet bgplb {chain}"))))

    async def add_rules(self, rules):
        wanted = dict.fromkeys(rules)
        netlink = Netlink(self.namespace)
        try:
            await netlink.apply([AddRule(rule) for rule in wanted])
            assert {*wanted} <= (await netlink.read(())).rules, "an agent would add them again in every pass"
        finally:
            await netlink.close()

    def add_foreign_rule(self, hook, rule):
        """Add a rule of another program. `hook` is such as "filter hook prerouting priority raw"."""
        self.run("nft", "-f", "-", text=f"table inet other {{ chain c{next(_serials)} {{ type {hook}; {rule}; }}; }}")

    def icmp(self, kind, quoted=b""):
        header = struct.pack("!B3xH2x", ICMP_TYPES[kind][self.version], 0 if quoted else next(_client_ports))
        return Segment(_ICMP[self.version], header + quoted)

    def send(self, device, source, target, segment, fragment=None):
        """Let a packet arrive. Return the interface and source address with which it leaves, "local", or None."""
        sent = packet(source, target, segment, fragment)
        os.write(self._devices[device], sent)
        if any(each.endswith(sent[-8:]) for each in _queued(self._sockets[segment.protocol].fileno())):
            return "local"
        for name, descriptor in self._devices.items():
            for each in _queued(descriptor):
                if len(each) == len(sent) and each.endswith(sent[-8:]):
                    return name, str(ip_address(each[12:16] if self.version == 4 else each[8:24]))
        return None

    def may_send(self, target, segment):
        """Whether the router's own packet passes its output chains."""
        with suppress(PermissionError):
            return self._sockets[segment.protocol].sendto(segment.header, (target, 0)) > 0
        return False


def _queued(descriptor):
    with suppress(BlockingIOError):
        while True:
            yield os.read(descriptor, 2048)
