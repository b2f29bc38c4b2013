"""The lab's NAT boxes drop what a gateway sends from a pool address, so that no test passes by that detour."""

import socket
from collections.abc import Callable

import pytest
from bgplb_lab import addresses, standard

from dataplane.host.namespace import in_namespace
from tests.support.kernel.namespaces import inside, ip

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.root]


@pytest.mark.parametrize(
    ("inner", "outer", "length", "pool"),
    [("10.0.1.", "198.51.100.", 24, addresses.SERVICE), ("2001:db8:b1::", "2001:db8:51::", 64, addresses.SERVICE_IPV6)],
)
def test_only_the_gateways_own_address_passes(
    make_namespace: Callable[[], str], inner: str, outer: str, length: int, pool: str
) -> None:
    gateway, box, client = make_namespace(), make_namespace(), make_namespace()
    host = standard.topology().machines["nat-a"]
    inside(box, "sysctl", *(f"{name}={value}" for name, value in host.sysctls.items())).check_returncode()
    inside(box, "nft", host.nft).check_returncode()
    for device, peer, network in (("in0", gateway, inner), ("out0", client, outer)):
        ip("-n", box, "link", "add", device, "type", "veth", "peer", "name", device, "netns", peer)
        for number, namespace in enumerate((box, peer), 1):
            ip("-n", namespace, "link", "set", device, "up")
            ip("-n", namespace, "addr", "add", f"{network}{number}/{length}", "dev", device)
        ip("-n", peer, "route", "add", "default", "via", f"{network}1")
    ip("-n", gateway, "addr", "add", pool, "dev", "lo")
    family = socket.AF_INET6 if ":" in pool else socket.AF_INET
    with in_namespace(client), socket.socket(family, socket.SOCK_DGRAM) as receiver:
        receiver.bind(("", 7))
        receiver.settimeout(20)
        for source in (pool, f"{inner}2"):
            with in_namespace(gateway), socket.socket(family, socket.SOCK_DGRAM) as sender:
                sender.bind((source, 0))
                sender.sendto(source.encode(), (f"{outer}2", 7))
        assert receiver.recv(99).decode() == f"{inner}2"
