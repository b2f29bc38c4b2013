"""A node with an outbound pod, in namespaces."""

import socket

from dataplane.nft.pod_outbound import PodGroup
from tests.support.kernel.namespaces import inside, ip, socket_in

ADDRESSES = {
    4: ("10.244.3.{}", "10.10.0.{}", "10.0.1.{}", "198.51.100.{}", 24),
    6: ("fd10:244::{}", "fd10::{}", "fd00:1::{}", "2001:db8:51::{}", 64),
}
CNI = """table inet cni { chain nat { type nat hook postrouting priority 100; oifname != "cni0" masquerade; }; }"""


class PodOnNode:
    """pod - node, which has a home router and a pool's owner. Both of these have the far end's address."""

    def __init__(self, make_namespace, stack, version):
        self.pod, self.node, self.owner, self.home = (make_namespace() for _ in range(4))
        pods, lan, uplink, internet, length = ADDRESSES[version]
        self.stack, self.family = stack, socket.AF_INET if version == 4 else socket.AF_INET6
        self.address, self.far, self.masqueraded = pods.format(2), internet.format(10), uplink.format(1)
        self.group = PodGroup((self.address,), lan.format(2))
        self.internal, self.public = uplink.format(2), internet.format(99)
        self.servers = {}
        for name, namespace in (("owner", self.owner), ("home", self.home)):
            ip("-n", namespace, "address", "add", self.far, "dev", "lo")
            self.servers[name] = self.bind(namespace, self.far, 7)
        inside(self.node, "sysctl", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        inside(self.node, "sysctl", "net.ipv4.conf.all.rp_filter=2")
        for device, peer, net in (("cni0", self.pod, pods), ("lan0", self.owner, lan), ("up0", self.home, uplink)):
            ip("-n", self.node, "link", "add", device, "type", "veth", "peer", "name", "eth0", "netns", peer)
            for namespace, name, host in ((self.node, device, 1), (peer, "eth0", 2)):
                inside(namespace, "sysctl", f"net.ipv6.conf.{name}.accept_dad=0")
                ip("-n", namespace, "address", "add", f"{net.format(host)}/{length}", "dev", name)
                ip("-n", namespace, "link", "set", name, "up")
            ip("-n", peer, "route", "add", "default", "via", net.format(1))
        ip("-n", self.node, "route", "add", "default", "via", uplink.format(2))
        assert inside(self.node, "nft", CNI).returncode == 0

    def bind(self, namespace, address, port):
        sock = self.stack.enter_context(socket_in(namespace, self.family, socket.SOCK_DGRAM))
        sock.bind((address, port))
        return sock

    def arrivals(self, client=None):
        """Send one datagram from the pod, and return its source address by where it has arrived."""
        (client or self.bind(self.pod, self.address, 0)).sendto(b"?", (self.far, 7))
        found = {name: received(server) for name, server in self.servers.items()}
        return {name: peer[0] for name, peer in found.items() if peer}


def received(sock, within_s=0.05):
    sock.settimeout(within_s)
    try:
        return sock.recvfrom(9)[1]
    except TimeoutError:
        return None
