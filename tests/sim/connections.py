"""Trials with open connections: planned moves, and meanwhile the faults that those must survive.

Besides K1 of `tests.sim.clients`:

K2  Some connection has stayed with a former owner, so that the trial has tested something.
"""

from dataclasses import replace
from random import Random

from fsm.types import END_CONNECTIONS_VERB
from tests.sim.clients import Clients
from tests.sim.row_coverage import Step
from tests.sim.shards import ShardInstallation, ShardTrial
from tests.sim.trial import SPAN_S

LIMIT_S = 15
MOVES = ("drain", "drain", "drain_all", "drain_gateway", "toggle_gateway_membership", "respread", "respread")
MEANWHILE = (
    "kill_agent", "kill_agent", "terminate", "kill_orchestrator", "kill_all_orchestrators", "store_cut", "etcd_down",
    "watch_events_lost", "clock_step", "disk_slow", "kernel_slow", "hold", "power_cut", "end_connections", "drain",
)  # fmt: skip
"""One of these follows each move."""


def end_connections(context):
    context.world.submit(END_CONNECTIONS_VERB, context.random.choice((context.pool, context.gateway().name)))


def lose_the_leader_beyond_the_limit(context):
    for host in context.world.orchestrators.values():
        host.kill()
        context.world.later(2 * LIMIT_S, host.start)


class ConnectionTrial(ShardTrial):
    STEPS = ShardTrial.STEPS | {step.__name__: step for step in (end_connections, lose_the_leader_beyond_the_limit)}

    def _draw(self):
        random = Random(f"{self.seed} connections")
        size = {"gateways": random.choice((2, 3, 4)), "edges": random.choice((1, 1, 2)), "pools": 2}
        size["spread"] = 3 if self.seed % 3 == 2 else 1
        drawn = [Step("drain", 3.0)]
        for _ in range(4):
            at_s = random.uniform(6, SPAN_S - 6)
            drawn += [
                Step(random.choice(MOVES), at_s),
                Step(random.choice(MEANWHILE), at_s + random.choice((0.01, 1, 5))),
            ]
        return size, self.task.steps or drawn

    def _install(self, folder, size):
        settings = {name: value for name, value in size.items() if name != "spread"}
        world = ShardInstallation(self.seed, folder, connection_drain_s=LIMIT_S, **settings)
        world.change({name: replace(spec, spread=size["spread"]) for name, spec in world.pools.items()})
        return world

    def _inject_faults(self):
        self.world.run(4)  # until every gateway is ready
        clients = Clients(self.world)
        for number, step in self.steps.items():
            self._await(number, step)
        self.world.run(SPAN_S + 7.0)
        clients.stop()
        if not clients.kept and self.task.only is None:
            self.world.report_violation("K2: no connection has stayed with a former owner")
        self._heal()
