"""What `bgplb expose` reads from and changes on the host that runs it: addresses, ports in use and the firewall."""

import asyncio
from collections.abc import Iterable
from contextlib import closing, suppress
from functools import cached_property

from dataplane.errors import DataplaneError
from dataplane.firewall import host_firewall
from dataplane.firewall.evaluation import Firewall
from dataplane.host.sockets import Listener, listeners, may_be_clients, ports_in_use
from dataplane.netlink.reader import RtnetlinkReader
from fsm.health.causes import tunnel_conflict
from fsm.records import EdgeGatewaySpec
from fsm.records.forwarding import PortMapping
from fsm.text import name_list
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.problems import ConfigError
from orchestrator.site import local_network
from orchestrator.site.environment import SetupEnv
lazy from orchestrator.site.address_plan import PORT_BLOCK
lazy from orchestrator.site.server import DISTRIBUTE_MANIFESTS, read_server
lazy from orchestrator.site.setup.firewall_rules import check_firewall


def note_other_orchestrators(env: SetupEnv) -> None:
    """On a server with further orchestrators, report how to give them the changed manifests."""
    with suppress(ConfigError, OSError):
        if (server := read_server(env.etc)) and len(server.site.orchestrators) > 1:
            env.report(f"next: {DISTRIBUTE_MANIFESTS}")


def edge_addresses(env: Environment) -> set[str]:
    """Return this host's addresses if it is an edge, otherwise none."""
    return local_network.addresses() if (env.etc / "edge-agent.yaml").exists() else set()


def mapping_address(address: str, group: EdgeGatewaySpec, local_addresses: set[str]) -> str:
    """Return `address`, or "" (meaning the edge's own address) if it is an edge's public address behind 1:1 NAT.

    NAT rewrites the destination, so a rule for the public address would never match. `local_addresses` holds this
    host's interface addresses, and is empty unless this host is an edge.
    """
    endpoints = {edge.endpoint for edge in group.edges}
    if group.independent_edges and endpoints & local_addresses:
        return address  # this server is not behind NAT, so any other endpoint is another server's
    return "" if local_addresses and address in endpoints - local_addresses else address


class LocalPorts:
    """This host's sockets and NAT rules, which are read once for all ports of a command. `own` are its addresses."""

    def __init__(self, own: set[str]) -> None:
        self._own = own

    @cached_property
    def _listeners(self) -> list[Listener]:
        return _outside_tunnels(listeners(["tcp", "udp"]))

    @cached_property
    def _firewall(self) -> Firewall:
        try:
            return Firewall(asyncio.run(host_firewall.list_ruleset()))
        except DataplaneError as error:
            raise BgplbError(ExitCode.PREREQUISITE, f"cannot check this server's NAT rules: {error}") from error

    def require_free(self, mapping: PortMapping, groups: Iterable[EdgeGatewaySpec] = ()) -> None:
        """Raise BgplbError if a socket or a foreign NAT rule uses one of the ports."""
        if taken := ports_in_use(mapping, self._listeners):
            tunnels = [x.port_base + slot for x in groups for slot in range(max(PORT_BLOCK, len(x.gateways)))]
            if conflict := tunnel_conflict(mapping.protocol, taken, tunnels):
                raise BgplbError(ExitCode.REFUSED, "; ".join(conflict))
            text = f"port {name_list(map(str, taken))}/{mapping.protocol} is in use on this server"
            message = f"{text} (see 'ss -lnp sport = {taken[0]}'); choose another port or --address"
            hint = ", or try again if that was a client's socket" if may_be_clients(mapping) else ""
            raise BgplbError(ExitCode.REFUSED, message + hint)
        if redirect := self._firewall.nat_conflict(mapping, self._own):
            text = f"port {redirect[0]}/{mapping.protocol} is in use on this server by the NAT rule {redirect[1]}"
            raise BgplbError(ExitCode.REFUSED, f"{text}; choose another port or --address")


def _outside_tunnels(sockets: Iterable[Listener]) -> list[Listener]:
    """Leave out the sockets on bgplb's interfaces, such as BFD's: no mapping takes what the gateways send to them."""
    with closing(RtnetlinkReader(None)) as reader:
        links = reader.read_links()
        ours = {link.name for link in links.values() if link.ours}
        inside = {each.cidr.partition("/")[0] for each in reader.read_addresses(links) if each.device in ours}
    return [each for each in sockets if each.address not in inside]


def open_firewall(env: SetupEnv, *, on_edge: bool) -> None:
    if not on_edge:
        raise BgplbError(ExitCode.REFUSED, "--open-firewall changes only this host, which is not an edge; leave it out")
    try:
        asyncio.run(check_firewall(env, (), add=True))
    except DataplaneError as error:
        raise BgplbError(ExitCode.PREREQUISITE, f"the firewall rules could not be added: {error}") from error
