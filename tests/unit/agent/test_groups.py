"""An agent in several groups has the tunnels of all of them, and drops those of a group that it leaves."""

from dataclasses import replace
from pathlib import Path

import pytest

from fsm.records import TunnelConfig
from orchestrator.agent.groups import GroupConfigs
from orchestrator.store.schema.records import RecordError
from tests.support.agents.fakes import EDGES, KEYS, WEB, change, key_of, make_tunnel_config
from tests.support.agents.node_world import NodeWorld, gateway
from tests.support.waiting import eventually

NORTH = replace(make_tunnel_config("node", "gw-a", WEB), mtu=1380)
TUNNEL = make_tunnel_config("node", "gw-a", WEB, edges=EDGES).tunnels[1]
SOUTH = replace(NORTH, tunnels=(TUNNEL,), accept=("192.0.2.128/26", *NORTH.accept), lan_peers=("10.10.0.77",), mtu=1400)


def apply_group(groups: GroupConfigs, name: str, value: TunnelConfig | None) -> TunnelConfig | None:
    groups.on_update(name, change(KEYS.desired("node", "gw-a", "group", name), value, 1))
    return groups.merged()


def test_tunnel_configs_of_all_groups_are_merged() -> None:
    groups = GroupConfigs(lambda *_, **__: None)
    assert groups.merged() is None
    assert apply_group(groups, "south", SOUTH) == SOUTH
    both = apply_group(groups, "north", NORTH)
    assert both is not None
    assert both.tunnels == (*NORTH.tunnels, TUNNEL)
    assert (both.accept, both.mtu) == ((*NORTH.accept, "192.0.2.128/26"), 1380)
    assert both.lan_peers == (*NORTH.lan_peers, "10.10.0.77")
    assert apply_group(groups, "north", TunnelConfig()) == SOUTH, "let go by one, it has what the other says"
    assert apply_group(groups, "north", None) == SOUTH
    assert apply_group(groups, "south", None) is None, "nobody says anything: no order to tear down"


def test_unreadable_group_config_keeps_the_previous_one() -> None:
    groups = GroupConfigs(lambda *_, **__: None)
    apply_group(groups, "north", NORTH)
    broken = replace(change(KEYS.desired("node", "gw-a", "group", "north"), NORTH, 2), value=b"{")
    with pytest.raises(RecordError):
        groups.on_update("north", broken)
    assert groups.merged() == NORTH


async def test_gateway_leaving_one_group_keeps_the_other_groups_tunnel(tmp_path: Path) -> None:
    world = NodeWorld(tmp_path)

    def tunnels() -> set[str]:
        return {link.name for link in world.kernel.state.links if link.name.startswith("bgplb-e")}

    async with gateway(world) as agent:
        agent.runtime.on_desired((change(KEYS.desired("node", "gw-a", "group", "south"), SOUTH, 300),))
        await eventually(lambda: tunnels() == {"bgplb-e0", "bgplb-e1"}, "a tunnel for each group")
        agent.runtime.on_desired((change(KEYS.desired("node", "gw-a", "group", "group"), None, 301),))
        await eventually(lambda: tunnels() == {"bgplb-e1"}, "the tunnel of the group that it left to go")


async def test_gateway_changing_groups_keeps_the_old_tunnel_until_released(tmp_path: Path) -> None:
    """Both groups number their edges from 0, and pools lead through the old tunnel until the leader has moved them."""
    world = NodeWorld(tmp_path)
    new = replace(SOUTH, tunnels=(replace(TUNNEL, edge_index=0),))

    def peers() -> set[str]:
        return {edge for edge in ("edge-1", TUNNEL.name) if world.wireguard.allowed("bgplb-e0", key_of(edge))}

    async with gateway(world) as agent:
        agent.runtime.on_desired((change(KEYS.desired("node", "gw-a", "group", "a-new-one"), new, 300),))
        await eventually(
            lambda: (r := world.agent_report()) is not None and r.problems, "the one that has to wait is named"
        )
        await agent.runtime.reconcile()
        assert peers() == {"edge-1"}
        agent.runtime.on_desired((change(KEYS.desired("node", "gw-a", "group", "group"), None, 301),))
        await eventually(lambda: peers() == {TUNNEL.name}, "the tunnel of its new group")
        await eventually(lambda: (r := world.agent_report()) is not None and not r.problems, "no problem")
