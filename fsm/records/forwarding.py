"""Records for the two halves of port forwarding: from an edge's address to a pool, and from a pool to a service."""

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import lru_cache
from hashlib import sha256
from ipaddress import collapse_addresses, ip_address, ip_network

from fsm.records.address_lists import ListRef, Lists
from fsm.records.outbound import SourceNat

EVERY_PORT, FIRST_PORT, CONNECT, HOST, NO_CHECK = "EveryPort", "FirstPort", "Connect", "Host", "None"
"""The values of `Forward.check`."""
CHECK_INTERVAL_S = 2
"""The default time between two attempts of a health check."""
MAX_REMAPPED_PORTS = 1024
"""The longest range that can be forwarded to other port numbers, since each port takes an entry in an nftables map."""
MAX_PROXIED_ADDRESSES = 256
"""The most addresses of one pool for which an edge answers ARP and NDP; each takes a neighbour entry."""
MAX_ALLOWED, MAX_ALLOWED_PER_POOL = 1024, 4096
"""The most prefixes in one allow-list, and in all those of a pool, whose spec must fit in an etcd request."""
MAX_CLIENT_LIMIT = 999_999
RATE_PERIODS_S = {"s": 1, "m": 60, "h": 3600}
"""The units of a client's rate limit."""


def format_ports(host: str, first: int, last: int) -> str:
    """Format ports as HOST:FIRST-LAST, leaving out an empty host and a last port that equals the first."""
    ports = str(first) if first == last else f"{first}-{last}"
    return f"[{host}]:{ports}" if ":" in host else f"{host}:{ports}" if host else ports


@dataclass(frozen=True, slots=True)
class PortRule:
    """Destination NAT of the `tcp` or `udp` ports `port` to `end_port` of `address`, to the address `to`."""

    address: str
    protocol: str
    port: int
    end_port: int
    to: str

    @property
    def version(self) -> int:
        """The IP version, which both addresses share."""
        return 6 if ":" in self.address + self.to else 4

    @property
    def ports(self) -> range:
        """The ports that clients connect to."""
        return range(self.port, self.end_port + 1)

    @property
    def label(self) -> str:
        """What clients connect to, such as `443/tcp` or `192.0.2.7:5000-5010/udp`."""
        return f"{format_ports(self.address, self.port, self.end_port)}/{self.protocol}"

    def translated(self, port: int) -> int:
        """Return the destination port that `port` has after the NAT."""
        return port

    def overlaps(self, other: PortRule) -> bool:
        """Return whether both rules claim the same port of the same address."""
        same = (self.address, self.protocol, self.version) == (other.address, other.protocol, other.version)
        return same and self.port <= other.end_port and other.port <= self.end_port


@dataclass(frozen=True, slots=True)
class PortMapping(PortRule):
    """On an edge: sends ports of `address` to the pool address `to`. An empty `address` means all of the edge's own."""

    sources: tuple[str, ...] = ()
    """The allow-list: prefixes of the clients that may connect. Without it and `allow_lists`, everyone may."""
    deny: tuple[str, ...] = ()
    """Prefixes of the clients that may not connect, even if they are allowed."""
    allow_lists: tuple[ListRef, ...] = ()
    """Long lists that add to `sources`."""
    deny_lists: tuple[ListRef, ...] = ()
    """Long lists that add to `deny`."""
    client_connections: int = 0
    """The most open connections of one client; 0 for no limit."""
    client_rate: int = 0
    """The most new connections of one client in `client_rate_period_s`; 0 for no limit."""
    client_rate_period_s: int = 1

    @property
    def lists(self) -> tuple[ListRef, ...]:
        return self.allow_lists + self.deny_lists

    @property
    def is_filtered(self) -> bool:
        """Whether a client's address decides if it may connect."""
        return bool(self.sources or self.deny or self.lists)

    @property
    def is_limited(self) -> bool:
        return bool(self.client_connections or self.client_rate)

    def unrestricted(self) -> PortMapping:
        """Return the mapping without its lists and limits."""
        return PortMapping(self.address, self.protocol, self.port, self.end_port, self.to)

    def allows(self, client: str, lists: Lists | None = None) -> bool:
        """Return whether the address `client`, of the mapping's IP version, may connect.

        A long list that is not among `lists` counts as empty.
        """
        if _is_listed(client, self.deny, self.deny_lists, lists or {}):
            return False
        return not (self.sources or self.allow_lists) or _is_listed(client, self.sources, self.allow_lists, lists or {})

    def decline_message(self, reason: str) -> str:
        """Return the text of the fault by which an edge declines this mapping."""
        return f"{self.label} is not forwarded: {reason}"


@dataclass(frozen=True, slots=True)
class Forward(PortRule):
    """On a gateway: sends ports of the pool address `address` to a service.

    `to` is an address, a host name that each gateway resolves, or empty for the gateway itself.
    """

    to_port: int
    """The service's port for `port`; the rest of a range follows it."""
    masquerade: bool = True
    check: str = EVERY_PORT
    udp_request: str = ""
    """A datagram, in hexadecimal, to which the service must reply."""
    check_interval_s: int = CHECK_INTERVAL_S
    backup: str = ""
    backup_port: int = 0
    """Like `to` and `to_port`, for new connections while that service fails. Port 0 means that there is no backup."""

    def translated(self, port: int) -> int:
        return port - self.port + self.to_port

    @property
    def target(self) -> str:
        """The service's address and ports, such as `192.168.1.20:443` or `gateway:8080`."""
        return format_ports(self.to or "gateway", self.to_port, self.translated(self.end_port))

    def to_primary(self) -> Forward:
        """Return the forward without its backup."""
        return replace(self, backup="", backup_port=0) if self.backup_port else self

    def to_backup(self) -> Forward:
        """Return the forward with its backup, if it has one, as the only target."""
        return replace(self.to_primary(), to=self.backup, to_port=self.backup_port) if self.backup_port else self


@lru_cache(maxsize=1024)
def merged(prefixes: tuple[str, ...]) -> tuple[str, ...]:
    """Return the fewest prefixes that cover the same addresses, in order. All must be of one IP version."""
    return tuple(map(str, collapse_addresses(map(ip_network, prefixes))))  # type: ignore[type-var]


def _is_listed(client: str, prefixes: tuple[str, ...], refs: tuple[ListRef, ...], lists: Lists) -> bool:
    if prefixes and bisect_right(_bounds(prefixes), int(ip_address(client))) % 2 == 1:
        return True
    return any(client in lists.get(each.digest, ()) for each in refs)


@lru_cache(maxsize=1024)
def _bounds(prefixes: tuple[str, ...]) -> tuple[int, ...]:
    """Return the first address of each merged prefix and the one after its last, in order."""
    networks = map(ip_network, merged(prefixes))
    return tuple(int(net.network_address) + offset for net in networks for offset in (0, net.num_addresses))


@lru_cache(maxsize=4096)
def digest(rules: tuple[PortRule, ...], proxy_neighbors: bool = False, source_nat: tuple[SourceNat, ...] = ()) -> str:
    """Return the hash by which an agent confirms that it applies these settings; "" if there is nothing to apply.

    This is wire format: the leader and the agent may be of different versions, and must get the same result.
    """
    if not (rules or proxy_neighbors or source_nat):
        return ""
    translations = ((each.source, each.to, each.on_lan, each.node) for each in source_nat)
    settings = [_hashed_fields(rule) for rule in rules], proxy_neighbors, *translations
    return sha256(repr(settings).encode()).hexdigest()[:16]


def _hashed_fields(rule: PortRule) -> tuple[object, ...]:
    """Return a rule's fields in their fixed order. A new field goes last, and only where it is in use."""
    ports = rule.address, rule.protocol, rule.port, rule.end_port, rule.to
    if isinstance(rule, PortMapping):
        return *ports, *_hashed_restrictions(rule)
    if isinstance(rule, Forward):
        return *ports, rule.to_port, rule.masquerade, rule.check, rule.udp_request, *_hashed_options(rule)
    return ports


def _hashed_restrictions(mapping: PortMapping) -> tuple[object, ...]:
    if not (mapping.deny or mapping.lists or mapping.is_limited):
        return (mapping.sources,) if mapping.sources else ()
    return (
        mapping.sources,
        mapping.deny,
        tuple((each.name, each.digest, each.ranges) for each in mapping.allow_lists),
        tuple((each.name, each.digest, each.ranges) for each in mapping.deny_lists),
        mapping.client_connections,
        mapping.client_rate,
        mapping.client_rate_period_s,
    )


def _hashed_options(forward: Forward) -> tuple[object, ...]:
    if forward.backup_port:
        return forward.check_interval_s, forward.backup, forward.backup_port
    return () if forward.check_interval_s == CHECK_INTERVAL_S else (forward.check_interval_s,)


def to_each_target(forwards: Iterable[Forward]) -> list[Forward]:
    """Return a forward without a backup for each service that `forwards` may lead to."""
    return [x for each in forwards for x in ((each.to_primary(), each.to_backup()) if each.backup_port else (each,))]


@lru_cache(maxsize=4096)
def unfiltered_digest(
    mappings: tuple[PortMapping, ...], proxy_neighbors: bool, source_nat: tuple[SourceNat, ...]
) -> str:
    """Return the `digest` that these settings would have without their lists and limits."""
    return digest(tuple(each.unrestricted() for each in mappings), proxy_neighbors, source_nat)
