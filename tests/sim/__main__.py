"""`python -m tests.sim`: run many trials, replay one, or search for a planted fault."""

import argparse
import json
import os
import sys
import time
from collections import Counter
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from tests.sim.homes import homes_task
from tests.sim.idle import FIRST_SERVERS_SEED, FIRST_UNHEALTHY_SEED, idle_task
from tests.sim.leaderless import leaderless_task
from tests.sim.moves import seed_for
from tests.sim.networks import CASES, network_task
from tests.sim.partitions import partition_task
from tests.sim.patches import install_patches
from tests.sim.planted import PLANTED
from tests.sim.row_coverage import ROWS, Row
from tests.sim.run import format_failure, kind_of, run, shrink, trials
from tests.sim.shared_faults import shared_fault_task
from tests.sim.trial import Task, TrialResult


@dataclass
class Tally:
    """Totals over many trials."""

    seeds: int = 0
    virtual_s: float = 0.0
    cpu_s: float = 0.0
    kinds: Counter[str] = field(default_factory=Counter)
    rows: Counter[Row] = field(default_factory=Counter)

    def add(self, verdict: TrialResult) -> None:
        self.seeds += 1
        self.virtual_s += verdict.virtual_s
        self.cpu_s += verdict.cpu_s
        self.rows.update(verdict.rows & ROWS)
        self.kinds.update(map(kind_of, verdict.findings[:1]))

    def __str__(self) -> str:
        speed = f"{self.virtual_s:.0f} virtual s, {self.virtual_s / max(self.cpu_s, 1e-9):.0f} per CPU second"
        return f"{self.seeds} seeds, findings {dict(self.kinds)}; {speed}; {len(self.rows)} of {len(ROWS)} rows"


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description="The whole system on virtual time.")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=100, help="the number of seeds")
    parser.add_argument("--beside", type=int, default=1, help="the number of parallel trials")
    parser.add_argument("--rows", type=Path, help="a file for the rows of the pool's table that were met, as JSON")
    parser.add_argument("--seed", type=int, help="run only this trial, and print the daemons' logs")
    parser.add_argument("--only", default="", help="with --seed: the faults that happen, by number, such as 0,3")
    parser.add_argument("--plant", choices=PLANTED, default="", help="a bug to plant in the product and detect")
    parser.add_argument("--network", choices=CASES, default="", help="this case, at round trips of 0 to 300 ms")
    parser.add_argument("--egress", action="store_true", help="trials with egress policies; restores from seed 9000")
    parser.add_argument("--partitions", action="store_true", help="trials that cut single edge-gateway links")
    parser.add_argument("--shared-faults", action="store_true", help="trials with pauses and faults of all gateways")
    parser.add_argument("--idle", action="store_true", help="idle sites; servers from seed 1000, unhealthy from 2000")
    parser.add_argument("--shards", action="store_true", help="trials with active-active pools")
    parser.add_argument("--causes", action="store_true", help="trials of each cause of a planned move in turn")
    parser.add_argument("--backends", action="store_true", help="trials with a backup backend")
    parser.add_argument("--homes", action="store_true", help="trials with a second house that has the same range")
    parser.add_argument("--leaderless", action="store_true", help="trials that must fail over before a leader is back")
    parser.add_argument("--connections", action="store_true", help="open connections in moves; stalls from seed 1000")
    return parser.parse_args()


def task_for_plant(plant: str, seed: int) -> Task:
    """The trial that should expose a planted fault."""
    if PLANTED[plant].partitions:
        return replace(partition_task(seed), plant=plant)
    if PLANTED[plant].shared_faults:
        return replace(shared_fault_task(seed), plant=plant, only=PLANTED[plant].shared_faults)
    bug = PLANTED[plant]
    if bug.idle_servers:
        return replace(idle_task(FIRST_SERVERS_SEED + seed), plant=plant, only=bug.idle_servers)
    if bug.idle_unhealthy:
        return replace(idle_task(FIRST_UNHEALTHY_SEED + 4 * seed), plant=plant, only=bug.idle_unhealthy)
    if bug.homes:
        return replace(homes_task(seed), plant=plant, only=bug.homes)
    if bug.leaderless:
        return replace(leaderless_task(seed), plant=plant, only=bug.leaderless, edges=bug.edges)
    if bug.connections:
        return Task(seed, steps=bug.steps, plant=plant, connections=True)
    if bug.cause:
        return Task(seed_for(bug.cause, seed), steps=bug.steps, plant=plant, causes=True)
    return Task(seed, steps=bug.steps, edges=bug.edges, plant=plant, egress=bug.egress, shards=bug.shards)


def search_for_plant(plant: str, seeds: range) -> int:
    """Run trials until an invariant catches the planted fault, then check that the trial passes without it."""
    found: list[str] = []
    for count, seed in enumerate(seeds, 1):
        task = task_for_plant(plant, seed)
        found = run(task).findings
        telling = [text for text in found if kind_of(text) in PLANTED[plant].invariants]
        if telling:
            clean = run(replace(task, plant="")).findings
            print(f"{plant}: found by trial {count}: {telling[0]}", *clean, sep="\n")
            return bool(clean)
    print(f"{plant}: not found by {len(seeds)} trials", *found, sep="\n")
    return 1


def main() -> int:
    asked, tally, began_s = options(), Tally(), time.monotonic()
    install_patches(capture_logs=asked.seed is not None)
    task = (
        partial(network_task, asked.network)
        if asked.network
        else partial(Task, egress=asked.egress, shards=asked.shards, causes=asked.causes)
    )
    task = partition_task if asked.partitions else shared_fault_task if asked.shared_faults else task
    task = partial(Task, backends=True) if asked.backends else task
    task = partial(Task, connections=True) if asked.connections else task
    task = idle_task if asked.idle else homes_task if asked.homes else task
    task = leaderless_task if asked.leaderless else task
    if asked.seed is not None:
        only = {int(number) for number in asked.only.split(",")} if asked.only else None
        verdict = run(replace(task_for_plant(asked.plant, asked.seed) if asked.plant else task(asked.seed), only=only))
        print(*verdict.logged, format_failure(verdict), sep="\n")
        return bool(verdict.findings)
    seeds = range(asked.first, asked.first + asked.seeds)
    if asked.plant:
        return search_for_plant(asked.plant, seeds)
    for verdict in trials(map(task, seeds), asked.beside):
        tally.add(verdict)
        if verdict.findings:
            print(format_failure(shrink(task(verdict.seed), verdict)), flush=True)
        if tally.seeds % 100 == 0:
            print(f"{tally}; {time.monotonic() - began_s:.0f} s", flush=True)
    print(f"{tally}; {time.monotonic() - began_s:.0f} s")
    if asked.rows:
        asked.rows.write_text(json.dumps([[*row, count] for row, count in sorted(tally.rows.items())]))
    return bool(tally.kinds)


if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":  # the order of a set of names must be the same at each run
        command = [sys.executable, "-m", "tests.sim", *sys.argv[1:]]
        os.execve(command[0], command, {**os.environ, "PYTHONHASHSEED": "0"})
    sys.exit(main())
