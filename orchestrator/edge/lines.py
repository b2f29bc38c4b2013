"""Records the changes of each tunnel's source address, and has a tunnel follow its router back to the main line.

`fsm.health.lines` decides, and `dataplane.wireguard.line_probes` has the protocol. None of this needs etcd.
"""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import replace

from dataplane.errors import DataplaneError
from dataplane.wireguard.line_probes import LineProbe
from fsm.health import lines
from fsm.problems import WarningKind
from fsm.records import Tunnel
from fsm.records.host import HostWarning
from fsm.records.telemetry import MAX_REPORTED_CHANGES, SourceChange, SourceHistory, SourcesReport
from fsm.text import name_list
from orchestrator.agent.controller import Controller
from orchestrator.agent.meter import has_measurements
from orchestrator.agent.problems import format_error
from orchestrator.agent.tunnel_ends import probe_source
from orchestrator.edge.controller import EdgePoolController
from orchestrator.tasks.periodic import Periodic


class TunnelLines(Controller):
    """Reads the endpoints that each reconcile pass has found, and probes on a tick that the telemetry has anyway."""

    def __init__(
        self,
        pools: EdgePoolController,
        wall_ms: Callable[[], int],
        new_probe: Callable[[int, str, int], LineProbe] = LineProbe,
    ) -> None:
        self._pools, self._runtime, self._wall_ms, self._new_probe = pools, pools.runtime, wall_ms, new_probe
        self._endpoints, self._histories = dict(pools.state.endpoints), dict(pools.state.sources)
        self._followers: dict[str, lines.LineFollower] = {}
        self._errors: dict[str, str] = {}
        self._reported: tuple[SourceChange, ...] = ()

    async def after_apply(self) -> None:
        names, now = {tunnel.name for tunnel in self._pools.state.base.tunnels}, self._runtime.clock.now()
        self._followers = {name: self._followers.get(name) or lines.LineFollower() for name in names}
        self._endpoints = {name: each for name, each in self._endpoints.items() if name in names}
        self._histories = {name: each for name, each in self._histories.items() if name in names}
        for name, endpoint in self._pools.tunnels.endpoints.items():
            if name in names and (before := self._endpoints.setdefault(name, endpoint)) != endpoint:
                self._endpoints[name] = endpoint
                followed = self._followers[name].on_endpoint(before, endpoint, now)
                self._record(name, lines.address_of(before), lines.address_of(endpoint), followed)
        if self._histories != self._pools.state.sources:
            self._pools.persisted.save_async(replace(self._pools.state, sources=dict(self._histories)))

    def _record(self, gateway: str, before: str, after: str, followed: bool) -> None:
        if before and after and not lines.same_line(before, after):
            change = SourceChange(gateway, self._wall_ms(), before, after, followed)
            self._histories[gateway] = lines.with_change(self._histories.get(gateway, SourceHistory()), change)
            self._runtime.log("tunnel source changed", gateway=gateway, before=before, after=after, followed=followed)

    def source_of(self, gateway: str) -> str | None:
        return lines.address_of(self._endpoints.get(gateway, "")) or None

    def report(self) -> None:
        found = (change for history in self._histories.values() for change in history.changes)
        changes = tuple(sorted(found, key=lambda each: (each.at_ms, each.gateway))[-MAX_REPORTED_CHANGES:])
        if (session := self._runtime.store_session) is not None and changes != self._reported:
            self._reported = changes
            key = self._runtime.keys.sources(self._runtime.name)
            session.reports.set(key, SourcesReport(changes) if changes else None)

    def warnings(self) -> Iterator[HostWarning]:
        """Yield a note for the gateways of each router that has left its usual address."""
        away: dict[tuple[WarningKind, str, str], list[str]] = {}
        for name, history in sorted(self._histories.items()):
            if history.changes and lines.is_away(history, self._wall_ms()):
                kind = WarningKind.BACKUP_LINE if lines.is_on_backup(history) else WarningKind.NEW_SOURCE
                away.setdefault((kind, history.usual, history.changes[-1].after), []).append(name)
        for (kind, usual, address), names in away.items():
            yield kind.report(usual, gateways=name_list(names), address=address)

    async def run(self) -> None:
        async for _ in Periodic(self._runtime.clock, lines.CONFIRM_INTERVAL_S):
            await self.probe()

    async def probe(self) -> None:
        """Probe the tunnels that work and are due."""
        now, probes = self._runtime.clock.now(), []
        for tunnel in self._pools.state.base.tunnels:
            if (follower := self._followers.get(tunnel.name)) is None:
                continue
            if not self._works(tunnel.name):
                follower.on_silence()
            elif flows := follower.flows_due(now, self._may_be_stuck(tunnel.name)):
                probes.append(self._probe(tunnel, self._pools.tunnels.links[tunnel.name].device, follower, flows))
        if probes:
            await asyncio.gather(*probes)

    def _may_be_stuck(self, gateway: str) -> bool:
        return gateway in self._histories and lines.may_be_stuck(self._histories[gateway], self._wall_ms())

    def _works(self, gateway: str) -> bool:
        state = self._pools.health.probe(gateway)
        is_known = gateway in self._endpoints and gateway in self._pools.tunnels.links
        return is_known and state is not None and has_measurements(state)

    async def _probe(self, tunnel: Tunnel, device: str, follower: lines.LineFollower, flows: int) -> None:
        endpoint, now = self._endpoints.get(tunnel.name, ""), self._runtime.clock.now()
        probe = self._new_probe(tunnel.port, lines.address_of(endpoint), flows)
        try:
            sources = await probe.sources(device, probe_source(tunnel), tunnel.probe_ipv4)
            if follower.on_probe(self._endpoints.get(tunnel.name, endpoint), sources, now):
                probe.consent()
                self._runtime.reconcile_soon = True
        except (OSError, DataplaneError, NotImplementedError) as error:  # the last: an event loop without sockets
            # It is only logged, because the tunnel works where it is.
            follower.on_probe(endpoint, (), now)
            if self._errors.get(tunnel.name) != (reason := format_error(error)):
                self._errors[tunnel.name] = reason
                self._runtime.log("line probe failed", gateway=tunnel.name, reason=reason)
