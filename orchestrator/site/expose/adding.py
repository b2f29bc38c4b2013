"""Plans and saves the manifests of `bgplb expose add`. The ports of one command are saved together or not at all."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import product
from pathlib import Path

from fsm.overlap import intersects, span
from fsm.ranges import POOL_RANGES
from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.records._forwards import to_each_target
from fsm.records._host_names import is_name
from fsm.records.forwarding import Forward, PortMapping
from fsm.records.return_routes import nat_addresses, next_hop, return_routes
from fsm.same_service import PortId
from fsm.text import name_list
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.intent import exposures
from orchestrator.intent._client_options import ClientOptions
from orchestrator.intent.exposures import Json, Ports
from orchestrator.intent.loader import Intent
from orchestrator.intent.session_ranges import has_range
from orchestrator.site.expose import _backups, _sessions, hiding, networks, next_hops, session_range
from orchestrator.site.expose._homes import Homes
from orchestrator.site.expose._servers import Servers
from orchestrator.site.expose._sessions import Need
from orchestrator.site.expose.folder import Folder, locked, render
from orchestrator.site.expose.host_routes import conflict
from orchestrator.site.expose.inheritance import Inheritance
from orchestrator.site.expose.known_hosts import KnownHosts
from orchestrator.status.document import FaultStatus


@dataclass(frozen=True)
class Exposure:
    """A port range to forward to `target` (address, port). See `exposures.with_target` for the other fields."""

    ports: Ports
    target: tuple[str, int]
    settings: Json
    http_path: str | None
    http: Json | None = None
    backup: Json | str | None = None
    """A result of `_backups.parse`."""


@dataclass(frozen=True)
class Addresses:
    """The IP version and addresses that a command asks for. An empty address was not given."""

    version: int
    public: str
    pool: str


@dataclass(frozen=True)
class Options:
    """What a command asks for all its ports. None leaves an exposure as it is, or gives a new one the default."""

    keep_connections: bool | None = None
    keep_client_address: bool | None = None
    share_pool: bool = False
    label: str | None = None
    """The label of the ports' pools; empty for none."""
    spread: int | None = None
    clients: ClientOptions = field(default_factory=ClientOptions)
    optional: bool | None = None
    homes: Homes = field(default_factory=Homes)
    hosts: KnownHosts = field(default_factory=KnownHosts)


@dataclass(frozen=True)
class Change:
    """A pool's manifest and spec after the command, and its spec and file before, which a new pool lacks."""

    document: Json
    spec: PoolSpec
    before: PoolSpec | None
    content_before: bytes | None
    follows: bool = False
    """The command names none of its ports, and only passes its lists on to them."""

    @property
    def adds_ports(self) -> bool:
        return self.before is None or len(self.spec.port_mappings) > len(self.before.port_mappings)

    @property
    def new_mappings(self) -> list[PortMapping]:
        known = {each.label for each in self.before.port_mappings} if self.before else set()
        return [each for each in self.spec.port_mappings if each.label not in known]

    @property
    def summary(self) -> str:
        """What saving does, with the target that it replaces."""
        if self.before is None or self.before == self.spec:
            return "unchanged" if self.before else "created"
        before = dict(zip((x.label for x in self.before.port_mappings), self.before.forwards, strict=True))
        for mapping, new in zip(self.spec.port_mappings, self.spec.forwards, strict=True):
            if (old := before.get(mapping.label, new)).target != new.target:
                return f"updated: {mapping.label} goes to {new.target}, no longer to {old.target}"
            if old.backup_port and (old.backup, old.backup_port) != (new.backup, new.backup_port):
                return f"updated: {old.to_backup().target} is no longer the backup of {mapping.label}"
        if (self.before.gateways, self.before.lan) != (self.spec.gateways, self.spec.lan):
            lan = f"on the LAN of {self.spec.lan}" if self.spec.lan else "no order of gateways"
            return f"updated: {'via ' + ','.join(self.spec.gateways) if self.spec.gateways else lan}"
        if self.before.label not in ("", self.spec.label):
            return f"updated: no longer labelled {self.before.label}"
        if self.before.spread != self.spec.spread:
            return f"updated: spread is {self.spec.spread}, no longer {self.before.spread}"
        if self.before.optional != self.spec.optional:
            return f"updated: {'now' if self.spec.optional else 'no longer'} optional"
        return "updated"


def http_check(http_path: str | None, https_path: str | None, host: str | None, *, verify: bool | None) -> Json:
    """Return the fields of `healthCheck` that these options give. Raises ValueError if they contradict each other."""
    if http_path is not None and https_path is not None:
        raise ValueError("give either --http-path or --https-path")
    scheme = "HTTP" if http_path is not None else "HTTPS" if https_path is not None else None
    path = https_path if http_path is None else http_path
    fields = {"path": path, "scheme": scheme, "host": host, "verifyCertificate": verify}
    return {key: value for key, value in fields.items() if value is not None}


def build_exposures(
    ranges: Sequence[Ports],
    targets: Sequence[tuple[str, int]],
    settings: Json,
    udp_request: str | None,
    http: Json,
    backup: str | None = None,
) -> list[Exposure]:
    """Return an exposure for each range, with the check options that suit its protocol. Raises ValueError.

    Among several TCP ports, 80 gets no HTTPS check and 443 no HTTP check.
    """
    protocols = {ports.protocol for ports in ranges}
    if http and "tcp" not in protocols:
        option = "--https-path" if http.get("scheme") == "HTTPS" else "--http-path"
        raise ValueError(f"{option} needs a TCP port; for UDP there is --udp-request")
    other_scheme = {"HTTP": 443, "HTTPS": 80}.get(http.get("scheme", ""))
    tcp = {each: to_port for each, (_, to_port) in zip(ranges, targets, strict=True) if each.protocol == "tcp"}
    checked = [each for each, to_port in tcp.items() if to_port != other_scheme] or list(tcp)
    result = []
    for ports, target, spare in zip(ranges, targets, _backups.parse(backup, ranges), strict=True):
        request = udp_request if ports.protocol == "udp" or "udp" not in protocols else None
        http_fields = http if ports in checked else {}
        fields = settings | {"udpRequest": request}
        result.append(Exposure(ports, target, fields, http_fields.get("path"), http_fields, spare))
    return result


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


def changes(folder: Folder, documents: Iterable[Json], homes: Homes | None = None) -> list[Change]:
    """Validate these manifests together with the rest of the folder. Raises BgplbError."""
    manifests = {document["metadata"]["name"]: document for document in documents}
    before, after = {pool.name: pool for pool in folder.intent.pools}, folder.preview_all(manifests)
    for name in (name for name in manifests if not exposures.is_editable(after[name])):
        text = f"{name} has other ports of its present host; this port can move only if you close it and expose it anew"
        raise BgplbError(ExitCode.REFUSED, text)
    for pools in (homes or Homes()).pools_by_lan((before | after).values()).values():
        _refuse_second_return_route([pool for pool in pools if pool.name in manifests], pools)
    return [Change(item, after[name], before.get(name), folder.content(name)) for name, item in manifests.items()]


def _refuse_second_return_route(changed: Iterable[PoolSpec], pools: Sequence[PoolSpec]) -> None:
    routes = {pool.name: return_routes(pool.forwards, (), pool.session_addresses) for pool in pools}
    for pool, other in product(changed, pools):
        pairs = product(routes[pool.name], routes[other.name]) if pool.gateway_ref == other.gateway_ref else ()
        if forward := next((one.forward for one, two in pairs if conflict(one, two)), None):
            text = f"{forward.target}/{forward.protocol} cannot reply through both {pool.name} and {other.name}"
            fix = f"only a new port with the same --to can join that pool, so give {hiding.OPTION} for any other"
            raise BgplbError(ExitCode.REFUSED, f"{text}; {fix}")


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


def save(folder: Folder, changes: Sequence[Change]) -> bool:
    """Write the manifests that differ, and return whether there were any."""
    modified = (change for change in changes if change.spec != change.before)
    contents = {change.spec.name: render(change.document).encode() for change in modified}
    folder.replace_all(contents)
    return bool(contents)


def undo_if_in_use(
    path: Path,
    changes: Sequence[Change],
    faults: Sequence[Sequence[tuple[str, FaultStatus]]],
    lists: Mapping[str, bytes] | None = None,
) -> None:
    """Undo all changes and raise BgplbError if an edge reports that the port of a new exposure is in use.

    `faults` has the (host, fault) pairs of each change. Not every remote edge can be checked before saving.
    `lists` are the files of the long lists before the changes.
    """
    of_new = (
        (host, fault)
        for change, found in zip(changes, faults, strict=True)
        for host, fault in found
        if change.adds_ports and fault.get("mapping", "") in ("", *(each.label for each in change.new_mappings))
    )
    if conflicts := [f"{host}: {x['detail']}; {x['fix']}" for host, x in of_new if x["kind"] == "in-use"]:
        with locked(path) as folder:
            folder.offer_lists(lists or {})
            written = [each for each in changes if each.spec != each.before and each.spec in folder.intent.pools]
            folder.replace_all({each.spec.name: each.content_before for each in written})
        undone = (
            "the manifest was deleted again"
            if [each.before for each in changes] == [None]
            else "all manifests are as before"
        )
        skipped = {each.spec.name for each in changes if each.spec != each.before and each not in written}
        if kept := skipped.intersection(pool.name for pool in folder.intent.pools):
            undone = f"not undone, because another change has followed: {name_list(kept)}"
        raise BgplbError(ExitCode.REFUSED, "\n".join([*conflicts, undone]))
