"""A gateway ends the flows that began without its forwarding rules, which a retrying client would keep alive."""

from dataclasses import replace

import pytest

from dataplane.conntrack import wire
from dataplane.conntrack._two_way import sweep_clients
from fsm.records.forwarding import NO_CHECK, Forward
from orchestrator.agents.node.forwards import PortForwards
from tests.agents.fakes import eventually
from tests.agents.flow_table import flow, flow_table
from tests.agents.node_world import NodeWorld, gateway, node_pool

FORWARD = Forward("192.0.2.1", "udp", 53, 53, "10.10.0.20", 53, check=NO_CHECK)
EARLY = flow("198.51.100.9:5000", "192.0.2.1:53", protocol=wire.UDP, answered=False)
OTHERS = {
    flow("198.51.100.9:5001", "192.0.2.1:53", dnat="10.10.0.20:53", protocol=wire.UDP, answered=False),
    flow("198.51.100.9:5000", "192.0.2.1:54", protocol=wire.UDP, answered=False),
}


@pytest.mark.parametrize("is_saved", [False, True], ids=["new port", "boot"])
async def test_untranslated_flows_end_whenever_the_rules_appear(tmp_path, monkeypatch, is_saved):
    table = flow_table(monkeypatch, EARLY, *OTHERS)
    world = NodeWorld(tmp_path)
    async with gateway(world) as agent:
        world.deliver(("dns", replace(node_pool(True, 2, ("192.0.2.1/32",)), forwards=(FORWARD,))))
        await eventually(lambda: "dns" in agent.state.pools, "the pool")
        ports = PortForwards(world.config, agent)
        if is_saved:
            await ports.setup()
            await ports.after_apply()
        await ports.prepare()
        await ports.after_apply()
        assert table == OTHERS

        table.add(EARLY)
        await ports.prepare()
        assert EARLY in table, "an ordinary pass must not read the whole table"
        agent.runtime.reconciler.repairs += 1
        await ports.prepare()
        assert table == OTHERS
        await ports.close()


def test_a_port_that_moves_to_the_gateway_keeps_the_flows_that_have_followed_it(monkeypatch):
    old, followed = (
        flow(f"198.51.100.9:{5000 + host}", "192.0.2.1:53", dnat=f"10.10.0.{host}:53", protocol=wire.UDP)
        for host in (20, 11)
    )
    table = flow_table(monkeypatch, old, followed)
    sweep_clients([replace(FORWARD, masquerade=False)], [])
    assert table == {followed}
