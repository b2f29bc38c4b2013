"""Trials in which every fault finds the site idle. The rules of `tests.sim.shared_faults` apply, and these:

I1  All daemons of a stable site become idle, stay so, and then write little.
I2  Every agent is back to its normal heartbeats soon after a fault or a request.
I3  Neither falling idle nor waking up makes a live agent look stale, or changes the leader.
I9  A lone edge rests its tunnels. It still leaves a dead owner within `DETOUR_S`, and fails over within `FAILOVER_S`.
"""

from functools import partial
from random import Random
from typing import ClassVar

from dataplane.probe.connect import PASSING_INTERVAL_S, RESTING_SKIPS
from dataplane.probe.prober import FULL_SIZE_IDLE_INTERVAL_S
from orchestrator.store.session.heartbeat import decode_beat
from tests.sim.checker import KEYS
from tests.sim.faults import FAULTS, FaultContext
from tests.sim.installation import Installation
from tests.sim.shared_faults import SharedFaultTrial
from tests.sim.trial import Task
from tests.sim.uplinks import LONGEST_BFD_GAP_S

IDLE_WITHIN_S = 150
DETOUR_S, FAILOVER_S = 1.7, 2.0
"""On resting tunnels, without clients."""
QUIET_S, MAX_WAIT_S, STALL_S = 0.58, 20.0, 0.5
MAX_WRITES_PER_MINUTE = 4
"""For each daemon."""
FIRST_SERVERS_SEED = 1000
"""From here on, the seeds are those of `tests.sim.idle_servers`."""
FIRST_UNHEALTHY_SEED = 2000
"""And from here on, those of `tests.sim.idle_unhealthy`."""


def idle_task(seed):
    if seed >= FIRST_UNHEALTHY_SEED:
        return Task(seed, idle=True, edges=(1, 3, 1, 2)[seed % 4], rtt_ms=(1, 30, 160)[seed % 3])
    if seed >= FIRST_SERVERS_SEED:
        return Task(seed, idle=True, edges=3 - seed % 2, rtt_ms=(1, 30, 160)[seed % 3])
    return Task(seed, idle=True, rtt_ms=(1, 30, 160)[seed % 3])


class IdleTrial(SharedFaultTrial):
    """Even seeds have one orchestrator, until a second one joins."""

    unnoticed_s: ClassVar = {
        "large packets": FULL_SIZE_IDLE_INTERVAL_S,
        "new connections": RESTING_SKIPS * PASSING_INTERVAL_S,  # these trials have no client whose SYN would shorten it
    }

    def _draw(self):
        return {"gateways": 2, "edges": 1, "pools": 2}, []

    def _install(self, folder, size):
        world = Installation(self.seed, folder, **size, profile="wan")
        self.interval_s, self.edge = 0.3, world.edges["edge-1"]
        world.wires.detect_s, world.wires.lan_router = 3 * self.interval_s, "10.10.0.1"
        self.second = world.orchestrators["orch-2"]
        if self.seed % 2 == 0:
            del world.orchestrators["orch-2"]
        return world

    def _phases(self):
        harmless, others = super()._phases()
        others += [self._cut_power, self._kill_leader, self._add_orchestrator, *[self._any_fault] * 3]
        harmless += [self._forget_mappings, self._stall_owner]
        return [self._stay_idle, self._request, self._hang_agent, *harmless], others

    def _before_phase(self):
        for _ in range(IDLE_WITHIN_S):
            if self._idlers() >= self._running() and not self._is_any_settling() and self._is_rested():
                return
            self.world.run(1.0)
        self.world.report_violation(f"I1: only {sorted(self._idlers())} are idle; rested: {self._is_rested()}")

    def _is_rested(self):
        return len(self.world.edges) > 1 or self.edge.agent.health.rest.is_resting

    def _is_any_settling(self):
        """A site may fall idle before a gateway that has returned is ready."""
        edges = (edge.agent for edge in self.world.edges.values() if edge.process is not None)
        probes = (edge.health.probe(name) for edge in edges for name in self.world.gateways)
        return any(probe.status == "passing" and not probe.stats.settled for probe in probes if probe)

    def _running(self):
        return {name for name, host in self.world.hosts.items() if host.process is not None}

    def _idlers(self):
        beats = (kv for key, kv in self.world.etcd.items.items() if key.startswith(KEYS.heartbeats_prefix))
        return {kv.key.rpartition("/")[2] for kv in beats if decode_beat(kv.value).idle}

    def _expect_awake(self, within_s, *dead):
        self.world.run(within_s)
        if idlers := self._idlers() - set(dead):
            self.world.report_violation(f"I2: {sorted(idlers)} are still idle in {self.done[-1]}")

    def _expect_no_change(self, act):
        items, keys = self.world.etcd.items, (KEYS.leader, KEYS.machine("pool", self.pool))
        before = [items[key] for key in keys]
        act()
        self.world.run(5.0)
        if before != [items[key] for key in keys]:
            self.world.report_violation(f"I3: the leader or the pool's record has changed in {self.done[-1]}")

    def _stay_idle(self, _random):
        world, before = self.world, self.world.etcd.revision
        self._expect_no_change(partial(world.run, 115.0))
        if (writes := (world.etcd.revision - before) / 2) > MAX_WRITES_PER_MINUTE * max(len(self._running()), 3):
            self.world.report_violation(f"I1: {writes} writes a minute in {self.done[-1]}")

    def _request(self, _random):
        self.world.run(10.0)
        self.world.submit("gateway-undrain", "gw-a")
        self._expect_no_change(partial(self._expect_awake, 0.5))

    def _hang_agent(self, _random):
        owner = self.world.gateways[self._routes()[self.pool]]
        owner.freeze()
        self._expect_awake(3.5)
        owner.thaw()

    def _cut_power(self, _random):
        owner = self.world.gateways[self._routes()[self.pool]]
        owner.cut_power()
        self._expect_awake(DETOUR_S, owner.name)
        if self._routes()[self.pool] == owner.name:
            self.world.report_violation(f"I9: {owner.name} has no power, and keeps its traffic")
        self.world.run(FAILOVER_S - DETOUR_S)
        if self._owners()[self.pool] == owner.name:
            self.world.report_violation(f"I9: {owner.name} has no power, and keeps its pools")
        owner.power_on()

    def _forget_mappings(self, random):
        """The home router loses its NAT table. Each tunnel returns with its gateway's next packet, the owner's last."""
        owner, watch = self._routes()[self.pool], self.edge.agent.health.watch
        watch.is_still_silent(owner)  # reads the counters
        next_packet_s = watch.hearings[owner].heard_s + LONGEST_BFD_GAP_S - self.edge.agent.runtime.clock.now()
        for gateway in self.world.gateways:
            self._set("uplink", gateway, True)
            back_s = max(next_packet_s, 0) if gateway == owner else random.uniform(0, 0.5)
            self.world.later(back_s, partial(self._set, "uplink", gateway, False))

    def _stall_owner(self, _random):
        """The stall begins just before a probe, when the owner has been quiet for most of BFD's interval."""
        owner, agent = self._routes()[self.pool], self.edge.agent
        hearing = agent.health.watch.hearings[owner]
        for _ in range(round(MAX_WAIT_S / 0.01)):
            if agent.runtime.clock.now() - hearing.heard_s >= QUIET_S:
                break
            self.world.run(0.01)
        else:
            self.world.report_violation(f"I9: {owner} is never quiet for {QUIET_S} s")
        self._set("uplink", owner, True)
        self.world.later(STALL_S, partial(self._set, "uplink", owner, False))

    def _kill_leader(self, _random):
        leader = self.world.leader
        leader.kill()
        self._expect_awake(3.5)
        leader.start()

    def _add_orchestrator(self, _random):
        self.world.orchestrators["orch-2"] = self.second
        self._expect_no_change(self.second.start)

    def _any_fault(self, random: Random):
        kind = random.choice(sorted(FAULTS.keys() - {"stuck_leader"}))  # that one never ends
        self._annotate_step(kind)
        FAULTS[kind](FaultContext(self.world, random, self.pool))
