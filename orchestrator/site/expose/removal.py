"""Deletes the manifests of exposures, and follows the running site until the edges have closed their ports."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec

from fsm.listing import few
from fsm.records import PoolSpec
from fsm.records.forwarding import Forward, PortMapping
from orchestrator.client.environment import Environment, with_store
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.requests import ask_leader
from orchestrator.client.status import status_now
from orchestrator.config.cli import CliConfig
from orchestrator.intent.exposures import Ports, is_single
from orchestrator.intent.folder import read_now
from orchestrator.intent.manifests import KINDS
from orchestrator.site.environment import SetupEnv
from orchestrator.site.expose import server
from orchestrator.site.expose.folder import Folder, locked
from orchestrator.site.expose.selection import Request, by_name, open_ports
from orchestrator.status.document import PoolStatus, Status
from orchestrator.status.verdict import OLD_MS
from orchestrator.store.keys import Keys
from orchestrator.store.port import Store


@dataclass(frozen=True)
class Selector:
    """What to close: the pool `name`, or else `ranges` on an address of an edge group."""

    name: str | None
    ranges: Sequence[Ports]
    group: str | None
    address: str
    versions: Collection[int]


@dataclass(frozen=True)
class Removal:
    """The pools that were deleted from the folder `path`, those that remain, and what the edges must confirm."""

    path: Path
    deleted: list[PoolSpec]
    remaining: list[PoolSpec]
    names: set[str]
    request: Request | None
    edges: list[str]


def running_pools(env: Environment, config: Path | None) -> list[PoolSpec]:
    """Return the addresses and ports of the pools in force, or nothing if the site's status is unavailable."""
    try:
        return list(map(_spec, status_now(env, None, config, None)["pools"]))
    except BgplbError:
        return []  # the manifests can still be deleted, and `await_removal` reports the error


def _spec(pool: PoolStatus) -> PoolSpec:
    return PoolSpec(
        name=pool["name"],
        aggregate="",
        gateway_ref=pool["group"] or "",
        addresses=tuple(pool["prefixes"]),
        port_mappings=msgspec.convert(pool.get("port_mappings", ()), tuple[PortMapping, ...]),
        forwards=msgspec.convert(pool.get("forwards", ()), tuple[Forward, ...]),
    )


def delete_manifests(env: SetupEnv, path: Path, selector: Selector, running: Sequence[PoolSpec]) -> Removal:
    """Delete the manifests that `selector` means. `running` are the pools in force, which may have none."""
    with locked(path) as folder:
        stated = {pool.name: pool for pool in folder.intent.pools}
        pools = ({pool.name: pool for pool in running} | stated).values()
        request = None if selector.name else _request(env, folder, selector)
        doomed = request.select(pools) if request else by_name(selector.name or "", pools)
        _delete(env, folder, doomed)
    if any(pool.name in stated for pool in doomed):
        server.note_other_orchestrators(env)
    groups = {request.group} if request else {pool.gateway_ref for pool in doomed}
    edges = [x.name for each in folder.intent.edge_gateways if each.name in groups or not groups for x in each.edges]
    names = {selector.name} if selector.name else {pool.name for pool in doomed}
    return Removal(path, doomed, [pool for pool in pools if pool.name not in names], names, request, edges)


def _request(env: Environment, folder: Folder, selector: Selector) -> Request:
    group, own = folder.group(selector.group), server.edge_addresses(env)
    known = own | {edge.endpoint for edge in group.edges}
    return Request(selector.ranges, group.name, server.as_seen(selector.address, group, own), selector.versions, known)


def _delete(env: SetupEnv, folder: Folder, pools: Sequence[PoolSpec]) -> None:
    """Delete the manifests of these pools. One that has none left must be a single port forward too."""
    stated = [pool for pool in pools if pool in folder.intent.pools]
    retained = folder.intent.retained()
    for pool in (pool for pool in pools if pool not in stated):
        if file := retained.get(("EIPPool", pool.name)):
            text = f"{folder.path / file} keeps {pool.name} in force; move it out of the folder"
            raise BgplbError(ExitCode.REFUSED, text)
        if not is_single(pool):
            text = f"{pool.name} has no manifest, and is not just this exposure"
            raise BgplbError(ExitCode.REFUSED, f"{text}; 'bgplb manifests apply --prune' deletes it")
    folder.delete_all(stated)
    for pool in stated:
        env.report(f"{folder.file_of(pool.name)}: deleted")


def await_removal(
    env: Environment, config: Path | None, removal: Removal, statuses: Iterable[Status], wait_s: int
) -> None:
    """Return once one of `statuses`, which last `wait_s`, shows the pools gone and the ports closed. Raises BgplbError.

    If the leader missed the deletion, it is asked to prune the pools, unless that would delete other objects too.
    """
    names, request, reasons = removal.names, removal.request, list[str]()
    for status in statuses:
        left = [pool for pool in status["pools"] if pool["name"] in names]
        running = open_ports(list(map(_spec, status["pools"])))
        reasons = [f"{x} is still forwarded" for x in running if request is not None and request.is_served_by(x)]
        reasons += _doubts(status, names, removal.edges)
        if not left and not reasons:
            return
        if any(each["type"] == "IntentMissing" for pool in left for each in pool["conditions"]):
            missing = with_store(env, config, partial(_without_manifest, removal.path))
            if others := missing - {f"EIPPool/{name}" for name in names}:  # pruning deletes all that is missing
                text = "restore their manifests, or delete them too with 'bgplb manifests apply --prune'"
                reasons.append(f"not pruned, because the folder also lacks {few(others)}; {text}")
            elif missing:
                ask_leader(env, config, "prune", "intent", "bgplb expose remove")
        reasons += [f"the pool {pool['name']} remains" for pool in left] + status["verdict"]["reasons"]
    text = f"the manifest is deleted, but the ports may still be open after {wait_s} s"
    raise BgplbError(ExitCode.TIMED_OUT, "\n".join([text, *reasons]))


def _doubts(status: Status, names: Collection[str], edges: Collection[str]) -> Iterator[str]:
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
