"""Decides which session address an exposure has, from the manifest that a command results in. No I/O."""

from collections.abc import Iterable
from enum import Enum, auto
from hashlib import sha256
from ipaddress import ip_network
from itertools import count

from fsm.numbers import RouteTable
from fsm.overlap import span
from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.records.return_routes import NEXT_HOPS, nat_addresses, next_hop
from orchestrator.expose import hiding, session_range
from orchestrator.expose.folder import Folder
from orchestrator.expose.homes import Homes, Place
from orchestrator.expose.saving import Change, changes
from orchestrator.manifests import exposures
from orchestrator.manifests.manifests import EIPPool
from orchestrator.manifests.pools import EIPPoolSpec
from orchestrator.manifests.session_ranges import has_range

_ONE_HOLDER = "a session address, which only one gateway can hold"


class Need(Enum):
    UNCHANGED = auto()
    NOTHING = auto()
    NEXT_HOP = auto()
    """Any session address, via which the hosts can reply."""
    LAN_ADDRESS = auto()
    """One that hidden clients can have as their source."""


class SessionAddresses:
    """Hands out the session addresses of one command. `reserved` are addresses that no pool may get."""

    def __init__(self, folder: Folder, group: EdgeGatewaySpec, homes: Homes, reserved: Iterable[str]) -> None:
        self._intent, self._group, self._homes = folder.intent, group, homes
        self._reserved = set(reserved) - {""}
        held = (address for pool in folder.intent.pools for address in pool.session_addresses)
        self._next_hops = NextHops(group, held)

    def settled(
        self,
        pool: EIPPool,
        before: PoolSpec | None,
        *,
        keep_connections: bool | None,
        keep_client_address: bool,
        is_afresh: bool,
    ) -> EIPPool:
        """Add or remove the pool's session address. `is_afresh`: earlier commands' choices count for nothing."""
        address = pool.spec.port_mappings[0].to
        version, lan = span(address)[0], self._homes.lan_name(Place.of(pool), before)
        group = session_range.on_lan(self._group, self._homes.networks(lan))
        need = _needed_address(
            pool,
            before,
            keep_connections=keep_connections,
            keep_client_address=keep_client_address,
            has_range=has_range(group, version),
            is_afresh=is_afresh,
        )
        if need is Need.NOTHING:
            return pool.with_spec(session_addresses=None)
        present = pool.spec.session_addresses
        usable = nat_addresses(present) if need is Need.LAN_ADDRESS else present
        if need is Need.UNCHANGED or next_hop(usable, address):
            return pool
        # An address of the LAN would change the source of clients that are hidden until the route is proven.
        is_converted = before is not None and any(each.to for each in before.forwards)
        # Only a next hop keeps a port closed whose route cannot be checked, so an address of the LAN must be asked for.
        prefers_lan = (keep_client_address or keep_connections) and not is_converted
        if need is Need.LAN_ADDRESS or (prefers_lan and self._has_free(group, version)):
            self._reserved.add(new := session_range.allocate(self._intent, group, version, self._reserved))
        else:
            new = self._next_hops.pick(pool.name, version)
        return pool.with_spec(session_addresses=(*usable, new))

    def _has_free(self, group: EdgeGatewaySpec, version: int) -> bool:
        return any(span(x)[0] == version for x in session_range.free_addresses(self._intent, group, self._reserved))


def _needed_address(
    pool: EIPPool,
    before: PoolSpec | None,
    *,
    keep_connections: bool | None,
    keep_client_address: bool,
    has_range: bool,
    is_afresh: bool,
) -> Need:
    """Raises ValueError if the pool's options contradict each other, whichever commands gave them."""
    spec = pool.spec
    was_on_lan = before is not None and any(each.to for each in before.forwards)
    if not any(each.to for each in spec.forwards):
        if keep_connections:
            raise ValueError("--keep-connections: a connection to a service on the gateways ends with its gateway")
        gives_back = keep_connections is False or (was_on_lan and not spec.outbound)
        return Need.NOTHING if gives_back else Need.UNCHANGED

    present, is_routed = spec.session_addresses, any(each.routed_hosts for each in spec.forwards)
    has_lan_address = bool(nat_addresses(present))
    if spec.spread > 1 and keep_connections:
        text = f"--keep-connections needs {_ONE_HOLDER}, but the spread is {spec.spread}"
        raise ValueError(f"{text}; drop it, or give --spread 1")
    if spec.spread > 1 and has_lan_address and keep_connections is None and not is_afresh:
        also = f" {hiding.OPTION}" * is_routed
        raise ValueError(f"--spread: {pool.name} has {_ONE_HOLDER}; add --no-keep-connections{also}")

    # A manifest may turn masquerading off without a session address, if its author routes the replies in another way.
    was_unmasqueraded = before is not None and any(each.to and not each.masquerade for each in before.forwards)
    has_own_routes = was_unmasqueraded and not present and not keep_client_address
    if is_routed and not has_own_routes:
        _require_next_hop(spec, keep_connections=keep_connections, has_lan_address=has_lan_address)
        return Need.NEXT_HOP
    if keep_connections is False or spec.spread > 1:
        return Need.NOTHING

    only_next_hop = bool(present) and not has_lan_address and not spec.outbound
    had_the_choice = before is not None and (before.per_edge or (was_on_lan and before.spread == 1 and not is_afresh))
    by_default = has_range and not has_own_routes and (only_next_hop or not had_the_choice)
    if keep_connections or by_default:
        return Need.LAN_ADDRESS
    return Need.NOTHING if only_next_hop else Need.UNCHANGED


def _require_next_hop(spec: EIPPoolSpec, *, keep_connections: bool | None, has_lan_address: bool) -> None:
    """Raise ValueError unless the pool can have the one address via which its hosts reply."""
    if spec.spread > 1:
        raise hiding.HidingNeeded("--spread: a host that sees its clients replies via one gateway", "give --spread 1")
    if spec.failover == "PerEdge":
        raise hiding.HidingNeeded("failover: PerEdge: a host that sees its clients replies via one gateway", "drop it")
    if keep_connections is False:
        raise hiding.HidingNeeded("--no-keep-connections: a host that sees its clients always keeps them", "drop it")
    is_mixed = any(each.to and not each.routed_hosts for each in spec.forwards)
    if keep_connections and is_mixed and spec.session_addresses and not has_lan_address:
        text = "the pool's hidden clients would need a LAN address, but its other ports reply via its next hop"
        raise ValueError(f"--keep-connections: {text}; give --keep-client-address, or expose these ports on their own")


def lacks_session_address(pool: PoolSpec, group: EdgeGatewaySpec) -> bool:
    """Return whether the pool exposes a LAN host without keeping connections, although the group has a range for it.

    One that keeps client addresses in its own way would need a new route, and does not count.
    """
    forwards = pool.forwards if exposures.is_editable(pool) and not (pool.session_addresses or pool.per_edge) else ()
    on_lan = bool(forwards) and pool.spread == 1 and all(each.to and each.masquerade for each in forwards)
    return on_lan and pool.gateway_ref == group.name and has_range(group, forwards[0].version)


def plan_existing(folder: Folder, group: EdgeGatewaySpec) -> list[Change]:
    """Return the changes that give a session address to every exposure that lacks one. Raises BgplbError."""
    taken: list[str] = []
    manifests = []
    for pool in (pool for pool in folder.intent.pools if lacks_session_address(pool, group)):
        taken.append(session_range.allocate(folder.intent, group, pool.forwards[0].version, taken))
        manifests.append(folder.manifest(pool).with_spec(session_addresses=(taken[-1],)))
    return changes(folder, manifests)


class NextHops:
    """Picks the session address of a pool whose services see their clients. It needs no free LAN address. No I/O.

    Hands out entries for `sessionAddresses`. `used` are those of the pools that exist.

    Each depends on the servers' addresses, so two sites on one LAN differ, and a dry run shows what the command does.
    """

    def __init__(self, group: EdgeGatewaySpec, used: Iterable[str]) -> None:
        self._site = " ".join((group.name, *sorted(edge.endpoint for edge in group.edges)))
        self._tables = set(map(_table, used))

    def pick(self, pool: str, version: int) -> str:
        network = ip_network(NEXT_HOPS[version])
        hashes = (sha256(f"{self._site} {pool} {attempt}".encode()).digest() for attempt in count())
        addresses = (str(network[int.from_bytes(each) % network.num_addresses]) for each in hashes)
        address = next(each for each in addresses if _table(each) not in self._tables)
        self._tables.add(_table(address))
        return address


def _table(address: str) -> int:
    """A host derives its routing table from the last bits."""
    return span(address)[1] % len(RouteTable.ROUTED_HOST)
