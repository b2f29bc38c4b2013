"""The edge controller that has the gateways probe its public ports from outside, and reports the blocked ones.

`fsm.health.public_ports` decides, and `dataplane.probe.outside` has the protocol. None of this needs etcd.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from hashlib import sha256
from ipaddress import ip_address
from logging import INFO, WARNING
from math import inf
from typing import NamedTuple

from dataplane.errors import DataplaneError
from dataplane.nft import arrivals
from dataplane.nft.arrivals import Arrival, Arrivals
from dataplane.probe.echo_requests import send_request
from dataplane.probe.outside import Request
from fsm.health.availability import blocks
from fsm.health.lines import address_of
from fsm.health.outside import Outside, worst
from fsm.health.public_ports import MAX_PORTS, TICK_S, Port, PortChecks, Round, Seen, blocked_faults, inherited
from fsm.overlap import intersects, span
from fsm.records import EdgePool, PathFault, Tunnel
from fsm.records.forwarding import PortMapping
from fsm.records.outbound import INTERNAL_NETWORKS
from orchestrator.agent.controller import Controller
from orchestrator.agent.meter import has_measurements
from orchestrator.agent.problems import format_error
from orchestrator.agent.tunnel_ends import probe_source
from orchestrator.edge import state as edge_state
from orchestrator.edge.controller import EdgePoolController
from orchestrator.tasks.periodic import Periodic

POLL_S, TIMEOUT_S = 0.25, 2.0
"""How often and for how long a round looks for its packets. A receipt waits in the same queues as the probes."""
_AGE_ERROR_S = 0.05
"""The kernel counts an element's age in jiffies."""
_SIMULATED_CLIENTS = ("198.18.0.0/15", "2001:2::/48")
"""`bgplb verify` makes these appear on the uplink."""


class PublicSide(NamedTuple):
    """What an edge offers to clients."""

    stated: Sequence[PortMapping] = ()
    applied: Sequence[PortMapping] = ()
    """The parts of `stated` that it has not declined."""
    addresses: Collection[str] = ()
    sources: Mapping[int, str] = {}
    """The address from which it reaches the internet, by IP version."""
    other_edges: Collection[str] = ()


class OutsideCheck(Controller):
    """`explained` returns the edge's other faults. A port that its own firewall blocks gets no second one."""

    def __init__(
        self,
        pools: EdgePoolController,
        interface_prefix: str,
        public_side: Callable[[], PublicSide],
        explained: Callable[[], Sequence[PathFault]],
        table: Arrivals,
    ) -> None:
        self._pools, self._runtime, self._clock = pools, pools.runtime, pools.runtime.clock
        self._prefix, self._read_side, self._explained, self._table = interface_prefix, public_side, explained, table
        saved = pools.state.public_ports
        self._checks = PortChecks(inherited(self._commanded()) if saved is None else saved)
        # It outlives the process, so that the table does not change. Whoever learns it can only have packets dropped.
        self._token = int.from_bytes(sha256(pools.state.parking_key.encode()).digest()[:4])
        self._side = PublicSide()
        self._inputs: object = None
        self._script: str | None = None
        self._wake = asyncio.Event()
        self._owners: dict[str, str | None] = {}
        self._results: dict[str, Outside] = {}
        self._faults: tuple[PathFault, ...] = ()
        self._error = ""
        pools.reporter.outside = self.result

    def _commands(self) -> dict[str, EdgePool]:
        return {name: each for name, each in edge_state.commands(self._pools.state).items() if _has_ports(each)}

    def _commanded(self) -> list[PortMapping]:
        """Return the mappings of all pools, also of those without an owner."""
        return [mapping for command in self._commands().values() for mapping in command.port_mappings]

    def result(self, pool: str, command: EdgePool | None) -> Outside:
        """Return a pool's result for its report. A planned move, as in `bgplb verify`, asks for a fresh one."""
        if command is None or not _has_ports(command):
            self._owners.pop(pool, None)
            self._results.pop(pool, None)
            return Outside.REACHED
        before, self._owners[pool] = self._owners.get(pool, command.owner), command.owner
        if command.planned and before != command.owner:
            for mapping in command.port_mappings:
                self._checks.retest(mapping)
            self._wake.set()
        self._results[pool] = self._result_of(command)
        return self._results[pool]

    def _result_of(self, command: EdgePool) -> Outside:
        return worst(each for mapping in command.port_mappings for each in self._checks.results(mapping))

    def faults(self) -> Sequence[PathFault]:
        explained = self._explained() if self._faults else ()
        return [each for each in self._faults if not any(blocks(other, each.prefixes) for other in explained)]

    async def after_apply(self) -> None:
        side, commanded, endpoint = self._read_side(), self._commanded(), self._endpoint()
        if self._inputs != (side, commanded, endpoint):
            self._inputs, self._side = (side, commanded, endpoint), side
            self._checks.configure(side.stated, side.applied, commanded)
            ignored = [*_SIMULATED_CLIENTS, *side.other_edges, *(() if _is_internal(endpoint) else INTERNAL_NETWORKS)]
            self._script = arrivals.script(side.applied, self._token, self._prefix, ignored) if side.applied else None
            self._wake.set()
            self._publish()
        await self._ensure_table()
        self._save()

    async def _ensure_table(self) -> bool:
        """Return whether the kernel has the table. Without it, a probe would reach the service."""
        try:
            await self._table.ensure(self._script)
        except DataplaneError as error:
            self._log_once(error)
            return False
        return True

    async def run(self) -> None:
        job, budget = Periodic(self._clock, TICK_S), MAX_PORTS
        while True:
            self._wake.clear()
            tick_s = self._clock.now()
            while round_ := self._checks.next_round(list(self._usable_tunnels()), tick_s, budget):
                budget -= len(round_.ports)
                self._checks.on_round(round_.ports, await self._probe(round_))
                self._publish()
                self._save()
            budget = 0 if await job.wait(self._wake) else MAX_PORTS

    async def close(self) -> None:
        with suppress(DataplaneError):
            await self._table.ensure(None)
        self._table.close()

    def _usable_tunnels(self) -> dict[str, Tunnel]:
        tunnels, health = self._pools.tunnels, self._pools.health
        return {
            name: tunnel
            for name, tunnel in sorted(edge_state.by_gateway(self._pools.state.base).items())
            if name in tunnels.links and (probe := health.probe(name)) is not None and has_measurements(probe)
        }

    async def _probe(self, round_: Round) -> Seen:
        """Run one round. After an error it has no receipts, and so counts against no port."""
        nothing = Seen(self._clock.now(), frozenset(), (), lambda port, numbers: -inf)
        try:
            if await self._ensure_table():
                return await self._exchange(round_)
        except (OSError, DataplaneError) as error:
            self._log_once(error)
        await self._clock.sleep(POLL_S)
        return nothing

    async def _exchange(self, round_: Round) -> Seen:
        clients, sent_s = await asyncio.to_thread(self._table.clients), self._clock.now()
        seen = Seen(sent_s, frozenset(), (), partial(self._last_client_s, clients, sent_s))
        tunnels = [each for name, each in self._usable_tunnels().items() if name in round_.gateways]
        asked = [tunnel for tunnel in tunnels if self._ask(tunnel, round_)]
        while asked and self._clock.now() - sent_s < TIMEOUT_S:
            await self._clock.sleep(POLL_S)
            elapsed_s = self._clock.now() - sent_s
            fresh = [each for each in self._table.probes() if each.age_s <= elapsed_s + _AGE_ERROR_S]
            datagrams = {each.port for each in fresh if each.protocol == "udp"}
            arrived = [x for x in round_.ports if any(y.port == x.number and self._is_at(y, x) for y in fresh)]
            seen = seen._replace(receipts=frozenset(x.name for x in asked if x.port in datagrams), arrived=arrived)
            if len(arrived) == len(round_.ports) and len(seen.receipts) == len(asked):
                break
        return seen

    def _ask(self, tunnel: Tunnel, round_: Round) -> bool:
        """Send a gateway the request, unless this edge knows no address for it to probe."""
        first = round_.ports[0]
        address = first.address
        if not address and first.version != self._version_of(tunnel):
            address = self._side.sources.get(first.version, "")
            if not address or _is_internal(address):
                return False
        ports = tuple((each.protocol, each.number) for each in round_.ports) * (2 if round_.is_retry else 1)
        request = Request(self._token, address, bool(first.address), ports)
        device = self._pools.tunnels.links[tunnel.name].device
        send_request(device, probe_source(tunnel), tunnel.probe_ipv4, request.encode())
        return True

    def _version_of(self, tunnel: Tunnel) -> int:
        """Return the IP version in which a tunnel runs. Its configured endpoint may be a name."""
        return 6 if ":" in address_of(self._pools.tunnels.endpoints.get(tunnel.name, "")) + tunnel.endpoint else 4

    def _is_at(self, arrival: Arrival, port: Port) -> bool:
        """Whether a packet had the port's protocol and address. Behind 1:1 NAT, that is not the one it was sent to."""
        addresses = (port.address,) if port.address else self._side.addresses
        same_version = (":" in arrival.address) == (port.version == 6)
        return arrival.protocol == port.protocol and same_version and arrival.address in addresses

    def _last_client_s(self, clients: Iterable[Arrival], read_s: float, port: Port, numbers: range) -> float:
        times = (read_s - each.age_s for each in clients if each.port in numbers and self._is_at(each, port))
        return max(times, default=-inf)

    def _endpoint(self) -> str:
        return next((tunnel.endpoint for tunnel in self._pools.state.base.tunnels), "")

    def _public_address(self, mapping: PortMapping) -> str:
        own, endpoint = self._side.sources.get(mapping.version, ""), self._endpoint()
        return mapping.address or (endpoint if (":" in endpoint) == (mapping.version == 6) else own or endpoint)

    def _publish(self) -> None:
        if (faults := tuple(blocked_faults(self._checks.blocked(), self._public_address))) != self._faults:
            self._faults = faults
            self._runtime.log(
                "blocked public ports changed",
                level=WARNING if faults else INFO,
                faults=[fault.detail for fault in faults],
            )
            self._runtime.wake.set()
        reported = ((name, each) for name, each in self._commands().items() if name in self._results)
        self._pools.reporter.report_pools([name for name, x in reported if self._result_of(x) != self._results[name]])

    def _save(self) -> None:
        if (proofs := self._checks.proofs()) != self._pools.state.public_ports:
            self._pools.persisted.save_async(replace(self._pools.state, public_ports=proofs))

    def _log_once(self, error: Exception) -> None:
        if self._error != (reason := format_error(error)):
            self._error = reason
            self._runtime.log("public ports not checked", reason=reason)


def _has_ports(command: EdgePool) -> bool:
    return bool(command.port_mappings) and not (command.deleted or command.shard)


def _is_internal(host: str) -> bool:
    """Whether `host` is a private address. A name is taken to be public."""
    try:
        return any(intersects(span(str(ip_address(host))), span(each)) for each in INTERNAL_NETWORKS)
    except ValueError:
        return False
