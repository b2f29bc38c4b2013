"""What a user asks for: the options of `bgplb expose`, which are also the fields of a service in a services file."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Any, Literal, Self

from pydantic import BeforeValidator, ConfigDict, Field, ValidationError, WithJsonSchema, model_validator

from fsm.records.backends import is_name, is_unicast
from fsm.shards import MAX_SPREAD
from fsm.types import MAX_CHECK_INTERVAL_S
from orchestrator.config.problems import flag, problems_of, quoted, ranged, setting
from orchestrator.config.sections import NAME_RULE
from orchestrator.expose import client_options
from orchestrator.expose.client_options import NONE, ClientOptions, ListFiles
from orchestrator.manifests import exposures, forwarding
from orchestrator.manifests.addresses import typed_range
from orchestrator.manifests.exposures import Ports
from orchestrator.manifests.fields import Manifest, Name
from orchestrator.manifests.forwarding import REQUEST_RULE, Backup
from orchestrator.manifests.outbound import host_prefix
from orchestrator.manifests.pools import HOST_RULE, LABEL_RULE, PATH_RULE, HttpHost, HttpPath, PoolLabel

_WITH_PORT = re.compile(r"(\[[^]]+\]|[^:]+):[0-9].*")


def _as_text(value: object) -> object:
    return str(value) if type(value) is int else value


def _as_list(value: object) -> object:
    return value if isinstance(value, list | tuple) else [value]


def _joined(value: object) -> object:
    is_words = isinstance(value, list) and all(isinstance(each, str) for each in value)
    return ",".join(value) if is_words and isinstance(value, list) else value


def _one_or_more(*types: str) -> WithJsonSchema:
    one = {"type": list(types) if len(types) > 1 else types[0]}
    return WithJsonSchema({"anyOf": [one, {"type": "array", "items": one}]})


_Numbers = Annotated[str, BeforeValidator(_as_text), WithJsonSchema({"type": ["string", "integer"]})]
Texts = Annotated[tuple[str, ...], Field(strict=False), BeforeValidator(_as_list), _one_or_more("string")]
_Entries = Annotated[
    tuple[str, ...], Field(strict=False, min_length=1), BeforeValidator(_as_list), _one_or_more("string")
]
_Limits = Annotated[
    tuple[_Numbers, ...], Field(strict=False), BeforeValidator(_as_list), _one_or_more("string", "integer")
]
_Gateways = Annotated[str, BeforeValidator(_joined), _one_or_more("string")]


class Options(Manifest):
    """Options that a command line or a file gives. None is one that was left out."""

    model_config = ConfigDict(alias_generator=lambda name: name.replace("_", "-"))

    @classmethod
    def of_flags(cls, values: Mapping[str, Any]) -> Self:
        """`values` has a command's parameters by name. Raises ValueError."""
        given = {x.alias: values[name] for name, x in cls.model_fields.items() if values.get(name) not in (None, ())}
        try:
            return cls.model_validate(given)
        except ValidationError as error:
            raise ValueError("\n".join(f"--{each}" for each in problems_of(error, cls, ""))) from None


class Placed(Options):
    """The options that ports and outbound hosts have in common."""

    address: str | None = setting(
        None, "One address of the server, on its link or routed to it. Default: all its own", allowed="an IP address"
    )
    via: _Gateways | None = setting(
        None, "Use only these gateways, in this order, and fail back", allowed="names of gateways, such as gw-a,gw-b"
    )
    lan: str | None = setting(
        None, "With gateways in several places: the host is on the LAN of this one", allowed="a gateway's name"
    )

    @cached_property
    def public(self) -> str:
        """The normalised `address`, or ""."""
        return exposures.parse_address("--address", self.address)


@dataclass(frozen=True)
class Route:
    """One port range of a request, with the host ("" for the gateways) and first port that it leads to."""

    ports: Ports
    host: str
    port: int
    backup: Backup | None
    has_http_check: bool
    udp_request: str | None


class Request(Placed):
    """Ports that lead to one host. Its methods raise ValueError with a text that begins with the option."""

    ports: _Numbers = setting(
        ..., "The public ports", allowed="ports such as 443/tcp, 5000-5010/udp, 80,443/tcp or 53/tcp+udp"
    )
    to: str | None = setting(
        None,
        "The service's address or host name, or `gateway` for each gateway itself",
        allowed="HOST or HOST:PORT, such as 192.168.1.20:8443",
    )
    label: PoolLabel | None = setting(None, "What status and notifications call it", allowed=LABEL_RULE)
    backup: str | None = setting(
        None, "Gets new connections while the service fails its check", allowed="HOST or HOST:PORT"
    )
    optional: bool | None = flag(None, "The service may be off: status shows that, but stays OK")
    ipv6: bool = flag(False, "IPv6 instead of IPv4; an IPv6 address implies it")
    allow: _Entries | None = setting(
        None,
        "Admit only these clients, or `any`. Default: the list of the service's other ports, if they have one",
        allowed="one or more ranges, such as 198.51.100.0/24; leave the field out to have no list",
    )
    allow_file: _Entries | None = setting(
        None, "The same from list files", allowed="one or more files; leave the field out to have no list"
    )
    deny: Texts = setting((), "Block these clients. `none` lifts all other bans", allowed="one or more ranges")
    undeny: Texts = setting((), "Lift the ban of these clients", allowed="one or more ranges")
    deny_file: Texts = setting(
        (), "Block the clients in these list files. `none` drops all others", allowed="one or more files"
    )
    undeny_file: Texts = setting((), "Drop the deny files of these names", allowed="one or more names of files")
    limit: _Limits = setting(
        (), "For each client: open connections, new ones, or both", allowed="100, a rate such as 20/s, or both"
    )
    keep_client_address: bool | None = flag(
        None, "The service sees its clients' addresses; the default for a LAN host, which takes one step for that"
    )
    keep_connections: bool | None = flag(
        None, "Hidden clients' connections survive a power cut too. Default: true if the site has a range"
    )
    share_pool: bool = flag(False, "Put new ports in one pool with the host's others, to save addresses")
    pool: Name | None = setting(
        None, "The name of the pool. Ports with the same one fail over together", allowed=NAME_RULE
    )
    pool_address: str | None = setting(
        None, "Private address of a new pool, outside your networks. Default: a free one", allowed="an IP address"
    )
    spread: int | None = ranged(None, "Divide the clients among this many gateways", 1, MAX_SPREAD)
    check: Literal["every-port", "first-port", "connect", "host", "none"] | None = setting(
        None, "What must pass. Default: every-port", allowed="every-port, first-port, connect, host or none"
    )
    check_interval: int | None = ranged(None, "Time between two checks. Default: 2", 1, MAX_CHECK_INTERVAL_S, "seconds")
    http_path: HttpPath | None = setting(None, "Also check by HTTP GET, without TLS", allowed=PATH_RULE)
    https_path: HttpPath | None = setting(None, "Also check by HTTPS GET", allowed=PATH_RULE)
    http_host: HttpHost | None = setting(None, "Host header and TLS server name of the GET", allowed=HOST_RULE)
    verify_certificate: bool | None = flag(None, "Require a trusted certificate for that name")
    udp_request: forwarding.Request | None = setting(
        None, "A datagram to which the UDP service must reply", allowed=REQUEST_RULE
    )

    @model_validator(mode="before")
    @classmethod
    def _drop_nulls(cls, data: Any) -> Any:
        """An allow-list whose entries were all deleted is empty, which is an error. If absent, it would admit all."""
        if not isinstance(data, dict):
            return data
        data = data | {name: [] for name in ("allow", "allow-file") if data.get(name, ()) is None}
        known = {each.alias for each in cls.model_fields.values()} if None in data.values() else ()
        return {name: value for name, value in data.items() if value is not None or name not in known}

    @cached_property
    def ranges(self) -> list[Ports]:
        return exposures.parse_port_list(self.ports)

    @cached_property
    def routes(self) -> list[Route]:
        """Where `to` leads each range; none without it."""
        if self.to is None:
            return []
        routes = self.routes_for(self.ranges, exposures.parse_targets(self.to, self.ranges))
        if self.pool_address and len(routes) > 1 and not (self.share_pool or self.pool):
            raise ValueError("--pool-address: each port or range needs its own; give them one at a time")
        return routes

    @cached_property
    def own_address(self) -> str:
        """The normalised `pool_address`, or ""."""
        return exposures.parse_address("--pool-address", self.pool_address)

    @cached_property
    def version(self) -> int:
        hosts = (each.host for each in self.routes)
        return exposures.ip_version((*hosts, self.public, self.own_address), ipv6=self.ipv6)

    @property
    def check_name(self) -> str | None:
        """`check` as a manifest spells it."""
        return self.check and self.check.title().replace("-", "")

    @property
    def http_scheme(self) -> str:
        if self.http_path is not None and self.https_path is not None:
            raise ValueError("give either --http-path or --https-path")
        return "HTTP" if self.http_path else "HTTPS" if self.https_path else ""

    def clients(self, files: ListFiles) -> ClientOptions:
        """Parse the options that say who may connect, and read their files."""
        return client_options.parse(
            allow=self.allow,
            allow_files=self.allow_file,
            deny=self.deny,
            undeny=self.undeny,
            deny_files=self.deny_file,
            undeny_files=self.undeny_file,
            limits=self.limit,
            files=files,
        )

    def routes_for(self, ranges: list[Ports], targets: list[tuple[str, int]]) -> list[Route]:
        """Give each range its (host, port), and the check options that suit its protocol."""
        has_udp = any(each.protocol == "udp" for each in ranges)
        checked = self._http_checked(ranges, targets)
        return [
            Route(
                ports,
                host,
                port,
                backup,
                has_http_check=ports in checked,
                udp_request=self.udp_request if ports.protocol == "udp" or not has_udp else None,
            )
            for ports, (host, port), backup in zip(ranges, targets, self._backups(ranges), strict=True)
        ]

    def _http_checked(self, ranges: list[Ports], targets: list[tuple[str, int]]) -> list[Ports]:
        """Among several TCP ports, 80 gets no HTTPS check and 443 no HTTP check."""
        if not self.http_scheme and self.http_host is None and self.verify_certificate is None:
            return []
        tcp = {each: port for each, (_, port) in zip(ranges, targets, strict=True) if each.protocol == "tcp"}
        if not tcp:
            option = "--https-path" if self.https_path else "--http-path"
            raise ValueError(f"{option} needs a TCP port; for UDP there is --udp-request")
        of_other_scheme = {"HTTP": 443, "HTTPS": 80}.get(self.http_scheme)
        return [each for each, port in tcp.items() if port != of_other_scheme] or list(tcp)

    def _backups(self, ranges: list[Ports]) -> Iterator[Backup | None]:
        if self.backup is None or self.backup == NONE:
            yield from [None] * len(ranges)
            return
        try:
            targets = exposures.parse_targets(self.backup, ranges)
        except ValueError as error:
            raise ValueError(str(error).replace("--to", "--backup")) from None
        has_port = _WITH_PORT.fullmatch(self.backup) is not None and not is_unicast(self.backup)
        for host, port in targets:
            yield Backup.model_construct().edited(to=host or None, to_port=port if has_port else None)


class OutboundRequest(Placed):
    """A LAN host that reaches the internet from the server's public address."""

    host: str = setting(..., "An address or prefix on the gateways' LAN", allowed="an address or a prefix")

    @cached_property
    def prefix(self) -> str:
        """The normalised `host`. Raises ValueError."""
        refuse_name(self.host, "the gateways' rules for outbound traffic")
        try:
            prefix = host_prefix(typed_range(self.host))
        except ValueError as error:
            raise ValueError(f"HOST: {quoted(self.host)}: must be {error}") from None
        if self.public and (":" in self.public) != (":" in prefix):
            raise ValueError("HOST and --address must agree: IPv4 is not translated to IPv6")
        return prefix


def refuse_name(host: str, rules: str) -> None:
    if is_name(host):
        raise ValueError(f"HOST: {quoted(host)}: must be a fixed address, not a name, because {rules} match the source")
