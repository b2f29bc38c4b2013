"""Asks the site which of the targets of `bgplb expose` are one host: a name and its address, or a gateway."""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from fsm.records import PoolSpec
from fsm.records.backends import named_targets
from fsm.records.forwarding import to_each_target
from fsm.same_service import Port, Surroundings, pairs
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError
from orchestrator.client.status import fetch_status
from orchestrator.expose.folder import Folder
from orchestrator.expose.homes import Homes
from orchestrator.expose.networks import gateway_addresses
from orchestrator.expose.progress import poll_status
from orchestrator.status.names import name_addresses

NAME_WAIT_S = 20.0


@dataclass
class KnownHosts:
    """It asks only if a list is at stake."""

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
