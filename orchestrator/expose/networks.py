"""Collects the networks that a new pool's private address must stay out of.

The edge and the gateways route that address into the tunnels or to a service, which would cut off a host that has it.
"""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from ipaddress import ip_network
from pathlib import Path
from typing import NamedTuple

from dataplane.errors import DataplaneError
from dataplane.host.networks import host_networks
from fsm.overlap import intersects, span
from fsm.records import Identity, PoolSpec
from fsm.records.backends import is_name
from fsm.records.forwarding import to_each_target
from fsm.records.return_routes import nat_addresses
from fsm.records.usage import SITE_LENGTH, is_summary
from orchestrator.client.environment import Environment, with_store
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.cli import CliConfig
from orchestrator.manifests.addresses import prefixes_of
from orchestrator.store.port import Store
from orchestrator.store.schema.keys import IDENTITY_KIND, Keys
from orchestrator.store.schema.records import decode

_LAN_LENGTH = {4: 24, 6: 64}
"""Only an address of a LAN is known here, so its prefix is assumed to have this length."""


class Network(NamedTuple):
    """A prefix and its description. One that is not `certain` is avoided, but --pool-address may lie in it."""

    prefix: str
    what: str
    certain: bool = True


def likely_networks(address: str, description: str) -> Iterator[Network]:
    """Yield the networks in which the host with this address probably lies; none for a host name."""
    if is_name(address):
        return
    version = ip_network(address).version
    for lengths, certain in ((_LAN_LENGTH, True), (SITE_LENGTH, False)):
        prefix = str(ip_network((address, lengths[version]), strict=False))
        yield Network(prefix, f"{prefix}, the network of {description}", certain)


def of_pools(pools: Iterable[PoolSpec]) -> list[Network]:
    """Return the likely networks of the pools' targets and session addresses."""
    holders: dict[str, str] = {}
    for pool in pools:
        for host in filter(
            None, (*nat_addresses(pool.session_addresses), *(x.to for x in to_each_target(pool.forwards)))
        ):
            holders.setdefault(host, pool.name)
    return [network for host, name in holders.items() for network in likely_networks(host, f"{host} in {name}")]


def site_networks(env: Environment, config: Path | None, gateways: Collection[str], *, on_edge: bool) -> list[Network]:
    """Return the networks of this host if it is an edge, and the gateways' LANs if etcd answers."""
    try:
        networks = [
            Network(each.prefix, f"{each} of this server", bool(each.address) or not is_summary(each.prefix))
            for each in (host_networks(learned=False) if on_edge else ())
        ]
    except DataplaneError as error:
        raise BgplbError(ExitCode.PREREQUISITE, f"cannot read this server's networks: {error}") from error
    for name, address in gateway_addresses(env, config, gateways).items():
        networks += likely_networks(address, f"the gateway {name}")
    return networks


def gateway_addresses(env: Environment, config: Path | None, gateways: Collection[str]) -> dict[str, str]:
    """Return the gateways' LAN addresses by name, or none if etcd is down: manifests can still be edited then."""
    with suppress(BgplbError):
        identities = with_store(env, config, partial(_identities, gateways)) if gateways else ()
        return {identity.name: identity.lan_address for identity in identities}
    return {}


def outside_lan(entries: Iterable[str], hosts: Collection[str]) -> Iterator[str]:
    """Yield the address ranges that are not in the likely LAN of any of `hosts`, if one has their IP version."""
    lans = [span(next(likely_networks(host, "")).prefix) for host in hosts]
    for entry in entries:
        first = span(prefixes_of(entry)[0])
        if any(lan[0] == first[0] for lan in lans) and not any(intersects(lan, first) for lan in lans):
            yield entry


async def _identities(gateways: Collection[str], store: Store, cli: CliConfig) -> list[Identity]:
    stored = await store.list(Keys(cli.etcd.prefix).spec(IDENTITY_KIND, "node."))
    identities = (decode(kv.value, Identity, kv.key) for kv in stored.items)
    return [identity for identity in identities if identity.name in gateways and identity.lan_address]


def require_unused(address: str, networks: Iterable[Network]) -> None:
    """Raise ValueError unless `address`, the value of --pool-address, is private and outside the certain networks."""
    advice = "give a private address outside your networks, or leave the option out"
    if ip_network(address).is_global:
        raise ValueError(f"--pool-address: {address} is public, and clients connect to --address; {advice}")
    for network in networks:
        if network.certain and intersects(span(address), span(network.prefix)):
            raise ValueError(f"--pool-address: {address} lies in {network.what}; {advice}")
