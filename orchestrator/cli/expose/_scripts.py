"""Chooses the script for a LAN host that the site's running agents can serve."""

import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from fsm.records import AgentRecord, EdgeGatewaySpec, PoolSpec
from fsm.records.return_routes import direct_forwards
from fsm.text import name_list
from orchestrator.client.environment import Environment, with_store
from orchestrator.client.errors import BgplbError
from orchestrator.config.cli import CliConfig
from orchestrator.site.expose.host_routes import host_routes
from orchestrator.site.expose.host_script import script
from orchestrator.status._turns import release_of
from orchestrator.store.port import Store
from orchestrator.store.schema.admission import admit_as
from orchestrator.store.schema.keys import Keys

_TWO_WAY_SINCE = [0, 6]


def script_for(
    env: Environment, config: Path | None, host: str, pools: Sequence[PoolSpec], group: EdgeGatewaySpec
) -> str:
    """Return the host's script. It routes only replies while an agent would lose what a UDP service sends first."""
    routed = (each for pool in pools for each in direct_forwards(pool.forwards, pool.session_addresses))
    older: list[str] = []
    if any((each.to, each.protocol) == (host, "udp") for each in routed):
        with suppress(BgplbError):  # a script must be available without etcd too
            older = with_store(env, config, partial(_older_agents, group))
    if older:
        fix = f"upgrade {name_list(older)}, then print and run it again"
        print(f"warning: with this script, the UDP ports of {host} do not map both ways; {fix}", file=sys.stderr)
    return script(host_routes(host, pools, group.device_mtu, two_way=not older))


async def _older_agents(group: EdgeGatewaySpec, store: Store, cli: CliConfig) -> list[str]:
    keys = Keys(cli.etcd.prefix)
    wanted = {keys.agent("edge", edge.name) for edge in group.edges}
    wanted |= {keys.agent("node", name) for name in group.gateways}
    stored = await store.list(keys.agents_prefix)
    agents = (admit_as(AgentRecord, each.key, each.value) for each in stored.items if each.key in wanted)
    return [each.name for each in agents if (release := release_of(each.version)) and release < _TWO_WAY_SINCE]
