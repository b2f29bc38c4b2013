"""Route events on the real kernel: which changes it reports, and buffer overruns."""

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from dataplane.diff import AddAddress, DeleteRoute, ReplaceRoute
from dataplane.errors import KernelRefused
from dataplane.model import Address, Link, Route
from dataplane.netlink.events import REPLACED_WITHIN_S, RouteChange, RouteEvents
from dataplane.netlink.netlink import Netlink
from tests.support.kernel.namespaces import inside, ip
from tests.support.waiting import eventually

TABLE = 10177
PREFIX = "10.78.0.1/32"
MANY = 10_000


@dataclass
class Recorder:
    """Records callback arguments in order."""

    changes: list[RouteChange] = field(default_factory=list)
    resyncs: int = 0

    def resynced(self) -> None:
        self.resyncs += 1

    def has(self, prefix: str, added: bool) -> bool:
        return any(change.prefix == prefix and change.added is added for change in self.changes)


@dataclass
class EventHarness:
    """A namespace with one link up, and events of one table."""

    namespace: str
    netlink: Netlink
    events: RouteEvents
    recorder: Recorder


@pytest.fixture
async def harness(namespace: str) -> AsyncIterator[EventHarness]:
    netlink = Netlink(namespace)
    await netlink.create_veth(Link("bgplb-p0", "veth", 1400, "bgplb:test"), "p0")
    ip("-n", namespace, "link", "set", "p0", "up")
    await netlink.apply([AddAddress(Address("bgplb-p0", "10.77.0.0/31"))])
    recorder = Recorder()
    events = RouteEvents(TABLE, recorder.changes.append, recorder.resynced, namespace)
    await events.start()
    yield EventHarness(namespace, netlink, events, recorder)
    events.close()
    await netlink.close()


async def test_route_addition_and_removal_are_reported_in_order(harness: EventHarness) -> None:
    route = Route(PREFIX, TABLE, "bgplb-p0", via="10.77.0.1")
    await harness.netlink.change_routes([ReplaceRoute(route)])
    await harness.netlink.change_routes([ReplaceRoute(Route(PREFIX, 10178, "bgplb-p0", via="10.77.0.1"))])
    await harness.netlink.change_routes([DeleteRoute(route)])
    await eventually(lambda: harness.recorder.has(PREFIX, added=False), "the removal", 30)
    assert harness.recorder.changes == [
        RouteChange(PREFIX, TABLE, True, "bgplb-p0", "10.77.0.1"),
        RouteChange(PREFIX, TABLE, False, "bgplb-p0", "10.77.0.1"),
    ]
    assert harness.events.routes == {}


IPV6 = "2001:db8:2::/64"


async def test_quick_ipv6_route_delete_and_add_is_reported_as_a_replacement(
    harness: EventHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is how BIRD replaces a route: only the new route is reported, not the deletion."""
    monkeypatch.setattr("dataplane.netlink.events.REPLACED_WITHIN_S", 3600.0)
    await harness.netlink.change_routes([ReplaceRoute(Route(IPV6, TABLE, "bgplb-p0"))])
    await eventually(lambda: harness.recorder.has(IPV6, added=True), "the route", 30)
    await harness.netlink.change_routes([DeleteRoute(Route(IPV6, TABLE, "bgplb-p0"))])
    harness.events.poll()
    timer = harness.events._deletions[IPV6]
    await harness.netlink.change_routes([ReplaceRoute(Route(IPV6, TABLE, "bgplb-p0", mtu_lock=1280))])
    await eventually(lambda: len(harness.recorder.changes) == 2, "the new route", 30)
    assert timer.cancelled(), "or the deletion would be reported later"
    assert [change.added for change in harness.recorder.changes] == [True, True]
    assert IPV6 in harness.events.routes


async def test_deleted_ipv6_route_is_reported_as_removed(harness: EventHarness) -> None:
    await harness.netlink.change_routes([ReplaceRoute(Route(IPV6, TABLE, "bgplb-p0"))])
    await eventually(lambda: harness.recorder.has(IPV6, added=True), "the route", 30)
    await harness.netlink.change_routes([DeleteRoute(Route(IPV6, TABLE, "bgplb-p0"))])
    await eventually(lambda: harness.recorder.has(IPV6, added=False), "the end", 30)
    assert [change.added for change in harness.recorder.changes] == [True, False]
    assert IPV6 not in harness.events.routes


async def test_route_removal_found_by_a_resync_is_not_reported_twice(harness: EventHarness) -> None:
    await harness.netlink.change_routes([ReplaceRoute(Route(IPV6, TABLE, "bgplb-p0"))])
    await eventually(lambda: harness.recorder.has(IPV6, added=True), "the route", 30)
    await harness.netlink.change_routes([DeleteRoute(Route(IPV6, TABLE, "bgplb-p0"))])
    harness.events.poll()
    harness.events.resync()
    await harness.events.wait_synced()
    await asyncio.sleep(5 * REPLACED_WITHIN_S)
    assert [change.added for change in harness.recorder.changes] == [True, False]


async def test_existing_routes_are_reported_at_startup(harness: EventHarness) -> None:
    await harness.netlink.change_routes([ReplaceRoute(Route(PREFIX, TABLE, "bgplb-p0"))])
    await harness.netlink.change_routes([ReplaceRoute(Route("fd78::1/128", TABLE, "bgplb-p0"))])
    await harness.netlink.change_routes([ReplaceRoute(Route("192.0.2.0/24", 10178, "bgplb-p0"))])
    recorder = Recorder()
    late = RouteEvents(TABLE, recorder.changes.append, recorder.resynced, harness.namespace)
    await late.start()
    assert {change.prefix for change in recorder.changes} == {PREFIX, "fd78::1/128"}
    assert all(change.added and change.device == "bgplb-p0" for change in recorder.changes)
    assert recorder.resyncs == 1
    late.close()


@pytest.mark.parametrize(
    "loss",
    [
        ("link", "set", "bgplb-p0", "down"),
        ("link", "del", "bgplb-p0"),
        ("addr", "del", "10.77.0.0/31", "dev", "bgplb-p0"),
    ],
    ids=["link down", "link deleted", "address deleted"],
)
async def test_routes_that_the_kernel_drops_silently_are_reported(harness: EventHarness, loss: tuple[str, ...]) -> None:
    await harness.netlink.change_routes([ReplaceRoute(Route(PREFIX, TABLE, "bgplb-p0", via="10.77.0.1"))])
    await eventually(lambda: harness.recorder.has(PREFIX, added=True), "the route", 30)
    ip("-n", harness.namespace, *loss)
    await eventually(lambda: harness.recorder.has(PREFIX, added=False), "the removal", 30)
    assert harness.events.routes == {}


async def test_route_events_poll_reads_pending_events_synchronously(harness: EventHarness) -> None:
    ip("-n", harness.namespace, "route", "add", PREFIX, "dev", "bgplb-p0", "table", str(TABLE))
    assert harness.recorder.changes == []
    harness.events.poll()
    assert harness.recorder.has(PREFIX, added=True)


def write_batch(path: Path) -> None:
    lines = (f"route add 10.{n >> 8}.{n & 255}.0/24 dev bgplb-p0 table {TABLE}" for n in range(MANY))
    path.write_text("\n".join(lines) + "\n")


async def test_burst_of_ten_thousand_routes_is_reported_completely(harness: EventHarness, tmp_path: Path) -> None:
    write_batch(tmp_path / "batch")
    # Blocking on purpose: the event loop reads nothing until all have been made.
    ip("-n", harness.namespace, "-batch", str(tmp_path / "batch"))
    await eventually(lambda: len(harness.recorder.changes) == MANY, "all routes", 30)
    assert harness.events.overruns == 0
    assert len(harness.events.routes) == MANY


async def test_route_events_resync_after_a_socket_overrun(harness: EventHarness, tmp_path: Path) -> None:
    recorder = Recorder()
    small = RouteEvents(TABLE, recorder.changes.append, recorder.resynced, harness.namespace, rcvbuf_bytes=4096)
    await small.start()
    write_batch(tmp_path / "batch")
    ip("-n", harness.namespace, "-batch", str(tmp_path / "batch"))
    await eventually(lambda: small.overruns > 0, "an overrun", 30)
    await eventually(lambda: len(small.routes) == MANY, "all routes, by reading the table anew", 30)
    await small.wait_synced()
    assert recorder.resyncs >= 2
    inside(harness.namespace, "ip", "route", "flush", "table", str(TABLE))
    await eventually(lambda: small.routes == {}, "all gone", 30)
    small.close()


async def test_closed_route_monitor_reports_nothing(harness: EventHarness) -> None:
    harness.events.close()
    await harness.netlink.change_routes([ReplaceRoute(Route(PREFIX, TABLE, "bgplb-p0"))])
    await asyncio.sleep(0.05)
    assert harness.recorder.changes == []


async def test_route_monitor_reports_a_fatal_socket_error(harness: EventHarness) -> None:
    waiting = asyncio.create_task(harness.events.wait_failed())
    await asyncio.sleep(0)
    assert harness.events._subscription is not None
    os.dup2(os.open(os.devnull, os.O_RDONLY), harness.events._subscription.socket.fileno())
    harness.events.poll()
    with pytest.raises(KernelRefused, match="route events"):
        await asyncio.wait_for(waiting, 5)


def test_netlink_sockets_open_in_an_unprivileged_container():
    """Root of a user namespace may not use SO_RCVBUFFORCE."""
    container = ("unshare", "--user", "--map-root-user", "--net")
    if subprocess.run([*container, "true"], check=False).returncode:
        pytest.skip("needs user namespaces")
    program = "from dataplane.netlink.transport import open_socket; open_socket(0, buffer_bytes=1 << 26).close()"
    subprocess.run([*container, sys.executable, "-c", program], check=True, timeout=60)
