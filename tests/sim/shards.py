"""Trials with active-active pools: the random faults and operator actions, and changes of `spread`.

In every fourth trial, the only fault is that one gateway fails and returns. Besides S1 to S5, it must obey:

B1  No other gateway's shard moves, neither in the failover nor when the load is evened again.
"""

from dataclasses import replace
from random import Random

from fsm.shards import pool_name, shard_names
from tests.sim.faults import FAULTS
from tests.sim.installation import Installation
from tests.sim.row_coverage import Step
from tests.sim.shard_checker import ShardChecker
from tests.sim.trial import SPAN_S, Trial, draw

MOST_SHARDS = 5
LONE_POWER_CUT = Step("lone_power_cut", 3.0)
AROUND_A_CHANGE = (
    "kill_agent", "edge_state_lost", "edge_reboot", "store_cut", "kernel_slow", "kernel_refuses", "disk_stall",
    "restore", "power_cut", "drain_gateway", "renumber", "swap", "recreate", "respread",
)  # fmt: skip
"""One of these comes just before each change of `spread`."""


def respread(context):
    if spec := context.world.pools.get(context.pool):
        changed = replace(spec, spread=context.random.randint(1, MOST_SHARDS))
        context.world.change({**context.world.pools, spec.name: changed})


def unspread(context):
    context.world.change({name: replace(spec, spread=1) for name, spec in context.world.pools.items()})


def lone_power_cut(context):
    """Cut a gateway's power for a while, and check B1 from then on."""
    world, victim = context.world, context.gateway()
    owners = {name: world.record(name).owner for spec in world.pools.values() for name in shard_names(spec)}

    def entered(name, entry):
        if owners[name] not in (victim.name, entry.target or entry.owner):
            world.report_violation(f"B1: {name} left {owners[name]} ({entry.cause}), but only {victim.name} failed")

    world.on_entry.append(entered)
    victim.cut_power()
    context.after_random_delay(1.0, 40.0, victim.power_on)


class ShardInstallation(Installation):
    CHECKER = ShardChecker

    def submit(self, verb, subject, target=None):
        """An operator moves a single shard."""
        if verb in ("move", "drain") and subject in self.pools and (spread := self.pools[subject].spread) > 1:
            subject = f"{subject}.{self.random.randrange(spread)}"
        super().submit(verb, subject, target)


class ShardTrial(Trial):
    STEPS = Trial.STEPS | {step.__name__: step for step in (respread, unspread, lone_power_cut)}

    def _draw(self):
        (size, drawn), random = draw(self.task), Random(f"{self.seed} shards")
        size["pools"] = min(size["pools"], 2)
        if self.task.steps:
            return size, drawn
        if self.seed % 4 == 3:
            return size | {"gateways": random.randint(2, 4), "edges": random.randint(1, 2)}, [LONE_POWER_CUT]
        for _ in range(3):
            at_s, kind = random.uniform(0, SPAN_S), random.choice(AROUND_A_CHANGE)
            drawn += [Step(kind, at_s, "edge"), Step("respread", at_s + random.choice((0.0, 0.5, 1.0)))]
        return size, drawn

    def _install(self, folder, size):
        world, random = ShardInstallation(self.seed, folder, **size), Random(f"{self.seed} spread")
        for name, spec in world.pools.items():
            spread = size["gateways"] + 1 if self.task.steps else random.randint(1 + (name == "p1"), MOST_SHARDS)
            world.pools[name] = replace(spec, spread=spread, per_edge=size["edges"] > 1 and random.random() < 0.4)
        world.change(decided_by=random.choice(("leader", "leader", "edges")))
        return world

    def _inject_faults(self):
        self.world.checker.expects_even = True
        if self.task.steps or LONE_POWER_CUT in self.steps.values():
            self._settle()
        super()._inject_faults()

    def _run_step(self, number, step, pool):
        """A fault aims at the gateway of any shard, and an operator at the whole pool."""
        if step.kind not in FAULTS:
            pool = pool_name(pool)
        elif not step.state and pool in self.world.pools:
            pool = Random(f"{self.seed} {number} shard").choice(shard_names(self.world.pools[pool]))
        super()._run_step(number, step, pool)
