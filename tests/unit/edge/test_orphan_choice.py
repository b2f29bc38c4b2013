"""Which pools an agent removes without a delete command, and after how long. test_orphans.py runs whole agents."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from fsm.fence import AcceptedCommand, FenceState
from fsm.records import EdgePool, NodePool, TunnelConfig
from orchestrator.agent.groups import ORPHAN_GRACE_S
from orchestrator.edge import orphans as edge
from orchestrator.edge.state import EdgeState
from orchestrator.gateway import orphans as node

WEB, MAIL = ("192.0.2.0/26",), ("192.0.2.64/26",)
ROUTED = EdgePool(WEB, "gw", 3, planned=True, plan=("plan",))


def edge_state(commands, doubtful=(), **base):
    fence = FenceState(pools={name: AcceptedCommand(command, 7) for name, command in commands.items()})
    return EdgeState("", base=TunnelConfig(**base), fence=fence, doubtful=frozenset(doubtful))


def clock_at(*times_s):
    return SimpleNamespace(now=iter(times_s).__next__)


@pytest.mark.parametrize("why", [{"doubtful": ["web", "unknown"]}, {"independent_edges": True}])
def test_an_edge_deletes_a_pool_that_has_been_missing_for_the_whole_grace_period(why):
    detector = edge.OrphanDetector(clock_at(0, 1, 2, ORPHAN_GRACE_S + 1, ORPHAN_GRACE_S + 2, 99))
    state = edge_state({"web": ROUTED}, **why)
    found = [detector.find(state, {"web": is_listed}.get) for is_listed in (False, True, False, False, False)]
    assert [deletions for _, deletions in found] == [{}] * 4 + [{"web": (EdgePool(WEB, None, 3, deleted=True), 7)}]
    assert [each for each, _ in found[:2]] == [replace(state, doubtful=frozenset(x)) for x in (["web"], [])]
    assert detector.find(doubted := found[0][0], lambda _: False)[0] is doubted, "an equal copy would be saved again"


@pytest.mark.parametrize(
    "state",
    [
        edge_state({"web": ROUTED}),
        edge_state({"web": ROUTED}, ["web"], accept=WEB),
        edge_state({"web.1": ROUTED}, ["web.1"]),
        edge_state({"web": replace(ROUTED, deleted=True)}, ["web"]),
    ],
    ids=["never left its group", "still in use", "a shard", "deleted already"],
)
def test_a_missing_command_alone_deletes_nothing_on_an_edge(state):
    detector = edge.OrphanDetector(clock_at(0, ORPHAN_GRACE_S))
    assert [detector.find(state, lambda _: False)[1] for _ in range(2)] == [{}, {}]


def test_a_deleted_key_removes_only_a_pool_that_has_ended():
    empty = replace(ROUTED, prefixes=())
    commands = {"web": ROUTED, "web.1": ROUTED, "web.2": empty, "empty": empty, "old": replace(ROUTED, deleted=True)}
    remover = edge.PoolRemover(
        SimpleNamespace(observed_clock=None), SimpleNamespace(state=edge_state(commands)), None, None
    )
    for name in (*commands, "unknown"):
        remover.on_key_deleted(name)
    assert remover._deleted == ["web.2", "old", "unknown"]


@pytest.mark.parametrize(("live", "listed", "goes"), [(MAIL, MAIL, True), (WEB, WEB, True), (WEB, MAIL, False)])
def test_a_gateway_keeps_an_orphan_for_the_grace_period_and_while_only_it_has_a_live_prefix(live, listed, goes):
    detector = node.OrphanDetector(clock_at(0, 1, 2, ORPHAN_GRACE_S + 1, ORPHAN_GRACE_S + 2))
    pools = {"web": NodePool(WEB, True, 1), "other": NodePool(listed, True, 1)}
    found = [detector.find(pools, {"web": x, "other": True}.get, live) for x in (False, True, False, False, False)]
    assert found == [set()] * 4 + [{"web"} if goes else set()]
