"""The netlink transport against the real kernel: requests, batches, overruns and interrupted dumps."""

import errno
import socket
import struct
from contextlib import closing

import pytest

from dataplane.errors import KernelRefused, KernelTimeout
from dataplane.host.namespace import in_namespace
from dataplane.host.socket_diag import LISTENING, AcceptQueue
from dataplane.model import ROUTE_PROTOCOL, Address, KernelState
from dataplane.netlink import transport, wire
from dataplane.netlink.events import RouteEvents
from dataplane.netlink.lookup import RouteLookup
from dataplane.netlink.netlink import Netlink
from dataplane.netlink.nexthops import Nexthops
from dataplane.netlink.transport import DUMP_ATTEMPTS, NetlinkSocket
from dataplane.nft import counters, path_table, program
from dataplane.nft.owned import OwnedTable
from dataplane.nft.path_table import for_edge
from dataplane.probe.kube_proxy import IPVS_DEVICE, KubeProxy
from dataplane.wireguard.kernel import KernelWireGuard, kernel_has_wireguard
from tests.support.kernel.namespaces import ip, need

LOOPBACK, ABSENT = 1, 999
TABLE = 10177


def get_link(index, sequence=0, flags=0):
    return wire.message(wire.RTM_GETLINK, flags, wire.IFINFOMSG.pack(0, 0, index, 0, 0), sequence)


def index_of(body):
    return wire.IFINFOMSG.unpack_from(body)[2]


@pytest.fixture
def sock(namespace):
    with closing(NetlinkSocket(socket.NETLINK_ROUTE, namespace)) as opened:
        yield opened


def test_refused_netlink_request_raises_its_errno_and_the_next_request_works(sock):
    with pytest.raises(KernelRefused) as caught:
        sock.ask(wire.RTM_GETLINK, wire.IFINFOMSG.pack(0, 0, ABSENT, 0, 0), {})
    assert caught.value.errno == errno.ENODEV
    assert [index_of(body) for body in sock.request(get_link(LOOPBACK))] == [LOOPBACK]


def test_unread_netlink_ack_is_not_mistaken_for_the_next_reply(sock):
    for _ in range(2):
        assert [index_of(body) for body in sock.request(get_link(LOOPBACK, flags=wire.ACK))] == [LOOPBACK]


def test_netlink_batch_returns_the_result_of_each_request_in_order(sock):
    def encode(request, sequence):
        return wire.message(*request, sequence)

    present, absent = (wire.IFINFOMSG.pack(0, 0, index, 0, 0) for index in (LOOPBACK, ABSENT))
    requests = [(wire.RTM_GETLINK, 0, present), (wire.RTM_GETLINK, 0, absent)]
    requests += [(wire.RTM_NEWLINK, flags, present) for flags in (wire.ACK, 0)]
    found, *others = sock.batch(requests, encode)
    assert (index_of(found), others) == (LOOPBACK, [errno.ENODEV, 0, None])


def test_netlink_buffer_overrun_raises_enobufs_and_the_same_socket_recovers(namespace):
    with closing(NetlinkSocket(socket.NETLINK_ROUTE, namespace, buffer_bytes=4096)) as sock:
        before = sock.open()
        with pytest.raises(OSError, match="No buffer space") as caught:
            sock.batch([ABSENT] * 100, get_link)
        assert isinstance(transport.kernel_error(caught.value, "a batch"), KernelTimeout)
        assert sock.batch([ABSENT], get_link) == [errno.ENODEV]
        assert sock.open() is before


def test_netlink_sequence_numbers_wrap_to_the_range_that_wireguard_go_ignores(sock):
    used = []

    def encode(index, sequence):
        used.append(sequence)
        return get_link(index, sequence)

    sock._sequence = (1 << 32) - 3
    assert [sock.batch([ABSENT] * 2, encode) for _ in range(2)] == [[errno.ENODEV] * 2] * 2
    assert used == [(1 << 32) - 2, (1 << 32) - 1, wire.FIRST_SEQUENCE + 1, wire.FIRST_SEQUENCE + 2]


class Tap:
    """Observes the dumps on every socket of the transport, and lets a test alter or react to what is received."""

    def __init__(self):
        self.dumps = []
        self.on_receive = lambda data: data

    def mark_interrupted(self, attempts):
        """Set NLM_F_DUMP_INTR in the replies to the next `attempts` dumps."""

        def mark(data):
            if not 0 < len(self.dumps) <= attempts:
                return data
            return data[:6] + struct.pack("=H", wire.HEADER.unpack_from(data)[2] | wire.DUMP_INTERRUPTED) + data[8:]

        self.dumps, self.on_receive = [], mark


@pytest.fixture
def tap(monkeypatch):
    made, open_socket = Tap(), transport.open_socket

    class Tapped(socket.socket):
        dumping = False

        def send(self, data):
            kind, flags, _, body = next(wire.frames(data))
            self.dumping = flags & wire.DUMP == wire.DUMP
            if self.dumping:
                made.dumps.append((kind, body))
            return super().send(data)

        def recv(self, size):
            data = super().recv(size)
            return made.on_receive(data) if self.dumping else data

    def open_tapped(*args, **options):
        sock = Tapped(fileno=open_socket(*args, **options).detach())
        sock.setblocking(False)
        return sock

    for module in ("transport", "events"):
        monkeypatch.setattr(f"dataplane.netlink.{module}.open_socket", open_tapped)
    return made


def test_netlink_dump_interrupted_by_an_address_deletion_is_retried(namespace, tap, tmp_path):
    hosts = [f"10.77.{n >> 8}.{n & 255}/32" for n in range(2000)]
    (tmp_path / "batch").write_text("".join(f"address add {host} dev lo\n" for host in hosts))
    ip("-n", namespace, "-batch", str(tmp_path / "batch"))

    def delete_one(data):
        """Deleting an address that was already sent makes the kernel skip one that was not."""
        tap.on_receive = lambda data: data
        ip("-n", namespace, "address", "del", hosts[0], "dev", "lo")
        return data

    with closing(RouteLookup(namespace)) as reader:
        tap.on_receive = delete_one
        found = {each.cidr for each in reader.read_addresses({}) if each.cidr.startswith("10.")}
    assert found == set(hosts[1:])
    assert tap.dumps[0] == tap.dumps[1]


def _using(opened, read):
    with closing(opened):
        return read(opened)


async def links(namespace):
    return _using(RouteLookup(namespace), lambda reader: [each.name for each in reader.read_links().values()])


async def addresses(namespace):
    return _using(RouteLookup(namespace), lambda reader: reader.read_addresses({}))


async def routes(namespace):
    ip("-n", namespace, "route", "replace", "192.0.2.0/24", "dev", "lo", "table", str(TABLE))
    return _using(RouteLookup(namespace), lambda reader: reader.read(TABLE))


async def rules(namespace):
    return _using(RouteLookup(namespace), RouteLookup.read_rules)


async def proxy_entries(namespace):
    ip("-n", namespace, "neigh", "replace", "proxy", "192.0.2.1", "dev", "lo")
    return _using(RouteLookup(namespace), lambda reader: reader.proxies(LOOPBACK))


async def nexthops(namespace):
    ip("-n", namespace, "nexthop", "replace", "id", "1", "dev", "lo", "protocol", str(ROUTE_PROTOCOL))
    return _using(Nexthops(namespace), Nexthops.read)


async def listening_sockets(namespace):
    with in_namespace(namespace), socket.create_server(("127.0.0.1", 8080)):
        return list(AcceptQueue("127.0.0.1", 8080)._sockets(LISTENING))


async def nft_counters(namespace):
    need("nft")
    with closing(path_table.Handshakes(namespace)) as table:
        await OwnedTable(f"inet {path_table.TABLE}", namespace).load(
            for_edge("bgplb-", tracked=False, group=0).script()
        )
        return table.counters()


async def nft_sets(namespace):
    need("nft")
    table = counters.PrefixCounters(counters.edge_counts("bgplb-"), namespace)
    group, key = counters.element_of("192.0.2.1/32")
    await table.set_groups([group])
    await table.change("add", group, [key])
    messages = (await table.dump(group))[counters.IN_SEEN]
    await table.remove()
    return [each for message in messages for each in counters.decode(message, group)]


async def nft_rules(namespace):
    need("nft")
    await program.load("ip nat", "table ip nat { chain KUBE-POSTROUTING { counter; }; }\n", namespace)
    return KubeProxy(namespace).synced_families(
        KernelState(addresses=frozenset({Address(IPVS_DEVICE, "192.0.2.1/32")}))
    )


async def wireguard_device(namespace):
    netlink = Netlink(namespace)
    wireguard = KernelWireGuard(netlink, namespace)
    try:
        if not await kernel_has_wireguard(netlink, "wg0"):
            pytest.skip("needs kernel WireGuard")
        await netlink.create_link("wg0", "wireguard")
        device = await wireguard.read("wg0")
        await netlink.delete_link("wg0")
        return device
    finally:
        await wireguard.close()
        await netlink.close()


async def monitored_routes(namespace):
    ip("-n", namespace, "route", "replace", "192.0.2.0/24", "dev", "lo", "table", str(TABLE))
    with closing(RouteEvents(TABLE, lambda _: None, lambda: None, namespace)) as events:
        await events.start(30)
        return events.routes


@pytest.mark.parametrize(
    "read",
    [
        *(links, addresses, routes, rules, proxy_entries, nexthops, monitored_routes),
        *(listening_sockets, nft_counters, nft_sets, nft_rules, wireguard_device),
    ],
)
async def test_every_kind_of_netlink_dump_is_retried_when_interrupted(namespace, tap, read):
    expected, undisturbed = await read(namespace), tap.dumps
    assert expected
    tap.mark_interrupted(DUMP_ATTEMPTS - 1)
    assert await read(namespace) == expected
    assert tap.dumps == undisturbed[:1] * (DUMP_ATTEMPTS - 1) + undisturbed


@pytest.mark.parametrize(("read", "error"), [(links, KernelTimeout), (nexthops, KernelRefused)])
async def test_netlink_dump_that_is_always_interrupted_fails_after_the_retry_limit(namespace, tap, read, error):
    tap.mark_interrupted(DUMP_ATTEMPTS)
    with pytest.raises(error):
        await read(namespace)
    assert len(tap.dumps) == DUMP_ATTEMPTS
