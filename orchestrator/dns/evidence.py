"""Collects what is known about the servers: from etcd while it answers, and from the gateways through the tunnels."""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from math import inf
from pathlib import Path
from typing import Protocol
from urllib.parse import urlsplit

from dataplane.edge_views import INTERVAL_S, ViewChannel
from dataplane.probe.connect import handshake
from dataplane.wireguard.resolver import Resolver, host_name, host_of
from fsm.health.servers import Witness, is_reached
from fsm.ports import Clock
from fsm.records import EdgeReport, EdgeSpec, NodeReport
from fsm.records.reports import EdgeView
from fsm.types import Heartbeat
from orchestrator.store.cache import StoreCache

MAX_VIEW_AGE_S = 3.5 * INTERVAL_S
Ends = tuple[str, str, str]
"""A tunnel's interface, and its local and remote address."""


@dataclass(frozen=True, slots=True)
class Server:
    """An edge. `addresses` are those of its `endpoint`."""

    name: str
    group: str
    endpoint: str
    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Layout:
    """What must be remembered to work without etcd. `gateways` are by group, and this host's `tunnels` by gateway."""

    servers: tuple[Server, ...] = ()
    gateways: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    tunnels: Mapping[str, Ends] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class LocalEdge:
    """The edge on the orchestrator's own host."""

    name: str
    interface_prefix: str
    snapshot_file: Path | None = None


class _Witness(Protocol):
    """Stands in for the gateways while none of their views arrives."""

    def view(self, servers: Sequence[Server]) -> EdgeView | None: ...

    def close(self) -> None: ...


class Evidence:
    """Observes the tunnels in `layout`, which follows etcd. `local_edge` is needed only with several edges."""

    def __init__(
        self, layout: Layout, local_edge: Callable[[], LocalEdge], clock: Clock, direct: _Witness | None
    ) -> None:
        self._direct = direct
        self.layout, self._local_edge, self._clock = layout, local_edge, clock
        self._resolver = Resolver(clock)
        self._channels: dict[tuple[str, Ends], ViewChannel] = {}
        self._received: dict[str, tuple[float, EdgeView]] = {}

    def heard(self, cache: StoreCache | None) -> dict[str, bool | None]:
        """Return the result of `is_reached` for each server. `cache` is None unless it is current."""
        now_s, reports = self._clock.now(), {}
        if cache is not None:
            self.layout = self.read_layout(cache)
            for (gateway, _), channel in self._channels.items():
                channel.answer_about_filters(partial(self._has_no_filter, cache, gateway))
            fresh = (agent for agent in cache.reports if cache.liveness(*agent, now_s).heartbeat == Heartbeat.FRESH)
            reports = {agent: cache.reports[agent] for agent in fresh}
        own = {name: each for (_, name), each in reports.items() if isinstance(each, EdgeReport)}
        views = {name: each.edges for (_, name), each in reports.items() if isinstance(each, NodeReport) and each.edges}
        views |= self._tunnel_views(now_s)
        direct = self._direct.view(self.layout.servers) if self._direct and cache is None and not views else None
        reached = {}
        for server in self.layout.servers:
            witnesses = {name: views[name] for name in self.layout.gateways[server.group] if name in views}
            reached[server.name] = is_reached(server.name, {"": direct} if direct else witnesses, own.get(server.name))
        return reached

    def _has_no_filter(self, cache: StoreCache, gateway: str) -> bool:
        """Whether the gateway need not enforce any list in place of this server's edge."""
        edge = self._local_edge().name
        return not any(key.agent == gateway and edge in each.edges for key, each in cache.gateway_filters.items())

    def read_layout(self, cache: StoreCache) -> Layout:
        groups = [group for _, group in sorted(cache.groups().items())]
        servers = tuple(Server(e.name, g.name, e.endpoint, self._addresses(e)) for g in groups for e in g.edges)
        tunnels = {}
        if any(len(group.edges) > 1 for group in groups):
            edge = self._local_edge()
            configs = (
                each for key, each in cache.tunnel_configs.items() if (key.role, key.agent) == ("edge", edge.name)
            )
            tunnels = {
                t.name: (t.edge_device(edge.interface_prefix), t.edge_ipv4, t.gateway_ipv4)
                for each in configs
                for t in each.tunnels
            }
        return Layout(servers, {group.name: group.gateways for group in groups}, tunnels)

    def _addresses(self, edge: EdgeSpec) -> tuple[str, ...]:
        """Return an endpoint's addresses. A host name keeps the last ones while it does not resolve."""
        if host_name(endpoint := f"{edge.endpoint}:0") is None:
            return (edge.endpoint,)
        resolved = (ip_address(host_of(each)) for each in self._resolver.poll(endpoint, urgent=False))
        usable = sorted(str(each) for each in resolved if not (each.is_loopback or each.is_link_local))  # /etc/hosts
        return tuple(usable) or next((each.addresses for each in self.layout.servers if each.name == edge.name), ())

    def _tunnel_views(self, now_s: float) -> dict[str, EdgeView]:
        """Return the views that have just arrived, and open the way for the missing ones."""
        for key in self._channels.keys() - self.layout.tunnels.items():
            self._channels.pop(key).close()
        views = self.received_views(now_s)
        for gateway, ends in self.layout.tunnels.items():
            if gateway not in views:
                self._channels.setdefault((gateway, ends), ViewChannel(*ends, partial(self._on_view, gateway))).send()
        return views

    def received_views(self, now_s: float) -> dict[str, EdgeView]:
        """Return the current views that have come through the tunnels, by gateway."""
        return {gateway: view for gateway, (at_s, view) in self._received.items() if now_s - at_s < MAX_VIEW_AGE_S}

    def _on_view(self, gateway: str, view: EdgeView) -> None:
        self._received[gateway] = self._clock.now(), view

    def close(self) -> None:
        if self._direct:
            self._direct.close()
        while self._channels:
            self._channels.popitem()[1].close()


TIMEOUT_S = 2.0


class DirectWitness:
    """Stands in for the gateways' views where they cannot arrive: in a pod, once etcd has died with a server.

    Accuses only the hosts of `etcd_endpoints`. Another edge's firewall may always drop that port.

    A pod has no tunnel, but it is in the gateways' cluster and reaches the servers over the same line. So it sends TCP
    handshakes to etcd's port at each, and judges their silence as a gateway judges that of its tunnels.
    """

    def __init__(self, etcd_endpoints: Iterable[str], clock: Clock) -> None:
        self._ports = {url.hostname: url.port or 0 for url in map(urlsplit, etcd_endpoints)}
        self._clock = clock
        self._witness = Witness()
        self._answered_s: dict[str, float] = {}
        self._probes: dict[str, asyncio.Task[None]] = {}
        """Both by address."""

    def view(self, servers: Sequence[Server]) -> EdgeView | None:
        """Start the next probes, and return what the earlier ones show. Call it at each tick that lacks etcd."""
        members = {each.name for each in servers if each.endpoint in self._ports}
        if not members or len(servers) == 1:
            return None
        now_s = self._clock.now()
        answering = set()
        for server in servers:
            port = self._ports.get(server.endpoint) or min(self._ports.values())
            for address in server.addresses:
                if address not in self._probes or self._probes[address].done():
                    self._probes[address] = asyncio.create_task(self._probe(address, port), name="server probe")
                if now_s - self._answered_s.get(address, -inf) < TIMEOUT_S:
                    answering.add(server.name)
        names = {each.name for each in servers}
        view = self._witness.update(names, names - answering, now_s)
        return EdgeView(view.reached, tuple(each for each in view.lost if each in members))

    async def _probe(self, address: str, port: int) -> None:
        try:
            await handshake(address, port, TIMEOUT_S)
        except ConnectionRefusedError:
            pass  # only its etcd has stopped
        except OSError:
            return
        self._answered_s[address] = self._clock.now()

    def close(self) -> None:
        while self._probes:
            self._probes.popitem()[1].cancel()
