"""A gateway with Docker's rules for published ports."""

import socket
from contextlib import ExitStack

from tests.support.kernel.namespaces import inside, ip, need, socket_in

DOCKER = """ip link add docker0 type bridge; iptables -P FORWARD DROP; iptables -N DOCKER; iptables -N DOCKER-USER
    iptables -A DOCKER-USER -j RETURN; iptables -A FORWARD -j DOCKER-USER
    iptables -A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
    iptables -A FORWARD -o docker0 -j DOCKER; iptables -A FORWARD -i docker0 ! -o docker0 -j ACCEPT
    iptables -A DOCKER -d 172.17.0.2 ! -i docker0 -o docker0 -p tcp --dport 80 -m comment --comment web -j ACCEPT"""
FORMS = {4: "10.{}.0.{}", 6: "fd00:{}::{}"}


class DockerGateway(ExitStack):
    """client -- gateway -- container. The gateway's LAN address is on a third link."""

    def __init__(self, make_namespace, version):
        super().__init__()
        need("nft")
        at, bits = FORMS[version].format, 24 if version == 4 else 64
        self.version, self.family = version, socket.AF_INET if version == 4 else socket.AF_INET6
        self.gateway, self.client, self.container, lan = (make_namespace() for _ in range(4))
        self.pool, self.source, self.inner, self.lan = at(9, 1), at(1, 2), at(2, 2), at(3, 1)
        for namespace in (self.gateway, self.client, self.container):
            inside(namespace, "sysctl", "-w", "net.ipv6.conf.default.accept_dad=0").check_returncode()
        inside(self.gateway, "sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        peers = {"bgplb-e0": self.client, "docker0": self.container, "lan0": lan}
        for net, (device, peer) in enumerate(peers.items(), 1):
            ip("link", "add", device, "netns", self.gateway, "type", "veth", "peer", "name", device, "netns", peer)
            for host, namespace in enumerate((self.gateway, peer), 1):
                ip("-n", namespace, "address", "add", f"{at(net, host)}/{bits}", "dev", device, "nodad")
                ip("-n", namespace, "link", "set", device, "up")
            ip("-n", peer, "route", "add", "default", "via", at(net, 1))

    def iptables(self, *commands):
        for command in commands:
            done = inside(self.gateway, "iptables" if self.version == 4 else "ip6tables", *command.split())
            assert done.returncode == 0, done.stderr

    def publish(self, protocol, ports, inner):
        """Add rules in Docker's layout, with its default-deny forward chain."""
        host = self.inner if self.version == 4 else f"[{self.inner}]"
        self.iptables(
            "-t nat -N DOCKER",
            "-t nat -A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER",
            f"-t nat -A DOCKER ! -i docker0 -p {protocol} --dport {ports} -j DNAT --to-destination {host}:{inner}",
            "-P FORWARD DROP",
            f"-A FORWARD -d {self.inner} -o docker0 -p {protocol} --dport 80:81 -j ACCEPT",
            "-A FORWARD -i docker0 -j ACCEPT",
        )

    def socket(self, namespace, kind, protocol=0):
        made = self.enter_context(socket_in(namespace, self.family, kind, protocol))
        made.settimeout(10)
        return made

    def source_seen(self, protocol, port, namespace, address, listening):
        """Exchange data between the client and a server on `listening`; return the address that the server sees."""
        kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
        server, client = self.socket(namespace, kind), self.socket(self.client, kind)
        server.bind((address, listening))
        if protocol == "tcp":
            server.listen()
        client.connect((self.pool, port))
        client.send(bytes(3000 if protocol == "udp" else 1))  # fragmented, so its checksum is really verified
        if protocol == "tcp":
            server, source = server.accept()
            self.enter_context(server).send(b"reply")
        else:
            source = server.recvfrom(4096)[1]
            server.sendto(b"reply", source)
        assert client.recv(99) == b"reply"
        return source[0]
