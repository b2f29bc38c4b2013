"""Compares a site's exposures with the ports and networks of a host, before that joins as a server."""

from collections.abc import Callable
from contextlib import aclosing, suppress

from fsm.overlap import intersects, span
from fsm.records import PoolSpec
from fsm.records.usage import UsageReport, in_use, is_summary
from fsm.text import name_list
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.manifests.folder import read_folder
from orchestrator.site.join.access import KEYS, EtcdAccess
from orchestrator.site.join.protocol import SiteExposures
from orchestrator.site.server import Server
from orchestrator.store.schema.keys import POOL_KIND
from orchestrator.store.schema.records import RecordError, decode


async def site_exposures(server: Server, access: EtcdAccess) -> SiteExposures:
    """Return what a new server would serve. Only etcd has the pools of a cluster. Raises StoreError."""
    async with aclosing(access.store()) as store:
        stored = await store.list(f"{KEYS.specs_prefix}{POOL_KIND}/")
    pools: list[PoolSpec] = []
    for item in stored.items:
        with suppress(RecordError):  # the status reports it
            pools.append(decode(item.value, PoolSpec, item.key))
    if not server.kubernetes:
        pools += read_folder(server.manifests).pools
    pools = [pool for pool in pools if pool.gateway_ref == server.group and not pool.deleted]
    mappings = dict.fromkeys(each.unrestricted() for pool in pools for each in pool.port_mappings)
    private = [pool for pool in pools if not pool.proxy_neighbors]
    addresses = {each.to: pool.name for pool in private for each in pool.port_mappings}
    addresses |= {each.source: pool.name for pool in private for each in pool.source_nat}
    return SiteExposures(list(mappings), addresses)


def ports_to_keep(
    exposures: SiteExposures | None, usage: UsageReport, report: Callable[[str], None], *, keep: bool
) -> tuple[str, ...]:
    """Return the exposed ports that this host uses. Raises BgplbError if there are any, unless it may `keep` them."""
    if exposures is None:
        raise BgplbError(ExitCode.REFUSED, "the server's reply lacks the site's exposures; nothing was changed")
    _check_networks(exposures, usage)
    if not usage.complete:
        raise BgplbError(ExitCode.PREREQUISITE, "cannot check this host's NAT rules; 'nft list ruleset' shows why")
    used = {use.label: use for mapping in exposures.mappings for use in usage.conflicts(mapping)}
    if used and not keep:
        lines = [f"{in_use(use, 'this host')}, and the site exposes it" for use in used.values()]
        fix = "free that, or add --keep-used-ports to leave those exposures to the other servers"
        raise BgplbError(ExitCode.REFUSED, "\n".join([*lines, f"Nothing was changed: {fix}"]))
    for version in (4, 6):
        labels = [each.label for each in exposures.mappings if each.version == version and not each.address]
        if labels and not usage.has_family(version):
            report(f"note: this host has no IPv{version} address, and skips {name_list(labels)} over IPv{version}")
    return tuple(used)


def _check_networks(exposures: SiteExposures, usage: UsageReport) -> None:
    networks = [*usage.networks, *(each for each in usage.routes if not is_summary(each))]
    for address, pool in exposures.pool_addresses.items():
        for network in networks:
            if intersects(span(address), span(network)):
                text = f"the address {address} of the pool {pool} lies in {network}, which this host uses"
                fix = "remove that exposure, and add it again with another --pool-address"
                raise BgplbError(ExitCode.REFUSED, f"{text}. Nothing was changed: {fix}")
