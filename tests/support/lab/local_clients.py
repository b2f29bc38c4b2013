"""Clients of a pool that are not on the internet: pods on the gateways, the gateways themselves and a LAN host."""

import socket
from contextlib import contextmanager

from dataplane.host.namespace import in_namespace

CALICO_CHECK = ("PREROUTING", "-i", "cali+", "-m", "rpfilter", "--validmark", "--invert", "-j", "DROP")
"""Calico tests the reverse path of every packet from a pod, before any DNAT."""
CALICO_NFT_CHECK = """table inet calico { chain raw {
  type filter hook prerouting priority -300; iifname "cali*" fib saddr . mark . iif oif missing drop
}; }"""
"""The same in Calico's nftables mode."""
POD = """ip netns add pod; ip link add name cali0 type veth peer name eth0 netns pod; ip link set cali0 up
ip address add 10.244.9.1/24 dev cali0; ip address add fd10:244:9::1/64 dev cali0 nodad
ip -n pod link set eth0 up
ip -n pod address add 10.244.9.2/24 dev eth0; ip -n pod address add fd10:244:9::2/64 dev eth0 nodad
ip -n pod route add default via 10.244.9.1; ip -n pod route add default via fd10:244:9::1"""


def namespace_of(lab, host):
    return f"/proc/{lab.pid(host)}/ns/net"


@contextmanager
def pods_on_gateways(lab):
    """Yield the network namespace of a pod on each gateway, by a name for it."""
    gateways = lab.topology.gateways
    for gateway in gateways:
        lab.run_on(gateway, "sh", "-ec", POD)
    try:
        yield {f"pod on {gateway}": str(lab.path_in(gateway, "/run/netns/pod")) for gateway in gateways}
    finally:
        for gateway in gateways:
            lab.run_on(gateway, "sh", "-ec", "ip link delete cali0; ip netns delete pod")


@contextmanager
def calico_check(lab):
    def change(verb):
        for gateway in lab.topology.gateways:
            for program in ("iptables", "ip6tables"):
                lab.run_on(gateway, program, "-t", "raw", verb, *CALICO_CHECK)

    change("-I")
    try:
        yield
    finally:
        change("-D")


@contextmanager
def calico_nft_check(lab):
    for gateway in lab.topology.gateways:
        lab.run_on(gateway, "nft", CALICO_NFT_CHECK)
    try:
        yield
    finally:
        for gateway in lab.topology.gateways:
            lab.run_on(gateway, "nft", "delete table inet calico")


def connects(namespace, address, port):
    """The time allows for a repeated SYN, since the first can wait for a new interface's neighbour discovery."""
    with in_namespace(namespace):
        sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    with sock:
        sock.settimeout(3.5)
        return sock.connect_ex((address, port)) == 0


def unserved(clients, addresses, port):
    """Return the pairs of a client and an address that get no connection."""
    pairs = ((name, address) for name in clients for address in addresses)
    return {(name, address) for name, address in pairs if not connects(clients[name], address, port)}
