"""Edges and gateways name the pool address whose UDP datagrams they keep dropping for their size."""

import socket
from dataclasses import replace
from ipaddress import ip_network

import pytest

from dataplane.host.namespace import in_namespace
from fsm.records.forwarding import PortMapping
from tests.contract.kernel.forward_path import SERVICES, forward_path

pytestmark = pytest.mark.root


def ignoring_path_mtu(namespace, ipv6):
    with in_namespace(namespace):
        sock = socket.socket(socket.AF_INET6 if ipv6 else socket.AF_INET, socket.SOCK_DGRAM)
    sock.setsockopt(*((socket.IPPROTO_IPV6, 23) if ipv6 else (socket.IPPROTO_IP, 10)), 3)  # PMTUDISC_PROBE
    sock.settimeout(5)
    return sock


@pytest.mark.parametrize("ipv6", [False, True])
async def test_repeated_drops_are_reported_until_the_mtu_changes(make_namespace, ipv6):
    pool = SERVICES[ipv6]
    ip, public, pod = ("ip6", "2001:db8:113::2", "fd10::2") if ipv6 else ("ip", "203.0.113.2", "10.10.0.2")
    async with forward_path(make_namespace) as site:
        site.layouts["edge"] = replace(site.layouts["edge"], mappings=(PortMapping("", "udp", 443, 443, pool),))
        for host, device, to in (("edge", "bgplb-g0", pool), ("gateway", "bgplb-e0", pod)):
            chain = f"chain c {{ type nat hook prerouting priority dstnat; udp dport 443 dnat to {to}; }}"
            site.run(host, f"nft 'table {ip} quic {{ {chain}; }}'; ip link set {device} mtu 1280")
            assert await site.faults(host, rounds=1) == ()
        with (
            ignoring_path_mtu(site.hosts["client"], ipv6) as client,
            ignoring_path_mtu(site.hosts["pod"], ipv6) as server,
        ):
            server.bind((pod, 443))
            client.sendto(b"hello", (public, 443))
            peer = server.recvfrom(9)[1]
            sends = {
                "edge": lambda: client.sendto(bytes(1280), (public, 443)),
                "gateway": lambda: server.sendto(bytes(1280), peer),
            }
            for host, send in sends.items():
                assert await site.faults(host, send, 2) == ()
                (fault,) = await site.faults(host, send)
                assert (fault.kind, fault.prefixes) == ("too-big", (str(ip_network(pool)),))
                site.layouts[host] = replace(site.layouts[host], mtu=1380)
                assert await site.faults(host, rounds=1) == ()
