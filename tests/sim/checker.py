"""Checks a run: S1 to S5 at every step, S4 and liveness (L1) once it is quiet. `egress_checker` has the rest."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from dataplane.diff import Op
from dataplane.model import ROUTE_PROTOCOL, TABLE_MAIN, Route
from fsm.fence import plan_chain
from fsm.invariants import check_epoch_owners, check_epochs_increase
from fsm.keys import DesiredKey, HistoryKey, MachineKey
from fsm.pool.events import PoolEvent
from fsm.records import EdgePool, HistoryEntry, Plan, PoolRecord, PoolSpec
from fsm.shards import MAX_SPREAD
from fsm.types import PoolState
from orchestrator.config.sections import Tables
from orchestrator.store.port import Change, Guard, ModifiedAt
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import decode
from tests.sim.hosts import FOREIGN, EdgeHost
from tests.sim.invariants import (
    AppliedEpoch,
    CommittedWrite,
    EdgeSnapshot,
    PrefixSnapshot,
    check_applied_epochs,
    check_converged,
    check_foreign_untouched,
    check_former_owners,
    check_leader_writes,
    check_plan_chain,
    check_reserved_epochs,
    check_single_command,
    check_single_path,
    path_name,
)
from tests.sim.virtual_time import BEGIN_S, VirtualLoop

if TYPE_CHECKING:
    from tests.sim.installation import Installation

KEYS, TABLES = Keys(), Tables()
LEADER_PREFIXES = (
    KEYS.machines_prefix,
    KEYS.histories_prefix,
    KEYS.desired_all_prefix,
    KEYS.specs_prefix,
    KEYS.epoch_counter,
)
"""The key prefixes that only the leader may write."""
MAX_DRIFT_S = 12.5
"""How long kernel drift may last: the reconcile interval of 10 s, plus a margin."""


class InvariantChecker:
    """Records observations and collects invariant violations."""

    def __init__(self, world: Installation, loop: VirtualLoop) -> None:
        self._world, self._loop = world, loop
        self.findings: list[str] = []
        self.histories: dict[str, list[HistoryEntry]] = {}
        """The history of each incarnation of a pool. A recreated pool starts with an empty one."""
        self._incarnations: dict[str, int] = {}
        self._plans: dict[str, dict[int, Plan]] = {}
        self._commands: dict[str, dict[str, EdgePool]] = {}
        self._routed: dict[tuple[str, int], str | None] = {}
        """The gateway that an edge first routed a prefix to under an epoch."""
        self._wrong: dict[str, float] = {}
        """What the kernels have that should not be, and since when."""
        self.covered_rows: set[tuple[str, str, str]] = set()
        """Rows of the pool's table: from, event, to."""

    def report(self, findings: Iterable[str]) -> None:
        """Note each finding once, with its time."""
        for text in findings:
            if not any(known.endswith(text) for known in self.findings):
                self.findings.append(f"at {self._loop.now - BEGIN_S:.3f} s {text}")

    # ---- etcd: S2, S5 ------------------------------------------------------------------------------------------------

    def on_commit(self, writer: str, guards: Sequence[Guard], revision: int, changes: Sequence[Change]) -> None:
        """Check a transaction that etcd commits."""
        if writer in self._world.orchestrators:
            terms = [g.revision for g in guards if isinstance(g, ModifiedAt) and g.key == KEYS.leader]
            leader = self._world.etcd.items.get(KEYS.leader)
            in_force = leader.create_revision if leader else None
            if in_force == revision:  # the claim itself, which begins the term
                terms = [revision]
            writes = (c.key for c in changes if c.key.startswith(LEADER_PREFIXES))
            self.report(
                check_leader_writes(
                    CommittedWrite(revision, k, writer, max(terms, default=0), in_force) for k in writes
                )
            )
        for change in changes:
            if KEYS.is_idle_permit(change.key) or change.key in map(KEYS.leader_answer, self._world.edges):
                continue
            if change.value is not None and change.key.startswith(LEADER_PREFIXES[:3]):
                match KEYS.parse(change.key):
                    case HistoryKey(type="pool", name=pool):
                        self._recorded(pool, decode(change.value, HistoryEntry))
                    case DesiredKey("edge", edge, "pool", pool):
                        self._commanded(edge, pool, decode(change.value, EdgePool))
            elif change.value is None and isinstance(key := KEYS.parse(change.key), MachineKey):
                self._incarnations[key.name] = self._incarnations.get(key.name, 0) + 1
                self._commands.pop(key.name, None)

    def restored(self) -> None:
        """Discard the observations that an etcd restore has undone."""
        self.histories, self._plans, self._commands, self._routed = {}, {}, {}, {}
        for key, kv in sorted(self._world.etcd.items.items()):
            if key.startswith(KEYS.prefix_of(HistoryKey, "pool")) and isinstance(place := KEYS.parse(key), HistoryKey):
                entry = decode(kv.value, HistoryEntry)
                self.histories.setdefault(self._incarnation(place.name), []).append(entry)
                if entry.event == PoolEvent.PATHS_REMOVED:
                    self._incarnations[place.name] = self._incarnations.get(place.name, 0) + 1

    def _incarnation(self, pool: str) -> str:
        return f"{pool}#{self._incarnations.get(pool, 0)}"

    def _recorded(self, pool: str, entry: HistoryEntry) -> None:
        incarnation = self._incarnation(pool)
        entries = self.histories.setdefault(incarnation, [])
        entries.append(entry)
        self.covered_rows.add((entry.from_state, entry.event, entry.to_state))
        self.report(check_epochs_increase(incarnation, entries[-2:]))
        self.report(check_epoch_owners(self.histories))
        self.report(check_reserved_epochs(self._plans.get(incarnation, {}).values(), entries[-1:]))
        self._world.entered(pool, entry)

    def _commanded(self, edge: str, pool: str, command: EdgePool) -> None:
        incarnation = self._incarnation(pool)
        commands = self._commands.setdefault(pool, {})
        commands[edge] = command
        self.report([*check_single_command(commands), *check_former_owners(command)])
        self.report(check_plan_chain(command, rotating=self._world.group.decided_by == "edges"))
        known = self._plans.setdefault(incarnation, {})
        self.report(check_reserved_epochs([*known.values(), *command.plans], ()))
        known |= {plan.epoch: plan for plan in command.plans}

    # ---- the edges: S1, S2, S3 ---------------------------------------------------------------------------------------

    def routed(self, edge: EdgeHost, routes: Sequence[Route]) -> None:
        """An agent has just written routes: each leads to the owner of the highest epoch that it accepted."""
        if edge.agent is None:
            return
        written = {(route.prefix, route.table) for route in routes}
        for prefix, shard, found in self.snapshot(edge).paths():
            if (prefix, TABLES.of_shard(shard)) not in written:
                continue
            name, at = path_name(prefix, shard), self._with_plan(edge, prefix, found)
            edge.applied.append(AppliedEpoch(edge.name, self._fenced_as(edge, prefix, shard), at.epoch))
            owner = self._before_detour(edge, prefix, shard, at)
            if (first := self._routed.setdefault((name, at.epoch), owner)) != owner:
                self.report([f"S2: epoch {at.epoch} of {name} is {owner} at {edge.name}, and {first} elsewhere"])
            self.report(check_single_path(EdgeSnapshot(edge.name, {name: replace(at, accepts_from=())})))
        self.report(check_applied_epochs(edge.applied))
        if self._world.on_route is not None:
            self._world.on_route()

    def _before_detour(self, edge: EdgeHost, prefix: str, shard: int, at: PrefixSnapshot) -> str | None:
        """The owner that the leader has named for the snapshot's epoch."""
        commands = (each.command for each in edge.agent.state.fence.pools.values())
        return next(
            (x.owner for x in commands if prefix in x.prefixes and (x.shard, x.epoch) == (shard, at.epoch)), at.owner
        )

    def applied(self, edge: EdgeHost, op: Op) -> None:
        """An agent has just changed the kernel, in a move or in a reconcile pass."""

    def allowed(self, edge: EdgeHost, key: str, before: frozenset[str], after: frozenset[str]) -> None:
        """An agent has just changed a peer's AllowedIPs."""

    def _fenced_as(self, edge: EdgeHost, prefix: str, shard: int) -> str:
        """The name under which a route's epoch must never fall."""
        return prefix

    def _with_plan(self, edge: EdgeHost, prefix: str, at: PrefixSnapshot) -> PrefixSnapshot:
        """A failover changes the kernel before the fence: from then on, the plan's epoch counts as applied."""
        agent = edge.agent
        assert agent is not None
        commands = (each.command for each in agent.state.fence.pools.values() if prefix in each.command.prefixes)
        plans = (plan for each in commands if not each.is_sharded for plan in plan_chain(each.plans, each.epoch))
        plan = next((plan for plan in plans if at.sends_to == (plan.target,) != (at.owner,)), None)
        return replace(at, epoch=plan.epoch, owner=plan.target) if plan and agent.failovers.running else at

    def snapshot(self, edge: EdgeHost) -> EdgeSnapshot:
        return EdgeSnapshot(edge.name, self._snapshots(edge))

    def _snapshots(self, edge: EdgeHost, shard: int = 0) -> dict[str, PrefixSnapshot]:
        """For each pool prefix on an edge, the kernel's state and the command that the agent accepted."""
        agent = edge.agent
        assert agent is not None
        names = {f"bgplb-g{tunnel.slot}": tunnel.name for tunnel in agent.state.base.tunnels}
        routes: dict[str, list[str]] = {}
        for route in edge.kernel.state.routes:
            if route.table == TABLES.of_shard(shard) and route.protocol == ROUTE_PROTOCOL:
                routes.setdefault(route.prefix, []).append(names.get(route.device or "", route.device or ""))
        allowed = {
            names.get(device, device): peer.allowed_ips
            for device, state in edge.tunnels.devices.items()
            for key, peer in state.peers.items()
            if key in self._world.gateway_keys
        }
        found = {}
        for pool, accepted in agent.state.routed.pools.items():
            command, lingers = accepted.command, pool in agent.moves.draining
            former = {each.gateway: each.limit_s for each in command.former}  # `tests.sim.clients` times them
            for prefix in command.prefixes if command.shard == shard else ():
                senders = tuple(name for name, prefixes in allowed.items() if prefix in prefixes)
                before = next((name for name in senders if name != command.owner), None) if lingers else None
                sends_to = tuple(routes.get(prefix, ()))
                found[prefix] = PrefixSnapshot(
                    sends_to, senders, command.epoch, command.owner, before, 1.0 if before else 0.0, former
                )
        return found

    def check(self) -> None:
        """Periodic check for kernel state that stays wrong although its agent is running."""
        wrong: set[str] = set()
        for edge in self._world.edges.values():
            agent = edge.agent
            if (
                agent is not None
                and edge.runs
                and not agent.command_queue.pending
                and not agent.runtime.kernel_lock.locked()
            ):
                wrong |= set(check_single_path(self.snapshot(edge)))
            if (
                agent is not None
                and agent.runtime.store_session
                and not agent.runtime.store_session.mirror.ready.is_set()
                and not agent.state.fence.pools
            ):
                gone = edge.found - edge.routes()
                self.report(f"S4: {edge.name} removed {prefix} without a command" for prefix in sorted(gone))
        now = self._loop.now
        self._wrong = {text: self._wrong.get(text, now) for text in wrong}
        self.report(text for text, since_s in self._wrong.items() if now - since_s > MAX_DRIFT_S)
        for host in (*self._world.edges.values(), *self._world.gateways.values()):
            if FOREIGN not in host.kernel.state.routes:
                there = {r.prefix: repr(r) for r in host.kernel.state.routes if r.protocol == FOREIGN.protocol}
                self.report(
                    f"{text} on {host.name}" for text in check_foreign_untouched({FOREIGN.prefix: repr(FOREIGN)}, there)
                )

    # ---- after convergence: S4, L1 -----------------------------------------------------------------------------------

    def unsettled(self) -> list[str]:
        """The differences from the converged state, for use after all faults are healed."""
        world, specs = self._world, self._specs()
        records = {
            key.name: decode(kv.value, PoolRecord)
            for kv in world.etcd.items.values()
            if kv.key.startswith(KEYS.machines_prefix) and isinstance(key := KEYS.parse(kv.key), MachineKey)
        }
        found = [f"L1: pool {name} was deleted, and is {r.state}" for name, r in records.items() if name not in specs]
        agents = (KEYS.agent(host.role, host.name) for host in world.hosts.values() if host.powered)
        found += [f"L1: {key} is not registered" for key in agents if key not in world.etcd.items]
        for name, spec in specs.items():
            record = records.get(name)
            if record is None or record.state != PoolState.ACTIVE_HEALTHY:
                found.append(f"L1: pool {name} is {record.state if record else 'unknown'}")
            elif record.addresses != spec.addresses:
                found.append(f"L1: pool {name} has {record.addresses}, its manifest says {spec.addresses}")
            elif record.finishing:
                found.append(f"L1: pool {name} still has the former owner {record.finishing[0].gateway}")
        for edge in (world.edges[each.name] for each in world.group.edges):
            if edge.agent is not None and edge.agent.state.detours:
                found.append(f"S4: {edge.name} still has a detour for {', '.join(edge.agent.state.detours)}")
            tables = {route.table for route in edge.kernel.state.routes if route.prefix.startswith(world.PUBLIC)}
            keeps_flows = "chain kept_" in (edge.kernel.ruleset or "")
            if tables.difference(map(TABLES.of_shard, range(MAX_SPREAD))) or keeps_flows:
                found.append(f"S4: {edge.name} has rules or routes for a former owner")
        return found or self._differences(records)

    def _specs(self) -> Mapping[str, PoolSpec]:
        """The state machines that should exist, each with its manifest."""
        return self._world.pools

    def _differences(self, records: Mapping[str, PoolRecord]) -> list[str]:
        owners = {prefix: r.owner for r in records.values() for prefix in r.addresses}
        return check_converged(self._desired(owners), self._actual())

    def _desired(self, owners: Mapping[str, str | None]) -> dict[str, object]:
        edges = [edge.name for edge in self._world.group.edges]
        wanted: dict[str, object] = {}
        for prefix, owner in owners.items():
            wanted |= {f"{edge}: route of {prefix}": owner for edge in edges}
            wanted |= {f"{edge}: sender of {prefix}": owner for edge in edges}
            wanted[f"announcement of {prefix}"] = owner
        return wanted

    def _actual(self) -> dict[str, Any]:
        world = self._world
        actual: dict[str, Any] = {}
        for name in (edge.name for edge in world.group.edges):
            edge = world.edges[name]
            tunnels = edge.agent.state.base.tunnels if edge.agent is not None else ()
            names = {f"bgplb-g{tunnel.slot}": tunnel.name for tunnel in tunnels}
            for route in edge.kernel.state.routes:
                if route.ours and route.table == TABLE_MAIN and route.prefix.startswith(world.PUBLIC):
                    actual[f"{name}: route of {route.prefix}"] = names.get(route.device or "")
            for device, state in edge.tunnels.devices.items():
                for key, peer in state.peers.items():
                    if key in world.gateway_keys:
                        for prefix in (p for p in peer.allowed_ips if p.startswith(world.PUBLIC)):
                            place = f"{name}: sender of {prefix}"
                            actual[place] = (
                                names.get(device) if place not in actual else f"two: {actual[place]}, {device}"
                            )
        for gateway in world.gateways.values():
            for prefix in gateway.bird.announces():
                place = f"announcement of {prefix}"
                actual[place] = gateway.name if place not in actual else f"two: {actual[place]}, {gateway.name}"
        return actual
