"""A gateway ends the flows that began without its forwarding rules, which a retrying client would keep alive."""

from dataclasses import replace

import pytest

from dataplane.conntrack import wire
from dataplane.conntrack.two_way import sweep_clients
from fsm.records.forwarding import NO_CHECK, Forward
from fsm.records.reports import PLAIN
from orchestrator.gateway.backends import BackendChecks
from orchestrator.gateway.forwards import PortForwards
from tests.support.agents.flow_table import flow, flow_table
from tests.support.agents.node_world import NodeWorld, gateway, node_pool
from tests.support.waiting import eventually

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


async def test_a_refused_address_loses_its_rule_and_its_flows_and_fails_its_check(tmp_path, monkeypatch):
    served = flow("198.51.100.9:5001", "192.0.2.1:53", dnat="10.10.0.20:53", protocol=wire.UDP)
    table, world, refusals = flow_table(monkeypatch, served), NodeWorld(tmp_path), {}
    async with gateway(world) as agent:
        world.deliver(("dns", replace(node_pool(True, 2, ("192.0.2.1/32",)), forwards=(FORWARD,))))
        await eventually(lambda: "dns" in agent.state.pools, "the pool")
        ports = PortForwards(world.config, agent, refusal=lambda address: refusals.get(address, ""))
        await ports.prepare()
        assert (ports.active, table) == ((FORWARD,), {served})
        refusals[FORWARD.to] = "taken"
        await ports.prepare()
        assert (ports.active, ports.desired_state().kernel.nft, table) == ((), None, set())
        assert ports._checks["dns"].unresolved == {(FORWARD, "taken")}
        await ports.close()


def test_a_port_that_moves_to_the_gateway_keeps_the_flows_that_have_followed_it(monkeypatch):
    old, followed = (
        flow(f"198.51.100.9:{5000 + host}", "192.0.2.1:53", dnat=f"10.10.0.{host}:53", protocol=wire.UDP)
        for host in (20, 11)
    )
    table = flow_table(monkeypatch, old, followed)
    sweep_clients([replace(FORWARD, masquerade=False)], [])
    assert table == {followed}


async def test_a_backend_keeps_its_flows_for_as_long_as_it_works(tmp_path, monkeypatch):
    forward = replace(FORWARD, backup="10.10.0.21", backup_port=53)
    on_primary, on_backup = (
        flow(f"198.51.100.9:{5000 + host}", "192.0.2.1:53", dnat=f"10.10.0.{host}:53", protocol=wire.UDP)
        for host in (20, 21)
    )
    waiting, established = (
        flow(f"198.51.100.9:{6000 + answered}", "192.0.2.1:53", dnat="10.10.0.20:53", answered=answered)
        for answered in (False, True)
    )
    table, world, failing = flow_table(monkeypatch, on_primary, waiting, established), NodeWorld(tmp_path), set()
    monkeypatch.setattr(BackendChecks, "configure", lambda *_: None)
    monkeypatch.setattr(BackendChecks, "basis", lambda *_: PLAIN)
    monkeypatch.setattr(BackendChecks, "result", lambda _, key: ("failing" if key in failing else "passing", ""))
    async with gateway(world) as agent:
        pool = replace(node_pool(False, 2, ("192.0.2.1/32",)), forwards=(forward, replace(forward, protocol="tcp")))
        world.deliver(("dns", replace(pool, backend_advice="primary")))
        await eventually(lambda: "dns" in agent.state.pools, "the pool")
        monkeypatch.setattr(agent, "has_lease", lambda: True)  # so that it returns at once
        ports = PortForwards(world.config, agent)

        async def backend_while_failing(*keys):
            failing.clear()
            failing.update(keys)
            ports.on_batch_end(None)
            await ports.prepare()
            await ports.after_apply()
            return ports.active[0].to

        assert await backend_while_failing() == "10.10.0.20"
        assert await backend_while_failing("dns/primary") == "10.10.0.21"
        assert table == {established}
        table.add(on_backup)
        assert await backend_while_failing() == "10.10.0.20"
        assert table == {established, on_backup}
        await backend_while_failing("dns/backup")
        assert table == {established}
        await ports.close()
