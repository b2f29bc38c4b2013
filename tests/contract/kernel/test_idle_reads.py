"""What an idle agent reads less often, or more cheaply, is as current as before."""

import socket
import subprocess
from contextlib import ExitStack, closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dataplane.conntrack import query
from dataplane.errors import KernelRefused
from dataplane.host import socket_diag, sockets
from dataplane.host.namespace import in_namespace
from dataplane.netlink import lookup as netlink_lookup
from dataplane.netlink.lookup import RouteLookup
from dataplane.nft.path_table import Handshakes
from dataplane.nft.table import Nft
from fsm.records.forwarding import PortMapping
from orchestrator.edge import port_mappings
from tests.support.agents.edge_world import EdgeWorld
from tests.support.cli.fakes import InstantClock
from tests.support.kernel.namespaces import inside, ip, need
from tests.support.waiting import eventually

CHANGES = (
    "address add 192.0.2.1/24 dev one",
    "address add 2001:db8::1/64 dev one",
    "rule add priority 5 lookup 9",
    "-6 rule add priority 5 lookup 9",
    "rule del priority 5",
    "address del 192.0.2.1/24 dev one",
    "link set one mtu 1400",
    "link set one down",
    "link del one",
)


def read(lookup):
    links = lookup.read_links()
    return links, lookup.read_addresses(links), lookup.read_rules()


@pytest.fixture
def cached(namespace):
    with closing(netlink_lookup.CachedLookup(InstantClock(), namespace)) as lookup:
        yield lookup


async def test_every_change_shows_without_an_audit(namespace, cached):
    """The cache's clock stands still. A kernel worker announces IPv6 addresses, possibly after `ip` has returned."""
    ip("-n", namespace, "link", "add", "one", "up", "type", "veth", "peer", "name", "other")
    with closing(RouteLookup(namespace)) as direct:
        for change in CHANGES:
            before = read(cached)
            ip("-n", namespace, *change.split())
            await eventually(lambda before=before: before != read(cached) == read(direct), change, 30)


def test_change_shows_although_its_event_was_dropped(namespace, cached):
    before = cached.read_rules()
    cached._events.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
    rules = "".join(f"rule add priority {number} lookup 9\n" for number in range(1, 201))
    subprocess.run(["ip", "-n", namespace, "-batch", "-"], input=rules, text=True, check=True)
    assert any(int(row.split()[8]) for row in inside(namespace, "cat", "/proc/net/netlink").stdout.splitlines()[1:])
    assert len(cached.read_rules() - before) == 200


def test_audit_finds_a_change_without_an_event(namespace, cached):
    before = cached.read_rules()
    ip("-n", namespace, "rule", "add", "priority", "5", "lookup", "9")
    cached._events.recv(1)
    assert cached.read_rules() == before
    cached._clock.seconds += netlink_lookup.AUDIT_S
    assert cached.read_rules() > before


def test_nothing_is_cached_without_a_subscription(namespace, cached, monkeypatch):
    monkeypatch.setattr(netlink_lookup, "open_socket", Mock(side_effect=PermissionError))
    before = cached.read_rules()
    ip("-n", namespace, "rule", "add", "priority", "5", "lookup", "9")
    assert cached.read_rules() > before


def test_sock_diag_lists_the_same_listeners_as_proc(namespace, monkeypatch):
    ip("-n", namespace, "address", "add", "192.0.2.1/32", "dev", "lo")
    with in_namespace(namespace), ExitStack() as stack:
        for port, address in enumerate(("0.0.0.0", "::", "192.0.2.1", "::ffff:192.0.2.1", "127.0.0.1", "::1"), 1):
            sock = stack.enter_context(socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET))
            sock.bind((address, port))
            sock.listen()
        stack.enter_context(socket.create_connection(("192.0.2.1", 3)))
        expected = set(sockets.listeners(["tcp"]))
        assert {each.port for each in expected} == {1, 2, 3, 4}
        assert set(socket_diag._ask_kernel()) == expected
        monkeypatch.setattr(socket_diag, "_ask_kernel", Mock(side_effect=KernelRefused(2, "dump")))
        assert set(socket_diag.listeners(["tcp"])) == expected


async def test_idle_edge_deletes_untranslated_flows_after_any_nft_transaction(namespace, tmp_path, monkeypatch):
    need("nft")
    ip("-n", namespace, "address", "add", "192.0.2.1/32", "dev", "lo")
    inside(namespace, "nft", "table ip t { chain c { type filter hook output priority 0; ct state new; }; }")
    monkeypatch.setattr(port_mappings, "delete_outdated", in_namespace(namespace)(port_mappings.delete_outdated))
    with closing(Handshakes(namespace)) as nft:
        runtime = SimpleNamespace(clock=InstantClock(), kernel=SimpleNamespace(nft=Nft(generation=nft.generation)))
        edge = port_mappings.PortMappings(EdgeWorld(tmp_path).config, SimpleNamespace(runtime=runtime))
        edge._active, edge._is_idle = [PortMapping("192.0.2.1", "udp", 53, 53, "10.79.0.1")], True

        async def flow_survives():
            with in_namespace(namespace), socket.socket(type=socket.SOCK_DGRAM) as client:
                client.sendto(b"", ("192.0.2.1", 53))
            await edge._delete_outdated()
            return any(query.entries(0, query.DESTINATION_NAT, namespace))

        assert [await flow_survives(), await flow_survives()] == [False, True]
        inside(namespace, "nft", "add table ip other")
        assert [await flow_survives(), await flow_survives()] == [False, True]
        runtime.clock.seconds += port_mappings._IDLE_SWEEP_S
        assert not await flow_survives()
