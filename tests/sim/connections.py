"""Trials with open connections: planned moves, and meanwhile the faults that those must survive.

Besides K1 of `tests.sim.clients`:

K2  Some connection has stayed with a former owner, so that the trial has tested something.

From `FIRST_STALL_SEED` on, the product's own probes run, and gateways also stall for less than a failover takes:

K3  Some standby has got connections in a detour, and kept them. K1 applies to these too.
"""

from dataclasses import replace
from random import Random

from fsm.pool.events import PoolEvent
from fsm.types import END_CONNECTIONS_VERB
from tests.sim.clients import Clients
from tests.sim.row_coverage import Step
from tests.sim.shards import ShardInstallation, ShardTrial
from tests.sim.trial import SPAN_S

LIMIT_S = 15
FIRST_STALL_SEED = 1000
STALLS, ROUND_TRIPS_MS = 6, (1, 40, 90)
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


def stall(context):
    """Silence a gateway for half a second, unless it or another is in trouble already."""
    world, gateway = context.world, context.gateway().name
    links = {pair for edge in world.edges for pair in ((gateway, edge), (edge, gateway))}
    if world.wires.cut or world.clients.stalled:
        return

    def resume():
        world.clients.check()
        world.wires.cut -= links
        world.wires.changed()
        world.later(0.01, world.clients.stalled.clear)

    world.clients.stalled.add(gateway)
    world.wires.cut |= links
    world.wires.changed()
    world.later(0.5, resume)


class ConnectionTrial(ShardTrial):
    STEPS = ShardTrial.STEPS | {x.__name__: x for x in (end_connections, lose_the_leader_beyond_the_limit, stall)}

    def __init__(self, task):
        self.has_stalls = task.seed >= FIRST_STALL_SEED
        super().__init__(replace(task, rtt_ms=ROUND_TRIPS_MS[task.seed // 3 % 3]) if self.has_stalls else task)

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
        if self.has_stalls:  # the first two have time to show, and the others meet a move or a fault
            times_s = (0.0, 1.5, *(each.after_s - random.uniform(0, 0.6) for each in random.sample(drawn[1:], STALLS)))
            drawn = [replace(each, after_s=each.after_s + 8) for each in drawn]
            drawn += [Step("stall", at_s + 8 * (at_s > 2), victim="owner") for at_s in times_s]
        return size, self.task.steps or drawn

    def _install(self, folder, size):
        settings = {name: value for name, value in size.items() if name != "spread"}
        settings |= {"profile": "wan"} if self.has_stalls else {}
        world = ShardInstallation(self.seed, folder, connection_drain_s=LIMIT_S, **settings)
        for gateway in world.gateways if self.has_stalls else ():
            world.wires.detect_s, world.wires.uplinks[gateway].down.load = 0.9, 0.05
        world.change({name: replace(spec, spread=size["spread"]) for name, spec in world.pools.items()})
        return world

    def _inject_faults(self):
        self.world.run(20 if self.has_stalls else 4)  # until every gateway is ready
        clients = self.world.clients = Clients(self.world)
        for number, step in self.steps.items():
            self._await(number, step)
        self.world.run(SPAN_S + (15.0 if self.has_stalls else 7.0))
        clients.stop()
        if not clients.kept and self.task.only is None:
            self.world.report_violation("K2: no connection has stayed with a former owner")
        events = {event for _, event, _ in self.world.checker.covered_rows}
        if self.has_stalls and PoolEvent.DETOUR_ENDED not in events and self.task.only is None:
            self.world.report_violation("K3: no standby has kept a connection from a detour")
        self._heal()
