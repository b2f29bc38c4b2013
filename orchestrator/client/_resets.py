"""Reads what is needed to tell which connections a move resets."""

from pathlib import Path

from fsm.records import PoolSpec
from fsm.records.machine import Identity
from orchestrator.client.environment import Environment, with_store
from orchestrator.client.sources import read_keys
from orchestrator.client.status import fetch_status
from orchestrator.config.cli import CliConfig
from orchestrator.status._resets import Site
from orchestrator.status.document import Status
from orchestrator.status.records import Reader
from orchestrator.status.shards import by_shard
from orchestrator.store.port import Store
from orchestrator.store.schema.keys import IDENTITY_KIND, POOL_KIND, Keys


def read_site(env: Environment, config: Path | None, status: Status | None = None) -> Site:
    """Read the pools' specs from etcd, and the status unless it is given. Raises BgplbError."""

    async def read(store: Store, cli: CliConfig) -> tuple[dict[str, PoolSpec], dict[str, Identity]]:
        keys = Keys(cli.etcd.prefix)
        pools, nodes = f"{keys.specs_prefix}{POOL_KIND}/", keys.spec(IDENTITY_KIND, "node.")
        reader = Reader(await read_keys(store, pools, nodes), keys)
        return reader.all(pools, PoolSpec), reader.all(nodes, Identity)

    specs, identities = with_store(env, config, read)
    status = status or fetch_status(env, None, config, None)
    addresses = {name: each.lan_address for name, each in identities.items()}
    return Site(by_shard(status["pools"]), status["gateways"], status["edges"], specs, addresses)
