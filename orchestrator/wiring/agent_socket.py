"""An agent's read-only admin socket, used by `bgplb status` on hosts without access to etcd."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from fsm.records import EdgePoolReport, EdgeReport, NodePoolReport, NodeReport
from fsm.records.host import HostWarning
from fsm.records.telemetry import TrafficReport
from orchestrator.agents import local_status
from orchestrator.agents.edge.controller import PoolSteering
from orchestrator.agents.node.controller import PoolAnswers
from orchestrator.agents.runtime import Shell
from orchestrator.agents.telemetry.traffic import TrafficCounters
from orchestrator.agents.telemetry.tunnels import TunnelMonitor
from orchestrator.config.sections import Agent
from orchestrator.daemon.admin import AdminServer
from orchestrator.daemon.process import VERSION
from orchestrator.status.document import SCHEMA, RawStatus
from orchestrator.status.host_warnings import add_host_warnings
from orchestrator.status.telemetry import add_local_telemetry
from orchestrator.store.records import decode

SILENT_S = 2.0
"""Report etcd as unresponsive after this long, which is several missed heartbeats."""


def agent_socket(
    config: Agent,
    pools: PoolSteering | PoolAnswers,
    lacking: Callable[[], str],
    warnings: Callable[[], Sequence[HostWarning]] = tuple,
) -> AdminServer:
    """Create the agent's admin socket server without starting it.

    It serves the agent's latest status reports, even those not written to etcd.
    """
    agent = pools.shell
    prefix = agent.keys.observed_prefix(agent.role, agent.name)

    def build() -> Callable[[], RawStatus]:
        """Snapshot the agent's encoded reports, and return a function that builds its status from them.

        Decoding the reports is slow enough to need a thread.
        """
        reports = agent.link.reports.below(prefix) if agent.link is not None else {}
        problems = [text for text in (*lacking().split("; "), _etcd_problem(agent)) if text]
        if isinstance(pools, PoolSteering):
            return partial(_edge, config.name, reports, pools.readings().fence.pools, problems)
        return partial(_gateway, config.name, reports, problems)

    async def status(_request: Mapping[str, Any]) -> object:
        built = build()
        traffic = next((duty.latest() for duty in agent.duties if isinstance(duty, TrafficCounters)), {})
        tunnels = next((duty.latest for duty in agent.duties if isinstance(duty, TunnelMonitor)), {})
        report = agent.link.reports.last(agent.keys.traffic(agent.role, agent.name)) if agent.link is not None else None
        total = decode(report, TrafficReport).total if report else None
        found = await asyncio.to_thread(lambda: add_local_telemetry(built(), traffic, total, tunnels))
        return add_host_warnings(found, [(config.name, warnings())])

    async def dump(_request: Mapping[str, Any]) -> object:
        return local_status.dump(await asyncio.to_thread(build()))

    async def version(_request: Mapping[str, Any]) -> object:
        return {"schema": SCHEMA, "version": VERSION, "role": agent.role, "name": config.name}

    return AdminServer(config.agent_socket, {"status": status, "dump": dump, "version": version})


def _etcd_problem(agent: Shell) -> str:
    silent_s = agent.link.silent_s() if agent.link is not None else None
    if silent_s is None:
        return "etcd has not answered since this agent was started"
    return f"etcd has not answered for {silent_s:.0f} s" if silent_s > SILENT_S else ""


def _edge(name: str, reports: Mapping[str, bytes], held: Any, problems: list[str]) -> RawStatus:
    report = decode(reports["base"], EdgeReport) if "base" in reports else None
    return local_status.edge_status(name, report, _pools(reports, EdgePoolReport), held, problems)


def _gateway(name: str, reports: Mapping[str, bytes], problems: list[str]) -> RawStatus:
    report = decode(reports["base"], NodeReport) if "base" in reports else None
    return local_status.gateway_status(name, report, _pools(reports, NodePoolReport), problems)


def _pools(reports: Mapping[str, bytes], type_: type[Any]) -> dict[str, Any]:
    return {key.removeprefix("pool/"): decode(data, type_) for key, data in reports.items() if key.startswith("pool/")}
