"""One suite for the WireGuard port: the fake, wireguard-go, and the kernel where it has WireGuard."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from dataplane.diff import diff
from dataplane.errors import Conflict, KernelRefused, KernelTimeout, KeyFileError
from dataplane.host.programs import start_detached
from dataplane.kernel import LinuxKernel
from dataplane.model import KernelState, Link
from dataplane.wireguard.keys import ensure_private_key, parking_key
from dataplane.wireguard.port import ANY_PORT, PeerUpdate
from dataplane.wireguard.userspace import SOCKET_DIR, UserspaceWireGuard
from fsm.numbers import DeviceGroup
from tests.contract.kernel.wireguard_devices import ALIAS, POOL, TAKEN_PORT, Subject, device, subject
from tests.support.freezing import freeze
from tests.support.kernel.fakes import FakeKernel
from tests.support.kernel.namespaces import ip, need, unique
from tests.support.waiting import eventually

__all__ = ["device", "subject"]

TUNNEL = "10.77.0.1/32"


async def test_wireguard_device_is_created_as_configured(subject: Subject, device: str, key_file: Path) -> None:
    state = await subject.wireguard.read(device)
    assert state.listen_port == 51820
    assert state.public_key == ensure_private_key(key_file).public
    assert state.peers == {}
    links = {link.name: link for link in (await subject.kernel.read([])).links}
    assert links[device] == Link(device, "wireguard", 1280, ALIAS, up=True)


async def test_a_tunnel_is_in_its_group_and_one_of_an_earlier_release_joins_it(subject: Subject, device: str) -> None:
    if subject.namespace is None:
        pytest.skip("the fake has no groups")
    show, group = ("-n", subject.namespace, "link", "show", device), f" group {DeviceGroup.TUNNELS} "
    assert group in ip(*show)
    ip("-n", subject.namespace, "link", "set", device, "group", "default")
    desired = KernelState(links=frozenset({Link(device, "wireguard", 1280, ALIAS)}))
    await subject.kernel.apply(diff(await subject.kernel.read([]), desired))
    assert group in ip(*show) and not diff(await subject.kernel.read([]), desired)


async def test_wireguard_device_changes_its_port_and_keeps_its_peers(
    subject: Subject, device: str, key_file: Path
) -> None:
    peer = parking_key()
    await subject.wireguard.update(device, [PeerUpdate(peer, frozenset({POOL}))])
    await subject.wireguard.ensure_device(device, key_file, ANY_PORT, 1280, ALIAS)
    state = await subject.wireguard.read(device)
    assert state.listen_port not in (0, 51820)
    assert state.peers[peer].allowed_ips == {POOL}


async def test_wireguard_peers_ipv6_endpoint_and_allowed_ips_are_read_back(subject: Subject, device: str) -> None:
    key = parking_key()
    both = frozenset({POOL, "2001:db8:2::/64", "::/0"})
    await subject.wireguard.update(device, [PeerUpdate(key, both, endpoint="[2001:db8::9]:4000")])
    peer = (await subject.wireguard.read(device)).peers[key]
    assert (peer.endpoint, peer.allowed_ips) == ("[2001:db8::9]:4000", both)


async def test_ipv6_allowed_ip_moves_to_the_wireguard_peer_it_is_added_to(subject: Subject, device: str) -> None:
    gateway, parking = parking_key(), parking_key()
    await subject.wireguard.update(device, [PeerUpdate(gateway, frozenset({POOL, "2001:db8:2::/64"}))])
    await subject.wireguard.update(device, [PeerUpdate(parking, frozenset({POOL, "2001:db8:2::/64"}))])
    peers = (await subject.wireguard.read(device)).peers
    assert peers[gateway].allowed_ips == frozenset()
    assert peers[parking].allowed_ips == {POOL, "2001:db8:2::/64"}


async def test_wireguard_allowed_ips_exceeding_one_netlink_attribute_are_set_and_replaced(
    subject: Subject, device: str
) -> None:
    gateway, parking = parking_key(), parking_key()
    ipv4 = frozenset(f"198.18.{number // 256}.{number % 256}/32" for number in range(1200))
    ipv6 = frozenset(f"2001:db8:{number + 1:x}::/48" for number in range(1200))
    await subject.wireguard.update(device, [PeerUpdate(parking, frozenset({POOL})), PeerUpdate(gateway, ipv4 | ipv6)])
    assert (await subject.wireguard.read(device)).peers[gateway].allowed_ips == ipv4 | ipv6
    await subject.wireguard.update(device, [PeerUpdate(parking, replace_allowed_ips=ipv6)])
    peers = (await subject.wireguard.read(device)).peers
    assert (peers[gateway].allowed_ips, peers[parking].allowed_ips) == (ipv4, ipv6)


async def test_ensuring_a_wireguard_device_again_updates_it_and_keeps_peers(
    subject: Subject, device: str, key_file: Path
) -> None:
    key = parking_key()
    await subject.wireguard.update(device, [PeerUpdate(key, frozenset({POOL}), endpoint="203.0.113.9:4000")])
    before = await subject.wireguard.read(device)
    restarted = subject.again()
    await restarted.ensure_device(device, key_file, 51820, 1280, ALIAS)
    assert await restarted.read(device) == before
    await restarted.ensure_device(device, key_file, 51821, 1300, ALIAS)
    after = await restarted.read(device)
    assert (after.listen_port, after.peers) == (51821, before.peers)


async def test_adding_an_allowed_ip_takes_it_from_the_other_wireguard_peer_and_changes_nothing_else(
    subject: Subject, device: str
) -> None:
    gateway, parking = parking_key(), parking_key()
    await subject.wireguard.update(
        device,
        [
            PeerUpdate(gateway, frozenset({POOL, TUNNEL}), endpoint="203.0.113.9:4000", keepalive_s=25),
            PeerUpdate(parking),
        ],
    )
    await subject.wireguard.update(device, [PeerUpdate(parking, frozenset({POOL}))])
    peers = (await subject.wireguard.read(device)).peers
    assert peers[parking].allowed_ips == {POOL}
    assert peers[gateway].allowed_ips == {TUNNEL}
    assert peers[gateway].endpoint == "203.0.113.9:4000"
    assert peers[gateway].keepalive_s == 25
    await subject.wireguard.update(device, [PeerUpdate(gateway, frozenset({POOL}))])
    peers = (await subject.wireguard.read(device)).peers
    assert peers[gateway].allowed_ips == {POOL, TUNNEL}
    assert peers[parking].allowed_ips == frozenset()


async def test_wireguard_peer_updates_are_applied_in_order(subject: Subject, device: str) -> None:
    first, second = parking_key(), parking_key()
    await subject.wireguard.update(
        device,
        [
            PeerUpdate(first, frozenset({POOL, "2001:db8:2::/64"})),
            PeerUpdate(second, frozenset({POOL}), keepalive_s=1),
            PeerUpdate(second, keepalive_s=0),
            PeerUpdate(first, replace_allowed_ips=frozenset({TUNNEL})),
        ],
    )
    peers = (await subject.wireguard.read(device)).peers
    assert peers[first].allowed_ips == {TUNNEL}
    assert peers[second].allowed_ips == {POOL}
    assert peers[second].keepalive_s is None
    await subject.wireguard.update(device, [PeerUpdate(first, remove=True), PeerUpdate(first, remove=True)])
    assert set((await subject.wireguard.read(device)).peers) == {second}


async def test_wireguard_port_in_use_is_a_conflict(subject: Subject, key_file: Path) -> None:
    ensure_private_key(key_file)
    with pytest.raises(Conflict, match=str(TAKEN_PORT)):
        await subject.wireguard.ensure_device(subject.device, key_file, TAKEN_PORT, 1280, ALIAS)


async def test_foreign_interface_with_the_tunnels_name_is_a_conflict(subject: Subject, key_file: Path) -> None:
    ensure_private_key(key_file)
    if isinstance(subject.kernel, FakeKernel):
        subject.kernel.state = type(subject.kernel.state)(links=frozenset({Link(subject.device, "tun", 1500)}))
    else:
        assert subject.namespace is not None
        ip("-n", subject.namespace, "tuntap", "add", "dev", subject.device, "mode", "tun")
    with pytest.raises(Conflict, match=f"interface {subject.device} exists but is not managed by bgplb"):
        await subject.wireguard.ensure_device(subject.device, key_file, 51820, 1280, ALIAS)
    assert not next(link for link in (await subject.kernel.read([])).links if link.name == subject.device).ours


@pytest.fixture
def open_key_file(key_file: Path) -> Path:
    """A key file that the group may read."""
    ensure_private_key(key_file)
    key_file.chmod(0o640)
    return key_file


async def test_group_readable_wireguard_key_file_is_rejected(subject: Subject, open_key_file: Path) -> None:
    with pytest.raises(KeyFileError, match="0640"):
        await subject.wireguard.ensure_device(subject.device, open_key_file, 51820, 1280, ALIAS)


async def test_reading_a_missing_wireguard_device_fails(subject: Subject) -> None:
    with pytest.raises(KernelRefused):
        await subject.wireguard.read(subject.device)


@pytest.fixture
async def userspace(namespace: str, key_file: Path) -> AsyncIterator[tuple[UserspaceWireGuard, LinuxKernel, str]]:
    need("ip", "wireguard-go")
    kernel = LinuxKernel.of(namespace)
    wireguard = UserspaceWireGuard(kernel.netlink, namespace, deadline_s=1.0)
    name = unique("wg")
    ensure_private_key(key_file)
    await wireguard.ensure_device(name, key_file, 51820, 1280, ALIAS)
    yield wireguard, kernel, name
    await wireguard.close()
    await kernel.close()


def process_of(name: str) -> int:
    """The pid of the wireguard-go that serves this interface."""
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                command = (entry / "cmdline").read_bytes().split(b"\0")
            except OSError:
                continue
            if command[0].endswith(b"wireguard-go") and name.encode() in command:
                return int(entry.name)
    raise AssertionError(f"no wireguard-go serves {name}")


async def test_dead_wireguard_go_is_restarted(
    userspace: tuple[UserspaceWireGuard, LinuxKernel, str], key_file: Path
) -> None:
    wireguard, kernel, name = userspace
    os.kill(process_of(name), signal.SIGKILL)
    async with asyncio.timeout(20):
        while await kernel.netlink.link(name) is not None:
            await asyncio.sleep(0.01)
    with pytest.raises(KernelRefused, match="no wireguard-go answers"):
        await wireguard.read(name)
    await wireguard.ensure_device(name, key_file, 51820, 1280, ALIAS)
    assert (await wireguard.read(name)).listen_port == 51820


async def test_frozen_wireguard_go_causes_a_timeout_not_a_refusal(
    userspace: tuple[UserspaceWireGuard, LinuxKernel, str],
) -> None:
    wireguard, _, name = userspace
    process = process_of(name)
    freeze(process)
    try:
        for timeout_s in (1, 0.25):  # a process that was silent gets less time
            with pytest.raises(KernelTimeout, match=f"after {timeout_s} s; it may still have been applied"):
                await wireguard.read(name)
    finally:
        os.kill(process, signal.SIGCONT)
    wireguard._controls[name]._timeout_s = 20.0  # resuming may take longer than the shortened timeout
    assert (await wireguard.read(name)).listen_port == 51820
    assert wireguard._controls[name]._timeout_s == wireguard._deadline_s, "until it answers"


async def test_wireguard_go_device_without_an_alias_is_adopted(
    userspace: tuple[UserspaceWireGuard, LinuxKernel, str], namespace: str, key_file: Path
) -> None:
    wireguard, kernel, _ = userspace
    name = unique("wg")
    await start_detached("wireguard-go", name, namespace=namespace, deadline_s=5, descriptors=None)
    await wireguard.ensure_device(name, key_file, None, 1280, ALIAS)
    link = await kernel.netlink.link(name)
    assert link is not None and link.ours


async def test_deleting_the_interface_stops_wireguard_go(
    userspace: tuple[UserspaceWireGuard, LinuxKernel, str],
) -> None:
    _, kernel, name = userspace
    process = process_of(name)
    await kernel.netlink.delete_link(name)

    def ended() -> bool:
        status = Path(f"/proc/{process}/status")
        return not status.exists() or "State:\tZ" in status.read_text()

    await eventually(ended, "the program's end", 30)
    assert not (SOCKET_DIR / f"{name}.sock").exists()
