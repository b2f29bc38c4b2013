"""The check of a LAN host's route via a session address, and the guard that keeps sources off the home line."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.nft.outbound import OutboundPool, outbound_rules
from dataplane.nft.return_routes import check_alias, return_route_rules
from dataplane.nft.table import Nft
from dataplane.probe.return_route import RouteResult, check_route
from fsm.records.forwarding import Forward
from fsm.records.outbound import SourceNat
from fsm.records.return_routes import ReturnRoute
from tests.support.kernel.namespaces import inside, ip, need, socket_in

pytestmark = [
    pytest.mark.root,
    pytest.mark.slow,
    pytest.mark.parametrize(("version", "form", "bits"), [(4, "10.0.{}.{}", 24), (6, "fd10:{}::{}", 64)]),
]


def connect(make_namespace, at, bits, *devices):
    """Return a gateway, and a neighbour on each of its `devices`."""
    need("nft")
    gateway, peers = make_namespace(), []
    for net, device in enumerate(devices, 1):
        peers.append(peer := make_namespace())
        for namespace in (gateway, peer):
            inside(namespace, "sysctl", "-w", "net.ipv6.conf.default.accept_dad=0").check_returncode()
        ip("link", "add", device, "netns", gateway, "type", "veth", "peer", "name", device, "netns", peer)
        for host, namespace in enumerate((gateway, peer), 1):
            ip("-n", namespace, "address", "add", f"{at(net, host)}/{bits}", "dev", device, "nodad")
            ip("-n", namespace, "link", "set", device, "up")
    inside(gateway, "sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1").check_returncode()
    return gateway, *peers


async def test_the_check_passes_only_with_the_ports_rule(make_namespace, version, form, bits):
    at = form.format
    gateway, host, probe = connect(make_namespace, at, bits, "lan0", "p0")
    ip("-n", probe, "route", "add", "default", "via", at(2, 1))
    forward = Forward(at(9, 1), "tcp", 443, 443, at(1, 2), 443, masquerade=False)
    route = ReturnRoute(at(1, 2), at(1, 1), forward)
    await Nft(gateway).apply(return_route_rules([forward], [route], "p0"))

    def check():
        def on_gateway():
            with in_namespace(gateway):
                return asyncio.run(check_route(route, check_alias(route, 0), probe))

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(on_gateway).result()

    ip("-n", host, f"-{version}", "route", "add", "default", "via", at(1, 1), "table", "100")
    ip("-n", host, f"-{version}", "rule", "add", "ipproto", "tcp", "sport", "444", "lookup", "100")
    assert check() is RouteResult.MISSING
    ip("-n", host, f"-{version}", "rule", "add", "ipproto", "tcp", "sport", "443", "lookup", "100")
    assert check() is RouteResult.PRESENT
    ip("-n", host, "address", "flush", "dev", "lan0")
    assert check() is RouteResult.SILENT


async def test_a_listed_source_leaves_only_through_the_tunnel(make_namespace, version, form, bits):
    at, far = form.format, "198.51.100.1" if version == 4 else "2001:db8::1"
    gateway, host, router, edge = connect(make_namespace, at, bits, "lan0", "wan0", "tunnel0")
    ip("-n", host, "route", "add", "default", "via", at(1, 1))

    def source_seen_by(receiver, net):
        ip("-n", gateway, "route", "replace", "default", "via", at(net, 2))
        ip("-n", receiver, "route", "replace", "default", "via", at(net, 1))
        ip("-n", receiver, "address", "replace", far, "dev", "lo", "nodad")
        kind = socket.AF_INET if version == 4 else socket.AF_INET6, socket.SOCK_DGRAM
        server = socket_in(receiver, *kind)
        with server, in_namespace(host), socket.socket(*kind) as client:
            server.bind(("", 7))
            server.settimeout(2)
            client.sendto(b"x", (far, 7))
            try:
                return server.recvfrom(9)[1][0]
            except TimeoutError:
                return None

    assert source_seen_by(router, 2) == at(1, 2)
    pool = OutboundPool((SourceNat(at(1, 2), at(9, 1)),), (), (at(1, 200),))
    await Nft(gateway).apply(outbound_rules([pool], ["tunnel0"], 0xFF000000))
    assert source_seen_by(router, 2) is None
    assert source_seen_by(edge, 3) == at(9, 1)
