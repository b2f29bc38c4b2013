"""What a command learns about the site before it plans a change."""

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from fsm.numbers import POOL_RANGES
from fsm.records import EdgeGatewaySpec
from fsm.records.forwarding import PortMapping
from orchestrator.client.environment import Environment
from orchestrator.expose import server
from orchestrator.expose.homes import Homes
from orchestrator.expose.known_hosts import KnownHosts
from orchestrator.expose.networks import Network, gateway_addresses, site_networks
from orchestrator.expose.requests import Request
from orchestrator.expose.servers import Servers
from orchestrator.manifests.exposures import Ports


@dataclass(frozen=True)
class Target:
    """The options that select the manifest folder, the EdgeGateway in it, and the CLI's configuration."""

    manifests: Path | None
    group: str | None
    config: Path | None


class Site:
    """The servers and LANs of one EdgeGateway. What few commands need is read when it is first used."""

    def __init__(self, env: Environment, config: Path | None, group: EdgeGatewaySpec) -> None:
        self._env, self._config, self._group = env, config, group
        self.own = server.edge_addresses(env)
        """This host's addresses if it is an edge."""
        self.servers, self.homes = Servers(), Homes()
        self.servers.ask(env, config, group)
        self.homes.ask(env, config, group)
        self.hosts = KnownHosts(env, config, self.homes)
        self._local_ports = server.LocalPorts(self.own)

    @cached_property
    def networks(self) -> list[Network]:
        """Those that a pool's address must stay out of."""
        found = site_networks(self._env, self._config, self._group.gateways, on_edge=bool(self.own))
        return [*found, *self.servers.networks()]

    @cached_property
    def gateway_addresses(self) -> dict[str, str]:
        return gateway_addresses(self._env, self._config, self._group.gateways)

    def mapping_address(self, public: str) -> str:
        """Return the address that a port mapping needs for the clients of `public`."""
        return self.servers.mapping_address(public, self._group, self.own)

    def mapping_of(self, request: Request, ports: Ports) -> PortMapping:
        """Return the public side of some ports of a request. Its `to` tells only the IP version."""
        address = self.mapping_address(request.public)
        return PortMapping(address, ports.protocol, ports.first, ports.last, POOL_RANGES[request.version])

    def require_free(self, mapping: PortMapping) -> None:
        """Raise BgplbError if a server uses one of the ports. This one is asked directly, as its report may be old."""
        if self.own and mapping.address in {"", *self.own} and not self.servers.keeps_here(mapping, self.own):
            self._local_ports.require_free(mapping, [self._group])
        self.servers.require_free(mapping, self._group)
