"""The kernel removes a leased address when it expires, and keeps the objects that do not depend on it."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.model import Address
from dataplane.netlink.netlink import Netlink
from orchestrator.gateway.self_fencing import EXPIRY_LAG_S, MARGIN_S
from tests.support.kernel.namespaces import inside, ip, need, wire
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

LEASED = Address("tunnel0", "10.77.0.1/31")
PERMANENT = Address("tunnel0", "10.77.0.254/32")


@dataclass
class Machine:
    """A namespace with an interface, a permanent address, and a routing table for replies."""

    namespace: str
    netlink: Netlink

    def addresses(self) -> dict[str, int]:
        """Seconds that each address is still valid."""
        found = json.loads(ip("-n", self.namespace, "-4", "-j", "address", "show", "dev", "tunnel0"))
        infos = [info for link in found for info in link.get("addr_info", [])]
        return {f"{info['local']}/{info['prefixlen']}": info["valid_life_time"] for info in infos}

    def answers(self) -> str:
        return ip("-n", self.namespace, "route", "show", "table", "10077")


@pytest.fixture
async def machine(namespace: str) -> AsyncIterator[Machine]:
    need("ip")
    wire(namespace, "tunnel0", "far0")
    ip("-n", namespace, "address", "add", PERMANENT.cidr, "dev", "tunnel0")
    ip("-n", namespace, "route", "add", "default", "dev", "tunnel0", "table", "10077")
    made = Machine(namespace, Netlink(namespace))
    yield made
    await made.netlink.close()


async def wait_for_expiry(machine: Machine, within_s: float) -> float:
    """The seconds until the address is gone."""
    began = asyncio.get_running_loop().time()
    await eventually(lambda: LEASED.cidr not in machine.addresses(), within_s=within_s, interval_s=0.02)
    return asyncio.get_running_loop().time() - began


@pytest.mark.root
async def test_kernel_removes_only_the_leased_address_on_expiry(machine: Machine) -> None:
    await machine.netlink.lease_address(LEASED, 2)
    assert 1 <= machine.addresses()[LEASED.cidr] <= 2
    assert await wait_for_expiry(machine, 10.0) >= 1.0
    assert list(machine.addresses()) == [PERMANENT.cidr]
    assert "default dev tunnel0" in machine.answers(), "with its last address the interface would have lost this"


@pytest.mark.root
@pytest.mark.benchmark
async def test_leased_address_expires_within_the_safety_margin(machine: Machine) -> None:
    """The kernel checks for expired addresses at most once a second, and any new address triggers a check."""
    began = asyncio.get_running_loop().time()
    await machine.netlink.lease_address(LEASED, 2)
    await asyncio.sleep(1.85)
    ip("-n", machine.namespace, "address", "add", "10.78.0.1/32", "dev", "far0")
    await wait_for_expiry(machine, 10.0)
    late_s = asyncio.get_running_loop().time() - began - 2
    print(f"a leased address expired {late_s:.2f} s late; the margin is {MARGIN_S} s")
    assert late_s < MARGIN_S


@pytest.mark.quick
def test_safety_margin_covers_the_kernels_expiry_lag() -> None:
    assert EXPIRY_LAG_S < MARGIN_S


@pytest.mark.root
async def test_leased_address_can_be_renewed_and_made_permanent(machine: Machine) -> None:
    for _ in range(4):
        await machine.netlink.lease_address(LEASED, 2)
        await asyncio.sleep(0.8)
        assert LEASED.cidr in machine.addresses(), "3.2 s by now, in pieces of 2 s"
    await machine.netlink.lease_address(LEASED, None)
    assert machine.addresses()[LEASED.cidr] == 2**32 - 1, "for good"


@pytest.mark.root
async def test_leasing_an_address_on_a_missing_interface_is_no_error(machine: Machine) -> None:
    await machine.netlink.lease_address(Address("tunnel9", "10.77.0.3/31"), 2)


@pytest.mark.root
async def test_first_packet_from_a_new_ipv6_address_resolves_its_neighbour(
    make_namespace: Callable[[], str],
) -> None:
    """Without `expect` the kernel asked for the neighbour again after a second, in 37 of 60 such cases."""
    gateway, service = make_namespace(), make_namespace()
    ip("-n", gateway, "link", "add", "lan0", "type", "veth", "peer", "name", "lan0", "netns", service)
    for name, address in ((gateway, "fd10::11/64"), (service, "fd10::13/64")):
        ip("-n", name, "link", "set", "lan0", "up")
        ip("-n", name, "address", "add", address, "dev", "lan0", "nodad")
    ready = ("-6", "address", "show", "dev", "lan0", "scope", "link", "-tentative")
    await eventually(lambda: all(ip("-n", name, *ready).strip() for name in (gateway, service)), "link-local addresses")
    # Only the first solicitation can succeed within the wait below.
    inside(gateway, "sysctl", "-qw", "net.ipv6.neigh.lan0.retrans_time_ms=60000").check_returncode()

    def send_at_once() -> None:
        with in_namespace(gateway), socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as sender:
            while True:
                with suppress(OSError):
                    sender.bind(("fd10::200", 0))
                    break
            sender.sendto(b"now", ("fd10::13", 9))

    came, netlink = Address("lan0", "fd10::200/128"), Netlink(gateway)
    for _ in range(10):
        sent = asyncio.create_task(asyncio.to_thread(send_at_once))
        await netlink.add_local_route(came)
        await netlink.lease_address(came, 30)
        await sent
        await eventually(lambda: "lladdr" in ip("-n", gateway, "neigh", "show", "fd10::13"), "the neighbour")
        ip("-n", gateway, "address", "del", came.cidr, "dev", "lan0")
        ip("-n", gateway, "neigh", "del", "fd10::13", "dev", "lan0")
    await netlink.close()
