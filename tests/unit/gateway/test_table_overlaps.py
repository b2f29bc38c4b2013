"""A feature whose fixed routing tables the configuration has taken says so, and writes nothing to them."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dataplane.model import Address, KernelState
from fsm.records import NodePool
from fsm.records.outbound import SourceNat
from orchestrator.agent.problems import Problems
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.sections import Tables
from orchestrator.egress.probes import PathProbes
from orchestrator.gateway.pod_outbound import GatewayPods
from orchestrator.gateway.state import NodeState
from tests.support.agents.fakes import make_tunnel_config


@pytest.mark.parametrize(
    ("first", "tenant", "overlap"),
    [(20200, 1001, "tables.first is 20200"), (10077, 20201, "a tenant's is 20201"), (20300, 20202, "")],
)
async def test_outbound_pods_are_blocked_only_if_a_table_that_they_need_is_taken(first, tenant, overlap):
    egress = SimpleNamespace(tenants=[SimpleNamespace(table=tenant)])
    config = NodeAgentConfig.model_construct(name="gw-a", tables=Tables(first=first), egress=egress)
    pod = SourceNat("10.244.0.5/32", "192.0.2.1", node="gw-a")
    pool = NodePool(("192.0.2.1/32",), True, 1, outbound=(pod,), next_hops=("10.10.0.240",))
    state = NodeState(base=make_tunnel_config("node", "gw-a"), pools={"web": pool})
    runtime = AsyncMock()
    runtime.kernel.netlink.read.return_value = KernelState(addresses=frozenset({Address("lan0", "10.10.0.11/24")}))
    runtime.kernel.sysctls.read = lambda names: {}
    gateway = SimpleNamespace(runtime=runtime, state=state, uplink=lambda: None, lan=SimpleNamespace(device=str))
    pods = GatewayPods(config, gateway)
    pods._route = lambda address: None
    await pods.prepare()
    await pods.close()
    kernel = pods.desired_state().kernel
    assert [overlap in fault.detail for fault in pods.faults()] == ([True] if overlap else [])
    assert {route.table for route in kernel.routes} == (set() if overlap else {20200, 20201})
    assert any(rule.blackhole for rule in kernel.rules)


async def test_path_probes_leave_the_return_tables_alone():
    runtime, tenant = AsyncMock(problems=Problems(lambda *_, **__: None)), AsyncMock()
    probes = PathProbes(runtime, None, lambda: ["a path"], int, tenant, Tables(first=100_770_000).gateway_tables)
    await probes.prepare()
    assert "tables.first is 100770000" in probes.error
    assert not tenant.ensure.called and not probes.desired_state().kernel.routes
