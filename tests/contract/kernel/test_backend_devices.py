"""A gateway notices from the kernel's neighbour table that another device has a backend's address."""

import asyncio
import socket
from contextlib import closing

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.rtnetlink._link_addresses import LinkAddresses
from fsm.health._backend_devices import DAY_MS
from fsm.records.forwarding import Forward
from orchestrator.agents.node._backend_devices import BackendDevices
from tests.contract.kernel.conftest import ip

NAS, PRINTER, ROUTER = "00:00:5e:00:53:01", "00:00:5e:00:53:02", "00:00:5e:00:53:03"
BACKENDS = V4, V6 = "192.168.1.50", "fd00:1::50"
ROUTED, PROXIED = "10.9.0.50", "192.168.1.60"


class Lan:
    """A gateway, and one other namespace on its link that plays each device."""

    def __init__(self, gateway, device, path):
        self.gateway, self.device, self.path = gateway, device, path
        self.now_ms, self.targets, self.logged = 1_800_000_000_000, [V4], []
        self.neighbours = LinkAddresses(gateway)
        ip("-n", gateway, "link", "add", "lan0", "type", "veth", "peer", "name", "lan0", "netns", device)
        for namespace, addresses in ((gateway, ("192.168.1.2", "fd00:1::2")), (device, BACKENDS)):
            ip("-n", namespace, "link", "set", "lan0", "up")
            for address in addresses:
                ip("-n", namespace, "address", "add", f"{address}/{64 if ':' in address else 24}", "dev", "lan0")
        self.restart()

    def restart(self):
        def forwards():
            return [Forward("192.0.2.1", "tcp", 80, 80, target, 80) for target in self.targets]

        self.devices = BackendDevices(
            forwards, self.neighbours, self.path, lambda: self.now_ms, lambda event, **_: self.logged.append(event)
        )

    async def check(self, address):
        """Send what a health check sends, and wait until the kernel has an answer from the next hop."""
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with in_namespace(self.gateway), socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.settimeout(10)
            sock.connect((address, 9))
            sock.send(b"x")
            with pytest.raises(ConnectionRefusedError):
                await asyncio.to_thread(sock.recv, 1)

    async def answer_as(self, mac):
        ip("-n", self.device, "link", "set", "lan0", "address", mac)
        ip("-n", self.gateway, "neighbour", "flush", "dev", "lan0")
        for address in self.targets:
            await self.check(address)
        return await self.notes()

    async def notes(self):
        await self.devices.after_apply()
        return [each.detail for each in self.devices.warnings()]


@pytest.fixture
def lan(make_namespace, tmp_path):
    made = Lan(make_namespace(), make_namespace(), tmp_path / "devices.json")
    with closing(made.neighbours):
        yield made


@pytest.mark.parametrize("address", BACKENDS)
async def test_another_device_is_noted_across_restarts_for_a_week(lan, address):
    lan.targets = [address]
    assert not await lan.answer_as(NAS)
    lan.restart()
    (note,) = await lan.answer_as(PRINTER)
    assert all(word in note for word in (address, f"from {NAS} to {PRINTER}", "2027-01-15"))
    ip("-n", lan.gateway, "neighbour", "flush", "dev", "lan0")
    lan.now_ms += 6 * DAY_MS
    lan.restart()
    assert [(each.detail, each.urgent) for each in lan.devices.warnings()] == [(note, False)]
    assert await lan.notes() == [note]
    lan.now_ms += DAY_MS
    assert not await lan.notes()


async def test_an_address_is_forgotten_with_its_forward(lan):
    await lan.answer_as(NAS)
    assert await lan.answer_as(PRINTER)
    lan.targets = ["nas.lan", ""]
    assert not await lan.notes()
    lan.targets = [V4]
    assert not await lan.answer_as(ROUTER)


async def test_an_entry_from_before_the_exposure_is_not_the_backend(lan):
    ip("-n", lan.gateway, "neighbour", "add", V4, "dev", "lan0", "lladdr", PRINTER, "nud", "stale")
    assert not await lan.notes()
    assert not await lan.answer_as(NAS)


async def test_a_new_router_says_nothing_about_the_hosts_behind_it(lan):
    lan.targets = [V4, ROUTED, PROXIED]
    for address in (ROUTED, PROXIED):
        ip("-n", lan.device, "address", "add", address, "dev", "lo")
    ip("-n", lan.gateway, "route", "add", "default", "via", V4)
    await lan.answer_as(NAS)
    assert NAS in ip("-n", lan.gateway, "neighbour", "show", PROXIED)
    (note,) = await lan.answer_as(ROUTER)
    assert V4 in note


async def test_own_and_unreachable_addresses_are_no_error(lan):
    lan.targets = ["192.168.1.2", "fd00:1::2", ROUTED, "fd00:9::1", "192.168.1.99"]
    assert (await lan.notes(), lan.logged, lan.path.exists()) == ([], [], False)


@pytest.mark.parametrize(("content", "is_kept"), [("{", False), ('{"schema": 99}', True)])
async def test_an_unusable_file_stops_nothing(lan, content, is_kept):
    lan.path.write_text(content)
    lan.restart()
    await lan.answer_as(NAS)
    assert await lan.answer_as(PRINTER)
    assert (lan.path.read_text() == content) is is_kept


async def test_a_failed_write_is_logged_once_and_repeated(lan):
    lan.path.mkdir()
    await lan.answer_as(NAS)
    await lan.notes()
    assert len(lan.logged) == 1
    lan.path.rmdir()
    await lan.notes()
    assert NAS in lan.path.read_text()
