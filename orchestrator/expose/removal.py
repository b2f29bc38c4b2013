"""Selects and deletes the manifests of exposures, and follows the site until the edges have closed their ports.

A request is refused with BgplbError if a port that it may mean would stay open.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from fsm.keys import SpecKey
from fsm.overlap import intersects, span
from fsm.records import PoolSpec
from fsm.records.forwarding import PortRule
from fsm.text import name_list
from fsm.types import NOT_MAPPED
from orchestrator.client.environment import Environment, with_store
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.pool_names import KnownPool, resolve_pool
from orchestrator.client.status import fetch_status
from orchestrator.config.cli import CliConfig
from orchestrator.expose import closing, outbound, saving, server
from orchestrator.expose.editing import without_ports
from orchestrator.expose.folder import Folder, locked
from orchestrator.manifests import exposures
from orchestrator.manifests.exposures import Ports, is_single_forward
from orchestrator.manifests.folder import read_folder
from orchestrator.manifests.manifests import EIPPool
from orchestrator.manifests.removals import PendingRemoval
from orchestrator.site.environment import SetupEnv
from orchestrator.status.document import Status
from orchestrator.store.port import Store
from orchestrator.store.schema.keys import DELETED_POOL_KIND, Keys


@dataclass(frozen=True)
class OpenPorts:
    """Ports that clients can reach through a pool."""

    pool: PoolSpec
    rule: PortRule

    def __str__(self) -> str:
        family = " over IPv6" if self.rule.version == 6 and not self.rule.address else ""
        return f"{self.rule.label}{family} ({self.pool.name})"


def open_ports(pools: Collection[PoolSpec]) -> Iterator[OpenPorts]:
    """Yield the pools' port mappings, and the forwards that clients reach directly, without a mapping."""
    for pool in pools:
        mapped = [replace(each, address=each.to) for each in pool.port_mappings]
        direct = (each for each in pool.forwards if not any(map(each.overlaps, mapped)))
        yield from (OpenPorts(pool, rule) for rule in (*pool.port_mappings, *direct))


@dataclass(frozen=True)
class RemovalRequest:
    """The ports to close on `address` of an edge group. An empty address means all `edge_addresses`."""

    ranges: Sequence[Ports]
    group: str
    address: str
    versions: Collection[int]
    edge_addresses: Collection[str]

    def is_served_by(self, open_ports: OpenPorts) -> bool:
        """Return whether `open_ports` forwards one of the requested ports."""
        return any(self._is_similar(x, open_ports, x.protocol) and self._reaches(open_ports.rule) for x in self.ranges)

    def select(self, pools: Collection[PoolSpec]) -> list[PoolSpec]:
        """Return the pools that expose exactly the requested ports. Raises BgplbError if that would not close them."""
        all_open = list(open_ports(pools))
        return [pool for ports in self.ranges for pool in self._select(ports, all_open, pools)]

    def indices(self, pool: PoolSpec) -> set[int]:
        """Return the positions of the pool's port mappings that are exactly the requested ports."""
        wanted = {(self.address, ports.protocol, ports.first, ports.last) for ports in self.ranges}
        return {i for i, x in enumerate(pool.port_mappings) if (x.address, x.protocol, x.port, x.end_port) in wanted}

    def _select(self, ports: Ports, all_open: Sequence[OpenPorts], pools: Collection[PoolSpec]) -> list[PoolSpec]:
        requested = PortRule(self.address, ports.protocol, ports.first, ports.last, "")
        similar = [entry for entry in all_open if self._is_similar(ports, entry, ports.protocol)]
        exact = [x for x in similar if (x.rule.address, x.rule.ports) == (self.address, requested.ports)]
        if ports.implied and (udp := [entry for entry in all_open if self._is_similar(ports, entry, "udp")]):
            numbers = ports.label.removesuffix("/tcp")
            forms = f"{numbers}/tcp, {numbers}/udp or {numbers}/tcp+udp" if similar else f"{numbers}/udp"
            text = f"give the protocol, as in {forms}; exposed: {name_list(map(str, (*similar, *udp)))}"
            raise BgplbError(ExitCode.BAD_INPUT if similar else ExitCode.NOT_FOUND, text)
        if exact:
            if others := [entry for entry in similar if entry not in exact and self._reaches(entry.rule)]:
                text = f"{requested.label} is exposed more than once; remove each pool by its name"
                raise BgplbError(ExitCode.REFUSED, f"{text}: {name_list(map(str, (*exact, *others)))}")
        elif others := [entry for entry in similar if not self.address or entry.rule.address in ("", self.address)]:
            text = f"no exposure is exactly {requested.label}; give the pool's name: {name_list(map(str, others))}"
            raise BgplbError(ExitCode.NOT_FOUND, text)
        elif self.address:
            for pool in pools:
                if any(intersects(span(self.address), span(prefix)) for prefix in pool.addresses):
                    text = f"{self.address} is an address of the pool {pool.name}, which gets all its ports"
                    raise BgplbError(ExitCode.REFUSED, f"{text}; edit that manifest by hand")
        return [entry.pool for entry in exact]

    def _is_similar(self, ports: Ports, exposed: OpenPorts, protocol: str) -> bool:
        rule = exposed.rule
        same = (exposed.pool.gateway_ref, rule.protocol) == (self.group, protocol) and rule.version in self.versions
        return same and ports.overlaps(rule.port, rule.end_port)

    def _reaches(self, rule: PortRule) -> bool:
        """Return whether the rule applies to the requested address."""
        pair = {rule.address, self.address}
        return len(pair) == 1 or ("" in pair and any(each in self.edge_addresses for each in pair))


def by_name(name: str, pools: Collection[PoolSpec], *, was_deleted: bool = False) -> list[PoolSpec]:
    """Return the pool of this name, or nothing if there is none and the name cannot mean an open port."""
    if matches := [pool for pool in pools if pool.name == name]:
        return matches
    candidates = list(open_ports(pools))
    if ports := exposures.ports_in_name(name):
        same_protocol = (entry for entry in candidates if entry.rule.protocol == ports.protocol)
        candidates = [entry for entry in same_protocol if ports.overlaps(entry.rule.port, entry.rule.end_port)]
    if candidates and (ports or not was_deleted):
        text = f"there is no pool {name!r}; give one of these ports or names: {name_list(map(str, candidates))}"
        raise BgplbError(ExitCode.NOT_FOUND, text)
    return []


def open_on_same_ports(ranges: Collection[Ports], pools: Collection[PoolSpec]) -> list[OpenPorts]:
    """Return what is open on these port numbers, for any protocol, address or edge group."""
    all_open = open_ports(pools)
    return [entry for entry in all_open if any(x.overlaps(entry.rule.port, entry.rule.end_port) for x in ranges)]


@dataclass(frozen=True)
class Selector:
    """What to close: the pool `name`, or else `ranges` on an address of an edge group."""

    name: str | None
    ranges: Sequence[Ports]
    group: str | None
    address: str
    versions: Collection[int]
    was_deleted: bool = False
    """Whether the site has had a pool of that name, so that it is no typing error."""


@dataclass(frozen=True)
class Removal:
    """The pools that were deleted from the folder `path`, those that remain, and what the edges must confirm."""

    path: Path
    deleted: list[PoolSpec]
    remaining: list[PoolSpec]
    names: set[str]
    request: RemovalRequest | None
    edges: list[str]
    edited: set[str] = field(default_factory=set)
    """The pools that stay for their other ports. `deleted` and `remaining` each have their part."""
    was_listed: PoolSpec | None = None
    """The pool that had the outbound source, as it was."""


def running_pools(env: Environment, config: Path | None) -> list[PoolSpec]:
    """Return the addresses and ports of the pools in force, or nothing if the site's status is unavailable."""
    try:
        return list(map(closing.spec_of, fetch_status(env, None, config, None)["pools"]))
    except BgplbError:
        return []  # the manifests can still be deleted, and `await_removal` reports the error


def remove(env: SetupEnv, config: Path | None, path: Path, selector: Selector, *, waits: bool) -> Removal:
    """Delete the manifests that `selector` means. Unless the caller `waits`, only an unknown name needs etcd."""
    running = running_pools(env, config) if waits else []
    try:
        return delete_manifests(env, path, selector, running)
    except BgplbError as error:
        if error.code != ExitCode.NOT_FOUND or not (given := selector.name):
            raise
        if _is_known(env, config, given):  # a repeated command must not hit a pool with that label
            selector = replace(selector, was_deleted=True)
        elif name := labelled_pool(path, given):
            selector = replace(selector, name=name)
        else:
            raise
    return delete_manifests(env, path, selector, running)


def labelled_pool(path: Path, label: str) -> str | None:
    """Return the pool of the folder `path` with this label, if any. Raises BgplbError if there are several."""
    pools = [KnownPool(each.name, each.label) for each in read_folder(path).pools if each.label == label]
    return resolve_pool(label, pools) if label and pools else None


def _is_known(env: Environment, config: Path | None, name: str) -> bool:
    """Return whether etcd has a pool of this name, or the history of a deleted one."""

    async def look(store: Store, cli: CliConfig) -> bool:
        keys = Keys(cli.etcd.prefix)
        deleted = await store.list(f"{keys.prefix_of(SpecKey, DELETED_POOL_KIND)}{name}.")
        return bool(deleted.items or await store.get(keys.machine("pool", name)))

    try:
        return with_store(env, config, look)
    except BgplbError, ValueError:  # no etcd, or no valid name
        return False


def delete_manifests(env: SetupEnv, path: Path, selector: Selector, running: Sequence[PoolSpec]) -> Removal:
    """Delete the manifests that `selector` means. `running` are the pools in force, which may have none."""
    with locked(path) as folder:
        declared = {pool.name: pool for pool in folder.intent.pools}
        pools = ({pool.name: pool for pool in running} | declared).values()
        request = None if selector.name else _request(env, folder, selector)
        named = [] if request else by_name(selector.name or "", pools, was_deleted=selector.was_deleted)
        chosen = list(dict.fromkeys(request.select(pools))) if request else named
        ports = {pool.name: request.indices(pool) for pool in chosen if request and pool.name in declared}
        shared = [x for x in chosen if x.name in ports and (x.outbound or len(x.forwards) > len(ports[x.name]))]
        edited = {pool.name: without_ports(folder.manifest(pool), ports[pool.name]) for pool in shared}
        parts = [part_of(pool, ports[pool.name], listed=True) for pool in shared]
        _delete(env, folder, [pool for pool in chosen if pool.name not in edited], edited, parts)
    if any(pool.name in declared for pool in chosen):
        server.note_other_orchestrators(env)
    groups = {request.group} if request else {pool.gateway_ref for pool in chosen}
    edges = [x.name for each in folder.intent.edge_gateways if each.name in groups or not groups for x in each.edges]
    names = {selector.name} if selector.name else {pool.name for pool in chosen} - edited.keys()
    deleted = [part_of(x, ports[x.name], listed=True) if x.name in edited else x for x in chosen]
    remaining = [
        part_of(x, ports[x.name], listed=False) if x.name in edited else x for x in pools if x.name not in names
    ]
    return Removal(path, deleted, remaining, names, request, edges, set(edited))


def part_of(pool: PoolSpec, indices: Collection[int], *, listed: bool) -> PoolSpec:
    """Return the pool with only the port mappings and forwards that are, or are not, `listed` in `indices`."""
    kept = [index for index in range(len(pool.forwards)) if (index in indices) == listed]
    mappings, forwards = tuple(pool.port_mappings[i] for i in kept), tuple(pool.forwards[i] for i in kept)
    return replace(pool, port_mappings=mappings, forwards=forwards)


def remove_source(env: SetupEnv, path: Path, group: str | None, source: str) -> Removal:
    """Take the prefix `source` off its pool's outbound sources, and delete the pool if it has no other use."""
    with locked(path) as folder:
        edges = folder.group(group)
        pool, deleted = outbound.listing_pool(folder, edges, source), []
        if pool and (change := outbound.plan_removal(folder, pool, source)):
            saving.save(folder, [change])
            env.report(f"{folder.file_of(pool.name)}: updated")
        elif pool:
            _delete(env, folder, deleted := [pool], {}, [])
    if pool:
        server.note_other_orchestrators(env)
    names = [edge.name for edge in edges.edges]
    return Removal(path, deleted, [], {each.name for each in deleted}, None, names, was_listed=pool)


def _request(env: Environment, folder: Folder, selector: Selector) -> RemovalRequest:
    group, local_addresses = folder.group(selector.group), server.edge_addresses(env)
    edge_addresses = local_addresses | {edge.endpoint for edge in group.edges}
    address = server.mapping_address(selector.address, group, local_addresses)
    named = {each.address for pool in folder.intent.pools_of(group) for each in pool.port_mappings}
    if group.independent_edges and selector.address in named:  # seen from behind NAT, another server's address
        address = selector.address
    return RemovalRequest(selector.ranges, group.name, address, selector.versions, edge_addresses)


def _delete(
    env: SetupEnv, folder: Folder, pools: Sequence[PoolSpec], edited: dict[str, EIPPool], parts: Sequence[PoolSpec]
) -> None:
    """Delete the manifests of `pools`, and save the `edited` ones, which lose the ports in `parts`.

    A pool without a manifest must be just an exposure.
    """
    declared = [pool for pool in pools if pool in folder.intent.pools]
    retained, earlier = folder.intent.retained(), {each.ref for each in folder.intent.removals if not each.only_ports}
    for pool in (pool for pool in pools if pool not in declared):
        if file := retained.get(("EIPPool", pool.name)):
            text = f"{folder.path / file} keeps {pool.name} in force; move it out of the folder"
            raise BgplbError(ExitCode.REFUSED, text)
        if not is_single_forward(pool) and ("EIPPool", pool.name) not in earlier:
            text = f"{pool.name} has no manifest, and is not just this exposure"
            raise BgplbError(ExitCode.REFUSED, f"{text}; 'bgplb manifests apply --prune' deletes it")
    new = [pool for pool in pools if pool in declared or ("EIPPool", pool.name) not in earlier]
    causes = {x.name: f"manifest removed (was in {folder.file_of(x.name).name})" for x in declared}
    recorded = [PendingRemoval.of_pool(x, causes.get(x.name, "removed by 'bgplb expose remove'")) for x in new]
    folder.delete_all(declared, edited, [*recorded, *(PendingRemoval.of_pool(x, "", only_ports=True) for x in parts)])
    for name in edited:
        env.report(f"{folder.file_of(name)}: updated")
    for pool in declared:
        env.report(f"{folder.file_of(pool.name)}: deleted")


def await_removal(removal: Removal, statuses: Iterable[Status], wait_s: int) -> set[str]:
    """Return once one of `statuses`, which last `wait_s`, shows the pools gone and the ports closed. Raises BgplbError.

    The result names the dead servers, which were not waited for.
    """
    names, request, reasons = removal.names, removal.request, list[str]()
    for status in statuses:
        remaining = [pool for pool in status["pools"] if pool["name"] in names]
        running = open_ports(list(map(closing.spec_of, status["pools"])))
        reasons = [f"{x} is still forwarded" for x in running if request is not None and request.is_served_by(x)]
        reasons += closing.unconfirmed_reasons(status, names, removal.edges)
        changed = (x for pool in status["pools"] if pool["name"] in removal.edited for x in pool["conditions"])
        reasons += [condition["message"] for condition in changed if condition["reason"] == NOT_MAPPED]
        if not remaining and not reasons:
            closing.forget_complete(removal.path, read_folder(removal.path), status)
            return closing.dead_edges(status)
        _refuse_if_exposed_again(removal)
        reasons += [f"the pool {pool['name']} remains" for pool in remaining] + status["verdict"]["reasons"]
    text = f"the ports may still be open after {wait_s} s; the removal is saved, and completes once this is corrected:"
    raise BgplbError(ExitCode.TIMED_OUT, "\n".join([text, *reasons]))


def _refuse_if_exposed_again(removal: Removal) -> None:
    pools, request = read_folder(removal.path).pools, removal.request
    again = {pool.name for pool in pools} & removal.names
    again |= {each.pool.name for each in open_ports(pools) if request is not None and request.is_served_by(each)}
    if again:
        text = f"another change has followed this one, and exposes it again: {name_list(again)}"
        raise BgplbError(ExitCode.REFUSED, text)
