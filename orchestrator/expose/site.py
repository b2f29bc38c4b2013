"""What a command learns about the site before it plans a change."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

from dataplane.host.sockets import may_be_clients
from fsm.health.causes import tunnel_conflict
from fsm.numbers import POOL_RANGES
from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.records.backends import named_targets
from fsm.records.forwarding import PortMapping, to_each_target
from fsm.records.usage import UsageReport, in_use, is_summary, shared_ports
from fsm.same_service import Port, Surroundings, pairs
from fsm.text import name_list
from orchestrator.client.environment import Environment, with_store
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.status import fetch_status
from orchestrator.config.cli import CliConfig
from orchestrator.expose import server
from orchestrator.expose.folder import Folder
from orchestrator.expose.homes import Homes
from orchestrator.expose.networks import Network, gateway_addresses, site_networks
from orchestrator.expose.progress import poll_status
from orchestrator.expose.requests import Request
from orchestrator.manifests.exposures import Ports
from orchestrator.status.names import name_addresses
from orchestrator.store.port import Store
from orchestrator.store.schema.admission import admit_as
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import RecordError
lazy from orchestrator.site.address_plan import PORT_BLOCK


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


NAME_WAIT_S = 20.0


@dataclass
class KnownHosts:
    """Asks the site which of the targets of `bgplb expose` are one host: a name and its address, or a gateway.

    It asks only if a list is at stake.
    """

    _env: Environment
    _config: Path | None
    _homes: Homes
    awaited: set[str] = field(default_factory=set)
    """The names on whose addresses a port's lists depend, and that no gateway has looked up yet."""
    _addresses: dict[str, set[str]] | None = None
    _learned: Mapping[str, set[str]] = field(default_factory=dict)
    """The addresses that `await_names` has added."""
    _after: Surroundings = field(default_factory=Surroundings)

    def surroundings(
        self, folder: Folder, pools: Mapping[str, PoolSpec], own: Collection[str]
    ) -> tuple[Surroundings, Surroundings]:
        """Return those of the folder's pools, and those of the `pools` after the command. `own` is this edge's."""
        groups = {group.name: group for group in folder.intent.edge_gateways}
        if self._addresses is None:
            self._addresses = self._ask(pools.values(), {name for each in groups.values() for name in each.gateways})

        def places(specs: Collection[PoolSpec]) -> dict[str, frozenset[str]]:
            return {each.name: self._homes.place(each, groups[each.gateway_ref]) for each in specs}

        own = {*own, *(edge.endpoint for group in groups.values() for edge in group.edges)}
        self._after = Surroundings(own, {**self._addresses, **self._learned}, places(pools.values()))
        return Surroundings(own, self._addresses, places(folder.intent.pools)), self._after

    def _ask(self, pools: Collection[PoolSpec], gateways: Collection[str]) -> dict[str, set[str]]:
        """Without etcd the targets are compared as they are written, and the status reports what that misses."""
        addresses: dict[str, set[str]] = {}
        if any(not x.to for pool in pools for x in to_each_target(pool.forwards)):
            addresses[""] = set(gateway_addresses(self._env, self._config, gateways).values())
        if any(named_targets(pool.forwards) for pool in pools):
            with suppress(BgplbError):
                addresses |= name_addresses(fetch_status(self._env, None, self._config, None)["pools"])
        return addresses

    def unknown_names(self, port: Port, before: Port | None) -> set[str]:
        """Return the names that a port gets, or that it has been waiting for, if their addresses are not known."""
        names = {name for name, _ in named_targets(port.pool.forwards)} - self._after.addresses.keys()
        if before is None or before.inherits_nobody:
            return names
        return names - {name for name, _ in named_targets(before.pool.forwards)}

    def possible_partners(self, port: Port, names: Collection[str], ports: Sequence[Port]) -> list[Port]:
        """Return the further `ports` that lead to the same service as `port` if its `names` stand for their hosts."""
        own = _target_ports(port.pool)
        ports = [
            x for x in ports if any(a.start < b.stop and b.start < a.stop for a in own for b in _target_ports(x.pool))
        ]
        hosts = {x.to.rstrip(".") for each in ports for x in to_each_target(each.pool.forwards)}
        assumed = replace(self._after, addresses={**self._after.addresses, **dict.fromkeys(names, hosts)})
        certain = {each.source for each in pairs(ports, self._after) if each.port is port}
        return [x.source for x in pairs(ports, assumed) if x.port is port and x.source not in certain]

    def await_names(self) -> set[str]:
        """Wait until the gateways have looked up the `awaited` names, and return those that they have not."""
        names, self.awaited = self.awaited, set()
        with suppress(BgplbError):
            for status in poll_status(self._env, self._config, NAME_WAIT_S):
                self._learned = name_addresses(status["pools"])
                if names <= self._learned.keys():
                    break
        return names - self._learned.keys()


def _target_ports(pool: PoolSpec) -> list[range]:
    return [range(each.to_port, each.translated(each.end_port) + 1) for each in to_each_target(pool.forwards)]


class Servers:
    """Extends the guards of `bgplb expose` to all servers, by what each edge agent reports in etcd about its host.

    The servers of a group that has several. It knows of none until `ask` is called.
    """

    def __init__(self) -> None:
        self._reports: dict[str, UsageReport] = {}
        self._unchecked: dict[str, str] = {}

    def ask(self, env: Environment, config: Path | None, group: EdgeGatewaySpec) -> None:
        if group.independent_edges:
            self._unchecked = {edge.name: "etcd does not answer" for edge in group.edges}
            with suppress(BgplbError):
                with_store(env, config, self._read)

    async def _read(self, store: Store, cli: CliConfig) -> None:
        keys = Keys(cli.etcd.prefix)
        for name in list(self._unchecked):
            stored = await store.get(keys.usage(name))
            if stored is None:
                is_up = await store.get(keys.agent("edge", name)) is not None
                self._unchecked[name] = "it has only just started" if is_up else "it is down"
                continue
            self._unchecked[name] = "its list of ports and networks is incomplete"
            with suppress(RecordError):
                self._reports[name] = admit_as(UsageReport, stored.key, stored.value)
                if self._reports[name].complete:
                    del self._unchecked[name]

    def networks(self) -> Iterator[Network]:
        for name, report in self._reports.items():
            yield from (Network(each, f"{each}, a network of {name}") for each in report.networks)
            yield from (Network(each, f"{each}, a route of {name}", not is_summary(each)) for each in report.routes)

    def mapping_address(self, address: str, group: EdgeGatewaySpec, own: set[str]) -> str:
        """Like `server.mapping_address`, with the same result on every server."""
        for edge in group.edges:
            if edge.endpoint == address and edge.name in self._reports:
                return address if address in self._reports[edge.name].addresses else ""
        if any(self._is_local(name, own) for name in self._reports):
            return address  # this server has reported, so the address is not its own
        return server.mapping_address(address, group, own)

    def _is_local(self, name: str, own: set[str]) -> bool:
        return own.issuperset(self._reports[name].addresses)

    def keeps_here(self, mapping: PortMapping, own: set[str]) -> bool:
        """Whether this host keeps one of the ports for itself, so that its own use of them is not at risk."""
        kept = [use for name, report in self._reports.items() if self._is_local(name, own) for use in report.kept]
        return bool(shared_ports(kept, mapping))

    def require_free(self, mapping: PortMapping, group: EdgeGatewaySpec) -> None:
        """Raise BgplbError if a program or a NAT rule uses one of the ports on any server."""
        used = {name: use for name, report in self._reports.items() if (use := next(report.conflicts(mapping), None))}
        if not used:
            return
        tunnels = range(group.port_base, group.port_base + max(PORT_BLOCK, len(group.gateways)))
        if conflict := tunnel_conflict(mapping.protocol, [use.port for use in used.values()], tunnels):
            raise BgplbError(ExitCode.REFUSED, "; ".join(conflict))
        lines = [in_use(use, name) for name, use in used.items()]
        lines.append(
            "nothing was saved; choose another port or --address, or see docs/reference/exposures.md#kept-ports"
        )
        if may_be_clients(mapping):
            lines.append("if that was a client's socket, try again")
        raise BgplbError(ExitCode.REFUSED, "\n".join(lines))

    def notes(self, added: Sequence[PortMapping]) -> Iterator[str]:
        """Yield which servers were not checked for the `added` mappings, and which will skip them."""
        for name, reason in self._unchecked.items() if added else ():
            yield f"{name} was not checked, because {reason}; 'bgplb status' will show a conflict there"
        for name, report in self._reports.items():
            own = [each for each in added if each.address in ("", *report.addresses)]
            if lacking := [each for each in own if not report.has_family(each.version)]:
                yield f"{name} has no IPv{lacking[0].version} address, and skips {name_list(x.label for x in lacking)}"
            elif kept := [use.label for use in report.kept if any(map(use.shared_with, own))]:
                yield f"{name} keeps {name_list(kept)} for itself, and does not forward that"
