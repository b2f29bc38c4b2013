"""The list of a site's servers, which each of them keeps in its configuration directory."""

from pathlib import Path
from typing import Annotated

from pydantic import Field

from orchestrator.config.files import load, parse
from orchestrator.config.problems import setting
from orchestrator.config.sections import DNS_LABEL, NAME_RULE, IpAddress, Section

FILE = "servers.yaml"


class ListedServer(Section):
    """A server of the site."""

    name: str = setting(..., "Name of the server, its edge and its orchestrator", allowed=NAME_RULE, pattern=DNS_LABEL)
    address: IpAddress = setting(..., "The address on its interface", allowed="an IPv4 or IPv6 address")
    public: str = setting(
        ..., "Where other hosts reach it", allowed="an IP address or a host name", pattern=r"^[-.:0-9A-Za-z]{1,253}$"
    )
    voter: bool = setting(False, "Its etcd member votes, instead of only keeping a copy", allowed="true or false")


class _ServersFile(Section):
    servers: Annotated[tuple[ListedServer, ...], Field(strict=False)] = setting(
        ..., "All servers, in the order in which they joined", allowed="a list of servers", min_length=1
    )


def read_servers(etc: Path) -> tuple[ListedServer, ...]:
    """Return all servers, including this one; none before the site's first server token. Raises ConfigError."""
    return load(etc / FILE, _ServersFile).servers if (etc / FILE).exists() else ()


def parse_servers(data: bytes) -> tuple[ListedServer, ...]:
    """Like `read_servers`, for the file's content."""
    return parse(data, _ServersFile, FILE).servers
