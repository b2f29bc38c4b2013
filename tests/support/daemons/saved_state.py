"""Writes an agent's state file, from which it can start without etcd."""

from dataclasses import replace

from dataplane.wireguard.keys import parking_key
from fsm.fence import AcceptedCommand, FenceState
from fsm.records import EdgePool, NodePool, TunnelConfig
from orchestrator.edge.state import EdgeState
from orchestrator.gateway.state import NodeState
from orchestrator.process.state_file import save
from tests.support.agents.fakes import WEB, make_tunnel_config
from tests.support.daemons.box import Box


def write_saved_state(box: Box, role: str) -> None:
    """Write the state directory of an agent that has received its tunnels and one pool."""
    state_dir = box.folder / f"state-{role}"
    if role == "edge-agent":
        fence = FenceState({"web": AcceptedCommand(EdgePool(WEB, "gw-a", 3), 7)}, {WEB[0]: 3})
        save(
            state_dir / "edge.json",
            EdgeState(parking_key(), with_keys(make_tunnel_config("edge", "edge-1", WEB)), fence),
        )
    else:
        pools = {"web": NodePool(WEB, True, 3)}
        save(state_dir / "node.json", NodeState(with_keys(make_tunnel_config("node", "gw-a", WEB)), pools))


def with_keys(tunnel_config: TunnelConfig) -> TunnelConfig:
    """The tunnel configuration with valid WireGuard keys."""
    return replace(tunnel_config, tunnels=tuple(replace(t, public_key=parking_key()) for t in tunnel_config.tunnels))
