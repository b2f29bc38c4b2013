"""Follows `bgplb expose remove` in the running site, until the edges have closed the ports."""

from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path

import msgspec

from fsm.listing import few
from fsm.records import PoolSpec
from fsm.records.forwarding import Forward, PortMapping
from orchestrator.cli.environment import CliError, Environment, Exit, with_store
from orchestrator.cli.expose.progress import polls
from orchestrator.cli.expose.selection import Request, open_ports
from orchestrator.client.requests import ask_leader
from orchestrator.client.status import status_now
from orchestrator.config.cli import CliConfig
from orchestrator.intent.exposures import Json
from orchestrator.intent.folder import read_now
from orchestrator.intent.manifests import KINDS
from orchestrator.status.verdict import OLD_MS
from orchestrator.store.keys import Keys
from orchestrator.store.port import Store


def running_pools(env: Environment, config: Path | None) -> list[PoolSpec]:
    """Return the addresses and ports of the pools in force, or nothing if the site's status is unavailable."""
    try:
        return list(map(_spec, status_now(env, None, config, None)["pools"]))
    except CliError:
        return []  # the manifests can still be deleted, and `await_removal` reports the error


def _spec(pool: Json) -> PoolSpec:
    return PoolSpec(
        name=pool["name"],
        aggregate="",
        gateway_ref=pool["group"] or "",
        addresses=tuple(pool["prefixes"]),
        port_mappings=msgspec.convert(pool.get("port_mappings", ()), tuple[PortMapping, ...]),
        forwards=msgspec.convert(pool.get("forwards", ()), tuple[Forward, ...]),
    )


def await_removal(
    env: Environment,
    config: Path | None,
    path: Path,
    wait_s: int,
    *,
    names: Collection[str],
    request: Request | None,
    edges: Collection[str],
) -> None:
    """Wait until the pools `names` are gone, and `edges` forward no port of `request`. Raises CliError on timeout.

    If the leader missed the deletion, it is asked to prune the pools, unless that would delete other objects too.
    """
    reasons: list[str] = []
    for status in polls(env, config, wait_s):
        left = [pool for pool in status["pools"] if pool["name"] in names]
        running = open_ports(list(map(_spec, status["pools"])))
        reasons = [f"{x} is still forwarded" for x in running if request is not None and request.is_served_by(x)]
        reasons += _doubts(status, names, edges)
        if not left and not reasons:
            return
        if any(each["type"] == "IntentMissing" for pool in left for each in pool["conditions"]):
            missing = with_store(env, config, partial(_without_manifest, path))
            if others := missing - {f"EIPPool/{name}" for name in names}:  # pruning deletes all that is missing
                text = "restore their manifests, or delete them too with 'bgplb manifests apply --prune'"
                reasons.append(f"not pruned, because the folder also lacks {few(others)}; {text}")
            elif missing:
                ask_leader(env, config, "prune", "intent", "bgplb expose remove")
        reasons += [f"the pool {pool['name']} remains" for pool in left] + status["verdict"]["reasons"]
    text = f"the manifest is deleted, but the ports may still be open after {wait_s} s"
    raise CliError(Exit.TIMED_OUT, "\n".join([text, *reasons]))


def _doubts(status: Json, names: Collection[str], edges: Collection[str]) -> Iterator[str]:
    """Yield the reasons why a pool that is absent from `status` may still be in force on an edge.

    An edge that does not follow the store keeps forwarding from its saved state.
    """
    if "machine" in status or not 0 <= status["store"]["age_ms"] <= OLD_MS:
        yield "etcd cannot be read"
        return
    for name in sorted(set(names).intersection(status.get("unreadable_pools", ()))):
        yield f"the record of {name} cannot be read"
    agents = (each for each in status["agents"] if each["role"] == "edge")
    following = {each["name"] for each in agents if each["agent"] == "fresh" and not each.get("refuses")}
    for edge in sorted(set(edges) - following):
        yield f"the edge {edge} has not confirmed it"


async def _without_manifest(path: Path, store: Store, cli: CliConfig) -> set[str]:
    """Return the KIND/NAME of every manifest object that is stored in etcd but missing from the folder `path`."""
    prefix = Keys(cli.etcd.prefix).specs_prefix
    stored = {kv.key.removeprefix(prefix) for kv in (await store.list(prefix)).items}
    intent = read_now(path)
    defined = set(map("/".join, (*intent.origins, *intent.retained())))
    return {name for name in stored if name.partition("/")[0] in KINDS} - defined
