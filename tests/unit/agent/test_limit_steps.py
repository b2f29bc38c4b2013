"""When the limits of clients and tenants are installed and lifted. The tables are fakes."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from dataplane.errors import KernelRefused, KernelTimeout
from dataplane.nft.client_limits import Rules, limit_rules
from dataplane.nft.owned import RulesRefused
from fsm.records import EgressRoute
from fsm.records.forwarding import PortMapping
from orchestrator.agent.problems import Problems
from orchestrator.agent.rules.isolation import RETRY_S
from orchestrator.daemons import edge_agent
from orchestrator.egress.limits import READ_INTERVAL_S, TABLE_SIZE, TenantLimits
from orchestrator.monitor.clients.controller import ClientGuard

REFUSED = RulesRefused("inet bgplb_clients", KernelRefused(0, "nft"), "no module")
OPEN = PortMapping("", "tcp", 443, 443, "10.79.0.1")
COUNTED = PortMapping("", "tcp", 80, 80, "10.79.0.1", client_connections=9)
PACED = PortMapping("", "tcp", 22, 22, "10.79.0.1", client_rate=5)
BUDGETS, PROBES = Rules(["new budget drop"]), ["192.0.2.7"]


class Edge:
    """A client guard on a kernel that refuses the rules with the word `unknown`."""

    role = "edge"

    def __init__(self):
        self.now, self.unknown, self.error, self.lines, self.trials, self.stated = 0.0, "?", None, (), 0, []
        self.clock, self.log, self.reconcile_soon = SimpleNamespace(now=lambda: self.now), Mock(), False
        self.has_drifted, self.refusals = AsyncMock(return_value=False), dict
        self.guard = ClientGuard(self, self, tuple, int, mappings=lambda: {"web": self.stated}, exempt=lambda: PROBES)

    async def refusal_of(self, rules, exempt):
        assert exempt == PROBES
        self.trials += 1
        return REFUSED if self.unknown in str(rules.lines) else None

    async def ensure(self, rules, exempt, *, renew=None):
        assert list(exempt) == (PROBES if rules.lines else [])
        if self.error or self.unknown in str(rules.lines):
            raise self.error or REFUSED
        self.lines, self.renewed = tuple(rules.lines), renew
        assert {each.pool for each in rules.counters.values()} <= {"web"}

    async def expose(self, *mappings):
        self.stated, self.trials, self.reconcile_soon = mappings, 0, False
        await self.guard.prepare()

    def limits(self, *mappings, then=()):
        """Whether the kernel has the limits of these mappings, and the guard knows that."""
        rules = limit_rules("web", [x if x in mappings else x.unrestricted() for x in self.stated])
        return self.lines == (*rules.lines, *then) and self.guard.enforces("web", [*mappings, OPEN])

    def faults(self):
        return [each.subject for each in self.guard.faults()]


async def test_a_limit_is_in_force_after_prepare_and_is_lifted_only_with_its_option():
    edge = Edge()
    assert not edge.guard.enforces("web", [COUNTED])
    for limited in ([COUNTED, PACED], [PACED], []):
        await edge.expose(OPEN, *limited)
        assert edge.limits(*limited) and not edge.guard.enforces("web", [COUNTED])
        assert (edge.faults(), edge.guard.warnings(), edge.reconcile_soon) == ([], [], False)


async def test_a_refused_limit_lifts_no_other_and_returns_by_itself():
    edge = Edge()
    edge.unknown = "ct count"
    await edge.expose(COUNTED, PACED)
    assert edge.limits(PACED) and edge.reconcile_soon and edge.faults() == ["--limit for 80/tcp"]
    assert edge.trials == 3, "both limits, and each of them"
    edge.unknown, edge.now = "?", RETRY_S - 1
    await edge.expose(COUNTED, PACED)
    assert edge.limits(PACED)
    edge.now = RETRY_S
    await edge.expose(COUNTED, PACED)
    assert edge.limits(COUNTED, PACED) and not edge.faults()


async def test_refused_budgets_lift_no_limit():
    edge = Edge()
    edge.unknown, edge.guard._budgets = "budget", BUDGETS
    await edge.expose(COUNTED)
    assert edge.limits(COUNTED) and not edge.faults() and len(edge.guard.warnings()) == 1
    edge.unknown = "?"
    await edge.expose(PACED)
    assert edge.limits(PACED, then=BUDGETS.lines) and not edge.guard.warnings() and edge.renewed is False
    edge.unknown = "budget"
    for renew in (True, False):
        await edge.guard._install(renew=renew)
        assert edge.limits(PACED) and edge.renewed is renew
    await edge.expose()
    assert edge.limits()


@pytest.mark.parametrize("is_flushed", [False, True])
async def test_a_limit_that_could_not_be_written_is_not_confirmed(is_flushed):
    edge = Edge()
    await edge.expose(PACED)
    edge.error, edge.has_drifted.return_value = KernelTimeout("nft", 5), is_flushed
    await edge.expose(COUNTED, PACED)
    assert edge.guard.enforces("web", [] if is_flushed else [PACED])
    assert edge.faults() == [*["--limit for 22/tcp"] * is_flushed, "--limit for 80/tcp"]
    edge.error = None
    await edge.expose(COUNTED, PACED)
    assert edge.limits(COUNTED, PACED)


async def test_an_agent_that_stops_lifts_the_budgets_and_leaves_the_limits():
    edge = Edge()
    edge.unknown, edge.guard._budgets = "ct count", BUDGETS
    await edge.expose(COUNTED, PACED)
    await edge.guard.close()
    assert edge.limits(PACED)
    edge.error = KernelTimeout("nft", 5)
    await edge.guard.close()


ROUTE = EgressRoute("vpc-1", "lan", "2001:db8:5001::/48", ("10.200.0.1/32",), connection_limit=100)


class Node:
    """A compute node whose conntrack table has `size` entries. `installed` has each tenant's limit."""

    def __init__(self, routes, size=1000):
        self.routes, self.now, self.repairs, self.installed, self.error = routes, 0.0, 0, None, None
        self.clock, self.problems, self.reconciler = SimpleNamespace(now=lambda: self.now), Problems(Mock()), self
        self.kernel = Mock(**{"sysctls.read": lambda names: {x: str(size) for x in names if size and x == TABLE_SIZE}})
        self.limits = TenantLimits(self, lambda: self.routes, self)

    async def ensure(self, limits, count):
        if self.error:
            raise self.error
        self.installed = {each.zone: each.connections for each in limits}
        return dict.fromkeys(limits, 0)

    async def reconcile(self):
        await self.limits.after_apply()
        assert not self.problems
        return self.installed


@pytest.mark.parametrize(("size", "limit"), [(1000, 100), (101, 50), (0, 100)])
async def test_a_tenant_gets_its_limit_or_half_of_the_table(size, limit):
    node = Node({1001: ROUTE, 1002: replace(ROUTE, connection_limit=0)}, size)
    assert await node.reconcile() == {1001: limit}


async def test_the_tenants_limits_stay_until_the_agent_knows_its_routes():
    node = Node(None)
    assert await node.reconcile() is None
    assert TenantLimits(None, None, None)._limits({}) == set(), "without a limit, no sysctl is read"
    for node.routes in ({}, {1001: ROUTE}, {}):
        assert await node.reconcile() == dict.fromkeys(node.routes, 100)


@pytest.mark.parametrize("cause", [{"repairs": 1}, {"now": READ_INTERVAL_S}])
async def test_flushed_limits_of_tenants_return(cause):
    node = Node({1001: ROUTE})
    await node.reconcile()
    node.installed = None
    assert await node.reconcile() is None
    vars(node).update(cause)
    assert await node.reconcile() == {1001: 100}


async def test_refused_limits_of_tenants_are_a_fault_and_are_tried_again():
    node = Node({1001: ROUTE})
    node.error = REFUSED
    await node.reconcile()
    assert (node.limits.usage(), "not limited: no module" in node.limits.faults()[0].detail) == ({}, True)
    node.error = None
    assert (await node.reconcile(), node.limits.faults()) == ({1001: 100}, ())


async def test_a_new_tenant_in_a_table_does_not_inherit_the_count_of_the_old_one():
    node = Node({1001: ROUTE})
    await node.reconcile()
    node.installed, node.routes = None, {1001: replace(ROUTE, vpc="vpc-2")}
    assert await node.reconcile() == {1001: 100}


async def test_an_edge_has_all_its_filters_and_installs_the_limits_before_the_ports(tmp_path, monkeypatch):
    parts = MagicMock(acquire_host=AsyncMock(), serve=AsyncMock())
    for name, value in vars(edge_agent).items():
        if callable(value) and name != "edge_main":
            monkeypatch.setattr(edge_agent, name, getattr(parts, name))
    await edge_agent.edge_main(MagicMock(state_dir=tmp_path))
    made = parts._client_guard, parts.PortMappings, parts.AddressLists, parts.EdgeTunnelFilter, parts.ClosedPrefixes
    guard, mappings, lists, *_ = expected = [each.return_value for each in made]
    assert [each for each in parts.create_runtime.return_value.controllers if each in expected] == expected
    assert lists in parts.PortMappings.call_args.args and mappings.enforces_limits("web", ()) is guard.enforces()
