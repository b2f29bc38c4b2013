"""An edge's long address lists, from etcd's change to the verdict on a packet, with the real nft and disk."""

import re
import threading
from dataclasses import replace
from ipaddress import ip_network
from types import SimpleNamespace

import pytest

from dataplane.errors import KernelRefused
from dataplane.nft import program
from dataplane.nft.list_table import TABLE, ListTable
from fsm.fence import AcceptedCommand, FenceState
from fsm.keys import DesiredKey
from fsm.records import EdgePool
from fsm.records.address_lists import Ranges
from fsm.records.forwarding import PortMapping
from fsm.records.outbound import SourceNat
from orchestrator.agent.controller import DesiredState
from orchestrator.agent.list_store import list_files
from orchestrator.agent.problems import Problems
from orchestrator.edge.address_lists import AddressLists
from orchestrator.edge.state import EdgeState
from orchestrator.manifests.list_files import parse_ranges
from orchestrator.store.port import Change
from orchestrator.store.schema.records import encode
from tests.contract.kernel.listed_edge import BOGONS, FRIENDS, at, edge, refs
from tests.contract.kernel.router import ACK, tcp, udp

__all__ = ["at", "edge"]
pytestmark = pytest.mark.root


class Agent:
    """Stands in for the pool controller, and calls the lists' controller as a reconcile pass does."""

    def __init__(self, edge, at, folder, namespace):
        self.namespace = namespace
        self.edge = edge
        self.at = at
        self.config = SimpleNamespace(state_dir=folder, wireguard=SimpleNamespace(interface_prefix="t"))
        self.runtime = SimpleNamespace(reconciler=SimpleNamespace(before_table=[]), log=lambda *_, **__: None)
        self.runtime.problems = Problems(self.runtime.log)
        self.command_queue = SimpleNamespace(pending={})
        self.desired_state = DesiredState
        self.ssh = PortMapping("", "tcp", 22, 22, at.pool)

    async def start(self):
        self.table = ListTable(self.namespace)
        self.lists = AddressLists(self.config, self, self.table)
        await self.lists.setup()

    def receive(self, ranges, *, deleted=False):
        change = Change("key", None if deleted else encode(ranges.packed), 1, 1, 0)
        self.lists.on_update(DesiredKey("edge", "edge-1", "list", ranges.digest), change)

    async def reconcile(self, *mappings, hairpin=(), installs=True):
        command = EdgePool((), "gw-a", 1, port_mappings=mappings)
        self.state = EdgeState("key", fence=FenceState({"web": AcceptedCommand(command, 1)}))
        await self.lists.stage(mappings, hairpin)
        await self.runtime.reconciler.before_table[-1]()
        if installs:
            await self.lists.commit()
        await self.lists.after_apply()

    def served(self):
        return [x for x in ("friend", "stranger") if self.edge.send("wan", vars(self.at)[x], self.at.public, tcp(22))]


@pytest.fixture
async def agent(edge, at, tmp_path, namespace):
    edge.run("ip", "netns", "delete", namespace)
    edge.run("ip", "netns", "attach", namespace, str(threading.get_native_id()))  # the product's nft needs a name
    agent = Agent(edge, at, tmp_path, namespace)
    await agent.start()
    agent.receive(FRIENDS)
    agent.receive(BOGONS)
    return agent


async def test_allow_lists_add_up_and_deny_wins(agent, at):
    friend, stranger = ((str(ip_network(each)),) for each in (at.friend, at.stranger))
    for fields, served in (
        ({"allow_lists": refs(FRIENDS)}, ["friend"]),
        ({"allow_lists": refs(FRIENDS), "sources": stranger}, ["friend", "stranger"]),
        ({"allow_lists": refs(FRIENDS, BOGONS), "deny": friend}, ["stranger"]),
        ({"deny_lists": refs(BOGONS), "sources": friend + stranger}, ["friend"]),
        ({"deny_lists": refs(BOGONS, FRIENDS)}, []),
    ):
        await agent.reconcile(replace(agent.ssh, **fields))
        assert agent.served() == served, fields


@pytest.mark.parametrize("failure", ["not received", "refused", "half loaded"])
async def test_a_port_whose_deny_list_is_not_available_is_closed(agent, monkeypatch, failure):
    def refuse(*_):
        raise KernelRefused(0, "fill set")

    await agent.reconcile(replace(agent.ssh, deny_lists=refs(FRIENDS)))
    assert agent.served() == ["stranger"]
    if failure == "not received":
        agent.receive(BOGONS, deleted=True)
        await agent.lists.after_apply()
    else:
        monkeypatch.setattr(agent.table, "ensure_set" if failure == "refused" else "_fill", refuse)
    await agent.reconcile(replace(agent.ssh, deny_lists=refs(BOGONS)))
    assert agent.served() == []


async def test_a_deny_list_with_private_ranges_stops_both_directions_but_not_the_site_itself(agent, edge, at):
    denied = replace(agent.ssh, deny_lists=refs(BOGONS))
    office = replace(agent.ssh, port=23, end_port=23, allow_lists=refs(FRIENDS))
    hairpin = [SourceNat(str(ip_network(at.other_pool)), at.second)]
    await agent.reconcile(denied, replace(denied, protocol="udp"), office, hairpin=hairpin)
    assert len(await agent.table.sets()) == 2
    assert edge.run("nft", f"list table {TABLE}").count(" hook ") == 1
    for segment in (tcp(5000, ACK, source_port=22), udp(5000, source_port=22)):
        assert not edge.send("t0", at.pool, at.stranger, segment)
        assert edge.send("t0", at.pool, at.friend, segment)
        assert edge.send("t0", at.pool, at.public, segment)
    assert edge.send("t0", at.peer, at.public, tcp(22))
    assert all(edge.send("t0", at.other_pool, at.public, tcp(port)) for port in (22, 23))
    assert edge.send("wan", at.stranger, at.public, udp(51820))


@pytest.mark.parametrize("damage", ["flush ruleset", f"flush table {TABLE}", f"flush set {TABLE} {{}}"])
async def test_only_damage_causes_a_write_and_an_allow_list_is_closed_until_its_repair(agent, edge, damage):
    mapping = replace(agent.ssh, allow_lists=refs(FRIENDS))
    await agent.reconcile(mapping)
    writes = agent.table.writes
    await agent.reconcile(mapping)
    assert agent.table.writes == writes
    edge.run("nft", damage.format(*await agent.table.sets()))
    await agent.runtime.reconciler.before_table[-1]()
    assert "stranger" not in agent.served()
    await agent.reconcile(mapping)
    assert agent.served() == ["friend"]


@pytest.mark.parametrize("damage", ["flush ruleset", f"flush set {TABLE} {{}}"])
async def test_a_denied_client_stays_out_until_the_list_is_loaded_again(agent, edge, at, damage):
    mapping = replace(agent.ssh, deny_lists=refs(BOGONS))
    await agent.reconcile(mapping)
    edge.run("nft", damage.format(*await agent.table.sets()))
    await agent.runtime.reconciler.before_table[-1]()
    assert "stranger" not in agent.served()
    assert edge.send("wan", at.stranger, at.public, tcp(80))
    await agent.reconcile(mapping)
    assert agent.served() == ["friend"]


async def test_a_reboot_needs_no_etcd_unless_the_file_is_damaged(agent, edge, tmp_path):
    mapping = replace(agent.ssh, allow_lists=refs(FRIENDS))
    await agent.reconcile(mapping)
    path = list_files(tmp_path)[FRIENDS.digest]
    saved = path.read_bytes()
    for content in (saved, saved[:20], encode(BOGONS.packed)):
        path.write_bytes(content)
        edge.run("nft", "flush ruleset")
        await agent.start()
        await agent.reconcile(mapping)
        assert (agent.served(), bool(agent.runtime.problems)) == (
            (["friend"], False) if content == saved else ([], True)
        )
        agent.receive(FRIENDS)
        await agent.reconcile(mapping)
        assert (agent.served(), path.read_bytes(), agent.runtime.problems.messages()) == (["friend"], saved, ())


async def test_a_list_goes_only_after_the_last_dnat_rule_that_it_guards(agent, edge, tmp_path):
    other = replace(agent.ssh, port=80, end_port=80, deny_lists=refs(BOGONS))
    await agent.reconcile(replace(agent.ssh, allow_lists=refs(FRIENDS)), other)
    agent.receive(FRIENDS, deleted=True)
    agent.receive(BOGONS, deleted=True)
    for remaining in ((other,), ()):
        await agent.reconcile(*remaining, installs=False)
        assert agent.served() == ["friend"]
    await agent.reconcile(other)
    assert (len(await agent.table.sets()), list(list_files(tmp_path))) == (1, [BOGONS.digest])
    await agent.reconcile()
    assert (edge.run("nft", "list tables"), list(tmp_path.iterdir())) == ("", [])


@pytest.mark.parametrize(("version", "bits"), [(4, 32), (6, 128)])
async def test_an_interrupted_load_is_completed_and_nft_lists_exactly_the_ranges(namespace, version, bits):
    top = (1 << bits) - 1
    given = [(version, 0, 3), *((version, n * 16, n * 16 + n % 9) for n in range(1, 1300)), (version, top - 7, top)]
    table = ListTable(namespace)
    for ranges in map(Ranges.merging, (given[:700], given, given)):
        await table.ensure_set("sample", ranges, version)
        listing = await program.list_object("set", TABLE, "sample", option="-n", namespace=namespace)
        assert parse_ranges(re.search("elements = {([^}]*)", listing)[1]) == ranges
    assert table.writes == 2
