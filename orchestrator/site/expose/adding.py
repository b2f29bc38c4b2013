"""Plans the manifests of `bgplb expose add`."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache

from fsm.overlap import intersects, span
from fsm.ranges import POOL_RANGES
from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.records._forwards import to_each_target
from fsm.records._host_names import is_name
from fsm.records.forwarding import Forward, PortMapping
from fsm.records.return_routes import nat_addresses, next_hop
from fsm.same_service import PortId
from fsm.text import name_list
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.intent import exposures
from orchestrator.intent.exposures import Json
from orchestrator.intent.loader import Intent
from orchestrator.intent.session_ranges import has_range
from orchestrator.site.expose import _backups, _sessions, hiding, networks, next_hops, session_range
from orchestrator.site.expose._servers import Servers
from orchestrator.site.expose._sessions import Need
from orchestrator.site.expose.folder import Folder
from orchestrator.site.expose.inheritance import Inheritance
from orchestrator.site.expose.requests import Addresses, Exposure, Options
from orchestrator.site.expose.saving import Change, changes


def plan_exposures(
    requests: Sequence[Exposure],
    addresses: Addresses,
    options: Options,
    folder: Folder,
    group: EdgeGatewaySpec,
    own: set[str],
    site_networks: Callable[[], Sequence[networks.Network]],
    servers: Servers,
) -> list[Change]:
    """Return a validated change for each exposure, without writing. `own` are this host's addresses if it is an edge.

    `site_networks` is called only if a pool is created. Raises ValueError for bad input, and BgplbError if a port is
    taken.
    """
    target, public = requests[0].target[0], addresses.public
    _check_target("--to", target, public, folder, group)
    hosts = {target: "the target", _backups.host_of(requests[0].backup): "the backup"}
    hosts = {host: what for host, what in hosts.items() if host and not is_name(host)}
    reserved = [*hosts, public, *own]
    if addresses.pool and addresses.pool in reserved:
        raise ValueError(f"--pool-address: {addresses.pool} is in use; it must be a private address that no host has")
    in_use = cache(lambda: [*site_networks(), *(x for each in hosts.items() for x in networks.likely_networks(*each))])
    planner = Planner(folder, group, addresses, options, own, reserved, in_use, servers)
    for item in requests:
        planner.add(item)
    return planner.finish()


def _check_target(option: str, host: str, public: str, folder: Folder, group: EdgeGatewaySpec) -> None:
    if host and host in {public, *(edge.endpoint for edge in group.edges)}:
        raise ValueError(f"{option}: {host} is where clients connect; give the service's address on the gateways' LAN")
    for pool in folder.intent.pools_of(group):
        if host in pool.session_addresses:
            raise ValueError(f"{option}: {host} is a session address of {pool.name}; give the service's own address")


@dataclass
class Planner:
    """Collects the manifests of one command. `reserved` are the addresses that it must not allocate."""

    folder: Folder
    group: EdgeGatewaySpec
    addresses: Addresses
    options: Options
    own: set[str]
    reserved: list[str]
    in_use: Callable[[], Sequence[networks.Network]]
    servers: Servers
    manifests: dict[str, Json] = field(default_factory=dict)
    named: list[PortId] = field(default_factory=list)
    reserved_hops: list[str] = field(default_factory=list)

    def add(self, item: Exposure) -> None:
        ports, host = item.ports, item.target[0]
        address = self.servers.mapping_address(self.addresses.public, self.group, self.own)
        any_address = POOL_RANGES[self.addresses.version]
        mapping = PortMapping(address, ports.protocol, ports.first, ports.last, any_address)
        if existing := _existing(self.folder, self.group, mapping):
            self._check_change(existing, mapping, host)
            document = self._document(existing)
            index = next(index for index, other in enumerate(existing.port_mappings) if mapping.overlaps(other))
        else:
            if self.own and mapping.address in {"", *self.own}:
                self.servers.require_free_here(mapping, self.own, self.group)
            self.servers.require_free(mapping, self.group)
            document = self._with_new_ports(mapping, item.target)
            index = len(document["spec"]["forwards"]) - 1
        self.edit(document, index, item)

    def edit(self, document: Json, index: int, item: Exposure) -> None:
        """Apply the command's options to the port mapping `index` of a manifest."""
        before, keep = document["spec"]["forwards"][index], self.options.keep_client_address
        has_lan_host = bool(item.target[0] or _backups.host_of(item.backup))
        masquerade = hiding.masquerade(before, has_lan_host=has_lan_host, keep_client_address=keep)
        settings = item.settings | {"masquerade": masquerade}
        document = exposures.with_target(document, item.target, settings, item.http_path, item.http, index)
        document = _backups.applied(document, index, item.backup)
        if backup := _backups.host_of(item.backup):
            _check_target("--backup", backup, self.addresses.public, self.folder, self.group)
            address = document["spec"]["forwards"][index]["address"]
            _refuse_pool_on_lan("--backup", backup, document["metadata"]["name"], address, item.ports.label)
        self._check_routes(before, document["spec"]["forwards"][index])
        self.named.append((document["metadata"]["name"], index))
        if self.options.label is not None:
            document = exposures.with_fields(document, {"label": self.options.label or None})
        if self.options.optional is not None:
            document = exposures.with_fields(document, {"optional": self.options.optional or None})
        if spread := self.options.spread:
            document = exposures.with_fields(document, {"spread": spread if spread > 1 else None})
        targets = (x for each in document["spec"]["forwards"] for x in (each, each.get("backup") or {}))
        hosts = {each["to"] for each in targets if each.get("to")}
        document = exposures.with_fields(document, self.options.homes.fields(self.group, hosts, self._before(document)))
        self.manifests[document["metadata"]["name"]] = document

    def _check_routes(self, before: Json, forward: Json) -> None:
        """Raise HidingNeeded if a host that is to see its clients could not reply to them."""
        hiding.require_routable(forward)
        for host in hiding.routed_hosts(forward):
            if host not in hiding.routed_hosts(before) and (lan := self.options.homes.networks_without(host)):
                reason = f"{host} is not on the gateways' link ({name_list(lan)}), so it cannot reply via them"
                raise hiding.HidingNeeded(reason, "give an address on that link")

    def _before(self, document: Json) -> PoolSpec | None:
        return next((pool for pool in self.folder.intent.pools if pool.name == document["metadata"]["name"]), None)

    def finish(self) -> list[Change]:
        """Settle what depends on all ports of a pool, and validate the result."""
        manifests = {name: self._with_session_address(document) for name, document in self.manifests.items()}
        self.folder.offer_lists(self.options.clients.files)
        Inheritance(self.folder, manifests, self.named, self.options.clients, self.options.hosts).apply(self.own)
        self.options.clients.require_effect({_version(each) for each in manifests.values()})
        found = changes(self.folder, manifests.values(), self.options.homes)
        return [replace(each, follows=each.spec.name not in self.manifests) for each in found]

    def _check_change(self, pool: PoolSpec, mapping: PortMapping, host: str) -> None:
        """Raise BgplbError if the ports would have to leave their pool, which would end their connections."""
        fix = _only_anew(mapping.label)
        is_retargeted = any(each.to != host for each in pool.forwards)
        if host and is_retargeted:
            _refuse_pool_on_lan("--to", host, pool.name, pool.port_mappings[0].to, mapping.label)
        if self.options.share_pool:
            names = list(self.manifests)
            is_shared = len(pool.forwards) > 1 or pool.name == exposures.shared_pool_name(host, mapping.version)
            if is_retargeted or not is_shared:
                names += [each.name for each in self._pools_of(host)]
            if other := next((name for name in names if name != pool.name), None):
                text = (
                    f"--share-pool: {mapping.label} is in {pool.name}, and cannot move to {other} while it is exposed"
                )
                raise BgplbError(ExitCode.REFUSED, f"{text}; {fix}")

    def _document(self, pool: PoolSpec) -> Json:
        document = self.manifests.get(pool.name) or self.folder.document(pool)
        if self.addresses.pool not in ("", *(current := [each.to for each in pool.port_mappings])):
            text = f"--pool-address: {pool.name} has {current[0]}; {_only_anew(pool.port_mappings[0].label)}"
            raise BgplbError(ExitCode.REFUSED, text)
        return document

    def _with_new_ports(self, mapping: PortMapping, target: tuple[str, int]) -> Json:
        """Return the manifest of a new pool for these ports, or that of the pool which they must or may share."""
        host = target[0]
        shared = self._replying_pool(mapping, target) or (self._shared(host) if self.options.share_pool else None)
        if shared:
            first = shared["spec"]["portMappings"][0]["to"]
            if not any(replace(mapping, address=first).overlaps(each) for each in _forwards(shared)):
                return exposures.with_ports(shared, replace(mapping, to=first))
        mapping = replace(mapping, to=pool_address(self.folder.intent, self.addresses, self.reserved, self.in_use()))
        self.reserved.append(mapping.to)
        if shared:  # it has the same port of another public address
            return exposures.with_ports(shared, mapping)
        shared_name = exposures.shared_pool_name(host, mapping.version)
        name = free_name(self.folder, shared_name if self.options.share_pool else exposures.pool_name(mapping))
        return exposures.manifest(name, self.group.name, mapping)

    def _replying_pool(self, mapping: PortMapping, target: tuple[str, int]) -> Json | None:
        """Return the manifest of the pool via which these ports of the host reply already. They can have only one."""
        host, port = target
        if not host or self.options.keep_client_address is False:
            return None
        new = Forward("", mapping.protocol, mapping.port, mapping.end_port, host, port)
        pools = {pool.name: pool.forwards for pool in self._pools_of(host) if pool.session_addresses}
        pools |= {name: _forwards(document) for name, document in self.manifests.items()}
        for name, forwards in pools.items():
            if any(_shares_target(new, each) for each in forwards if not each.masquerade):
                return self.manifests.get(name) or self._document(
                    next(x for x in self._pools_of(host) if x.name == name)
                )
        return None

    def _shared(self, host: str) -> Json | None:
        """Return the manifest of a pool of this host, preferring one with a session address or with more ports."""
        if self.manifests:  # a command has one host
            return next(iter(self.manifests.values()))
        pools = self._pools_of(host)
        best = max(pools, key=lambda pool: (bool(pool.session_addresses), len(pool.forwards)), default=None)
        return self._document(best) if best else None

    def _pools_of(self, host: str) -> list[PoolSpec]:
        """Return the pools of this host, and not of another LAN's with the same address."""
        homes = self.options.homes
        where = homes.fields(self.group, [host]) if host else {}
        return [
            pool
            for pool in self.folder.intent.pools_of(self.group)
            if pool.forwards and exposures.is_editable(pool)
            if (pool.forwards[0].to, pool.forwards[0].version) == (host, self.addresses.version)
            if homes.may_join(pool, where)
        ]

    def _with_session_address(self, document: Json) -> Json:
        """Add or remove the pool's session address."""
        version, homes, before = _version(document), self.options.homes, self._before(document)
        group = session_range.on_lan(self.group, homes.networks(homes.lan_name(document["spec"], before)))
        need = _sessions.needed_address(
            document,
            before,
            keep_connections=self.options.keep_connections,
            keep_client_address=self.options.keep_client_address,
            has_range=has_range(group, version),
        )
        if need is Need.NOTHING:
            return exposures.with_fields(document, {"sessionAddresses": None})
        present = document["spec"].get("sessionAddresses") or ()
        usable = nat_addresses(present) if need is Need.LAN_ADDRESS else present
        if need is Need.UNCHANGED or next_hop(usable, document["spec"]["portMappings"][0]["to"]):
            return document
        self.reserved += (host for each in document["spec"]["forwards"] for host in hiding.lan_hosts(each))
        free = (
            x for x in session_range.free_addresses(self.folder.intent, group, self.reserved) if span(x)[0] == version
        )
        # An address of the LAN would change the source of clients that are hidden until the route is proven.
        is_converted = before is not None and any(each.to for each in before.forwards)
        # Only a next hop keeps a port closed whose route cannot be checked, so an address of the LAN must be asked for.
        is_asked_for = self.options.keep_client_address or self.options.keep_connections
        if need is Need.NEXT_HOP and (is_converted or not is_asked_for or not any(free)):
            used = [*self.reserved_hops, *(x for pool in self.folder.intent.pools for x in pool.session_addresses)]
            self.reserved_hops.append(address := next_hops.pick(group, document["metadata"]["name"], version, used))
        else:
            self.reserved.append(address := session_range.allocate(self.folder.intent, group, version, self.reserved))
        return exposures.with_fields(document, {"sessionAddresses": [*usable, address]})


def _forwards(document: Json) -> tuple[Forward, ...]:
    """Return the ports and targets of a manifest's forwards, which are not validated yet."""
    return tuple(
        Forward(
            each["address"],
            each["protocol"].lower(),
            each["port"],
            each.get("endPort") or each["port"],
            each.get("to") or "",
            each.get("toPort") or each["port"],
            masquerade=each.get("masquerade") is not False,
        )
        for each in document["spec"]["forwards"]
    )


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


def _version(document: Json) -> int:
    return span(document["spec"]["portMappings"][0]["to"])[0]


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
    documents = []
    for pool in (pool for pool in folder.intent.pools if lacks_session_address(pool, group)):
        taken.append(session_range.allocate(folder.intent, group, pool.forwards[0].version, taken))
        documents.append(exposures.with_fields(folder.document(pool), {"sessionAddresses": taken[-1:]}))
    return changes(folder, documents)


def pool_address(
    intent: Intent, addresses: Addresses, reserved: Sequence[str], in_use: Sequence[networks.Network]
) -> str:
    """Return the address for a new pool: the requested one if it is usable, or else a free one. Raises ValueError."""
    configured = [
        network
        for pool in intent.pools
        for host in filter(None, (*pool.session_addresses, *(each.to for each in to_each_target(pool.forwards))))
        for network in networks.likely_networks(host, f"{host} in {pool.name}")
    ]
    in_use = [*in_use, *configured]
    if not addresses.pool:
        return exposures.free_address(intent, addresses.version, [*reserved, *(each.prefix for each in in_use)])
    networks.require_unused(addresses.pool, in_use)
    return addresses.pool


def _existing(folder: Folder, group: EdgeGatewaySpec, mapping: PortMapping) -> PoolSpec | None:
    """Return the pool that exposes these ports already. Raises BgplbError if one exposes only some, or more."""
    for pool in folder.intent.pools_of(group):
        for other in filter(mapping.overlaps, pool.port_mappings):
            if other.ports != mapping.ports:
                text = f"{mapping.label} overlaps {other.label} of {pool.name}; give other ports, or exactly those"
                raise BgplbError(ExitCode.REFUSED, text)
            return pool
    return None


def free_name(folder: Folder, stem: str) -> str:
    name, copies = stem, 1
    while folder.file_of(name).exists():  # another group has these ports, or the file was edited to have others
        copies += 1
        name = f"{stem[:58]}-n{copies}"
    return name
