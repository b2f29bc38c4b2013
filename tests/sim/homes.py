"""Trials with a second house that has the same address range. gw-a and gw-b are at home, and gw-c joins later.

H1  No edge routes the pool with a LAN target to a gateway in the other house.
H2  A cut of the first house's line moves that pool nowhere, and the pool that may use either house does not wait.
H3  After each phase, the learned LANs are the houses, under their first names.
H4  While the other house's line is congested, the pool leaves a dead owner as quickly as ever.
"""

from dataclasses import replace
from functools import partial
from random import Random

from fsm.records import EdgeGatewaySpec
from fsm.records.forwarding import Forward
from orchestrator.store.schema.keys import EDGE_GATEWAY_KIND
from orchestrator.store.schema.records import decode
from tests.sim.checker import KEYS
from tests.sim.faults import FaultContext, saturate
from tests.sim.shared_faults import SharedFaultTrial
from tests.sim.trial import Task
from tests.sim.virtual_time import BEGIN_S

AT_HOME, AWAY, CABIN = ("gw-a", "gw-b"), "gw-c", "cabin"
ON_LAN, ANYWHERE = "p1", "p2"


def homes_task(seed):
    return Task(seed, homes=True, rtt_ms=(1, 30, 160)[seed % 3])


class HomesTrial(SharedFaultTrial):
    """Each phase once, in a random order. `only` selects among them."""

    def _draw(self):
        return {"gateways": 3, "edges": 1, "pools": 2}, []

    def _install(self, folder, size):
        world = super()._install(folder, size)
        world.wires.house_of[AWAY] = CABIN
        world.gateways[AWAY].powered = False
        if self.seed % 4 > 1:  # even the gateways' addresses are the same
            world.gateways[AWAY].lan_address = world.gateways["gw-a"].lan_address
            world.gateways[AWAY].boot()
        spec = world.pools[ON_LAN]
        forward = Forward(spec.addresses[0].partition("/")[0], "tcp", 443, 443, "10.10.0.20", 443)
        pools = {
            ON_LAN: replace(spec, forwards=(forward,)),
            ANYWHERE: replace(world.pools[ANYWHERE], gateways=(*AT_HOME, AWAY)),
        }
        world.change(pools, failback_delay_s=3)
        return world

    def _inject_faults(self):
        world = self.world
        world.on_route = self._check_house
        world.run(5.0)
        self.name = self._lans()[frozenset(AT_HOME)]
        world.gateways[AWAY].power_on()
        world.run(20.0)
        phases = [self._cut_line, self._cut_line, self._cut_without_etcd, self._reboot, self._fail_switch]
        phases += [self._replace_router, self._carry_standby, self._restore, self._lose_etcd, self._busy_line]
        order = Random(f"{self.seed} order").sample(range(len(phases)), len(phases))
        for number in (number for number in order if self.task.only is None or number in self.task.only):
            self.done.append(f"{number}: at {world.loop.now - BEGIN_S:.3f} s, {phases[number].__name__.strip('_')}")
            phases[number](Random(f"{self.seed} phase {number}"))
            world.run(25.0)
            self._check_lans({frozenset(AT_HOME): self.name, frozenset([AWAY]): AWAY})

    def _lans(self):
        stored = self.world.etcd.items[KEYS.spec(EDGE_GATEWAY_KIND, "group")]
        return {frozenset(lan.gateways): lan.name for lan in decode(stored.value, EdgeGatewaySpec).lans}

    def _check_lans(self, expected):
        if self._lans() != expected:
            self.world.report_violation(f"H3: the LANs are {self._lans()} after {self.done[-1]}")

    def _check_house(self):
        if (gateway := self._routes().get(ON_LAN)) in self.world.wires.house_of:
            self.world.report_violation(f"H1: {ON_LAN} is routed to {gateway}, in the other house")

    def _cut_home(self, random, length_s):
        """The gateways return one by one, as they retry their tunnels."""
        for gateway in AT_HOME:
            for kind in ("uplink", "etcd"):
                self._set(kind, gateway, True)
                self.world.later(length_s + random.uniform(0, 2.5), partial(self._set, kind, gateway, False))

    # ---- phases --------------------------------------------------------------------------------------------------

    def _cut_line(self, random):
        world, owner, length_s = self.world, self._routes()[ON_LAN], random.choice((3.0, 5.0, 25.0))

        def check():
            self._check_house()
            if self._routes().get(ON_LAN, owner) != owner:
                world.report_violation(f"H2: {ON_LAN} has left {owner} after a cut of {length_s} s")

        world.on_route = check
        self._cut_home(random, length_s)
        world.run(1.0 + 6 * self.interval_s)
        if self._routes()[ANYWHERE] != AWAY:
            world.report_violation(f"H2: {ANYWHERE} still waits for {self._routes()[ANYWHERE]}")
        world.run(length_s + 10.0)
        world.on_route = self._check_house

    def _busy_line(self, random):
        world, owner = self.world, self.world.gateways[self._routes()[ON_LAN]]
        saturate(FaultContext(world, random, ON_LAN, AWAY, duration_scale=3.0))
        world.run(8.0)
        owner.cut_power()
        world.run(1.0 + 6 * self.interval_s)
        if self._routes()[ON_LAN] == owner.name:
            world.report_violation(f"H4: {ON_LAN} is still routed to the dead {owner.name}")
        owner.power_on()

    def _cut_without_etcd(self, random):
        self.world.etcd.up = False
        self._cut_home(random, 5.0)
        self._reboot(random)
        self.world.etcd.up = True

    def _reboot(self, random):
        for gateway in random.sample(list(self.world.gateways.values()), random.choice((2, 3))):
            gateway.cut_power()
            self.world.later(random.uniform(1, 15), gateway.power_on)
        self.world.run(20.0)

    def _fail_switch(self, _random):
        for broken in (True, False):
            for gateway in AT_HOME:
                self._set("lan", gateway, broken)
            self.world.run(10.0)

    def _replace_router(self, random):
        self.world.wires.router_macs[random.choice(("", CABIN))] = f"02:00:00:00:01:{random.randrange(256):02x}"

    def _carry_standby(self, _random):
        world = self.world
        (standby,) = (world.gateways[name] for name in AT_HOME if name != self._routes()[ON_LAN])
        at_home = standby.lan_address
        for houses, address in (({AWAY: CABIN, standby.name: CABIN}, "10.10.0.99"), ({AWAY: CABIN}, at_home)):
            standby.cut_power()
            world.run(10.0)
            world.wires.house_of = houses
            if at_home == world.gateways[AWAY].lan_address:  # two hosts of one LAN cannot share it
                standby.lan_address = address
                standby.boot()
            standby.power_on()
            world.run(15.0)
            if standby.name in houses:
                self._check_lans({frozenset(AT_HOME) - set(houses): self.name, frozenset(houses): AWAY})
                self._cut_home(_random, 5.0)
                world.run(15.0)

    def _restore(self, random):
        self.world.restore_server(self.world.server_backup())
        self.world.run(20.0)
        self._cut_home(random, 5.0)

    def _lose_etcd(self, random):
        """The other house may be the first to report to the empty store."""
        self._cut_home(random, random.choice((0.0, 20.0)))
        self.world.restore((1, {}, {}))
        self.world.run(40.0)
