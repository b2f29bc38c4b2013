"""The source that a backend on the gateway sees, with and without the session address on the interface."""

import socket
from contextlib import ExitStack
from dataclasses import replace

import pytest

from dataplane.nft.sessions import SessionNat, SessionRules
from dataplane.nft.table import Nft
from tests.support.kernel.namespaces import inside, ip, need, socket_in
from tests.support.waiting import eventually

MARK = 0x01000000


@pytest.mark.root
@pytest.mark.parametrize(("family", "form", "bits"), [("ip", "10.0.{}.{}", 24), ("ip6", "fd10:{}::{}", 64)])
@pytest.mark.parametrize("in_pod", [True, False], ids=["pod", "host network"])
async def test_only_edge_flows_use_the_session_address_and_only_while_it_is_held(
    make_namespace, family, form, bits, in_pod
):
    need("nft")
    at, gateway, peers = form.format, make_namespace(), {}
    router = "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1", "net.ipv6.conf.default.accept_dad=0"
    inside(gateway, "sysctl", "-w", *router).check_returncode()
    for net, device in enumerate(("edge0", "lan0", "cni0"), 1):
        peers[device] = make_namespace()
        ip("link", "add", device, "netns", gateway, "type", "veth", "peer", "name", device, "netns", peers[device])
        for host, namespace in enumerate((gateway, peers[device]), 1):
            ip("-n", namespace, "address", "add", f"{at(net, host)}/{bits}", "dev", device, "nodad")
            ip("-n", namespace, "link", "set", device, "up")
        ip("-n", peers[device], "route", "add", "default", "via", at(net, 1))
    service, session, backend = at(9, 1), at(2, 200), at(3, 2) if in_pod else at(2, 1)
    site = f"iifname edge0 ct mark set {MARK}; {family} daddr {service} dnat to {backend};"
    table = f"table {family} site {{ chain c {{ type nat hook prerouting priority -100; {site} }}; }}"
    inside(gateway, "nft", table).check_returncode()
    rules = SessionRules("lan0", (SessionNat(f"{at(9, 0)}/{bits}", session),), MARK, (at(2, 1),), direct=(at(9, 2),))
    await Nft(gateway).apply(rules.ruleset())

    with ExitStack() as stack:

        def udp(namespace):
            made = socket_in(namespace, socket.AF_INET if family == "ip" else socket.AF_INET6, socket.SOCK_DGRAM)
            made.settimeout(10)
            return stack.enter_context(made)

        def source_of(device):
            client = udp(peers[device])
            client.connect((service, 7))
            client.send(bytes(3000))  # fragmented, so its checksum is really verified
            data, source = server.recvfrom(4096)
            server.sendto(data, source)
            assert client.recv(4096) == data
            return source[0]

        server = udp(peers["cni0"] if in_pod else gateway)
        server.bind((backend, 7))
        assert source_of("edge0") == at(1, 2)
        ip("-n", gateway, "address", "add", session, "dev", "lan0", "nodad")
        await eventually(lambda: "local" in ip("-n", gateway, "route", "get", session), "the local route", 30)
        assert (source_of("edge0"), source_of("lan0")) == (session, at(2, 2))
        await Nft(gateway).apply(replace(rules, direct=(service,)).ruleset())
        assert source_of("edge0") == at(1, 2), "a Local Service sees the client"
