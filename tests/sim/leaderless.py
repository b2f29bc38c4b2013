"""Trials in which no leader works until the checks are over, on sites with default settings and one to three edges.

Other trials heal each fault within seconds, and so pass even if only a returning leader ends an outage.

N1  Every edge leaves an owner that has died, even one that died while the edge, its agent or its BIRD was away.
N2  The loss of the leader and such a restart move no pool whose owner lives, even if its tunnel is the last to return.
N3  The returning leader adopts what the edges did, and moves nothing back.
N4  One of several edges that has left a live owner returns to it if the other gateways die.
"""

from functools import partial
from random import Random

from dataplane.model import TABLE_MAIN
from fsm.types import PROFILES
from orchestrator.gateway.tunnels import SLOW_RETRY_S
from tests.sim.installation import Installation
from tests.sim.trial import Task, Trial
from tests.sim.virtual_time import BEGIN_S

ONE_EDGE_S, SEVERAL_EDGES_S = 2.0, 5.0
"""The time for a failover. Several edges first wait for a leader."""
AFTER_RESTART_S = 12.0
"""The further time after a restart, for the tunnels and sessions to come up or be given up."""
REST_S = 12.0


def leaderless_task(seed):
    return Task(seed, leaderless=True, edges=(1, 2, 2, 3)[seed % 4], rtt_ms=(None, None, 30)[seed % 3])


class LeaderlessTrial(Trial):
    """A power cut, then each kind of restart with one and without, a lost answer and a return. `only` selects."""

    def _draw(self):
        return {"gateways": 2 + self.seed % 5 % 2, "edges": self.task.edges, "pools": 2}, []

    def _install(self, folder, size):
        profile = Random(f"{self.seed} profile").choice(("fast", "wan"))
        world = Installation(self.seed, folder, **size, profile=profile)
        world.wires.detect_s = 3 * PROFILES[profile].interval_ms / 1000
        self.failover_s = ONE_EDGE_S if size["edges"] == 1 else SEVERAL_EDGES_S
        return world

    def _inject_faults(self):
        world, restarts = self.world, (self._restart_agent, self._restart_bird, self._reboot)
        phases = [self._owner_dies]
        phases += [partial(self._owner_dies_unseen, restart) for restart in restarts]
        phases += [partial(self._owner_lives, restart) for restart in restarts]
        for number, phase in enumerate([*phases, self._leader_dies_after_answering, self._standbys_die_after_a_split]):
            if self.task.only is None or number in self.task.only:
                random = Random(f"{self.seed} phase {number}")
                world.run(3.0 + random.random())
                self.done.append(f"{number}: at {world.loop.now - BEGIN_S:.3f} s")
                phase(random, world.gateways[world.record(self.pool).owner])
                self._recover()

    def _routes(self):
        """The gateway in each edge's kernel route, by (pool, edge)."""
        pools = {spec.addresses[0]: name for name, spec in self.world.pools.items()}
        gateways = {f"bgplb-g{slot}": name for slot, name in enumerate(self.world.gateways)}
        return {
            (pools[route.prefix], name): gateways[route.device]
            for name, edge in self.world.edges.items()
            for route in edge.kernel.state.routes
            if route.table == TABLE_MAIN and route.prefix in pools
        }

    def _lose_leader(self, random, lead_times_s=(0.0, 0.0, 1.0, 8.0)):
        """Stop etcd or all orchestrators, a while before what follows or together with it."""
        world, part, before_s = self.world, random.choice(("etcd", "orchestrators")), random.choice(lead_times_s)
        self.done[-1] += f", without {part} from {before_s} s before"
        world.etcd.up = part != "etcd"
        for host in world.orchestrators.values() if part == "orchestrators" else ():
            host.kill()
        world.run(before_s)

    def _recover(self):
        world = self.world
        world.on_route = partial(self._must_stay, "N3", self._routes())
        for gateway in world.gateways.values():
            gateway.power_on()
        world.run(Random(f"{self.seed} {self.done[-1]}").choice((0.0, 6.0)))
        world.etcd.up = True
        for host in world.orchestrators.values():
            host.start()
        world.run(REST_S)
        self._settle()
        world.on_route = None

    # ---- restarts: each stops a part of an edge, and returns what starts it again ----------------------------------

    def _restart_agent(self, edge, _random):
        edge.kill()
        return edge.start

    def _restart_bird(self, edge, _random):
        edge.bird.stop()
        return partial(edge.bird.start, self.world.number())

    def _reboot(self, edge, random):
        def boot():
            edge.power_on()
            for gateway in self.world.gateways:  # they return one by one, as they reset their tunnels
                self._cut(edge.name, gateway, random.uniform(0, SLOW_RETRY_S))

        edge.cut_power()
        return boot

    def _cut(self, edge, gateway, length_s):
        wires = self.world.wires
        wires.cut.add((gateway, edge))
        wires.changed()
        self.world.later(length_s, lambda: (wires.cut.discard((gateway, edge)), wires.changed()))

    def _while_away(self, restart, random, meanwhile):
        edge = random.choice(list(self.world.edges.values()))
        self.done[-1] += f", {restart.__name__.strip('_')} of {edge.name}"
        start = restart(edge, random)
        meanwhile()
        self.world.run(random.uniform(0.0, 3.0))
        start()
        self.world.run(AFTER_RESTART_S + self.failover_s)

    # ---- phases --------------------------------------------------------------------------------------------------

    def _owner_dies(self, random, owner):
        self._lose_leader(random)
        owner.cut_power()
        self.world.run(self.failover_s)
        self._must_have_left(owner)

    def _owner_dies_unseen(self, restart, random, owner):
        self._lose_leader(random)
        self._while_away(restart, random, owner.cut_power)
        self._must_have_left(owner)

    def _owner_lives(self, restart, random, _owner):
        self.world.on_route = partial(self._must_stay, "N2", self._routes())
        self._lose_leader(random)
        self._while_away(restart, random, lambda: None)

    def _leader_dies_after_answering(self, random, owner):
        """One edge loses the owner and another the standbys, so that the leader moves nothing. Then it is lost."""
        world, (first, *others) = self.world, self.world.edges
        if not others:
            return
        world.on_route = partial(self._must_stay, "N2", self._routes(), may_detour=True)
        for gateway in world.gateways:
            self._cut(first if gateway == owner.name else others[0], gateway, 2 * REST_S + 1.0)
        world.run(REST_S)
        world.on_route()  # a move that follows a detour changes no route
        world.on_route = None
        self._lose_leader(random, (REST_S,))
        if (self._routes() | world.detoured_owners())[self.pool, first] == owner.name:
            world.report_violation(f"N1: {first} still waits for the leader that answered it")
        world.run(1.0)

    def _standbys_die_after_a_split(self, random, owner):
        """Some edges lose their path to the owner for a while, and so leave it. Then only the owner is left."""
        world = self.world
        if len(world.edges) == 1:
            return
        self._lose_leader(random)
        for edge in random.sample(list(world.edges), random.randint(1, len(world.edges))):
            self._cut(edge, owner.name, self.failover_s + 1.0)
        world.run(REST_S + self.failover_s)
        for gateway in world.gateways.values():
            if gateway is not owner:
                gateway.cut_power()
        world.run(REST_S)
        if {used for (pool, _), used in self._routes().items() if pool == self.pool} != {owner.name}:
            world.report_violation(f"N4: only {owner.name} lives, and the routes are {self._routes()}")

    # ---- checks --------------------------------------------------------------------------------------------------

    def _must_have_left(self, owner):
        routes = self._routes()
        if owner.name in routes.values() or len(routes) < len(self.world.pools) * len(self.world.edges):
            self.world.report_violation(f"N1: {owner.name} is dead, and the routes are {routes}")

    def _must_stay(self, invariant, before, may_detour=False):
        routes = self._routes() | (self.world.detoured_owners() if may_detour else {})
        for (pool, edge), gateway in routes.items() - before.items():
            if gateway not in (used for (name, _), used in before.items() if name == pool):
                self.world.report_violation(f"{invariant}: {edge} moved {pool} from {before[pool, edge]} to {gateway}")
