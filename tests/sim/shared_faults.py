"""Trials in which the server pauses, or a fault hits every gateway. The product's own probes run, packet by packet.

M1  When a fault hits all gateways, a pool moves only to one that passed a probe between the fault's arrival at the
    owner and at itself. The fault ends seconds apart, which moves nothing. A detour is no move: it serves the clients
    while only a standby is reachable, and must end with the fault.
M2  If the owner dies during a pause, a live gateway has its pools within `SERVED_AGAIN_S` of the pause's end.
M3  If only the owner has the fault, its pools move.
"""

from functools import partial
from math import inf
from random import Random
from typing import ClassVar

from dataplane.model import TABLE_MAIN
from fsm.types import PROFILES
from orchestrator.gateway.tunnels import FAST_PHASE_S, FAST_RETRY_S, RESET_AFTER_S, SLOW_RETRY_S
from tests.sim.installation import Installation
from tests.sim.trial import Task, Trial
from tests.sim.virtual_time import BEGIN_S

SERVED_AGAIN_S = 8.0
PAUSES_S = (0.2, 0.5, 1.0, 2.4, 3.3, 7.0, 25.0)
LOSS = 0.25
GRAY = ("large packets", "new connections", "loss", "lan")


def shared_fault_task(seed):
    return Task(seed, shared_faults=True, rtt_ms=(1, 30, 160)[seed % 3])


class SharedFaultTrial(Trial):
    """Each kind of shared fault once, then a fault of the owner alone. `only` selects among them."""

    unnoticed_s: ClassVar[dict[str, float]] = {}
    """How much longer than usual a kind of fault may go unnoticed."""

    def _draw(self):
        return {"gateways": 3 if self.seed % 5 == 4 else 2, "edges": 1, "pools": 3}, []

    def _install(self, folder, size):
        profile = ("wan", "fast")[self.seed % 2]
        self.interval_s = PROFILES[profile].probe_interval_ms / 1000
        world = Installation(self.seed, folder, **size, profile=profile, suspect_action="move")
        world.wires.detect_s, world.wires.lan_router = 3 * self.interval_s, "10.10.0.1"
        self.edge = world.edges["edge-1"]
        return world

    def _phases(self):
        """Those that must move no pool, and the others."""
        shared = [self._pause, self._pause, self._pauses, self._pause_with_clock]
        shared += [partial(self._share, kind) for kind in ("uplink", *GRAY)]
        return shared, [self._die_in_pause, self._impair_owner]

    def _before_phase(self):
        pass

    def _inject_faults(self):
        world, (shared, others) = self.world, self._phases()
        for number, phase in enumerate([*shared, *others]):
            if self.task.only is None or number in self.task.only:
                random = Random(f"{self.seed} phase {number}")
                self._before_phase()
                world.run(random.random())
                self.done.append(f"{number}: at {world.loop.now - BEGIN_S:.3f} s")
                self.hit_s, self.passed_s = {}, {}
                world.on_route = partial(self._must_stay, self._owners()) if phase in shared else None
                phase(random)
                world.run(10 + 50 * self.interval_s)
                if world.on_route is not None:
                    world.on_route()  # a move that follows a detour changes no route
                    if self._routes() != self._owners():
                        world.report_violation(f"M1: a detour has outlasted {self.done[-1]}")

    def _annotate_step(self, text):
        self.done[-1] += f", {text}"

    def _routes(self):
        """The gateway in the edge's kernel route, by pool."""
        pools = {spec.addresses[0]: name for name, spec in self.world.pools.items()}
        gateways = {f"bgplb-g{tunnel.slot}": tunnel.name for tunnel in self.edge.agent.state.base.tunnels}
        routes = self.edge.kernel.state.routes
        return {pools[r.prefix]: gateways[r.device] for r in routes if r.table == TABLE_MAIN and r.prefix in pools}

    def _owners(self):
        """The gateway in the edge's accepted command, by pool."""
        return {pool: each.command.owner for pool, each in self.edge.agent.state.fence.pools.items()}

    def _must_stay(self, before):
        for pool, gateway in self._owners().items() - before.items():
            if self.passed_s.get(gateway, -inf) < self.hit_s.get(before[pool], inf):
                self.world.report_violation(f"M1: {pool} moved from {before[pool]} to {gateway} in {self.done[-1]}")
            before[pool] = gateway

    def _set(self, kind, gateway, broken):
        wires = self.world.wires
        link, change = wires.uplinks[gateway], set.update if broken else set.difference_update
        if kind == "uplink":
            change(wires.cut, {(gateway, self.edge.name), (self.edge.name, gateway)})
        elif kind == "etcd":
            self.world.gateways[gateway].line.cut = broken
        elif kind == "lan":
            change(wires.lan_cut, {gateway})
        elif kind == "loss":
            link.loss = LOSS * broken
        else:
            change(link.drops, {kind})
        wires.changed()

    # ---- faults --------------------------------------------------------------------------------------------------

    def _pause(self, random, meanwhile=lambda: None):
        """The edge, etcd and the orchestrators stand still. The gateways reset their tunnels, and return one by one."""
        world, length_s = self.world, random.choice(PAUSES_S)
        self._annotate_step(f"a pause of {length_s} s")
        server = (self.edge, *world.orchestrators.values())
        for host in server:
            host.freeze()
        world.etcd.up = False
        retry_s = 0.0 if length_s < RESET_AFTER_S else FAST_RETRY_S if length_s < FAST_PHASE_S else SLOW_RETRY_S
        self._disconnect(random, length_s, retry_s)
        world.later(random.uniform(0, length_s), meanwhile)
        world.run(length_s)
        world.etcd.up = True
        for host in server:
            host.thaw()

    def _pauses(self, random):
        """The next pause begins before the gateways have recovered from the last."""
        for _ in range(5):
            self._pause(random)
            self.world.run(random.uniform(3.0, 6.0))

    def _pause_with_clock(self, random):
        """For a server whose clock stood still too, no time has passed. But its tunnels and sessions are gone."""
        self._annotate_step("a pause that stops the clock")
        wires = self.world.wires
        for gateway, back_s in self._disconnect(random, 0.0, random.choice((FAST_RETRY_S, SLOW_RETRY_S))).items():
            self.world.later(back_s, partial(wires.end_session, self.edge.name, gateway))

    def _disconnect(self, random, length_s, retry_s):
        back_s = {name: length_s + retry_s * random.random() ** 2 for name in self.world.gateways}
        for gateway, tunnel_s in back_s.items():
            for kind, after_s in (("uplink", tunnel_s), ("etcd", length_s + random.uniform(0, 3))):
                self._set(kind, gateway, True)
                self.world.later(after_s, partial(self._set, kind, gateway, False))
        return back_s

    def _share(self, kind, random):
        world = self.world
        length_s = 150 * self.interval_s if kind == "loss" else random.choice((3.5, 10.0))
        length_s += self.unnoticed_s.get(kind, 0.0)
        self._annotate_step(f"all gateways: {kind} for {length_s} s")
        spread_s = random.choice((0.002, 0.002, 0.1, 1.2))
        self._annotate_step(f"within {spread_s} s")

        def hit(gateway):
            probed_s = world.wires.uplinks[gateway].probed_s
            self.hit_s[gateway], self.passed_s[gateway] = world.loop.now, probed_s.get(kind, probed_s[""])
            self._set(kind, gateway, True)

        self.passed_s = dict.fromkeys(world.gateways, inf)
        for gateway in world.gateways:
            world.later(random.uniform(0, spread_s), partial(hit, gateway))
            world.later(length_s + random.uniform(0, 2), partial(self._set, kind, gateway, False))
        world.run(length_s)
        self.passed_s = {}
        world.run(length_s if kind == "loss" else 0.0)  # until the loss rates have fallen

    def _die_in_pause(self, random):
        owner = self.world.gateways[self._routes()[self.pool]]
        self._pause(random, owner.cut_power)
        self.world.run(SERVED_AGAIN_S)
        if owner.name in self._routes().values():
            self.world.report_violation(f"M2: {owner.name} died in the pause, and the routes are {self._routes()}")
        owner.power_on()

    def _impair_owner(self, random):
        kind, owner = random.choice(GRAY), self._routes()[self.pool]
        self._annotate_step(f"{owner} alone: {kind}")
        self._set(kind, owner, True)
        self.world.run(150 * self.interval_s if kind == "loss" else 9.0 + self.unnoticed_s.get(kind, 0.0))
        if owner in self._routes().values():
            self.world.report_violation(f"M3: {owner} alone has a fault ({kind}), and keeps its pools")
        self._set(kind, owner, False)
