"""A gateway enforces the lists that an edge has missed, with the real nft and disk."""

import threading
from dataclasses import replace
from functools import partial
from ipaddress import ip_network
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dataplane.nft.list_table import ListTable
from fsm.keys import DesiredKey
from fsm.records import TunnelConfig
from fsm.records.forwarding import PortMapping
from fsm.records.gateway_filters import GatewayFilter
from orchestrator.agent.list_store import ListStore, list_files
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.problems import Problems
from orchestrator.gateway.edge_filters import EdgeFilters, SavedFilters
from orchestrator.process import state_file
from orchestrator.store.port import Change
from orchestrator.store.schema.records import encode
from tests.contract.kernel.listed_edge import BOGONS, FRIENDS, at, refs
from tests.contract.kernel.router import ACK, Router, tcp, udp

__all__ = ["at"]
pytestmark = pytest.mark.root
BOTH = ["friend", "stranger"]


class Gateway:
    """Its tunnel t0 leads to the edge that is behind, and t1 to a current one."""

    def __init__(self, router, at, folder, namespace):
        self.router, self.at, self.folder, self.namespace = router, at, folder, namespace
        self.ssh = PortMapping("", "tcp", 22, 22, at.pool)

    async def start(self):
        self.problems, self.reconciler, self.wake, self.lease_s = (
            Problems(Mock()),
            SimpleNamespace(before_table=[]),
            Mock(),
            0,
        )
        self.store_session = SimpleNamespace(mirror=object(), refusal="", lease_remaining_s=lambda: self.lease_s)
        path = self.folder / "filters.json"
        state = state_file.load(path, SavedFilters, SavedFilters())
        saved = PersistedState(state, partial(state_file.save, path), self.problems)
        lists, table, devices = ListStore(self.folder, Mock()), ListTable(self.namespace), {"old": "t0", "new": "t1"}
        self.filters = EdgeFilters(self, saved, lists, table, lambda: devices, lambda: [self.at.peer])
        await self.filters.setup()
        await self.reconcile()

    def receive(self, type_, name, value):
        self.lease_s = 10
        self.filters.on_update(DesiredKey("node", "gw-a", type_, name), Change("key", value and encode(value), 1, 1, 0))

    async def enforce(self, *mappings, lists=()):
        for each in lists:
            self.receive("list", each.digest, each.packed)
        self.receive("filter", "ssh", GatewayFilter(("old",), mappings) if mappings else None)
        self.filters.on_batch_end(TunnelConfig())
        await self.reconcile()

    async def reconcile(self):
        await self.filters.prepare()
        await self.reconciler.before_table[-1]()
        await self.filters.after_apply()

    def served(self, tunnel="t0"):
        return [x for x in BOTH if self.router.send(tunnel, vars(self.at)[x], self.at.pool, tcp(22))]


@pytest.fixture
async def gateway(at, tmp_path, namespace):
    with Router(at.version, {"t0": ["default"], "t1": [], "lan": [at.pool, at.other_pool]}, []) as router:
        router.run("ip", "netns", "delete", namespace)
        router.run("ip", "netns", "attach", namespace, str(threading.get_native_id()))
        made = Gateway(router, at, tmp_path, namespace)
        await made.start()
        yield made


def only(address):
    return (str(ip_network(address)),)


async def test_each_kind_of_list_holds_for_the_edge_that_is_behind(gateway, at):
    assert gateway.router.run("nft", "list", "ruleset") == ""
    for lists in (
        {"sources": only(at.friend)},
        {"deny": only(at.stranger)},
        {"allow_lists": refs(FRIENDS)},
        {"deny_lists": refs(BOGONS)},
    ):
        await gateway.enforce(replace(gateway.ssh, **lists), lists=(FRIENDS, BOGONS))
        assert (gateway.served(), gateway.served("t1")) == (["friend"], BOTH), lists
        assert gateway.router.send("t0", at.peer, at.pool, tcp(22)), "the edge's own probe"
    assert gateway.router.send("t0", at.stranger, at.pool, udp(22))
    assert gateway.router.send("t0", at.stranger, at.other_pool, tcp(22))
    for each in (FRIENDS, BOGONS):
        gateway.receive("list", each.digest, None)
    await gateway.enforce()
    assert (gateway.router.run("nft", "list", "ruleset"), list_files(gateway.folder)) == ("", {})
    assert not gateway.problems


async def test_an_open_flow_ends_but_not_one_that_the_service_opened(gateway, at):
    await gateway.enforce(replace(gateway.ssh, deny=only(at.second)))
    assert gateway.router.send("t0", at.stranger, at.pool, tcp(22, source_port=5000))
    await gateway.enforce(replace(gateway.ssh, sources=only(at.friend)))
    assert not gateway.router.send("t0", at.stranger, at.pool, tcp(22, ACK, source_port=5000))
    assert gateway.router.send("lan", at.pool, at.stranger, tcp(80, source_port=22))
    assert gateway.router.send("t0", at.stranger, at.pool, tcp(22, source_port=80))


async def test_a_datagram_from_the_service_opens_its_port_to_no_stranger(gateway, at):
    await gateway.enforce(replace(gateway.ssh, protocol="udp", sources=only(at.friend)))
    assert gateway.router.send("lan", at.pool, at.stranger, udp(5000, source_port=22))
    assert not gateway.router.send("t0", at.stranger, at.pool, udp(22, source_port=5000))


async def test_a_client_passes_if_any_mapping_of_the_pools_port_admits_it(gateway, at):
    await gateway.enforce(replace(gateway.ssh, sources=only(at.friend)), replace(gateway.ssh, address=at.second))
    assert gateway.served() == BOTH


async def test_a_missing_list_closes_the_port_only_to_that_edge(gateway):
    await gateway.enforce(replace(gateway.ssh, deny_lists=refs(BOGONS)))
    assert (gateway.served(), gateway.served("t1"), bool(gateway.problems)) == ([], BOTH, True)


async def test_a_filter_outlasts_a_flush_and_a_reboot_without_etcd(gateway):
    await gateway.enforce(replace(gateway.ssh, deny_lists=refs(BOGONS)), lists=[BOGONS])
    gateway.router.run("nft", "flush", "ruleset")
    await gateway.reconciler.before_table[-1]()
    assert gateway.served() == []
    gateway.router.run("nft", "flush", "ruleset")
    await gateway.start()
    assert gateway.served() == ["friend"]


@pytest.mark.parametrize("case", ["restart", "restored store"])
async def test_a_filter_ends_that_was_deleted_unseen(gateway, at, case):
    await gateway.enforce(replace(gateway.ssh, sources=only(at.friend)))
    if case == "restart":
        await gateway.start()
    gateway.store_session.mirror = object()
    gateway.filters.on_batch_end(TunnelConfig())
    await gateway.reconcile()
    assert gateway.served() == BOTH


async def test_only_a_gateway_without_etcd_takes_the_servers_word_that_a_filter_has_ended(gateway, at):
    await gateway.enforce(replace(gateway.ssh, sources=only(at.friend)))
    for lease_s, edge, served in ((10, "old", ["friend"]), (0, "new", ["friend"]), (0, "old", BOTH)):
        gateway.lease_s = lease_s
        assert gateway.filters.doubts(edge) == (served == BOTH)
        gateway.filters.release(edge)
        await gateway.reconcile()
        assert gateway.served() == served
    assert not gateway.filters.doubts("old")
