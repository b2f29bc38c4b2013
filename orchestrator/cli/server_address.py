"""Chooses a server's addresses from the options and the host, for `bgplb init` and `bgplb restore`."""

import asyncio
import socket
from contextlib import suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING, Annotated

import typer

from orchestrator.cli import host_setup
from orchestrator.cli.environment import CliError, Environment, Exit
from orchestrator.cli.host_setup import unicast

if TYPE_CHECKING:
    from orchestrator.site.description import Decider
    from orchestrator.site.server import Server

HELM_UPGRADE = "helm upgrade bgplb deploy/kubernetes/chart --namespace bgplb-system --reuse-values"

LocalAddressOption = Annotated[
    str | None,
    typer.Option(metavar="IP", help="Behind 1:1 NAT: the address on this host. Default: that of the default route."),
]


def parse_endpoint(address: str) -> str:
    """Return the value of --address in canonical form."""
    from pydantic import TypeAdapter

    from orchestrator.intent.fields import ENDPOINT_RULE, Endpoint

    with suppress(ValueError):
        return unicast("--address", str(ip_address(address)))
    try:
        return TypeAdapter(Endpoint).validate_python(address.lower())
    except ValueError:
        raise CliError(Exit.BAD_INPUT, f"--address {address!r}: must be {ENDPOINT_RULE}") from None


def describe_host(name: str | None, public: str | None, local: str | None) -> "Decider":
    """Build this host's entry for site.yaml, taking omitted options from its host name, interfaces and routes."""
    from dataplane.nft.firewall import is_private
    from fsm.overlap import span
    from orchestrator.config.sections import NAME_RULE
    from orchestrator.site.description import Decider
    from orchestrator.site.local_network import INTERNET, addresses, uplink

    if "." in (name := host_setup.host_name(name)):
        raise CliError(Exit.BAD_INPUT, f"--name {name!r}: must be {NAME_RULE}")
    try:
        found = {ip_address(each[4][0]) for each in socket.getaddrinfo(public, None)} if public else set()
    except socket.gaierror as error:
        raise CliError(Exit.BAD_INPUT, f"--address {public!r}: {error.strerror}; create its DNS record") from error
    version = min((ip.version for ip in found), default=4)
    own = sorted(addresses() & {str(ip) for ip in found if ip.version == version and not ip.is_loopback})
    if local is not None:
        local = unicast("--local-address", local, local=True)
    elif own:
        local = own[0]
    elif route := asyncio.run(uplink(INTERNET[version], INTERNET[6])):
        local = route.address
    else:
        raise CliError(Exit.PREREQUISITE, "this host has no default route; give its address with --local-address")
    if public is None and is_private(span(local)):
        fix = f"behind 1:1 NAT, give the public one with --address; if gateways reach it, use --address {local}"
        raise CliError(Exit.BAD_INPUT, f"this host's address {local} is private: {fix}")
    return Decider(name=name, address=local, endpoint=None if public == local else public)


def requested_location(server: "Server", public: str | None, local: str | None) -> "Decider | None":
    """Return the addresses that the options move a server to, or None if there is no such option."""
    from orchestrator.site.local_network import addresses

    if public is None and local is None and server.address not in addresses():
        text = f"this server was set up at {server.address}, which no interface here has"
        raise CliError(Exit.REFUSED, f"{text}; to move it, give its public address or host name with --address")
    return new_location(server, public, local)


def new_location(server: "Server", public: str | None, local: str | None) -> "Decider | None":
    """Return the addresses that `server` has on this host, or None if they are the same as before.

    Without `public`, a host name is kept, and so is a public address that this host has or may have through 1:1 NAT.
    """
    from dataplane.nft.firewall import is_private
    from dataplane.wireguard.resolver import host_name
    from fsm.overlap import span
    from orchestrator.site.local_network import addresses

    if public in (None, server.endpoint) and local in (None, server.address) and server.address in addresses():
        return None
    if len(server.site.orchestrators) > 1:
        text = "a site with several etcd members cannot change an address; see docs/operations.md#replacing-a-member"
        raise CliError(Exit.REFUSED, text)
    if public is None and server.endpoint != server.address:
        kept = describe_host(server.name, server.endpoint, local)
        is_name = host_name(f"{server.endpoint}:{server.port}") is not None
        if is_name or kept.endpoint is None or is_private(span(kept.address)):
            return kept
    return describe_host(server.name, public, local)


def move(env: Environment, server: "Server", location: "Decider") -> "Server":
    """Put new addresses into the server's files, and return the server as it is then."""
    from orchestrator.intent.folder import FolderUnreadable
    from orchestrator.pki.authority import OTHERS_DAYS
    from orchestrator.site.relocation import relocate

    try:
        for path in relocate(env.etc, server, location, host_setup.today(env), OTHERS_DAYS):
            print(f"{path}: address updated", flush=True)
    except (ValueError, FolderUnreadable) as error:
        raise CliError(Exit.BAD_INPUT, f"cannot move the server to {location.public}: {error}") from error
    return host_setup.require_server(env)


def after_move(before: "Server", server: "Server") -> str:
    """Return what to run for the gateways or the cluster if the server's public address has changed, or else ""."""
    from orchestrator.site.join.client import Client

    if server.endpoint == before.endpoint:
        return ""
    target = Client(server.endpoint, server.port)
    if not server.kubernetes:
        return f"The address was {before.endpoint}. Run this on each gateway:\n\n    bgplb join {target}"
    patch = f'''[{{"op": "replace", "path": "/spec/edges/0/endpoint", "value": "{server.endpoint}"}}]'''
    return (
        f"The address was {before.endpoint}. Run this for the cluster:\n\n"
        f"    {HELM_UPGRADE} --set server={target}\n"
        f"    kubectl patch edgegateway {server.group} --type json --patch '{patch}'"
    )
