"""A WireGuard device of each implementation, real or fake."""

import socket
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from dataplane.host.programs import Program
from dataplane.kernel import LinuxKernel
from dataplane.wireguard.kernel import KernelWireGuard, kernel_has_wireguard
from dataplane.wireguard.keys import ensure_private_key
from dataplane.wireguard.port import WireGuard
from dataplane.wireguard.userspace import UserspaceWireGuard
from tests.support.kernel.fakes import FakeKernel, FakeWireGuard
from tests.support.kernel.namespaces import need, socket_in, unique

ALIAS = "bgplb:gw-a"
POOL = "192.0.2.0/26"
TAKEN_PORT = 51999


@dataclass
class Subject:
    """A WireGuard implementation and the kernel its interfaces are in."""

    wireguard: WireGuard
    kernel: LinuxKernel | FakeKernel
    again: Callable[[], WireGuard]
    namespace: str | None
    device: str


@pytest.fixture(params=["fake", "userspace", "kernel"])
async def subject(request: pytest.FixtureRequest) -> AsyncIterator[Subject]:
    if request.param == "fake":
        fake_kernel = FakeKernel()
        fake = FakeWireGuard(fake_kernel, [TAKEN_PORT])
        yield Subject(fake, fake_kernel, lambda: fake, None, "bgplb-g0")
        return
    programs: tuple[Program, ...] = ("ip", "nft", "wireguard-go") if request.param == "userspace" else ("ip", "nft")
    need(*programs)
    namespace = request.getfixturevalue("namespace")
    kernel = LinuxKernel.of(namespace)
    device = unique("wg")
    made: list[WireGuard] = []

    def again() -> WireGuard:
        if request.param == "userspace":
            made.append(UserspaceWireGuard(kernel.netlink, namespace))
        else:
            made.append(KernelWireGuard(kernel.netlink, namespace))
        return made[-1]

    try:
        if request.param == "kernel" and not await kernel_has_wireguard(kernel.netlink, device):
            pytest.skip("needs a kernel with WireGuard (CONFIG_WIREGUARD)")
        holder = socket_in(namespace, socket.AF_INET, socket.SOCK_DGRAM)
        holder.bind(("0.0.0.0", TAKEN_PORT))
        yield Subject(again(), kernel, again, namespace, device)
        holder.close()
    finally:
        for wireguard in made:
            await wireguard.close()
        await kernel.close()


@pytest.fixture
async def device(subject: Subject, key_file: Path) -> str:
    """Create the WireGuard device under test."""
    ensure_private_key(key_file)
    await subject.wireguard.ensure_device(subject.device, key_file, 51820, 1280, ALIAS)
    return subject.device
