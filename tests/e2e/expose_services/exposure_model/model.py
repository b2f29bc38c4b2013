"""What the manual promises after a sequence of `bgplb expose` commands. It uses none of the product's code.

Pools, owners and session addresses are the product's choice. The model takes them from `expose list` as `Placement`,
and the packets then show whether the list is true.
"""

import argparse
from dataclasses import dataclass, field, replace
from ipaddress import ip_address, ip_network
from itertools import product

PUBLIC = {4: "203.0.113.1", 6: "2001:db8:113::1"}
EXTRA = {4: "203.0.113.77", 6: "2001:db8:113::77"}
CLIENTS = {
    4: ("198.51.100.10", "198.51.100.70", "198.51.100.130"),
    6: ("2001:db8:51::10", "2001:db8:52::10", "2001:db8:53::10"),
}
HOSTS = {4: ("192.168.1.20", "192.168.1.21"), 6: ("fd00::20", "fd00::21")}
"""Each house has a device at each of these addresses."""
NAME = "nas.lan"
GATEWAYS = {
    "gw-a": {4: "192.168.1.11", 6: "fd00::11"},
    "gw-b": {4: "192.168.1.12", 6: "fd00::12"},
    "gw-c": {4: "192.168.1.11", 6: "fd00::11"},
}
HOUSES = {"gw-a": 1, "gw-b": 1, "gw-c": 2}
ON_GATEWAY = "gateway"
PROBED_PORTS = {"tcp": (7000, 7001, 7100, 7102), "udp": (7000, 7001, 7100, 7102, 40000, 60000)}
SERVICE_PORTS = (7000, 7001, 7100, 7101, 7102, 8000, 8001, 8002, 40000, 60000)
PEER_PORT = 9000
"""Where the first client listens for the LAN hosts' own connections."""
_FILLER = tuple(f"198.19.{number // 100}.{number % 100 * 2}" for number in range(1500))
"""Makes a list too long for a manifest."""
LIST_FILES = {
    "/run/first.txt": ("198.51.100.0/26", "198.51.100.10", "2001:db8:51::/48"),
    "/run/others.txt": ("198.51.100.64/26", "198.51.100.128/26", "2001:db8:52::/47", "2001:db8:53::/64", *_FILLER),
}


def version_of(address):
    return 6 if ":" in address else 4


def clients_in(ranges, version):
    networks = [ip_network(each) for each in ranges]
    return frozenset(x for x in CLIENTS[version] if any(ip_address(x) in network for network in networks))


@dataclass(frozen=True, order=True)
class Ports:
    """The public side of an exposure. An empty address means the server's own."""

    version: int
    address: str
    protocol: str
    first: int
    last: int

    @property
    def text(self):
        numbers = self.first if self.first == self.last else f"{self.first}-{self.last}"
        return f"{numbers}/{self.protocol}"

    @property
    def public(self):
        return self.address or PUBLIC[self.version]


@dataclass(frozen=True)
class Place:
    """`--via` or `--lan`. It applies to a whole pool."""

    via: tuple = ()
    lan: str = ""


ANYWHERE, FIRST_HOUSE = Place(), Place(lan="gw-a")


@dataclass(frozen=True)
class Exposure:
    ports: Ports
    host: str = ""
    to_port: int = 0
    keeps_address: bool = False
    hides_by_choice: bool = False
    allowed: frozenset | None = None
    denied: frozenset = frozenset()
    deny_files: frozenset = frozenset()
    has_chosen: bool = False
    """Whether a command has given it `--allow` or `--allow-file`."""
    limit: int = 0
    place: Place = ANYWHERE
    backup: str = ""
    backup_port: int = 0
    """0 follows `to_port`."""

    @property
    def backends(self):
        """Itself, and the same with its backup as the target."""
        spare = replace(self, host=self.backup, to_port=self.backup_port or self.to_port, backup="", backup_port=0)
        return (self, spare) if self.backup else (self,)

    @property
    def needs_lan(self):
        return any(each.host != ON_GATEWAY for each in self.backends)

    def admits(self, client):
        denied = self.denied.union(*(clients_in(LIST_FILES[x], self.ports.version) for x in self.deny_files))
        return (self.allowed is None or client in self.allowed) and client not in denied

    @property
    def is_routed(self):
        return self.keeps_address and self.host != ON_GATEWAY

    def leads_to(self, host, protocol, port):
        in_range = 0 <= port - self.to_port <= self.ports.last - self.ports.first
        return in_range and (self.host, self.ports.protocol) == (host, protocol)

    def shares_target(self, other):
        return any(a.leads_to(b.host, b.ports.protocol, b.to_port) for a, b in ((self, other), (other, self)))


@dataclass(frozen=True)
class Placement:
    pool: str
    session_addresses: tuple
    owners: tuple
    """One for each shard."""


@dataclass(frozen=True)
class Probe:
    """A kind of flow. A port of 0 is a new one for each flow."""

    protocol: str
    source: str
    source_port: int
    destination: str
    port: int

    @property
    def is_inbound(self):
        return self.source in CLIENTS[version_of(self.source)]


@dataclass(frozen=True)
class Delivery:
    """Where a probe must arrive, and from where. A port of 0 is any; no `sources` means the pool's LAN address."""

    carriers: tuple
    """The keys of the placements on which it depends."""
    host: str
    port: int
    sources: tuple


BLOCKED = "blocked"
UNSPECIFIED = "unspecified"


def parse(words):
    """Return the arguments of `bgplb expose add`, `remove` or `outbound`."""
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("verb")
    parser.add_argument("subject")
    for name in ("to", "address", "allow", "allow-file", "deny", "undeny", "deny-file", "limit", "check"):
        parser.add_argument(f"--{name}", default="")
    for name in ("via", "lan", "backup"):
        parser.add_argument(f"--{name}", default="")
    for name in ("keep-client-address", "keep-connections", "share-pool", "ipv6", "remove"):
        parser.add_argument(f"--{name}", action=argparse.BooleanOptionalAction)
    parser.add_argument("--spread", type=int)
    parser.add_argument("--check-interval")
    return parser.parse_args(words)


def _target(text):
    if text.startswith("["):
        host, _, port = text[1:].partition("]:")
    elif text.count(":") == 1:
        host, _, port = text.partition(":")
    else:
        return text, 0
    return host, int(port.partition("-")[0])


def named_ports(command):
    numbers, _, protocols = command.subject.partition("/")
    version = 6 if command.ipv6 else version_of(command.address + _target(command.to)[0])
    spans = [each.split("-") for each in numbers.split(",")]
    pairs = product(spans, protocols.split("+"))
    return [Ports(version, command.address, protocol, int(span[0]), int(span[-1])) for span, protocol in pairs]


def place_of(command):
    """Return the place that a command gives, or None."""
    if command.via or command.lan:
        return Place(() if command.via in ("", "any") else tuple(command.via.split(",")), command.lan)
    return None


def _changed(exposure, command):
    version = exposure.ports.version
    fields = {"place": place_of(command) or exposure.place}
    if command.backup:
        fields["backup"], fields["backup_port"] = ("", 0) if command.backup == "none" else _target(command.backup)
    if command.to:
        host, port = _target(command.to)
        fields.update(host=host, to_port=port or exposure.ports.first)
    if command.keep_client_address is not None:
        fields.update(keeps_address=command.keep_client_address, hides_by_choice=not command.keep_client_address)
    elif replace(exposure, **fields).needs_lan and not exposure.hides_by_choice:
        fields["keeps_address"] = True
    if command.allow or command.allow_file:
        fields["has_chosen"] = True
    if command.allow:
        fields["allowed"] = None if command.allow == "any" else clients_in(command.allow.split(","), version)
    if command.allow_file:
        fields["allowed"] = clients_in(LIST_FILES[command.allow_file], version)
    if command.deny == "none":
        fields["denied"] = frozenset()
    elif command.deny:
        fields["denied"] = exposure.denied | clients_in(command.deny.split(","), version)
    if command.undeny:
        fields["denied"] = exposure.denied - clients_in([command.undeny], version)
    if command.deny_file:
        fields["deny_files"] = frozenset() if command.deny_file == "none" else exposure.deny_files | {command.deny_file}
    if command.limit and "/" not in command.limit:
        fields["limit"] = 0 if command.limit == "none" else int(command.limit)
    return replace(exposure, **fields)


def _has_impossible_backend(exposure):
    """backup-backend.md and backend-names.md: what `--keep-client-address` and `--backup` rule out."""
    primary, *spare = exposure.backends
    if spare and (spare[0].host, spare[0].to_port) == (primary.host, primary.to_port):
        return True
    if not exposure.keeps_address:
        return False
    is_one_way = exposure.ports.protocol == "udp" or (primary.host == ON_GATEWAY and exposure.needs_lan)
    return any(each.host == NAME for each in exposure.backends) or bool(spare and is_one_way)


@dataclass(frozen=True)
class Model:
    exposures: dict = field(default_factory=dict)
    """By their `Ports`."""
    outbound: dict = field(default_factory=dict)
    """The `--address` of each listed host, which is in the first house."""
    houses: int = 1
    powered_off: str = ""
    backup_gateways: frozenset = frozenset()
    stopped: frozenset = frozenset()
    """The addresses in the first house whose services are stopped."""
    named: int = 0
    """The index of the host that has NAME."""

    @property
    def gateways(self):
        return [name for name, house in HOUSES.items() if house <= self.houses]

    def place(self, key):
        """`key` is an exposure's `Ports`, or an outbound host's address, here and below."""
        return self.exposures[key].place if key in self.exposures else FIRST_HOUSE

    def allowed(self, key):
        """Return the gateways that the user has allowed."""
        place = self.place(key)
        return list(place.via) or [x for x in self.gateways if not place.lan or HOUSES[x] == HOUSES[place.lan]]

    def allowed_houses(self, key):
        return {HOUSES[name] for name in self.allowed(key)}

    def is_unclear(self, exposure):
        return self.houses > 1 and exposure.needs_lan and exposure.place == ANYWHERE

    def tier(self, key, gateway, spread=1):
        """backup-line.md: a pool's own order overrides the gateways' marks, and each shard has a first choice."""
        via = self.place(key).via
        return max(via.index(gateway) - spread + 1, 0) if gateway in via else int(gateway in self.backup_gateways)

    def has_backups(self, key):
        return len({self.tier(key, name) for name in self.allowed(key)}) > 1

    def resolved(self, exposure):
        return replace(exposure, host=HOSTS[exposure.ports.version][self.named]) if exposure.host == NAME else exposure

    def works(self, backend, gateway):
        return HOUSES[gateway] != 1 or self.resolved(backend).host not in self.stopped

    def serving(self, key):
        """Return the backend that gets new flows, and the gateways that reach it. The primary beats the backup."""
        live = [name for name in self.allowed(key) if name != self.powered_off]
        if key not in self.exposures:
            return None, live
        for backend in self.exposures[key].backends:
            if reaching := [name for name in live if self.works(backend, name)]:
                return backend, reaching
        return None, []

    def is_served(self, key):
        return bool(self.serving(key)[1])

    def best_gateways(self, key, spread=1):
        tiers = {name: self.tier(key, name, spread) for name in self.serving(key)[1]}
        return [name for name, tier in tiers.items() if tier == min(tiers.values())]

    def services_in(self, house):
        """Return the backends that a gateway of this house may reach."""
        exposures = (each for ports, each in self.exposures.items() if house in self.allowed_houses(ports))
        return [self.resolved(backend) for each in exposures for backend in each.backends]

    def sharing_places(self, command, selected, pools):
        """Return the model in which the `selected` ports and the others of their `pools` have one place."""
        exposures = dict(self.exposures)
        for ports in selected:
            neighbours = [x for x in exposures if pools.get(x) == pools.get(ports)]
            inherited = (exposures[x].place for x in neighbours if exposures[x].place != ANYWHERE)
            place = place_of(command) or next(inherited, ANYWHERE)
            exposures |= {x: replace(exposures[x], place=place) for x in neighbours}
        return replace(self, exposures=exposures)

    def sharing_lists(self, mappings):
        """Return the model with the lists that ports have got from others, according to the list's `mappings`.

        The packets then show whether those hold, and `is_bypassed` whether they suffice.
        """

        def files(refs):
            return frozenset(x for x in LIST_FILES for ref in refs if x == f"/run/{ref['name'].rpartition('-')[0]}.txt")

        exposures = dict(self.exposures)
        for ports in mappings.keys() & exposures.keys():
            if any(each.protocol == ports.protocol and each != ports for each in exposures):
                mapping, exposure = mappings[ports], exposures[ports]
                allowed = [
                    *mapping["sources"],
                    *(x for each in files(mapping["allow_lists"]) for x in LIST_FILES[each]),
                ]
                if not exposure.has_chosen:
                    exposure = replace(exposure, allowed=clients_in(allowed, ports.version) if allowed else None)
                denied = clients_in(mapping["deny"], ports.version)
                exposures[ports] = replace(exposure, denied=denied, deny_files=files(mapping["deny_lists"]))
        return replace(self, exposures=exposures)

    def selected(self, command, placements):
        """Return the ports that `add` or `remove` acts on."""
        if "/" not in command.subject:
            return [each for each in self.exposures if placements[each].pool == command.subject]
        named = named_ports(command)
        if command.to:
            return named
        found = [each for each in self.exposures if each.text in {x.text for x in named}]
        if command.address or command.verb == "remove":
            found = [each for each in found if each.address == command.address]
        return [each for each in found if each.version == 6 or not command.ipv6]

    def after(self, command, placements):
        """Return the model once the command has been accepted."""
        if command.verb == "outbound":
            others = {host: address for host, address in self.outbound.items() if host != command.subject}
            return replace(self, outbound=others if command.remove else others | {command.subject: command.address})
        exposures = dict(self.exposures)
        for ports in self.selected(command, placements):
            if command.verb == "remove":
                del exposures[ports]
            else:
                exposures[ports] = _changed(exposures.get(ports, Exposure(ports)), command)
        return replace(self, exposures=exposures)

    def may_refuse(self, command, placements):
        """Return whether the manual has a reason to refuse the command. One that is accepted must work regardless."""
        if command.verb == "outbound":
            if self.houses > 1 and not (command.remove or command.lan or command.subject in self.outbound):
                return True
            return not command.remove and self.outbound.get(command.subject, command.address) != command.address
        selected = self.selected(command, placements)
        if command.verb == "remove":  # the port would stay open
            closed = {each.text for each in selected}
            return any(x.text in closed and x not in selected and x.public in PUBLIC.values() for x in self.exposures)
        after = self.after(command, placements).exposures
        return any(self._conflicts(after[ports], after, command, placements) for ports in selected)

    def _conflicts(self, new, after, command, placements):
        others = [each for each in after.values() if each is not new and each.ports.version == new.ports.version]
        same_host = [placements.get(each.ports) for each in others if each.host == new.host]
        if placed := placements.get(new.ports):
            pools = [placed]
            if command.share_pool and any(each != placed for each in same_host):
                return True  # a port cannot change its pool
        else:
            pools = [each for each in same_host if each and command.share_pool]
        neighbours = [each for each in others if placements.get(each.ports) in pools]
        is_spread = command.spread > 1 if command.spread else any(len(each.owners) > 1 for each in pools)
        is_routed = any(each.is_routed for each in (new, *neighbours))
        keeps_connections = command.keep_connections
        if keeps_connections is None:
            keeps_connections = any(each.session_addresses for each in pools)
        routed = [backend for each in others for backend in each.backends if backend.is_routed]
        return (
            self.is_unclear(new)
            or (command.via == "any" and self.houses > 1 and any(each.needs_lan for each in neighbours))
            or _has_impossible_backend(new)
            or any(each.host != new.host for each in neighbours)
            or any(each.ports.text == new.ports.text for each in neighbours)
            or any(own.is_routed and each.shares_target(own) for own in new.backends for each in routed)
            or (is_spread and (is_routed or keeps_connections))
            or (command.keep_connections is False and (is_routed or command.keep_client_address))
            or (command.keep_connections and new.host == ON_GATEWAY)
        )

    def exposure_at(self, address, protocol, port):
        found = [
            x for x in self.exposures if (x.public, x.protocol) == (address, protocol) and x.first <= port <= x.last
        ]
        return self.exposures[max(found, key=lambda each: bool(each.address))] if found else None

    def service_of(self, probe):
        """Return (host, port, whether it sees the client) of an inbound probe, regardless of lists, or None."""
        if exposure := self.exposure_at(probe.destination, probe.protocol, probe.port):
            exposure = self.resolved(self.serving(exposure.ports)[0] or exposure)
            port = exposure.to_port + probe.port - exposure.ports.first
            return exposure.host, port, exposure.keeps_address or exposure.host == ON_GATEWAY
        return None

    def routed_hosts(self):
        return {*self.outbound, *(each.host for each in self._backends() if each.is_routed)}

    def confined(self):
        """outbound.md: return the addresses of the listed hosts, in both IP versions."""
        return {x for pair in zip(*HOSTS.values(), strict=True) if set(pair) & self.outbound.keys() for x in pair}

    def _backends(self):
        return [backend for each in self.exposures.values() for backend in each.backends]

    def routes(self, host, protocol, port):
        """Return whether the host's script, or a gateway's agent, keeps packets from this port off the home line."""
        kept = any(each.keeps_address and each.leads_to(host, protocol, port) for each in self._backends())
        return kept or host in self.outbound

    def probes(self):
        """Yield flows to all public ports, open or not, and from the LAN hosts' exposed and other ports."""
        for (version, clients), (protocol, ports) in product(CLIENTS.items(), PROBED_PORTS.items()):
            for address, port in product((PUBLIC[version], EXTRA[version]), ports):
                for client in clients if self.exposure_at(address, protocol, port) else clients[:1]:
                    yield Probe(protocol, client, 0, address, port)
            for host in HOSTS[version]:
                yield Probe(protocol, host, 0, clients[0], PEER_PORT)
                for port, client in product(SERVICE_PORTS if protocol == "udp" else (), clients[:2]):
                    if self.expects(call := Probe(protocol, host, port, client, 0)) != UNSPECIFIED:
                        yield call

    def expects(self, probe):
        """Return a Delivery, BLOCKED or UNSPECIFIED. The lab's home line delivers nothing to clients."""
        if probe.is_inbound:
            exposure = self.exposure_at(probe.destination, probe.protocol, probe.port)
            if exposure is None or not exposure.admits(probe.source) or not self.is_served(exposure.ports):
                return BLOCKED
            host, port, sees_client = self.service_of(probe)
            return Delivery((exposure.ports,), host, port, ((probe.source, 0),) if sees_client else ())
        if probe.source_port:
            return self._from_service(probe)
        if probe.source not in self.outbound:
            return BLOCKED
        public = self.outbound[probe.source] or PUBLIC[version_of(probe.source)]
        return Delivery((probe.source,), probe.destination, probe.port, ((public, 0),))

    def _from_service(self, probe):
        service = (probe.source, "udp", probe.source_port)
        exposures = [each for each in self.exposures.values() if each.is_routed and each.leads_to(*service)]
        if not exposures or not all(self.is_served(each.ports) for each in exposures):
            return UNSPECIFIED
        sources = tuple((x.ports.public, x.ports.first + probe.source_port - x.to_port) for x in exposures)
        if [self.exposure_at(address, "udp", port) for address, port in sources] != exposures:
            return UNSPECIFIED  # another exposure has taken precedence on that public port
        admitted = [each.admits(probe.destination) for each in exposures]
        if not all(admitted):
            return UNSPECIFIED if any(admitted) else BLOCKED
        return Delivery(tuple(each.ports for each in exposures), probe.destination, 0, sources)

    def is_bypassed(self, exposure):
        """Return whether a client that is not on the allow-list reaches the same public port or service unasked."""
        if exposure.allowed is None or not exposure.has_chosen:
            return False
        for other in self.exposures.values():
            ports = other.ports
            if other.has_chosen or self.exposure_at(ports.public, ports.protocol, ports.first) is not other:
                continue
            same_port = (ports.public, ports.text) == (exposure.ports.public, exposure.ports.text)
            same_house = self.allowed_houses(ports) & self.allowed_houses(exposure.ports)
            same_target = same_house and any(a.shares_target(b) for a, b in product(other.backends, exposure.backends))
            if ports.version == exposure.ports.version and (same_port or same_target):
                strangers = set(CLIENTS[ports.version]) - exposure.allowed
                if any(map(other.admits, strangers)):
                    return True
        return False
