"""Reads what is needed to tell what a move or a power cut would do."""

from dataclasses import replace
from pathlib import Path

from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.records.machine import Identity
from orchestrator.client.environment import Environment, with_store
from orchestrator.client.status import fetch_status, read_keys
from orchestrator.config.cli import CliConfig
from orchestrator.status.records import Reader
from orchestrator.status.resets import Site
from orchestrator.status.shards import by_shard
from orchestrator.store.port import Store
from orchestrator.store.schema.keys import EDGE_GATEWAY_KIND, IDENTITY_KIND, POOL_KIND, Keys


def read_site(env: Environment, config: Path | None) -> Site:
    """Read the specs from etcd, and the status. Raises BgplbError."""

    async def read(store: Store, cli: CliConfig) -> Site:
        keys = Keys(cli.etcd.prefix)
        pools, groups = (f"{keys.specs_prefix}{kind}/" for kind in (POOL_KIND, EDGE_GATEWAY_KIND))
        reader = Reader(await read_keys(store, pools, groups, nodes := keys.spec(IDENTITY_KIND, "node.")), keys)
        return Site(
            specs=reader.all(pools, PoolSpec),
            lan_addresses={name: each.lan_address for name, each in reader.all(nodes, Identity).items()},
            groups=reader.all(groups, EdgeGatewaySpec),
        )

    site = with_store(env, config, read)
    status = fetch_status(env, None, config, None)
    return replace(site, pools=by_shard(status["pools"]), gateways=status["gateways"])
