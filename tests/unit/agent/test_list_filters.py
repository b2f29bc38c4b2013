"""An edge's filters come before the ports that they guard, and leave after them. The tables are fakes."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from dataplane.errors import KernelRefused, KernelTimeout
from dataplane.model import KernelState
from dataplane.nft.allow_lists import allow_list_rules
from dataplane.nft.owned import RulesRefused
from fsm.access import ranges_of
from fsm.keys import DesiredKey
from fsm.records.address_lists import LIST_TYPE, ListRef
from fsm.records.forwarding import PortMapping
from fsm.records.outbound import SourceNat
from orchestrator.agent import list_store
from orchestrator.agent.controller import DesiredState
from orchestrator.agent.problems import Problems
from orchestrator.agent.reconciler import Reconciler
from orchestrator.agent.rules.isolation import RETRY_S
from orchestrator.edge import address_lists
from orchestrator.store.schema.records import encode

FRIENDS, FOES = ranges_of(["198.51.100.0/24"]), ranges_of(["203.0.113.0/24", "2001:db8:bad::/48"])
OPEN = PortMapping("", "tcp", 80, 80, "10.79.0.1")
ALLOWING = PortMapping("", "tcp", 22, 22, "10.79.0.2", allow_lists=(ListRef("friends", FRIENDS.digest),))
DENYING = PortMapping("", "tcp", 25, 25, "10.79.0.3", deny_lists=(ListRef("foes", FOES.digest, 1),))
HAIRPIN = [SourceNat("10.79.0.9/32", "198.51.100.1")]
REFUSED = RulesRefused("inet bgplb_lists", KernelRefused(0, "nft"), "no module")


class Table:
    """The lists' table. `errors` has what each method raises."""

    def __init__(self):
        self.sets, self.rules, self.errors = {}, None, {}

    def _fail(self, method):
        if method in self.errors:
            raise self.errors[method]

    async def ensure_set(self, name, ranges, version):
        self._fail("ensure_set")
        self.sets[name] = ranges, version

    async def is_loaded(self, name, ranges, version):
        return self.sets.get(name) == (ranges, version)

    async def ensure_rules(self, build):
        self._fail("ensure_rules")
        self.rules = build(self.sets)

    async def retain_sets(self, names):
        assert not any(name in str(self.rules) for name in self.sets.keys() - names), "a rule uses it"
        self.sets = {name: each for name, each in self.sets.items() if name in names}

    async def remove(self):
        self.sets, self.rules = {}, None


class Edge:
    """`stated` are the mappings in its saved state."""

    def __init__(self, folder):
        self.table, self.now, self.stated, self.desired = Table(), 0.0, [], DesiredState(KernelState(nft="dnat"))
        self.nft = AsyncMock()
        self.reconciler = Reconciler(SimpleNamespace(nft=self.nft), asyncio.Lock(), lambda: self.desired, Mock())
        self.problems, self.clock = Problems(Mock()), SimpleNamespace(now=lambda: self.now)
        self.log = Mock()
        self.runtime, self.state, self.command_queue = self, self, SimpleNamespace(pending={})
        config = SimpleNamespace(state_dir=folder, wireguard=SimpleNamespace(interface_prefix="bgplb-"))
        self.lists = address_lists.AddressLists(config, self, self.table)
        for each in (FRIENDS, FOES):
            self.receive(each.digest, encode(each.packed))

    def desired_state(self):
        return self.desired

    def receive(self, digest, value):
        self.lists.on_update(DesiredKey("edge", "e", LIST_TYPE, digest), SimpleNamespace(key="key", value=value))

    async def expose(self, *mappings):
        await self.lists.stage(mappings, HAIRPIN)
        await self.lists.commit()
        await self.lists.after_apply()

    def filters(self, *mappings, lists=(FRIENDS, FOES)):
        """Whether the table has exactly the rules of these mappings, with those lists in force."""
        sets = [f"v{version}_{each.digest}" for each in lists for version in (4, 6)]
        chains = allow_list_rules(mappings, HAIRPIN, "bgplb-", {each.digest: each for each in lists}, sets)
        return self.table.rules == chains

    def faults(self):
        return [each.detail for each in self.lists.faults()]


@pytest.fixture
def edge(tmp_path, monkeypatch):
    pools = SimpleNamespace(commands=lambda state: {"web": SimpleNamespace(port_mappings=state.stated)})
    monkeypatch.setattr(address_lists, "edge_state", pools)
    monkeypatch.setattr(list_store, "DISK_TIMEOUT_S", 3600)
    monkeypatch.setattr(list_store.ListStore, "_save", lambda *_: None)
    return Edge(tmp_path)


async def test_a_filter_is_in_force_once_staged_and_stays_until_its_port_is_closed(edge):
    await edge.lists.stage([ALLOWING, DENYING, OPEN], HAIRPIN)
    assert edge.filters(ALLOWING, DENYING, OPEN) and edge.lists.has_filters
    await edge.lists.commit()
    await edge.lists.stage([DENYING], HAIRPIN)
    assert f"@v4_{FRIENDS.digest}" in str(edge.table.rules)
    await edge.lists.commit()
    await edge.lists.after_apply()
    assert edge.filters(DENYING)
    assert (edge.table.sets, edge.faults()) == ({f"v4_{FOES.digest}": (FOES, 4)}, [])


async def test_a_changed_filter_replaces_the_old_one_at_once(edge):
    await edge.expose(ALLOWING, DENYING)
    await edge.lists.stage([DENYING, ALLOWING.unrestricted()], HAIRPIN)
    assert edge.filters(DENYING, ALLOWING.unrestricted())


async def test_the_last_lists_filter_stays_until_the_main_table_has_taken_over(edge):
    await edge.expose(DENYING)
    await edge.lists.stage([inline := replace(DENYING, deny=("203.0.113.0/24",), deny_lists=())], HAIRPIN)
    await edge.lists.after_apply()
    assert edge.filters(inline, DENYING) and not edge.lists.has_filters
    await edge.lists.commit()
    await edge.lists.after_apply()
    assert edge.table.rules is None


@pytest.mark.parametrize("case", ["lost state", "saved pool", "pending command", "no pools"])
async def test_a_restarted_edge_keeps_the_filters_until_it_knows_that_no_port_needs_them(edge, case):
    edge.table.rules = "of the previous process"
    edge.desired = DesiredState(is_complete=case != "lost state")
    edge.stated = [ALLOWING] * (case == "saved pool")
    if case == "pending command":
        edge.command_queue.pending["web"] = SimpleNamespace(port_mappings=[ALLOWING]), None
    await edge.lists.after_apply()
    assert (edge.table.rules is None, edge.problems.messages()) == (case == "no pools", ())


async def test_a_list_is_forgotten_only_when_neither_etcd_nor_a_port_has_it(edge):
    await edge.expose(DENYING)
    edge.receive(FOES.digest, encode(FRIENDS.packed))  # a verified copy is never replaced
    edge.receive(FOES.digest, None)
    await edge.expose(DENYING)
    await edge.expose(ALLOWING)
    assert edge.filters(ALLOWING)
    await edge.expose(DENYING)
    assert edge.filters(DENYING, lists=[])
    assert "has not received it" in edge.problems.get("address list foes")


@pytest.mark.parametrize("failure", ["wrong content", "timeout", "refused"])
async def test_an_allow_list_that_is_not_available_admits_nobody(edge, failure):
    if failure == "wrong content":
        edge.receive(FRIENDS.digest, encode(FOES.packed))
    else:
        edge.table.errors["ensure_set"] = REFUSED if failure == "refused" else KernelTimeout("nft", 5)
    await edge.expose(ALLOWING)
    assert edge.filters(ALLOWING, lists=[]) and edge.lists.loaded == {}
    closed = "--allow-file for 22/tcp is not in force, so the port is closed to those clients: no module"
    assert (edge.faults(), bool(edge.problems)) == (([closed], False) if failure == "refused" else ([], True))


async def test_the_main_table_gets_the_filters_while_the_lists_table_is_refused(edge):
    edge.table.errors["ensure_rules"] = REFUSED
    await edge.expose(ALLOWING, DENYING)
    assert (edge.lists.has_filters, edge.lists.loaded, edge.table.sets) == (False, {}, {})
    assert [each.split()[0] for each in edge.faults()] == ["--allow-file", "--deny-file"]
    assert all("the port is closed" in each for each in edge.faults())
    assert edge.lists.known == {FRIENDS.digest: FRIENDS, FOES.digest: FOES}, "the denied clients' flows must end"
    await edge.reconciler.ensure_rules()
    edge.table.errors, edge.now = {}, RETRY_S - 1
    await edge.expose(ALLOWING, DENYING)
    assert not edge.lists.has_filters
    edge.now = RETRY_S
    await edge.expose(ALLOWING, DENYING)
    assert edge.filters(ALLOWING, DENYING) and edge.lists.has_filters and not edge.faults()


async def test_a_change_does_not_wait_for_the_retry_of_a_refused_table(edge):
    edge.table.errors["ensure_rules"] = REFUSED
    await edge.expose(ALLOWING, DENYING)
    edge.table.errors = {}
    await edge.expose(ALLOWING)
    assert edge.filters(ALLOWING)


@pytest.mark.parametrize("to", ["10.79.0.3", "2001:db8::3"])
async def test_after_a_flush_a_port_returns_only_behind_a_filter_that_denies_everyone(edge, to):
    await edge.expose(denying := replace(DENYING, to=to))
    await edge.table.remove()
    edge.table.errors["ensure_rules"] = KernelTimeout("nft", 5)
    with pytest.raises(KernelTimeout):
        await edge.reconciler.ensure_rules()
    assert not edge.nft.ensure.called
    edge.table.errors = {}
    await edge.reconciler.ensure_rules()
    assert edge.filters(denying, lists=[])
    edge.nft.ensure.assert_called_once_with("dnat")


async def test_a_port_whose_deny_list_was_emptied_in_the_kernel_denies_everyone(edge):
    await edge.expose(DENYING)
    edge.table.sets = dict.fromkeys(edge.table.sets, (ranges_of([]), 4))
    await edge.reconciler.ensure_rules()
    assert edge.filters(DENYING, lists=[])


@pytest.mark.parametrize(("rules", "is_complete"), [(None, False), (None, True), ("rules", False)])
async def test_the_main_table_is_removed_only_by_an_agent_that_knows_its_state(edge, rules, is_complete):
    edge.desired = DesiredState(KernelState(nft=rules), is_complete=is_complete)
    await edge.reconciler.ensure_rules()
    assert [each.args for each in edge.nft.ensure.call_args_list] == [(rules,)] * bool(rules or is_complete)


async def test_a_list_is_verified_once_and_a_pass_writes_the_main_table_once(edge, monkeypatch):
    monkeypatch.setattr(edge.lists._store, "unpack", unpack := AsyncMock(return_value=FOES))
    edge.reconciler.read, edge.reconciler._kernel = AsyncMock(return_value=KernelState()), AsyncMock(nft=edge.nft)
    edge.reconciler._kernel.sysctls.read = dict
    for _ in range(2):
        await edge.expose(DENYING, replace(DENYING, to="2001:db8::3"))
    await edge.reconciler.ensure_rules()
    await edge.reconciler.converge()
    assert (unpack.call_count, edge.nft.ensure.call_count) == (1, 1)


async def test_an_edge_without_long_lists_gets_no_table_for_them(edge):
    await edge.lists.stage([OPEN], HAIRPIN)
    assert edge.table.rules is None
