"""Models the `portMappings`, `sharedPorts` and `forwards` of an EIPPool."""

from collections.abc import Iterator, Sequence
from ipaddress import ip_address, ip_network
from typing import Annotated, Any, Literal, Self

from pydantic import ConfigDict, Field, JsonValue, model_validator

from fsm.records.address_lists import MAX_LISTS, ListRef
from fsm.records.backends import EXCLUDED_PATTERN, MAX_NAME_LENGTH, NAME_PATTERN, is_name, is_unicast
from fsm.records.cluster import PortRange
from fsm.records.forwarding import (
    CHECK_INTERVAL_S,
    HOST,
    MAX_ALLOWED,
    MAX_ALLOWED_PER_POOL,
    MAX_CLIENT_LIMIT,
    MAX_REMAPPED_PORTS,
    NO_CHECK,
    RATE_PERIODS_S,
    Forward,
    PortMapping,
    PortRule,
)
from fsm.types import MAX_CHECK_INTERVAL_S
from orchestrator.config.problems import flag, raise_if_invalid, ranged, setting
from orchestrator.manifests.fields import MAX_PREFIX_LENGTH, RULES, Check, Manifest, Name, cel_text, matching, network

UNICAST_RULE = "a unicast IP address that is neither loopback nor link-local, such as 192.168.1.20"
_HOST_RULE = f"{UNICAST_RULE}, or a host name such as nas.lan"
_NAMED_RULE = "true if to is a name: the route of the replies needs the host's fixed address"
REQUEST_RULE = "1 to 512 bytes in hexadecimal, such as 70696e67"
ASCENDING_RULE = "at least port"
SAME_FAMILY_RULE = "of the same IP version as address"
SHIFTED_RULE = f"equal to port, or the start of at most {MAX_REMAPPED_PORTS} ports that end at or below 65535"
UDP_ONLY_RULE = "left out unless protocol is UDP and check is neither Host nor None"
_OTHER_TARGET_RULE = "another host or port than to and toPort"
_CHECKED_RULE = "left out if check is None: only a check can switch to the backup"
_ONE_SENDER_RULE = "left out for UDP without masquerade: that port maps both ways, and only one host can send from it"
CLIENT_RULE = "an address, or a prefix without host bits, such as 198.51.100.7 or 203.0.113.0/24"
ALLOW_LIST_RULE = f"a list of 1 to {MAX_ALLOWED} addresses and prefixes; leave it out to allow everyone"
CLIENT_FAMILY_RULE = "of the same IP version as to"
ALLOWED_TOTAL_RULE = f"mappings with at most {MAX_ALLOWED_PER_POOL} sources in total"
_DENIED_TOTAL_RULE = f"mappings with at most {MAX_ALLOWED_PER_POOL} deny entries in total"
_RATE_RULE = f"1 to {MAX_CLIENT_LIMIT} per s, m or h, such as 20/s"
_LISTS_RULE = f"a list of 1 to {MAX_LISTS} names of AddressLists"


def unicast(text: str) -> str:
    """Return `text` as a normalised IP address. Raises ValueError unless it is a forwardable unicast address."""
    if not is_unicast(text):
        raise ValueError(UNICAST_RULE)
    return str(ip_address(text))


def parse_host(text: str) -> str:
    """Return `text` as a normalised host name or unicast address. Raises ValueError."""
    try:
        return text.lower() if is_name(text) else unicast(text)
    except ValueError:
        raise ValueError(_HOST_RULE) from None


def client_prefix(text: str) -> str:
    """Return an entry of an allow-list as a normalised prefix. Raises ValueError."""
    address, slash, length = text.partition("/")
    try:
        parsed = ip_address(address)
    except ValueError:
        raise ValueError(CLIENT_RULE) from None
    padded = len(length) > 1 and length.startswith("0")
    if padded or "%" in text or len(text) > MAX_PREFIX_LENGTH or getattr(parsed, "ipv4_mapped", None):
        raise ValueError(CLIENT_RULE)
    return str(network(text, CLIENT_RULE) if slash else ip_network(parsed))


def _within_total(mappings: tuple[PortMappingSpec, ...]) -> tuple[PortMappingSpec, ...]:
    if sum(len(each.sources or ()) for each in mappings) > MAX_ALLOWED_PER_POOL:
        raise ValueError(ALLOWED_TOTAL_RULE)
    return mappings


def _within_denied_total(mappings: tuple[PortMappingSpec, ...]) -> tuple[PortMappingSpec, ...]:
    if sum(len(each.deny or ()) for each in mappings) > MAX_ALLOWED_PER_POOL:
        raise ValueError(_DENIED_TOTAL_RULE)
    return mappings


_CEL_CLIENT = "isIP(self) || (isCIDR(self) && cidr(self) == cidr(self).masked())"
_CEL_TOTAL = f"self.map(m, has(m.sources) ? size(m.sources) : 0).sum() <= {MAX_ALLOWED_PER_POOL}"
ALLOWED_TOTAL = Check(_within_total, _CEL_TOTAL, ALLOWED_TOTAL_RULE)
DENIED_TOTAL = Check(_within_denied_total, _CEL_TOTAL.replace("sources", "deny"), _DENIED_TOTAL_RULE)
_Rate = Annotated[str, matching("^[1-9][0-9]{0,5}/[smh]$", _RATE_RULE, 16)]
_ListNames = Annotated[tuple[Name, ...], Field(strict=False, min_length=1, max_length=MAX_LISTS)]
_Client = Annotated[str, Check(client_prefix, _CEL_CLIENT, CLIENT_RULE, max_length=MAX_PREFIX_LENGTH)]
_AllowList = Annotated[tuple[_Client, ...], Field(strict=False, min_length=1, max_length=MAX_ALLOWED)]
Unicast = Annotated[
    str, Check(unicast, "isIP(self) && ip(self).isGlobalUnicast()", UNICAST_RULE, max_length=MAX_PREFIX_LENGTH)
]
_CEL_NAME = f"self.matches({cel_text(NAME_PATTERN)}) && !self.matches({cel_text(EXCLUDED_PATTERN)})"
_Host = Annotated[
    str,
    Check(parse_host, f"isIP(self) ? ip(self).isGlobalUnicast() : {_CEL_NAME}", _HOST_RULE, max_length=MAX_NAME_LENGTH),
]
Request = Annotated[str, matching(r"^([0-9A-Fa-f]{2})+$", REQUEST_RULE, 1024)]

_RELATIONS: list[JsonValue] = [
    {"rule": "!has(self.endPort) || self.endPort >= self.port", "message": ASCENDING_RULE, "fieldPath": ".endPort"},
    {
        "rule": "!has(self.address) || !has(self.to) || !isIP(self.to) || "
        "self.address.contains(':') == self.to.contains(':')",
        "message": SAME_FAMILY_RULE,
        "fieldPath": ".to",
    },
]
_CLIENT_RELATIONS: list[JsonValue] = [
    {
        "rule": f"!has(self.{field}) || self.{field}.all(s, s.contains(':') == self.to.contains(':'))",
        "message": CLIENT_FAMILY_RULE,
        "fieldPath": f".{field}",
    }
    for field in ("sources", "deny")
]
_CLIENT_RELATIONS += [
    # The CRD has these fields only to refuse them. Dropping them as unknown would open the port.
    {
        "rule": "!has(self.allowLists) && !has(self.denyLists)",
        "message": "without allowLists and denyLists, which need a manifest folder; use sources and deny",
    },
]
_FORWARD_RELATIONS: list[JsonValue] = [
    {
        "rule": "!has(self.toPort) || !has(self.endPort) || self.toPort == self.port || "
        f"(self.endPort - self.port < {MAX_REMAPPED_PORTS} && self.toPort + self.endPort - self.port <= 65535)",
        "message": SHIFTED_RULE,
        "fieldPath": ".toPort",
    },
    {
        "rule": "!has(self.udpRequest) || (self.protocol == 'UDP' && (!has(self.check) || "
        "!(self.check in ['Host', 'None'])))",
        "message": UDP_ONLY_RULE,
        "fieldPath": ".udpRequest",
    },
    {
        "rule": "!has(self.to) || isIP(self.to) || !has(self.masquerade) || self.masquerade",
        "message": _NAMED_RULE,
        "fieldPath": ".masquerade",
    },
]
_CEL_PORT = "(has(self.toPort) ? self.toPort : self.port)"
_BACKUP_RELATIONS: list[JsonValue] = [
    {"rule": f"!has(self.backup) || {rule}", "message": message, "fieldPath": path}
    for path, message, rule in (
        (
            ".backup",
            _OTHER_TARGET_RULE,
            "has(self.to) != has(self.backup.to) || (has(self.to) && self.to != self.backup.to) || "
            f"(has(self.backup.toPort) && self.backup.toPort != {_CEL_PORT})",
        ),
        (".backup", _CHECKED_RULE, "!has(self.check) || self.check != 'None'"),
        (".backup", _ONE_SENDER_RULE, "self.protocol != 'UDP' || !has(self.masquerade) || self.masquerade"),
        (
            ".backup.to",
            SAME_FAMILY_RULE,
            "!has(self.backup.to) || !isIP(self.backup.to) || "
            "self.address.contains(':') == self.backup.to.contains(':')",
        ),
        (
            ".backup.toPort",
            SHIFTED_RULE,
            "!has(self.backup.toPort) || !has(self.endPort) || self.backup.toPort == self.port || "
            f"(self.endPort - self.port < {MAX_REMAPPED_PORTS} && "
            "self.backup.toPort + self.endPort - self.port <= 65535)",
        ),
        (
            ".masquerade",
            _NAMED_RULE,
            "!has(self.backup.to) || isIP(self.backup.to) || !has(self.masquerade) || self.masquerade",
        ),
    )
]


class _Ports(Manifest):
    protocol: Literal["TCP", "UDP"] = setting(..., "Transport protocol", allowed="TCP or UDP")
    port: int = ranged(..., "The port, or the first of a range", 1, 65535)
    end_port: int | None = ranged(None, "The last port of a range", 1, 65535)

    def _range(self) -> tuple[str, int, int]:
        return self.protocol.lower(), self.port, self.end_port or self.port


class ClientLimit(Manifest):
    """What one client may use. An IPv6 client is a /64."""

    connections: int | None = ranged(None, "Open connections of one client. Default: no limit", 1, MAX_CLIENT_LIMIT)
    rate: _Rate | None = setting(None, "New connections of one client. Default: no limit", allowed=_RATE_RULE)


class PortMappingSpec(_Ports):
    """Public ports that the edges DNAT to a pool address, keeping the port number and the client's address."""

    model_config = ConfigDict(json_schema_extra={RULES: [*_RELATIONS, *_CLIENT_RELATIONS]})

    address: Unicast | None = setting(
        None,
        "Address that clients connect to: the edge's own, on its link or routed to it. Default: all its own addresses",
        allowed="an IP address",
    )
    to: Unicast = setting(..., "Where the edges send these ports", allowed="an address of the pool")
    sources: _AllowList | None = setting(
        None, "The clients that may connect; the edges drop all others. Default: everyone", allowed=ALLOW_LIST_RULE
    )
    deny: Annotated[tuple[_Client, ...], Field(strict=False, max_length=MAX_ALLOWED)] | None = setting(
        None,
        "The clients that the edges drop, even if they are allowed",
        allowed=f"a list of up to {MAX_ALLOWED} addresses and prefixes",
    )
    allow_lists: _ListNames | None = setting(
        None, "Long lists that add to `sources`. Not in Kubernetes", allowed=_LISTS_RULE
    )
    deny_lists: _ListNames | None = setting(
        None, "Long lists that add to `deny`. Not in Kubernetes", allowed=_LISTS_RULE
    )
    limit: ClientLimit | None = setting(
        None, "What one client may use. An IPv6 client is a /64", allowed="a mapping with connections, rate or both"
    )

    def record(self) -> PortMapping:
        limit = self.limit
        rate, unit = limit.rate.split("/") if limit and limit.rate else ("0", "s")
        return PortMapping(
            self.address or "",
            *self._range(),
            self.to,
            sources=tuple(dict.fromkeys(self.sources or ())),
            deny=tuple(dict.fromkeys(self.deny or ())),
            allow_lists=tuple(map(ListRef, dict.fromkeys(self.allow_lists or ()))),
            deny_lists=tuple(map(ListRef, dict.fromkeys(self.deny_lists or ()))),
            client_connections=(limit.connections or 0) if limit else 0,
            client_rate=int(rate),
            client_rate_period_s=RATE_PERIODS_S[unit],
        )

    @model_validator(mode="before")
    @classmethod
    def _keep_null_sources(cls, data: Any) -> Any:
        """Treat an allow-list whose entries were all deleted as empty, which is an error, and not as absent."""
        if not isinstance(data, dict):
            return data
        return data | {field: [] for field in ("sources", "allowLists") if data.get(field, ()) is None}

    @model_validator(mode="after")
    def _check_relations(self) -> Self:
        broken = list(_errors(self.record()))
        for field, clients in (("sources", self.sources), ("deny", self.deny)):
            foreign = (n for n, client in enumerate(clients or ()) if (":" in client) != (":" in self.to))
            broken += ((f"{field}.{n}", CLIENT_FAMILY_RULE) for n in foreign)
        raise_if_invalid(broken)
        return self


class SharedPortsSpec(_Ports):
    """Ports of the edges' own addresses that Services may claim."""

    model_config = ConfigDict(json_schema_extra={RULES: _RELATIONS[:1]})

    def record(self) -> PortRange:
        return PortRange(*self._range())

    @model_validator(mode="after")
    def _check_relations(self) -> Self:
        raise_if_invalid([("endPort", ASCENDING_RULE)] if self.record().end_port < self.port else [])
        return self


class Backup(Manifest):
    """The service that gets new connections while the forward's own fails its check."""

    to: _Host | None = setting(
        None, "Its address or name. Default: each gateway itself", allowed="an IP address or a host name"
    )
    to_port: int | None = ranged(None, "Its port, or the first of its range. Default: the forward's toPort", 1, 65535)


class ForwardSpec(_Ports):
    """Ports of a pool address that the gateways DNAT to a service, with a health check of that service."""

    model_config = ConfigDict(json_schema_extra={RULES: [*_RELATIONS, *_FORWARD_RELATIONS, *_BACKUP_RELATIONS]})

    address: Unicast = setting(..., "Address at which the traffic arrives", allowed="an address of the pool")
    to: _Host | None = setting(
        None,
        "Address of the service, or a name that each gateway resolves. Default: each gateway itself",
        allowed="an IP address or a host name",
    )
    to_port: int | None = ranged(None, "Port of the service, or the first of its range. Default: port", 1, 65535)
    masquerade: bool = flag(
        True,
        "Use the gateway's address as the source, so that a service on another host replies to the gateway. "
        "That service takes clients for LAN hosts, so the status asks you to state this field",
    )
    check: Literal["EveryPort", "FirstPort", "Connect", "Host", "None"] = setting(
        "EveryPort",
        "Which ports must be open. Connect: the first, and its program must not close a TCP connection at once. "
        "Host: none, for ports that the service opens on demand. None: check nothing",
        allowed="EveryPort, FirstPort, Connect, Host or None",
    )
    check_interval_seconds: int = ranged(
        CHECK_INTERVAL_S,
        "Time between two attempts of the check, in seconds. Three equal results in a row count",
        1,
        MAX_CHECK_INTERVAL_S,
        "seconds",
    )
    udp_request: Request | None = setting(
        None,
        "Datagram to which a UDP service must reply. Without it, a silent port is not proven",
        allowed=REQUEST_RULE,
    )
    backup: Backup | None = setting(
        None,
        "The service that gets new connections while this one fails its check. A pool's forwards switch together",
        allowed="a mapping with to, toPort or both",
    )

    @property
    def lan_hosts(self) -> list[str]:
        """Its target and its backup, unless they are the gateways."""
        return [host for host in (self.to, self.backup.to if self.backup else None) if host]

    @property
    def routed_hosts(self) -> list[str]:
        """Those that see their clients, and so must reply via the gateways."""
        return [] if self.masquerade else self.lan_hosts

    @property
    def hides_by_choice(self) -> bool:
        return self.masquerade and "masquerade" in self.model_fields_set

    def record(self) -> Forward:
        target = self.to or "", self.to_port or self.port, self.masquerade
        check = self.check, self.udp_request or "", self.check_interval_seconds
        backup = (self.backup.to or "", self.backup.to_port or target[1]) if self.backup else ("", 0)
        return Forward(self.address, *self._range(), *target, *check, *backup)

    @model_validator(mode="after")
    def _check_relations(self) -> Self:
        rule = self.record()
        broken = list(_errors(rule))
        if not _can_shift(rule):
            broken.append(("toPort", SHIFTED_RULE))
        if self.udp_request and (self.protocol != "UDP" or self.check in (HOST, NO_CHECK)):
            broken.append(("udpRequest", UDP_ONLY_RULE))
        if (is_name(rule.to) or is_name(rule.backup)) and not rule.masquerade:
            broken.append(("masquerade", _NAMED_RULE))
        raise_if_invalid([*broken, *(_backup_errors(rule) if self.backup else ())])
        return self


def _can_shift(rule: Forward) -> bool:
    fits = len(rule.ports) <= MAX_REMAPPED_PORTS and rule.translated(rule.end_port) <= 65535
    return fits or rule.to_port == rule.port


def _backup_errors(rule: Forward) -> Iterator[tuple[str, str]]:
    backup = rule.to_backup()
    if backup == rule.to_primary():
        yield "backup", _OTHER_TARGET_RULE
    if rule.check == NO_CHECK:
        yield "backup", _CHECKED_RULE
    if rule.protocol == "udp" and not rule.masquerade:
        yield "backup", _ONE_SENDER_RULE
    yield from (("backup.to", text) for field, text in _errors(backup) if field == "to")
    if backup.to_port != rule.to_port and not _can_shift(backup):
        yield "backup.toPort", SHIFTED_RULE


def _errors(rule: PortRule) -> Iterator[tuple[str, str]]:
    if rule.end_port < rule.port:
        yield "endPort", ASCENDING_RULE
    if rule.address and rule.to and not is_name(rule.to) and (":" in rule.address) != (":" in rule.to):
        yield "to", SAME_FAMILY_RULE


def overlap_errors(field: str, rules: Sequence[PortRule]) -> Iterator[tuple[str, str]]:
    """Yield (field, allowed values) for each entry of the list `field` that repeats a port of an earlier one."""
    for index, rule in enumerate(rules):
        if earlier := next(filter(rule.overlaps, rules[:index]), None):
            yield f"{field}.{index}.port", f"ports that do not overlap {earlier.label} of the same pool"
