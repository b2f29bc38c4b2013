"""An agent's read-only admin socket, used by `bgplb status` on hosts without access to etcd."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from fsm.records import TUNNEL_KNOWN, EdgePoolReport, EdgeReport, EgressReport, NodePoolReport, NodeReport
from fsm.records.host import HostWarning
from fsm.records.telemetry import TrafficReport
from fsm.types import Probe
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.build import package_field
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.sections import AgentConfig, Etcd
from orchestrator.daemons.metrics import tunnel_telemetry
from orchestrator.monitor import local_status
from orchestrator.monitor.clients.controller import ClientGuard
from orchestrator.monitor.telemetry.traffic import TrafficCounters
from orchestrator.process.admin import AdminServer
from orchestrator.process.certificates import server_time
from orchestrator.process.clock import wall_ms
from orchestrator.process.process import VERSION
from orchestrator.status.clients import add_clients
from orchestrator.status.document import SCHEMA, RawStatus
from orchestrator.status.host_warnings import add_host_warnings
from orchestrator.status.telemetry import add_local_telemetry
from orchestrator.store.connect import certificate_expiry_ms
from orchestrator.store.schema.records import decode

if TYPE_CHECKING:  # an agent does not load the other role's controller
    from orchestrator.edge.controller import EdgePoolController
    from orchestrator.gateway.controller import GatewayPoolController


_GATEWAY_CHECKS = frozenset(
    {TUNNEL_KNOWN, "bird", "foreign-marks", "ipvs-answers", "lan-address", "lan-reverse-path", "store-loss"}
)
"""The readiness checks that may fail on a compute node without harm."""


def agent_socket(
    config: AgentConfig,
    pools: EdgePoolController | GatewayPoolController,
    unready_reasons: Callable[[], Sequence[str]],
    warnings: Callable[[], Sequence[HostWarning]] = tuple,
) -> AdminServer:
    """Create the agent's admin socket server without starting it.

    It serves the agent's latest status reports, even those not written to etcd. `unready_reasons` returns one
    message per problem.
    """
    runtime = pools.runtime
    prefix = runtime.keys.observed_prefix(runtime.role, runtime.name)

    def build() -> Callable[[], RawStatus]:
        """Snapshot the reports, and return a function that decodes them. That is slow enough to need a thread."""
        reports = runtime.store_session.reports.with_prefix(prefix) if runtime.store_session is not None else {}
        reasons = unready_reasons()
        problems = [text for text in (*reasons, _with_cause(etcd_problem(runtime), config.etcd)) if text]
        if runtime.role == "edge":
            edge = cast("EdgePoolController", pools)
            independent = bool(edge.state.base.independent_edges)
            return partial(edge_status, config.name, reports, edge.readings().fence.pools, problems, independent)
        has_tunnels = bool(pools.state.base.tunnels)
        if isinstance(config, NodeAgentConfig) and config.is_compute_node(has_tunnels=has_tunnels):
            return partial(_compute_node, config.name, reports, problems)
        return partial(_gateway, config.name, reports, problems)

    async def status(_request: Mapping[str, Any]) -> object:
        build_status = build()
        counters = runtime.controller_of(TrafficCounters)
        traffic, tunnels = counters.latest() if counters else {}, tunnel_telemetry(runtime)
        session = runtime.store_session
        report = session.reports.latest(runtime.keys.traffic(runtime.role, runtime.name)) if session else None
        total = decode(report, TrafficReport).total if report else None
        found = await asyncio.to_thread(lambda: add_local_telemetry(build_status(), traffic, total, tunnels))
        if found["edges"] and (guard := runtime.controller_of(ClientGuard)):
            add_clients(found["edges"][0], guard.reports.report())
        return add_host_warnings(found, [(config.name, warnings())])

    async def dump(_request: Mapping[str, Any]) -> object:
        return local_status.dump(await asyncio.to_thread(build()))

    async def version(_request: Mapping[str, Any]) -> object:
        return {"schema": SCHEMA, "version": VERSION, "role": runtime.role, "name": config.name} | package_field()

    return AdminServer(config.agent_socket, {"status": status, "dump": dump, "version": version})


def _with_cause(problem: str, etcd: Etcd) -> str:
    if problem and (end_ms := certificate_expiry_ms(etcd)):
        now = server_time(etcd, datetime.fromtimestamp(wall_ms() / 1000, UTC))
        if end_ms <= now.timestamp() * 1000:
            return f"a certificate of this host has expired, and {problem}"
    return problem


def _gateway(name: str, reports: Mapping[str, bytes], problems: list[str]) -> RawStatus:
    report = decode(reports["base"], NodeReport) if "base" in reports else None
    return local_status.gateway_status(name, report, pool_statuses(reports, NodePoolReport), problems)


def _compute_node(name: str, reports: Mapping[str, bytes], problems: list[str]) -> RawStatus:
    """Build the status of a host that is no gateway. Whatever stops its tenants' traffic is one of its `problems`."""
    checks = decode(reports["base"], NodeReport).preconditions if "base" in reports else ()
    failed = (f"{each.name}: {each.detail}" for each in checks if not each.ok and each.name not in _GATEWAY_CHECKS)
    egress = decode(reports["egress/node"], EgressReport) if "egress/node" in reports else EgressReport()
    broken = (each for each in egress.paths or () if not each.gateway and each.result == Probe.FAILING)
    paths = (f"the {each.family} path probes through NetworkGateway {each.network_gateway} fail" for each in broken)
    messages = dict.fromkeys(filter(None, (*problems, *failed, egress.error, *paths)))
    status = local_status.gateway_status(name, None, {}, list(messages))
    status["machine"]["kind"], status["gateways"] = "compute", []
    return status


UNRESPONSIVE_AFTER_S = 2.0
"""Report etcd as unresponsive after this long, which is several missed heartbeats."""


def etcd_problem(runtime: AgentRuntime) -> str:
    age_s = runtime.store_session.heartbeat_age_s() if runtime.store_session is not None else None
    if age_s is None:
        return "etcd has not answered since this agent was started"
    return f"etcd has not answered for {age_s:.0f} s" if age_s > UNRESPONSIVE_AFTER_S else ""


def edge_status(
    name: str, reports: Mapping[str, bytes], commands: Any, problems: list[str], independent: bool
) -> RawStatus:
    report = decode(reports["base"], EdgeReport) if "base" in reports else None
    status = local_status.edge_status(name, report, pool_statuses(reports, EdgePoolReport), commands, problems)
    if independent:
        local_status.mark_independent(status, report, commands)
    return status


def pool_statuses(reports: Mapping[str, bytes], type_: type[Any]) -> dict[str, Any]:
    return {key.removeprefix("pool/"): decode(data, type_) for key, data in reports.items() if key.startswith("pool/")}
