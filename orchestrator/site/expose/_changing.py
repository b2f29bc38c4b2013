"""Plans `bgplb expose` without --to, which changes the options of ports that are exposed already."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.text import name_list
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.intent.exposures import Ports
from orchestrator.site.expose._servers import Servers
from orchestrator.site.expose.adding import Planner
from orchestrator.site.expose.folder import Folder
from orchestrator.site.expose.networks import Network
from orchestrator.site.expose.requests import Addresses, Exposure, Options
from orchestrator.site.expose.saving import Change

Builder = Callable[[Sequence[Ports], Sequence[tuple[str, int]]], list[Exposure]]
"""Adds the command's health check to each range and its target."""


class MissingTarget(BgplbError):
    """A port is not exposed yet, so the command needs --to."""


@dataclass(frozen=True)
class Request:
    """Means every exposure of `ranges` in these IP versions, or only those of the address `public` if it is given."""

    ranges: Sequence[Ports]
    versions: Collection[int]
    public: str
    build: Builder
    options: Options
    servers: Servers

    def plan(
        self, folder: Folder, group: EdgeGatewaySpec, own: set[str], site_networks: Callable[[], Sequence[Network]]
    ) -> list[Change]:
        address = self.servers.mapping_address(self.public, group, own) if self.public else None
        pools = folder.intent.pools_of(group)
        found = [(ports, *place) for ports in self.ranges for place in self._find(ports, address, pools)]
        addresses = Addresses(min(self.versions), self.public, "")
        planner = Planner(folder, group, addresses, self.options, own, [*own], site_networks, self.servers)
        planner.manifests = {pool.name: folder.document(pool) for _, pool, _ in found}
        forwards = [pool.forwards[index] for _, pool, index in found]
        items = self.build([ports for ports, _, _ in found], [(each.to, each.to_port) for each in forwards])
        for (_, pool, index), item in zip(found, items, strict=True):
            planner.edit(planner.manifests[pool.name], index, item)
        return planner.finish()

    def _find(self, ports: Ports, address: str | None, pools: Sequence[PoolSpec]) -> list[tuple[PoolSpec, int]]:
        """Return the pool and index of each port mapping of exactly these ports. Raises BgplbError if there is none."""
        found = []
        similar = []
        for pool in pools:
            for index, mapping in enumerate(pool.port_mappings):
                is_meant = mapping.version in self.versions and address in (None, mapping.address)
                if is_meant and Ports(mapping.protocol, mapping.port, mapping.end_port).label == ports.label:
                    found.append((pool, index))
                elif ports.overlaps(mapping.port, mapping.end_port):
                    similar.append(f"{mapping.label} of {pool.name}")
        if not found:
            text = f"{ports.label} is not exposed" + f" in that form, only {name_list(similar)}" * bool(similar)
            raise MissingTarget(ExitCode.BAD_INPUT, f"{text}; a new exposure needs --to")
        return found
