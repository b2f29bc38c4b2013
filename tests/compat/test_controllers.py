"""Subclasses and constructors of released agent controllers work with the current agents."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from fsm.fence import AcceptedCommand, FenceState
from fsm.records import EdgePool, GatewayObservation, Plan, SyncReport
from fsm.records.cluster import ClusterReport
from orchestrator.agents import controller
from orchestrator.agents.edge import failover
from orchestrator.agents.edge.state import EdgeState
from orchestrator.agents.node.reporting import node_report

SECTIONS = {"sync": SyncReport({"gw-b": "ok"}), "cluster": ClusterReport(True)}


@pytest.mark.parametrize("fields", [["sync"], ["cluster"], ["sync", "cluster"]])
def test_legacy_controller_report_hooks_still_fill_their_node_report_fields(fields):
    hooks = {f"{field}_report": lambda _self, field=field: SECTIONS[field] for field in fields}
    released = type("Released", (controller.Controller,), hooks)
    shell = Mock(controllers=(controller.Controller(), released()), preconditions=(), faults=tuple)
    report = node_report(shell, Mock(reached=tuple), 0, (), (), leaving=False, handshakes_s={})
    assert [report.sync, report.cluster] == [SECTIONS[field] if field in fields else None for field in SECTIONS]


def test_legacy_controller_report_hook_returns_only_its_own_report_section():
    class Syncing(controller.Controller):
        def report_sections(self):
            return [SECTIONS["sync"]]

    class Extended(Syncing):
        def cluster_report(self):
            return super().cluster_report() or SECTIONS["cluster"]

    assert (Syncing().sync_report(), Syncing().cluster_report()) == (SECTIONS["sync"], None)
    assert Extended().report_sections() == list(SECTIONS.values())


async def test_legacy_failovers_class_still_calls_its_hooks():
    command = EdgePool(("192.0.2.0/28",), "gw-a", 1, plan=(Plan("gw-b", 2, 1),))
    kept = Mock(state=EdgeState("key", fence=FenceState({"web": AcceptedCommand(command, 1)})))
    seen = {"gw-a": GatewayObservation("down", "failing", missed=5), "gw-b": GatewayObservation("up", "passing")}
    hooks = failover.Hooks(lambda: seen, Mock(), Mock(), Mock())
    shell = Mock(kernel_lock=asyncio.Lock(), clock=SimpleNamespace(now=float))
    moves = Mock(apply=AsyncMock(return_value=set()))
    failover.Failovers(shell, kept, Mock(), SimpleNamespace(links={}), moves, hooks).start_due(seen)
    await hooks.spawn.call_args.args[0]
    assert [order.command.owner for order in hooks.depart.call_args.args[0]] == ["gw-b"]
    hooks.report.assert_called_once_with(["web"], set())
