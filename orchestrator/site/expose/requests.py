"""What `bgplb expose add` asks for."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from orchestrator.intent._client_options import ClientOptions
from orchestrator.intent.exposures import Json, Ports
from orchestrator.site.expose import _backups
from orchestrator.site.expose._homes import Homes
from orchestrator.site.expose.known_hosts import KnownHosts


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
