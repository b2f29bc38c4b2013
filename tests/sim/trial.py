"""One trial: a fault schedule drawn from a seed, run against one installation."""

import tempfile
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from pathlib import Path
from random import Random

from fsm.records import HistoryEntry
from tests.sim.egress import EGRESS_STEPS, EgressInstallation
from tests.sim.egress_restores import CASES, RESTORE_STEPS
from tests.sim.faults import FAULTS, FaultContext
from tests.sim.installation import Installation, StopTrial
from tests.sim.operator_actions import OPERATOR_ACTIONS
from tests.sim.row_coverage import ENTERED_BY, ROWS, Step, steps
from tests.sim.row_coverage import size as needed
from tests.sim.seed_keys import seed_key
from tests.sim.virtual_time import BEGIN_S, Livelock

KINDS, MIN_FAULTS = 3, 5
"""Fault types and faults per trial. Repeating a few types makes them overlap more often."""
TRIGGER_DELAYS_S = (0.0, 0.0005, 0.002, 0.05, 0.5)
"""Possible delays between a pool entering a state and a fault."""
SPAN_S = 46.0
"""Faults begin within this time, and are healed some ten seconds later at most."""
STATE_TIMEOUT_S = 11.0
"""How long a step waits for its trigger state."""
QUIET_S = 2.0
"""How long the system must stay converged, since a planned move may still follow."""
CONVERGE_TIMEOUT_S = 150.0
"""Deadlines, back-off and the time that etcd's leases need, in sum."""
FIRST_RESTORE_SEED = 9000
"""From this seed on, egress trials play the cases of `tests.sim.egress_restores`."""


@dataclass
class TrialResult:
    """The result of a trial."""

    seed: int
    faults: list[str]
    """What happened, each with its number."""
    findings: list[str] = field(default_factory=list)
    rows: set[tuple[str, str, str]] = field(default_factory=set)
    virtual_s: float = 0.0
    cpu_s: float = 0.0
    writes: int = 0
    size: str = ""
    logged: list[str] = field(default_factory=list)
    egress: bool = False
    partitions: bool = False
    shared_faults: bool = False
    idle: bool = False
    shards: bool = False
    causes: bool = False
    backends: bool = False
    homes: bool = False
    leaderless: bool = False
    connections: bool = False


@dataclass(frozen=True)
class Task:
    """The parameters of a trial.

    `only` selects steps by number without changing the others' randomness. `steps` replaces the random schedule, with
    `edges` edges. `plant` names a planted fault; the trial then ends at the first finding.
    """

    seed: int
    only: Collection[int] | None = None
    steps: tuple[Step, ...] = ()
    edges: int = 1
    plant: str = ""
    rtt_ms: int | None = None
    """Round trip between edges and gateways. None: drawn for trials with network faults, and else not modelled."""
    moves: int | None = None
    """How often the trial's pool has to change its owner, if that is known."""
    egress: bool = False
    """Whether the installation has compute nodes and egress policies."""
    partitions: bool = False
    """Whether it is a trial of `tests.sim.partitions`."""
    shared_faults: bool = False
    """Whether it is a trial of `tests.sim.shared_faults`."""
    idle: bool = False
    """Whether it is a trial of `tests.sim.idle`."""
    shards: bool = False
    """Whether it is a trial of `tests.sim.shards`."""
    causes: bool = False
    """Whether it is a trial of `tests.sim.moves`."""
    backends: bool = False
    """Whether it is a trial of `tests.sim.backends`."""
    homes: bool = False
    """Whether it is a trial of `tests.sim.homes`."""
    leaderless: bool = False
    """Whether it is a trial of `tests.sim.leaderless`."""
    connections: bool = False
    """Whether it is a trial of `tests.sim.connections`."""


def draw(task: Task) -> tuple[dict[str, int], list[Step]]:
    """Draw the installation's size and its schedule: at least `MIN_FAULTS` faults, a move and an operator request.

    Each half of a pool trial aims at one row of the pool's table. The other faults are of `KINDS` random types.
    """
    random = Random(f"trial {task.seed}")
    if task.egress and task.seed >= FIRST_RESTORE_SEED:
        kind, victim = CASES[task.seed // 3 % len(CASES)]
        task = replace(task, steps=(Step(kind, victim=victim),))
    size = {"gateways": random.choice((2, 3)), "edges": random.choice((1, 1, 2)), "pools": random.choice((1, 2, 3))}
    rows = sorted(ROWS)
    row, other = rows[task.seed % len(rows)], rows[(task.seed + len(rows) // 2) % len(rows)]
    way, then = (task.steps, ()) if task.steps else (steps(row), steps(other))
    size |= {"edges": task.edges, "pools": 2} if task.steps else needed(other) | needed(row)
    if any(step.kind in ("delete", "take_over_prefixes", "hand_over_prefixes") for step in (*way, *then)):
        size["pools"] = max(size["pools"], 2)  # the last one is never deleted
    drawn = _timed(random, way, 0.0)
    if task.steps:
        return size, drawn
    if task.egress:
        kinds = [sorted(EGRESS_STEPS, key=seed_key)] * 8 + [sorted(FAULTS, key=seed_key)] * 3
        kinds += [["power_cut"], ["move", "hold", "drain_gateway"]]
        return size, [_random_step(random, each) for each in kinds]
    drawn += _timed(random, then, SPAN_S / 2)
    some = random.sample(sorted(FAULTS, key=seed_key), KINDS)
    drawn += [_random_step(random, [kind]) for kind in some]
    while len(drawn) < MIN_FAULTS:
        drawn.append(_random_step(random, some))
    return size, [*drawn, _random_step(random, ["move"]), _random_step(random, sorted(OPERATOR_ACTIONS, key=seed_key))]


def _timed(random: Random, way: Sequence[Step], from_s: float) -> list[Step]:
    """Schedule a sequence of steps to begin at about `from_s`."""
    begin_s = random.uniform(0.0, 2.0)
    return [
        replace(
            step, after_s=step.after_s + (random.choice(TRIGGER_DELAYS_S) if step.state else begin_s), from_s=from_s
        )
        for step in way
    ]


def _random_step(random: Random, kinds: Sequence[str]) -> Step:
    """A random step, at a random time or when a pool enters a random state."""
    state = random.choice(["", "", "", *ENTERED_BY])
    return Step(
        random.choice(kinds), random.choice(TRIGGER_DELAYS_S) if state else random.uniform(0, SPAN_S), state=state
    )


class Trial:
    """One execution of a `Task`."""

    STEPS = FAULTS | OPERATOR_ACTIONS | EGRESS_STEPS | RESTORE_STEPS

    def __init__(self, task: Task) -> None:
        self.task, self.seed = task, task.seed
        size, drawn = self._draw()
        self.steps = {number: step for number, step in enumerate(drawn) if task.only is None or number in task.only}
        memory = Path("/dev/shm")
        folder = tempfile.mkdtemp(prefix="bgplb-sim-", dir=memory if memory.is_dir() else None)
        self.world = self._install(Path(folder), size)
        self.world.stop_at_first_finding = bool(task.plant)
        self.size = ", ".join(f"{number} {what}" for what, number in size.items())
        self.done: list[str] = []
        self.moves, rtt_ms = task.moves, task.rtt_ms
        if rtt_ms is None and any(step.kind in ("blip", "saturate") for step in drawn):
            rtt_ms = Random(f"{task.seed} rtt").randrange(300)
        if rtt_ms is not None:
            self.world.wires.packets, self.world.wires.rtt_s = True, max(rtt_ms, 1) / 1000
            self.size += f", {rtt_ms} ms"

    def _draw(self) -> tuple[dict[str, int], list[Step]]:
        return draw(self.task)

    def _install(self, folder: Path, size: dict[str, int]) -> Installation:
        if self.task.egress:
            return EgressInstallation(self.seed, folder, **size)
        world = Installation(self.seed, folder, **size)
        if size["edges"] > 1 and not self.task.steps:
            random = Random(f"{self.seed} per edge")
            world.change({name: replace(spec, per_edge=random.random() < 0.4) for name, spec in world.pools.items()})
            world.change(decided_by=random.choice(("leader", "edges")))
        return world

    def _inject_faults(self) -> None:
        for number, step in self.steps.items():
            self._await(number, step)
        self.world.run(SPAN_S + 7.0)
        self._heal()

    def run(self) -> TrialResult:
        """Start the installation, inject the faults, heal them, and wait for convergence."""
        began_s, world = time.process_time(), self.world
        try:
            world.start()
            self.pool = Random(f"{self.seed} pool").choice(list(world.pools))
            self._inject_faults()
            self._settle()
            self._count_moves()
        except Livelock as error:
            world.report_violation(f"livelock: {error}")
        except StopTrial:
            pass
        finally:
            world.close()
        found = [*world.checker.findings, *(f"unhandled: {text}" for text in world.loop.errors[:3])]
        return TrialResult(
            self.seed, self.done, found, world.checker.covered_rows, world.loop.now - BEGIN_S,
            time.process_time() - began_s,
            world.etcd.revision, self.size, [f"{at:9.4f} {name:7} {event}" for at, name, event in world.logged],
            isinstance(world, EgressInstallation), self.task.partitions, self.task.shared_faults, self.task.idle,
            self.task.shards, self.task.causes, backends=self.task.backends, homes=self.task.homes,
            leaderless=self.task.leaderless, connections=self.task.connections,
        )  # fmt: skip

    def _count_moves(self) -> None:
        if self.moves is not None:
            history = self.world.checker.histories[f"{self.pool}#0"]
            owners = [owner for owner, _ in groupby(entry.owner for entry in history if entry.owner)]
            if len(owners) - 1 != self.moves:
                self.world.report_violation(f"moves: expected {self.moves}, but the owners were {', '.join(owners)}")

    def _await(self, number: int, step: Step) -> None:
        """Run a step at its time or when a pool enters its state, but after `STATE_TIMEOUT_S` at the latest."""
        if step.from_s:
            self.world.later(step.from_s, lambda: self._await(number, replace(step, from_s=0.0)))
            return
        if not step.state:
            self.world.later(step.after_s, lambda: self._run_step(number, step, self.pool))
            return
        hooks = self.world.on_entry

        def entered(pool: str, entry: HistoryEntry) -> None:
            if entry.to_state == step.state and entered in hooks:
                hooks.remove(entered)
                self.world.later(step.after_s, lambda: self._run_step(number, step, pool))

        def too_late() -> None:
            if entered in hooks:
                hooks.remove(entered)
                self._run_step(number, step, self.pool)

        hooks.append(entered)
        self.world.later(STATE_TIMEOUT_S, too_late)

    def _run_step(self, number: int, step: Step, pool: str) -> None:
        if step.victim == "newest":
            pool = list(self.world.pools)[-1]
        self.done.append(f"{number}: at {self.world.loop.now - BEGIN_S:.4f} s {step.kind} ({pool})")
        context = FaultContext(
            self.world, Random(f"{self.seed} {number} {seed_key(step.kind)}"), pool, step.victim, step.duration_scale
        )
        self.STEPS[step.kind](context)

    def _heal(self) -> None:
        """Wait for the faults to end, and undo holds, drains and membership changes."""
        world = self.world
        world.run(4.0)
        world.change(gateways=tuple(world.gateways), edges=world.every_edge)
        for name in world.gateways:
            world.submit("gateway-undrain", name)
        for name in world.pools:
            world.submit("release", name)

    def _settle(self) -> None:
        """Check liveness: the site converges and stays converged."""
        world, end = self.world, self.world.loop.now + CONVERGE_TIMEOUT_S
        prune_s, quiet_s = world.loop.now + 12.0, world.loop.now
        while world.loop.now < quiet_s + QUIET_S:
            world.run(0.5)
            if differences := world.checker.unsettled():
                quiet_s = world.loop.now
            if differences and world.loop.now > end:
                world.checker.report(differences)
                return
            if prune_s and differences and world.loop.now > prune_s:
                world.submit("prune", "folder")  # a new leader deletes nothing by itself
                prune_s = 0.0
