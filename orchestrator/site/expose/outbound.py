"""Plans the manifest of `bgplb expose outbound`. All hosts that leave from one public address share a pool."""

from collections.abc import Callable, Sequence
from ipaddress import ip_network

from fsm.overlap import intersects, span
from fsm.records import EdgeGatewaySpec, PoolSpec
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.intent import exposures
from orchestrator.site.expose import adding, networks, requests, saving, session_range
from orchestrator.site.expose._homes import Homes
from orchestrator.site.expose._servers import Servers
from orchestrator.site.expose.folder import Folder
from orchestrator.site.expose.saving import Change


def listing_pool(folder: Folder, group: EdgeGatewaySpec, source: str) -> PoolSpec | None:
    """Return the pool that lists exactly this prefix. Raises BgplbError if one lists a part of it, or more."""
    for pool in folder.intent.pools_of(group):
        for other in (each.source for each in pool.outbound_sources if intersects(span(each.source), span(source))):
            if other != source:
                raise BgplbError(
                    ExitCode.REFUSED, f"{source} overlaps the source {other} of {pool.name}; give a source outside it"
                )
            return pool
    return None


def plan(
    source: str,
    public: str,
    folder: Folder,
    group: EdgeGatewaySpec,
    own: set[str],
    site_networks: Callable[[], Sequence[networks.Network]],
    servers: Servers,
    homes: Homes,
) -> list[Change]:
    """Return the change that has the prefix `source` leave from `public`, or from the edge's own address if empty."""
    version = ip_network(source).version
    if group.independent_edges and public in {edge.endpoint for edge in group.edges[1:]}:
        text = f"outbound traffic leaves through the first server, {group.edges[0].name}, which does not have {public}"
        raise BgplbError(ExitCode.REFUSED, f"{text}; leave --address out")
    public = servers.mapping_address(public, group, own)
    listed = listing_pool(folder, group, source)
    where = homes.fields(group, [source], listed)
    lan = homes.lan_name(where, listed)
    pools = [each for each in folder.intent.pools_of(group) if homes.may_join(each, where)]
    if listed and listed not in pools and len(listed.outbound_sources) > 1:
        text = f"{source} is listed for another LAN, in {listed.name}; remove it there first, with --remove"
        raise BgplbError(ExitCode.REFUSED, text)
    pool = next((x for x in ([listed] if listed else pools) if _leaves_from(x, version, public)), None)
    if listed and not pool:
        text = f"{source} leaves from another address, in {listed.name}; remove it there first, with --remove"
        raise BgplbError(ExitCode.REFUSED, text)
    if pool is not None:
        document = folder.document(pool)
        where = where if homes.via or homes.lan else {}
    else:
        host = source.partition("/")[0]
        in_use = [*site_networks(), *networks.likely_networks(host, "the source")]
        address = adding.pool_address(folder.intent, requests.Addresses(version, public, ""), [public, *own], in_use)
        hop = session_range.allocate(folder.intent, session_range.on_lan(group, homes.networks(lan)), version, [host])
        name = adding.free_name(folder, exposures.outbound_pool_name(version, public))
        document = exposures.outbound_manifest(name, group.name, address, hop, public)
    sources = dict.fromkeys((*(each.source for each in (pool.outbound_sources if pool else ())), source))
    return saving.changes(folder, [exposures.with_sources(exposures.with_fields(document, where), list(sources))])


def _leaves_from(pool: PoolSpec, version: int, public: str) -> bool:
    edge = pool.outbound.edge if pool.outbound and not pool.forwards else ()
    return any((ip_network(each.source).version, each.to) == (version, public) for each in edge)


def plan_removal(folder: Folder, pool: PoolSpec, source: str) -> Change | None:
    """Return the change that takes `source` out of `pool`, or None if nothing would be left of the pool."""
    sources = [each.source for each in pool.outbound_sources if each.source != source]
    if not sources and not pool.forwards:
        return None
    return saving.changes(folder, [exposures.with_sources(folder.document(pool), sources)])[0]
