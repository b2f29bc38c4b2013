"""Plans the manifests for requests: finds or creates the pool of each port, and edits it."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import cached_property
from typing import Any

from fsm.overlap import intersects, span
from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.records.backends import is_name
from fsm.records.forwarding import Forward, PortMapping
from fsm.same_service import PortId
from fsm.text import name_list
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.expose import editing, hiding, networks
from orchestrator.expose.client_options import ClientOptions
from orchestrator.expose.folder import Folder, PoolRefused
from orchestrator.expose.inheritance import Inheritance
from orchestrator.expose.requests import Request, Route
from orchestrator.expose.saving import Change, changes
from orchestrator.expose.sessions import SessionAddresses
from orchestrator.expose.site import Site
from orchestrator.manifests import exposures
from orchestrator.manifests.exposures import ANYONE, Ports
from orchestrator.manifests.manifests import EIPPool

Blame = Callable[[Request], AbstractContextManager[object]]
"""Surrounds the work on a request, so that its errors can be given the request's place in a file."""
_OF_POOL = ("label", "optional", "spread", "via", "lan", "keep_connections")
"""The options that hold for all ports of a pool."""


class MissingTarget(BgplbError):
    """A port is not exposed yet, so the command needs --to."""


def plan(request: Request, clients: ClientOptions, folder: Folder, group: EdgeGatewaySpec, site: Site) -> list[Change]:
    """Return the validated changes of `bgplb expose add`, without writing. Options that it lacks keep their values.

    Raises ValueError for bad input, and BgplbError if a port is taken.
    """
    planner = Planner(folder, group, site, [request])
    if request.to is None:
        planner.change(request)
    for route in request.routes:
        planner.add(request, route)
    return planner.finish(dict.fromkeys(planner.named, clients))


class Planner:
    """Collects the manifests for `requests`. `reserved` are further addresses that it must not allocate."""

    def __init__(
        self,
        folder: Folder,
        group: EdgeGatewaySpec,
        site: Site,
        requests: Sequence[Request],
        *,
        reserved: Iterable[str] = (),
        blame: Blame = nullcontext,
    ) -> None:
        self._folder, self._group, self._site, self._blame = folder, group, site, blame
        self._requests = requests
        self._saved = {pool.name: pool for pool in folder.intent.pools_of(group)}
        self.manifests: dict[str, EIPPool] = {}
        self.named: dict[PortId, Request] = {}
        """The ports that the requests mean."""
        self._of_pool: defaultdict[str, list[Request]] = defaultdict(list)
        self._afresh: set[PortId] = set()
        self._by_host: defaultdict[tuple[str, int], dict[str, None]] = defaultdict(dict)
        """The names of the pools that lead to each (host, IP version), now or once they are saved."""
        for pool in (each for each in self._saved.values() if each.forwards):
            self._by_host[pool.forwards[0].to, pool.forwards[0].version][pool.name] = None
        self._hosts = {host: what for each in requests for host, what in _hosts_of(each)}
        self._in_use = {*self._hosts, *site.own, *(each.public for each in requests)}
        self._reserved = {*reserved, *self._in_use}
        self._free: dict[int, Iterator[str]] = {}

    # ---- finding each port -------------------------------------------------------------------------------------------

    def find(self, mapping: PortMapping) -> PortId | None:
        """Return the port mapping that exposes these ports already. Raises BgplbError if one has only some, or more."""
        if exact := self._exposed.get(public_side(mapping)):
            return exact
        for pool in self._saved.values():
            for other in pool.port_mappings:
                if other.port <= mapping.end_port and mapping.port <= other.end_port and mapping.overlaps(other):
                    text = f"{mapping.label} overlaps {other.label} of {pool.name}; give other ports, or exactly those"
                    raise BgplbError(ExitCode.REFUSED, text)
        return None

    @cached_property
    def _exposed(self) -> dict[tuple[str, int], PortId]:
        pools = self._saved.values()
        return {public_side(x): (pool.name, index) for pool in pools for index, x in enumerate(pool.port_mappings)}

    def reset(self, port: PortId) -> None:
        """Have an exposed port take the default of each option that its request leaves out."""
        name, index = port
        self.manifests[name] = editing.with_default_options(self._manifest(name), index)
        self._afresh.add(port)

    def add(self, request: Request, route: Route) -> None:
        """Lead ports to a target, whether they are exposed already or not."""
        self._check_target("--to", route.host, request)
        if request.own_address and request.own_address in self._in_use:
            text = f"{request.own_address} is in use; it must be a private address that no host has"
            raise ValueError(f"--pool-address: {text}")
        mapping = self._site.mapping_of(request, route.ports)
        if port := self.find(mapping):
            self._check_change(port, request, route.host)
            name, index = port
            pool = self._joined(name, request)
        else:
            self._site.require_free(mapping)
            pool = self._with_new_ports(mapping, request, route)
            index = len(pool.spec.forwards) - 1
        self._edit(pool, index, request, route)

    def change(self, request: Request) -> None:
        """Apply a request without a target to every exposure of its ports, unless an address or --ipv6 narrows that."""
        found = [(ports, port) for ports in request.ranges for port in self._exposures_of(ports, request)]
        self.manifests |= {name: self._manifest(name) for _, (name, _) in found}
        forwards = [self._saved[name].forwards[index] for _, (name, index) in found]
        routes = request.routes_for([ports for ports, _ in found], [(each.to, each.to_port) for each in forwards])
        for (_, (name, index)), route in zip(found, routes, strict=True):
            self._edit(self.manifests[name], index, request, route)

    def _exposures_of(self, ports: Ports, request: Request) -> list[PortId]:
        versions = [request.version] if request.public or request.ipv6 else [4, 6]
        address = self._site.mapping_address(request.public) if request.public else None
        found = []
        similar = []
        for pool in self._saved.values():
            for index, mapping in enumerate(pool.port_mappings):
                is_meant = mapping.version in versions and address in (None, mapping.address)
                if is_meant and Ports(mapping.protocol, mapping.port, mapping.end_port).label == ports.label:
                    found.append((pool.name, index))
                elif ports.overlaps(mapping.port, mapping.end_port):
                    similar.append(f"{mapping.label} of {pool.name}")
        if not found:
            text = f"{ports.label} is not exposed" + f" in that form, only {name_list(similar)}" * bool(similar)
            raise MissingTarget(ExitCode.BAD_INPUT, f"{text}; a new exposure needs --to")
        return found

    def _manifest(self, name: str) -> EIPPool:
        return self.manifests.get(name) or self._folder.manifest(self._saved[name])

    # ---- choosing the pool -------------------------------------------------------------------------------------------

    def _check_change(self, port: PortId, request: Request, host: str) -> None:
        """Raise BgplbError if the ports would have to leave their pool, which would end their connections."""
        pool = self._saved[port[0]]
        mapping = pool.port_mappings[port[1]]
        is_retargeted = any(each.to != host for each in pool.forwards)
        if host and is_retargeted:
            _refuse_pool_on_lan("--to", host, pool.name, pool.port_mappings[0].to, mapping.label)
        wanted = [request.pool] if request.pool else []
        # A file is applied again and again, also after the other ports of a pool that this one has joined are gone.
        if request.share_pool and not request.pool and (port not in self._afresh or _is_alone(pool)):
            wanted = self._pools_for(request)
            is_shared = len(pool.forwards) > 1 or pool.name == exposures.shared_pool_name(host, mapping.version)
            if is_retargeted or not is_shared:
                wanted += self._pools_of(host, request)
        if other := next((name for name in wanted if name != pool.name), None):
            text = f"{mapping.label} is in {pool.name}, and cannot move to {other} while it is exposed"
            option = "--pool" if request.pool else "--share-pool"
            raise BgplbError(ExitCode.REFUSED, f"{option}: {text}; {_only_anew(mapping.label)}")

    def _joined(self, name: str, request: Request) -> EIPPool:
        """Return the manifest of a pool, unless the request asks for another pool address."""
        saved = self._saved.get(name)
        if saved and request.own_address not in ("", *(each.to for each in saved.port_mappings)):
            first = saved.port_mappings[0]
            raise BgplbError(ExitCode.REFUSED, f"--pool-address: {name} has {first.to}; {_only_anew(first.label)}")
        return self._manifest(name)

    def _with_new_ports(self, mapping: PortMapping, request: Request, route: Route) -> EIPPool:
        """Return the manifest of a new pool for these ports, or that of the pool which they must or may share."""
        if name := self._pool_to_join(request, route):
            shared = self._joined(name, request)
            address = shared.spec.forwards[0].address
            if any(replace(mapping, address=address).overlaps(each.record()) for each in shared.spec.forwards):
                address = self._pool_address(request)  # it has the same port of another public address
            return editing.with_ports(shared, replace(mapping, to=address))
        mapping = replace(mapping, to=self._pool_address(request))
        shared_name = exposures.shared_pool_name(route.host, mapping.version)
        stem = shared_name if request.share_pool else exposures.pool_name(mapping)
        name = request.pool or self._folder.free_name(stem, self.manifests, self._chosen_names)
        return editing.with_ports(editing.new_pool(name, self._group.name, mapping.to), mapping)

    @cached_property
    def _chosen_names(self) -> set[str]:
        return {each.pool for each in self._requests if each.pool}

    def _pool_to_join(self, request: Request, route: Route) -> str | None:
        if request.pool:
            return self._chosen_pool(request.pool, request, route.host)
        if replying := self._replying_pool(request, route):
            return replying
        if not request.share_pool:
            return None

        def merit(name: str) -> tuple[bool, int]:
            pool = self.manifests[name].spec if name in self.manifests else self._saved[name]
            return bool(pool.session_addresses), len(pool.forwards)

        return max(self._pools_for(request)[:1] or self._pools_of(route.host, request), key=merit, default=None)

    def _chosen_pool(self, name: str, request: Request, host: str) -> str | None:
        if name not in self.manifests and self._folder.free_name(name) == name:
            return None
        if name not in self._by_host[host, request.version]:
            text = f"{name} is taken; a pool's ports lead to one host, in one IP version"
            raise BgplbError(ExitCode.REFUSED, f"--pool: {text}")
        return name

    def _replying_pool(self, request: Request, route: Route) -> str | None:
        """Return the pool via which these ports of the host reply already. They can have only one."""
        if not route.host or request.keep_client_address is False:
            return None
        new = Forward("", route.ports.protocol, route.ports.first, route.ports.last, route.host, route.port)
        last = new.translated(new.end_port)

        def replies(name: str) -> bool:
            if name in self.manifests:
                near = (x for x in self.manifests[name].spec.forwards if (x.to_port or x.port) <= last)
                forwards = [x.record() for x in near if x.end_port or (x.to_port or x.port) >= new.to_port]
            else:
                forwards = list(self._saved[name].forwards) if self._saved[name].session_addresses else []
            return any(_shares_target(new, each) for each in forwards if not each.masquerade)

        return next(iter(self._pools_of(route.host, request, replies)), None)

    def _pools_for(self, request: Request) -> list[str]:
        """Return the pools that the request's earlier ports are in."""
        return [name for name, requests in self._of_pool.items() if any(each is request for each in requests)]

    def _pools_of(self, host: str, request: Request, suits: Callable[[str], bool] = bool) -> list[str]:
        """Return the pools of this host, and not of another LAN's with the same address."""
        homes, found = self._site.homes, []
        place = homes.place_for(self._group, [host], via=request.via, lan=request.lan) if host else None
        for name in filter(suits, self._by_host[host, request.version]):
            pool = self.manifests[name].record() if name in self.manifests else self._saved[name]
            is_editable = name in self.manifests or exposures.is_editable(pool)
            if is_editable and pool.forwards[0].to == host and homes.may_join(pool, place):
                found.append(name)
        return found

    def _pool_address(self, request: Request) -> str:
        """Return the address for a new pool: the requested one if it is usable, or else a free one."""
        if request.own_address:
            networks.require_unused(request.own_address, self._networks)
            return request.own_address
        if request.version not in self._free:
            used = [*self._reserved, *(x.own_address for x in self._requests), *(x.prefix for x in self._networks)]
            self._free[request.version] = exposures.free_addresses(self._folder.intent, request.version, used)
        return next(self._free[request.version])

    @cached_property
    def _networks(self) -> list[networks.Network]:
        around_hosts = (x for host, what in self._hosts.items() for x in networks.likely_networks(host, what))
        return [*self._site.networks, *around_hosts, *networks.of_pools(self._folder.intent.pools)]

    # ---- editing it --------------------------------------------------------------------------------------------------

    def _check_target(self, option: str, host: str, request: Request) -> None:
        if host and host in {request.public, *(edge.endpoint for edge in self._group.edges)}:
            text = f"{host} is where clients connect; give the service's address on the gateways' LAN"
            raise ValueError(f"{option}: {text}")
        if name := self._session_holders.get(host):
            raise ValueError(f"{option}: {host} is a session address of {name}; give the service's own address")

    @cached_property
    def _session_holders(self) -> dict[str, str]:
        return {address: pool.name for pool in self._saved.values() for address in pool.session_addresses}

    def _edit(self, pool: EIPPool, index: int, request: Request, route: Route) -> None:
        """Apply a request to the port mapping `index` of a manifest."""
        port = pool.name, index
        backup = (route.backup.to if route.backup else None) or ""
        masquerade = hiding.masquerade(
            None if port in self._afresh else pool.spec.forwards[index],
            has_lan_host=bool(route.host or backup),
            keep_client_address=request.keep_client_address,
        )
        pool = editing.with_route(pool, index, request, route, masquerade=masquerade)
        if backup:
            self._check_target("--backup", backup, request)
            _refuse_pool_on_lan("--backup", backup, pool.name, pool.spec.forwards[index].address, route.ports.label)
        self._check_routes(pool, index)
        self._require_agreement(pool.name, request)
        self.named[port] = request
        self._of_pool[pool.name].append(request)
        self._by_host[route.host, span(pool.spec.forwards[index].address)[0]][pool.name] = None
        self.manifests[pool.name] = self._with_pool_options(pool)

    def _check_routes(self, pool: EIPPool, index: int) -> None:
        """Raise HidingNeeded if a host that is to see its clients could not reply to them."""
        forward = pool.spec.forwards[index]
        hiding.require_routable(forward)
        earlier = self._saved[pool.name].forwards[index : index + 1] if pool.name in self._saved else ()
        known = {host for each in earlier if not each.masquerade for host in (each.to, each.backup)}
        for host in forward.routed_hosts:
            if host not in known and (lan := self._site.homes.networks_without(host)):
                reason = f"{host} is not on the gateways' link ({name_list(lan)}), so it cannot reply via them"
                raise hiding.HidingNeeded(reason, "give an address on that link")

    def _require_agreement(self, name: str, request: Request) -> None:
        for other, option in ((x, option) for x in self._of_pool[name] for option in _OF_POOL):
            if len({getattr(request, option), getattr(other, option)} - {None}) > 1:
                text = f"{request.ports} shares the pool {name} with {other.ports}, so they must have the same value"
                raise ValueError(f"--{option.replace('_', '-')}: {text}")

    def _stated(self, name: str, option: str) -> Any:
        """Return the value that the requests of a pool give one of the options `_OF_POOL`, or None."""
        return next((value for each in self._of_pool[name] if (value := getattr(each, option)) is not None), None)

    def _is_afresh(self, name: str) -> bool:
        """Whether the pool's own options take their defaults too, because no other port has a say in them."""
        count = len(self._saved[name].forwards) if name in self._saved else 0
        return count > 0 and all((name, index) in self._afresh for index in range(count))

    def _with_pool_options(self, pool: EIPPool) -> EIPPool:
        name, homes = pool.name, self._site.homes
        is_afresh, before = self._is_afresh(name), self._saved.get(name)
        for option, default in (("label", ""), ("optional", False), ("spread", 1)):
            if (value := self._stated(name, option)) is not None or is_afresh:
                pool = pool.with_spec(**{option: None if value == default else value})
        hosts = {host for each in pool.spec.forwards for host in each.lan_hosts}
        via, lan = self._stated(name, "via"), self._stated(name, "lan")
        if is_afresh and before and via is None and lan is None and homes.is_placed_by_choice(before, hosts):
            via = ANYONE
        place = homes.place_for(self._group, hosts, before, via=via, lan=lan)
        return place.applied(pool) if place else pool

    # ---- settling what depends on several ports ----------------------------------------------------------------------

    def finish(self, clients: Mapping[PortId, ClientOptions]) -> list[Change]:
        """Give the pools their session addresses and the ports their lists, and validate the result."""
        hosts = (host for pool in self.manifests.values() for each in pool.spec.forwards for host in each.lan_hosts)
        sessions = SessionAddresses(self._folder, self._group, self._site.homes, {*self._reserved, *hosts})
        for name, requests in self._of_pool.items():
            keeps = {each.keep_client_address for each in requests}
            with self._blame(requests[0]):
                self.manifests[name] = sessions.settled(
                    self.manifests[name],
                    self._saved.get(name),
                    keep_connections=self._stated(name, "keep_connections"),
                    keep_client_address=True in keeps,
                    is_afresh=self._is_afresh(name),
                )
        self._folder.offer_lists({file: data for each in clients.values() for file, data in each.files.items()})
        with self._blaming_pools():
            Inheritance(self._folder, self.manifests, clients, self._site, self._blame_port).apply()
            found = changes(self._folder, self.manifests.values(), self._site.homes)
        return [replace(each, follows=each.spec.name not in self._of_pool) for each in found]

    def _blame_port(self, port: PortId) -> AbstractContextManager[object]:
        return self._blame(self.named[port])

    @contextmanager
    def _blaming_pools(self) -> Iterator[None]:
        try:
            yield
        except PoolRefused as error:
            requests = self._of_pool.get(error.pool)
            if not requests:
                raise
            with self._blame(self.named.get((error.pool, error.index), requests[-1])):
                raise


def public_side(mapping: PortMapping) -> tuple[str, int]:
    """Return what tells a port mapping from the others of its EdgeGateway."""
    return mapping.label, mapping.version


def _hosts_of(request: Request) -> Iterator[tuple[str, str]]:
    """Yield the addresses that a request leads to, each with its role."""
    for route in request.routes[:1]:
        roles = (route.host, "the target"), ((route.backup.to if route.backup else None) or "", "the backup")
        yield from ((host, role) for host, role in roles if host and not is_name(host))


def _is_alone(pool: PoolSpec) -> bool:
    """Whether the pool was made for its only port."""
    return len(pool.forwards) == 1 and pool.name == exposures.pool_name(pool.port_mappings[0])


def _shares_target(one: Forward, other: Forward) -> bool:
    overlaps = one.to_port <= other.translated(other.end_port) and other.to_port <= one.translated(one.end_port)
    return overlaps and (one.to, one.protocol) == (other.to, other.protocol)


def _only_anew(ports: str) -> str:
    return f"nothing was changed: {ports} would have to be closed, and exposed anew with all its options"


def _refuse_pool_on_lan(option: str, host: str, pool: str, address: str, ports: str) -> None:
    lan = next(networks.likely_networks(host, "the target"), None)
    if lan and intersects(span(address), span(lan.prefix)):
        fix = _only_anew(ports)
        raise BgplbError(ExitCode.REFUSED, f"{option}: {pool} has the address {address} in {lan.what}; {fix}")
