"""Warns of exposures that are more open, or see less of their clients, than their owner may think. No I/O."""

import json
import shlex
from collections.abc import Iterable, Iterator

from fsm.pool.affinity import backend_lan
from fsm.problems import WarningKind
from fsm.records import PoolSpec
from fsm.records.forwarding import Forward
from fsm.records.host import HostWarning
from fsm.same_service import Port, Surroundings, place_of, ports_of, unsettled
from fsm.text import name_list
from orchestrator.status.document import PoolStatus
from orchestrator.status.names import name_addresses
from orchestrator.store.cache import StoreCache

_SITE = "site"
_NAMED = 3


def second_port_warnings(cache: StoreCache, pools: Iterable[PoolStatus]) -> Iterator[tuple[str, list[HostWarning]]]:
    """Return the one problem for all ports that are a way around another port's lists."""
    groups = cache.groups()
    specs = [each for each in cache.pool_specs().values() if each.port_mappings and each.gateway_ref in groups]
    if not any(mapping.is_filtered for each in specs for mapping in each.port_mappings):
        return
    lans = {each.name: backend_lan(each, groups[each.gateway_ref], cache.pools) for each in specs}
    known = Surroundings(
        {edge.endpoint for group in groups.values() for edge in group.edges},
        name_addresses(pools) | {"": {x.lan_address for x in cache.identities().values() if x.lan_address}},
        {each.name: place_of(groups[each.gateway_ref], lans[each.name]) for each in specs},
    )
    if found := unsettled(specs, known):
        ports = sorted(found, key=lambda each: each.id)
        detail = "; ".join(_describe(each, found[each]) for each in ports[:_NAMED])
        if further := [each.name for each in ports[_NAMED:]]:
            detail += f"; likewise {name_list(further)}"
        command = port_command(ports[0], ports_of(specs), has_groups=len(groups) > 1)
        yield _SITE, [WarningKind.SECOND_PORT.report(detail=detail, command=command)]


def _describe(port: Port, source: Port | None) -> str:
    if source is None:
        return f"{port.name} admits nobody, because it was not known whose lists it needs"
    return f"{port.name} leads around the lists of {source.name}"


def port_command(port: Port, ports: Iterable[Port], *, has_groups: bool) -> str:
    """Return the command that changes just this port. Only --to tells it from the same one in the other version."""
    mapping = port.mapping
    words = ["bgplb expose", mapping.label.rpartition(":")[2]]
    numbers = mapping.protocol, mapping.ports
    has_twin = any(x.id != port.id and (x.mapping.protocol, x.mapping.ports) == numbers for x in ports)
    if mapping.address:
        words.append(f"--address {mapping.address}")
    elif mapping.version == 6:
        words.append("--ipv6")
    elif has_twin and len(port.pool.forwards) == len(port.pool.port_mappings):
        words.append(f"--to {port.pool.forwards[port.index].target}")
    return " ".join([*words, *[f"--group {port.pool.gateway_ref}"] * has_groups])


def hidden_unasked(pool: PoolSpec) -> list[Forward]:
    """Return the forwards that masquerade towards another host only because their manifest does not say otherwise."""
    hiding = (each for each in pool.forwards if each.masquerade and (each.to or each.backup))
    return [each for each in hiding if each.label not in pool.hiding_ports]


def hidden_client_warnings(cache: StoreCache) -> Iterator[tuple[str, list[HostWarning]]]:
    """Return the one problem for all services that take their clients for LAN hosts, although nobody chose that."""
    specs = [spec for _, spec in sorted(cache.pool_specs().items()) if not spec.deleted]
    found = [(pool, forward) for pool in specs for forward in hidden_unasked(pool)]
    if not found:
        return
    ports = [_public_port(pool, forward) for pool, forward in found]
    names = name_list({port.name if port else forward.label for port, (_, forward) in zip(ports, found, strict=True)})
    if first := next(filter(None, ports), None):
        command = port_command(first, ports_of(specs), has_groups=len(cache.groups()) > 1)
        yield _SITE, [WarningKind.HIDDEN_CLIENTS.report(ports=names, command=command)]
    else:
        yield _SITE, [WarningKind.HIDDEN_BY_MANIFEST.report(ports=names, pool=found[0][0].name)]


def _public_port(pool: PoolSpec, forward: Forward) -> Port | None:
    """Return the public port of a forward, if `bgplb expose` can change it."""
    from orchestrator.manifests.exposures import is_editable  # slows the start

    return Port(pool, pool.forwards.index(forward)) if is_editable(pool) else None


MAX_LIST_LENGTH = 200
"""A longer list would be cut off with the fix, and leave a command that takes addresses from Services."""


def is_open(pool: PoolSpec) -> bool:
    return bool(pool.shared_ports) and not (pool.namespaces or pool.namespace_selectors or pool.deleted)


def open_pool_warnings(cache: StoreCache) -> Iterator[tuple[str, list[HostWarning]]]:
    """Yield a warning for each such pool. The leader accepts no new one, and `sharedPorts` needs Kubernetes."""
    for pool in cache.pool_specs().values():
        if not is_open(pool):
            continue
        group = cache.groups().get(pool.gateway_ref)
        if pool.services is not None or (group is not None and group.pods is not None):
            yield pool.name, [WarningKind.OPEN_PORTS.report(pool=pool.name, patch=_patch(pool))]


def _patch(pool: PoolSpec) -> str:
    """Return the shell word that admits the namespaces with a port, or has a placeholder that Kubernetes refuses."""
    claims = pool.services.claims if pool.services is not None else ()
    names = sorted({claim.service.partition("/")[0] for claim in claims})
    namespaces = names if names and len('","'.join(names)) <= MAX_LIST_LENGTH else "YOUR-LIST"
    return shlex.quote(json.dumps({"spec": {"serviceAllocation": {"namespaces": namespaces}}}, separators=(",", ":")))
