"""Trials in which a lasting fault lets the site fall idle, and then another hits it.

The rules and time limits of `tests.sim.idle` and `tests.sim.idle_servers` apply, and these:

I8  A pool that nobody could serve goes to the first gateway that can.
I9  A dead leader is replaced within `TAKEOVER_S` of a report that may need it, and a live one never is.
"""

from dataclasses import replace

from fsm.records.forwarding import Forward
from tests.sim.idle import IdleTrial
from tests.sim.idle_servers import FAILOVER_S, IdleServersTrial
from tests.sim.moves import BACKEND, address

TAKEOVER_S = 1.2


class UnhealthyTrial(IdleTrial):
    """One edge and three gateways. Every fourth seed has a second orchestrator."""

    def _draw(self):
        return {"gateways": 3, "edges": 1, "pools": 1}, []

    def _install(self, folder, size):
        world = super()._install(folder, size)
        if self.seed % 4 == 0:
            world.orchestrators["orch-2"] = self.second
        ((name, spec),) = world.pools.items()
        self.service = address(spec)
        world.change({name: replace(spec, forwards=(Forward(self.service, "tcp", 443, 443, BACKEND, 443),))})
        return world

    def _phases(self):
        others = [self._standby_off, self._standby_drained, self._service_down, self._all_off, self._leader_needed]
        return [self._one_gateway_left, self._follower_wakes], [*others, self._standby_without_lan]

    def _roles(self):
        """The owner, and then the standbys."""
        owner = self._routes()[self.pool]
        return sorted(self.world.gateways.values(), key=lambda host: host.name != owner)

    def _rest_with(self, fault):
        self._annotate_step(fault)
        self.world.run(20.0)
        self._before_phase()
        self._stay_idle(None)

    def _expect_served_by(self, gateway, within_s):
        self.world.run(within_s)
        if self._routes().get(self.pool) != gateway.name:
            self.world.report_violation(f"I8: {gateway.name} has not got the pool in {self.done[-1]}")

    def _one_gateway_left(self, random):
        _, *standbys = self._roles()
        for each in standbys:
            each.cut_power()
        self._rest_with("one gateway is left")
        self._hang_agent(random)
        self._before_phase()
        self._pause(random)
        self._rest_with("and rests again")
        for each in standbys:
            each.power_on()

    def _follower_wakes(self, random):
        for host in self.world.orchestrators.values():
            if host is not self.world.leader:
                host.freeze()
                self.world.run(random.uniform(1.1, 1.8))
                self._expect_no_change(host.thaw)

    def _standby_off(self, random):
        standby = self._roles()[1]
        standby.cut_power()
        self._rest_with("a standby is off")
        self._cut_power(random)
        self._before_phase()
        self._impair_owner(random)
        self._before_phase()
        self._any_fault(random)
        standby.power_on()

    def _standby_drained(self, random):
        standby = self._roles()[1]
        self.world.submit("gateway-drain", standby.name)
        self._rest_with("a standby is drained")
        self._cut_power(random)
        self.world.submit("gateway-undrain", standby.name)

    def _standby_without_lan(self, _random):
        standby = self._roles()[1]
        self._set("lan", standby.name, True)
        self._rest_with("a standby has lost its LAN")
        self._set("lan", standby.name, False)

    def _service_down(self, _random):
        gateways = self._roles()
        for each in gateways:
            each.failing_services.add(self.service)
        self._rest_with("the service is down")
        self._expect_served_by(gateways[0], 0.0)
        gateways[2].failing_services.clear()
        self._expect_served_by(gateways[2], 20.0)
        for each in gateways:
            each.failing_services.clear()

    def _all_off(self, _random):
        gateways = self._roles()
        for each in gateways:
            each.cut_power()
        self._rest_with("all gateways are off")
        gateways[1].power_on()
        self._expect_served_by(gateways[1], 20.0)
        for each in gateways:
            each.power_on()

    def _leader_needed(self, _random):
        """The leader dies just before the edge reports a dead standby."""
        world, leader, standby = self.world, self.world.leader, self._roles()[1]
        if len(world.orchestrators) > 1:
            standby.cut_power()
            world.run(0.3)
            leader.kill()
            world.run(FAILOVER_S - 0.3 + TAKEOVER_S)
            if world.leader in (leader, None):
                world.report_violation(f"I9: nobody has taken over in {self.done[-1]}")
            leader.start()
            standby.power_on()


class UnhealthyServersTrial(IdleServersTrial):
    def _phases(self):
        return [self._standby_off], [self._server_off]

    def _rest(self):
        self.world.run(20.0)
        self._before_phase()
        self._stay_idle(None)

    def _standby_off(self, random):
        standby = next(each for each in self.world.gateways.values() if each is not self._owner())
        standby.cut_power()
        self._rest()
        self._lose_server(True, random)
        standby.power_on()

    def _server_off(self, _random):
        dead = list(self.world.edges.values())[-1]
        live, owner = self._others(dead), self._owner()
        with self._undisturbed(live):
            self._set_power(dead, False)
            self._rest()
        owner.cut_power()
        self._expect_left(owner, live, FAILOVER_S)
        self._expect_awake(0.5, owner.name)
        with self._undisturbed(live):
            self._rest()
            owner.power_on()
            self._set_power(dead, True)
