"""A host keeps the default route from router advertisements when it enables IPv6 forwarding."""

import socket
import struct
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.host.sysctl import IPV6_FORWARDING, Sysctls, SysctlStore
from tests.support.kernel.namespaces import inside, ip, need
from tests.support.waiting import eventually

ACCEPT_RA = "net.ipv6.conf.eth0.accept_ra"
ADVERTISEMENT = struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, 1800, 0, 0)
"""RFC 4861 section 4.2: a default router for 1,800 s; the kernel fills in the checksum."""
ALL_NODES = "ff02::1"


class Neighbours:
    """A machine, and a router on the same link."""

    def __init__(self, machine: str, router: str) -> None:
        self.machine, self.router = machine, router
        ip("-n", machine, "link", "add", "eth0", "type", "veth", "peer", "name", "eth0", "netns", router)
        for namespace in (machine, router):
            inside(namespace, "sysctl", "-qw", "net.ipv6.conf.eth0.accept_dad=0")
            inside(namespace, "sysctl", "-qw", "net.ipv6.conf.eth0.accept_ra=1")
            ip("-n", namespace, "link", "set", "eth0", "up")

    def default_route(self) -> str:
        """The machine's IPv6 default route, empty without one."""
        return ip("-n", self.machine, "-6", "route", "show", "default").strip()

    def advertise(self) -> bool:
        """One advertisement; whether the machine has a default route by now."""
        with in_namespace(self.router):
            sock = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
            index = socket.if_nametoindex("eth0")
        with sock:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
            try:
                sock.sendto(ADVERTISEMENT, (ALL_NODES, 0, 0, index))
            except OSError:
                return False  # the router's own address is not there yet
        return bool(self.default_route())


@pytest.fixture
def neighbours(make_namespace: Callable[[], str]) -> Iterator[Neighbours]:
    need("ip")
    yield Neighbours(make_namespace(), make_namespace())


async def test_enabling_ipv6_forwarding_keeps_the_ra_default_route(neighbours: Neighbours, tmp_path: Path) -> None:
    await eventually(neighbours.advertise, "a default route from the router", 30)
    learnt = neighbours.default_route()
    sysctls = Sysctls(neighbours.machine, SysctlStore(tmp_path / "sysctls.json"))
    assert sysctls.write(IPV6_FORWARDING, "1")
    assert sysctls.read([ACCEPT_RA, IPV6_FORWARDING]) == {ACCEPT_RA: "2", IPV6_FORWARDING: "1"}
    assert neighbours.default_route().split(" expires")[0] == learnt.split(" expires")[0]
    sysctls.restore()
    assert sysctls.read([ACCEPT_RA, IPV6_FORWARDING]) == {ACCEPT_RA: "1", IPV6_FORWARDING: "0"}


async def test_kernel_drops_the_ra_default_route_on_plain_ipv6_forwarding(neighbours: Neighbours) -> None:
    """This is the negative control for the test above."""
    await eventually(neighbours.advertise, "a default route from the router", 30)
    inside(neighbours.machine, "sysctl", "-qw", f"{IPV6_FORWARDING}=1")
    assert neighbours.default_route() == ""


@pytest.mark.parametrize("accepted", "01")
def test_turning_forwarding_off_again_restores_whether_redirects_are_accepted(namespace, tmp_path, accepted):
    before = {"net.ipv4.ip_forward": "0", "net.ipv4.conf.all.accept_redirects": accepted}
    inside(namespace, "sysctl", "-qw", *(f"{name}={value}" for name, value in before.items()))
    sysctls = Sysctls(namespace, SysctlStore(tmp_path / "sysctls.json"))
    sysctls.write("net.ipv4.ip_forward", "1")
    sysctls.restore()
    assert sysctls.read(before) == before
