"""Trials with asymmetric partitions: each link between an edge and a gateway fails on its own, in either direction.

Pool p1 has `failover: PerEdge` and p2 the default. Besides S1 to S5, the routes in the edges' kernels must obey:

P1  Without a leader, an edge fails a pool over to a standby that it reaches: a PerEdge pool at once, and a default
    pool after waiting for the leader. No other route changes.
P2  With a leader, all edges come to use one gateway if they all reach one. Otherwise each edge uses one that it reaches
    for a PerEdge pool. Edges that reach no gateway do not count.
P3  The leader does not take an edge from a gateway that it reaches to one that it does not. It may if the pool was
    split, if links were healed at the same time, or for another edge while not all have reported after an outage of
    etcd. The edge of a PerEdge pool is then served again within `DETOUR_S`.
P4  A split, or an edge that cannot reach its gateway, is reported, and status is not OK.
P5  A blip does not move a default pool, and routes come to rest while the links do not change.
P6  While there is a leader, no edge fails a default pool over by itself.
P7  An edge makes a detour only around an owner that it does not reach. For the other rules a detour is no move.
"""

from dataclasses import replace
from functools import partial
from itertools import product
from random import Random

from dataplane.model import TABLE_MAIN
from fsm.types import PoolState
from orchestrator.status import view
from orchestrator.status.verdict import verdict
from tests.sim.checker import KEYS
from tests.sim.installation import Installation
from tests.sim.trial import Task, Trial

PER_EDGE, DEFAULT = "p1", "p2"
PHASES = 3
CHECK_INTERVAL_S = 0.5
LOCAL_FAILOVER_S = 1.0
"""The time that an edge gets to fail over by itself."""
FALLBACK_S = 3.0
"""The further time that it gets for a default pool."""
ANSWER_S = 3.5
"""The further time for an edge that had lost the owner before: the last leader's answer to it must expire."""
DETOUR_S = 2.0
"""The time in which the sessions of a healed link come up."""
QUIET_S = 6.0
"""Longer than a healed path needs to settle, plus the hold-down time."""
CONVERGE_TIMEOUT_S = 45.0
"""An election, the agents' registration, a few moves and their damping."""


def partition_task(seed):
    return Task(seed, edges=(2, 2, 3)[seed % 3], partitions=True, rtt_ms=40 if seed % 8 == 7 else None)


class PartitionTrial(Trial):
    """A few random partitions, with and without a control plane. `only` selects among them."""

    def _draw(self):
        return {"gateways": 3, "edges": self.task.edges, "pools": 2}, []

    def _inject_faults(self):
        world = self.world
        for number in range(PHASES + 1):
            if self.task.only is None or number in self.task.only:
                random = Random(f"{self.seed} phase {number}")
                (self._partition if number else self._blip)(number, random)
        self._cut(set())
        world.run(1.0)

    def _install(self, folder, size):
        world = Installation(self.seed, folder, **size)
        world.change({**world.pools, PER_EDGE: replace(world.pools[PER_EDGE], per_edge=True)})
        return world

    # ---- current state -------------------------------------------------------------------------------------------

    def _routes(self):
        """The gateway in each edge's kernel route, by (pool, edge). In a detour it is the owner."""
        found, pools = {}, {spec.addresses[0]: name for name, spec in self.world.pools.items()}
        for name, edge in self.world.edges.items():
            gateways = {f"bgplb-g{tunnel.slot}": tunnel.name for tunnel in edge.agent.state.base.tunnels}
            for route in edge.kernel.state.routes:
                if route.table == TABLE_MAIN and route.prefix in pools:
                    found[pools[route.prefix], name] = gateways[route.device]
        return found | self.world.detoured_owners()

    def _reached(self):
        """The gateways that each edge reaches."""
        world = self.world
        return {e: {g for g in world.gateways if not world.wires.cut & {(e, g), (g, e)}} for e in world.edges}

    def _fallbacks(self):
        """The plans that each edge has executed for the default pool."""
        return {name: edge.agent.state.fence.pools[DEFAULT].carried_out for name, edge in self.world.edges.items()}

    def _cut(self, pairs):
        self.world.wires.cut = pairs
        self.world.wires.changed()

    # ---- faults --------------------------------------------------------------------------------------------------

    def _blip(self, number, random):
        world, before = self.world, self._routes()
        edge, length_s = random.choice(list(world.edges)), random.uniform(0.2, 1.8)
        self.done.append(f"{number}: {edge} loses the owners for {length_s:.2f} s")
        self._cut({(edge, before[pool, edge]) for pool in world.pools})
        world.run(length_s)
        self._cut(set())
        self._converge()
        if (after := self._routes()) != before:
            world.report_violation(f"P5: a blip of {length_s:.2f} s changed the routes from {before} to {after}")

    def _partition(self, number, random):
        world, before, reached = self.world, self._routes(), self._reached()
        used = {(edge, gateway) for (_, edge), gateway in before.items()}
        links = [k for k in product(world.edges, world.gateways) if random.random() < (0.5 if k in used else 0.25)]
        if random.random() < 0.35:  # each edge keeps one gateway, and no two the same
            kept = set(zip(world.edges, random.sample(sorted(world.gateways), len(world.edges)), strict=True))
            links = [link for link in product(world.edges, world.gateways) if link not in kept]
        pairs = {pair for link in links for pair in random.choice(([link], [link[::-1]], [link, link[::-1]]))}
        absent = random.choice(("", "etcd", "orchestrators"))
        self.done.append(f"{number}: without {absent or 'nothing'}, cut {sorted(pairs)}")
        if absent:
            self._control_plane(absent, up=False)
            world.run(random.choice((0.01, 4.0)))
        executed = self._fallbacks()
        self._cut(pairs)
        world.run(LOCAL_FAILOVER_S)
        if absent:
            self._check_alone(before, reached, {PER_EDGE})
            if random.random() < 0.6:
                was_answered = any(before[DEFAULT, edge] not in reached[edge] for edge in reached)
                world.run(FALLBACK_S + ANSWER_S * was_answered)
                self._check_alone(before, reached, {PER_EDGE, DEFAULT})
            self._control_plane(absent, up=True)
        now = self._reached()
        was_split = any(len({before[pool, edge] for edge in now}) > 1 for pool in world.pools)
        simple = not was_split and all(now[edge] <= reached[edge] for edge in now)
        excused = set().union(*now.values()) if absent == "etcd" else set()
        self._converge(excused if simple else set(world.gateways))
        if not absent and self._fallbacks() != executed:
            world.report_violation(f"P6: the edges executed {self._fallbacks()} beside a leader")

    def _control_plane(self, part, up):
        if part == "etcd":
            self.world.etcd.up = up
        for host in self.world.orchestrators.values() if part == "orchestrators" else ():
            host.start() if up else host.kill()

    # ---- checks --------------------------------------------------------------------------------------------------

    def _check_alone(self, before, reached_before, due):
        """P1, for the pools that are `due` by now. An edge that had failed over already may have used up its plans."""
        reached = self._reached()
        for (pool, edge), gateway in self._routes().items():
            was = before[pool, edge]
            is_early = pool not in due and was in reached_before[edge]
            if gateway != was and (is_early or was in reached[edge] & reached_before[edge]):
                self.world.report_violation(f"P1: {edge} moved {pool} from {was} to {gateway} by itself")
            record, standbys = self.world.record(pool), reached[edge] & reached_before[edge]
            if record.state == PoolState.STRANDED:  # its plans date from before
                standbys &= {plan.target for plan in record.plan}
            could = pool in due and was == record.owner and standbys
            if could and gateway not in reached[edge]:
                self.world.report_violation(
                    f"P1: {edge} routes {pool} to {gateway}, but reaches {sorted(reached[edge])}"
                )

    def _converge(self, excused=()):
        """Run until P2 has held for `QUIET_S` with the same routes, checking P3 at every change; then check P4.

        An edge may be sent to the gateways in `excused` although it does not reach them.
        """
        world, reached, routes = self.world, self._reached(), self._routes()
        quiet_s, end_s = world.loop.now, world.loop.now + CONVERGE_TIMEOUT_S

        def routed():
            nonlocal routes, quiet_s
            before, routes = routes, self._routes()
            for (pool, edge), gateway in routes.items() - before.items():
                quiet_s = world.loop.now
                if before[pool, edge] in reached[edge] and gateway not in reached[edge]:
                    text = f"P3: {edge} was taken from {before[pool, edge]} to {gateway} for {pool}"
                    if gateway not in excused:
                        world.report_violation(text)
                    elif pool == PER_EDGE:
                        world.later(DETOUR_S, partial(must_have_left, edge, gateway, text))

        def must_have_left(edge, gateway, text):
            if routes[PER_EDGE, edge] == gateway:
                world.report_violation(f"{text}, and left there")

        world.on_route = routed
        while world.loop.now < quiet_s + QUIET_S and quiet_s < end_s:
            world.run(CHECK_INTERVAL_S)
            if wrong := [text for pool in world.pools for text in self._unconverged(pool, routes, reached)]:
                quiet_s = world.loop.now
        world.on_route = None
        if quiet_s < end_s:
            self._check_detours(reached)
            self._check_status(routes, reached)
        else:
            world.checker.report(wrong or [f"P5: the routes still change: {routes}"])

    def _unconverged(self, pool, routes, reached):
        live = {edge: gateways for edge, gateways in reached.items() if gateways}
        used = {edge: routes[pool, edge] for edge in live}
        record = self.world.record(pool)
        if self.world.leader is None:
            yield "P2: there is no leader"
        elif live and (common := set.intersection(*live.values())):
            if set(used.values()) != {record.owner} or record.owner not in common:
                yield f"P2: {pool} of {record.owner} is routed {used}, although all reach {sorted(common)}"
        elif pool == PER_EDGE and any(used[edge] not in live[edge] for edge in live):
            yield f"P2: {pool} is routed {used}, but the edges reach {live}"

    def _check_detours(self, reached):
        for (pool, edge), owner in self.world.detoured_owners().items():
            if owner in reached[edge]:
                self.world.report_violation(f"P7: {edge} keeps {pool} away from {owner}, which it reaches")

    def _check_status(self, routes, reached):
        world = self.world
        earlier = dict(world.etcd.items)
        world.run(1.0)
        known = view.cache_from_snapshots(earlier, world.etcd.items, KEYS)
        status = view.status(world.etcd.items, KEYS, known, revision=world.etcd.revision, age_ms=0)
        for pool in status["pools"]:
            name, said = pool["name"], {condition["type"] for condition in pool["conditions"]}
            split = len({routes[name, edge] for edge in reached}) > 1
            unserved = [edge for edge in reached if routes[name, edge] not in reached[edge]]
            if split != ("EdgesSplit" in said):
                world.report_violation(f"P4: {name} is routed {routes}, and its conditions are {sorted(said)}")
            if unserved and pool["state"] != "Stranded" and not said & {"PartialPath", "EdgesSplit"}:
                world.report_violation(f"P4: {unserved} cannot serve {name}, and its conditions are {sorted(said)}")
            if (split or unserved) and verdict(status)["word"] == "OK":
                world.report_violation(f"P4: status is OK, but {name} is routed {routes}")
