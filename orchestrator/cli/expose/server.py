"""What `bgplb expose` reads from and changes on the host that runs it: addresses, ports in use and the firewall."""

import asyncio
from contextlib import closing, suppress

from dataplane.errors import DataplaneError
from dataplane.host.sockets import listeners, ports_in_use
from dataplane.nft.firewall import redirected_port
from dataplane.rtnetlink.reader import RtnetlinkReader
from fsm.listing import few
from fsm.records import EdgeGatewaySpec
from fsm.records.forwarding import PortMapping
from orchestrator.cli.environment import CliError, Environment, Exit
from orchestrator.cli.host_setup import DISTRIBUTE_MANIFESTS, check_firewall
from orchestrator.config.problems import ConfigError
from orchestrator.site import firewall
from orchestrator.site.server import read_server


def note_other_orchestrators(env: Environment) -> None:
    """On a server with further orchestrators, print how to give them the changed manifests."""
    with suppress(ConfigError, OSError):
        if (server := read_server(env.etc)) and len(server.site.orchestrators) > 1:
            print(f"next: {DISTRIBUTE_MANIFESTS}", flush=True)


def edge_addresses(env: Environment) -> set[str]:
    """Return this host's addresses if it is an edge, otherwise none."""
    if not (env.etc / "edge-agent.yaml").exists():
        return set()
    with closing(RtnetlinkReader()) as reader:
        return {each.cidr.partition("/")[0] for each in reader.read_addresses(reader.read_links())}


def as_seen(address: str, group: EdgeGatewaySpec, own: set[str]) -> str:
    """Return `address`, or "" (meaning the edge's own address) if it is an edge's public address behind 1:1 NAT.

    NAT rewrites the destination, so a rule for the public address would never match. `own` holds this host's interface
    addresses, and is empty unless this host is an edge.
    """
    return "" if own and address in {edge.endpoint for edge in group.edges} - own else address


def require_free(mapping: PortMapping, own: set[str]) -> None:
    """Raise CliError if a socket or a foreign NAT rule uses one of the ports. `own` are this host's addresses."""
    if taken := ports_in_use(mapping, listeners([mapping.protocol])):
        text = f"port {few(map(str, taken))}/{mapping.protocol} is in use on this server"
        raise CliError(Exit.REFUSED, f"{text} (see 'ss -lnp sport = {taken[0]}'); choose another port or --address")
    try:
        ruleset = asyncio.run(firewall.listing())
    except DataplaneError as error:
        raise CliError(Exit.PREREQUISITE, f"cannot check this server's NAT rules: {error}") from error
    addresses = [mapping.address] if mapping.address else [ip for ip in own if (":" in ip) == (mapping.version == 6)]
    if found := redirected_port(ruleset, addresses, mapping.protocol, mapping.ports):
        text = f"port {found[0]}/{mapping.protocol} is in use on this server by the NAT rule {found[1]}"
        raise CliError(Exit.REFUSED, f"{text}; choose another port or --address")


def open_firewall(env: Environment, *, on_edge: bool) -> None:
    if not on_edge:
        raise CliError(Exit.REFUSED, "--open-firewall changes only this host, which is not an edge; leave it out")
    try:
        check_firewall(env, (), add=True)
    except DataplaneError as error:
        raise CliError(Exit.PREREQUISITE, f"the firewall rules could not be added: {error}") from error
