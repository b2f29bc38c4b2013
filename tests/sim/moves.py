"""Trials of the causes of planned moves, with forwarded ports, Local Services, shards, backups and preemption.

A trial first provokes one row of `CAUSES`, chosen by its seed. Random changes follow, which set the causes against each
other. Some of them last, such as a service that fails on one gateway. Besides S1 to S5:

C1  The provoked cause moves a pool. That breaks no connection (K1 of `tests.sim.clients`).
O1  While nothing else changes, no pool makes the same move twice, and all come to rest.
P1  At rest, no pool is on an excluded gateway, nor on a backup, while an equally good standby that it prefers is ready.
"""

from dataclasses import replace
from random import Random

from fsm.pool.affinity import REJOIN_AFTER_S
from fsm.pool.balance import REBALANCE_AFTER_S
from fsm.pool.events import MoveReason as R
from fsm.pool.events import PoolEvent
from fsm.pool.move_causes import CAUSES
from fsm.records.cluster import LocalService, PoolServices
from fsm.records.forwarding import Forward
from tests.sim.clients import Clients
from tests.sim.row_coverage import Step
from tests.sim.shards import ShardInstallation, ShardTrial

BACKEND = "10.10.0.20"
REST_S = max(REJOIN_AFTER_S, REBALANCE_AFTER_S) + 15.0
"""The longest delay of a cause, plus a reconcile period and the time in which a gateway becomes ready."""
FAILBACK_S = 3
REST_TIMEOUT_S = 600.0
CHANGES, CHANGE_S = 4, 5.0


def seed_for(cause, turn):
    return turn * len(CAUSES) + [row.name for row in CAUSES].index(cause)


def owner(world):
    return world.gateways[world.record("p1").owner]


def others(world):
    return [gateway for gateway in world.gateways.values() if gateway is not owner(world)]


def address(spec):
    return spec.addresses[0].partition("/")[0]


def set_endpoints(world, pool, gateways):
    spec = world.pools[pool]
    services = PoolServices((LocalService("shop/web", address(spec), tuple(gateways)),), mixed=True)
    world.change({**world.pools, pool: replace(spec, services=services)})


def cut_links(world, *pairs):
    world.wires.cut = set(pairs)
    world.wires.changed()


def starve_sessions(world, *gateways):
    world.wires.starved = {gateway.name for gateway in gateways}
    world.wires.changed()


# ---- stories: each yields while its cause should move a pool, and then repairs the site --------------------------


def owner_is_removed(world):
    world.change(gateways=tuple(gateway.name for gateway in others(world)))
    yield
    world.change(gateways=tuple(world.gateways))


def owner_shuts_down(world):
    owner(world).shutdown.set()
    yield


def pod_moves(world):
    set_endpoints(world, "p1", [others(world)[0].name])
    yield


def session_drops(world):
    starve_sessions(world, owner(world))
    yield
    starve_sessions(world)


def service_fails(world):
    failing = owner(world).failing_services
    failing.add(address(world.pools["p1"]))
    yield
    failing.clear()


def service_recovers(world):
    for _ in service_fails(world):
        world.run(15)
    yield


def owner_reboots(world):
    gateway = owner(world)
    gateway.cut_power()
    world.run(5)
    gateway.power_on()
    yield


def owner_reboots_without_a_ready_standby(world):
    standbys = others(world)
    for gateway in standbys:
        gateway.kill()
    world.run(5)
    yield from owner_reboots(world)
    for gateway in standbys:
        gateway.start()


def agent_dies(world):
    gateway = owner(world)
    gateway.kill()
    yield
    gateway.start()


def link_fails(world):
    cut_links(world, ("edge-2", owner(world).name))
    yield
    cut_links(world)


def link_blips(world):
    world.run(35)  # the leader must not look as if it had just returned
    for _ in link_fails(world):
        world.run(1)
    yield


def link_blips_without_a_leader(world):
    for host in world.orchestrators.values():
        host.kill()
    for _ in link_fails(world):
        world.run(5)
    for host in world.orchestrators.values():
        host.start()
    yield


def set_order(world, pool, gateways):
    world.change({**world.pools, pool: replace(world.pools[pool], gateways=tuple(gateways))})


def owner_is_excluded(world):
    set_order(world, "p1", [gateway.name for gateway in others(world)])
    yield


def preferred_gateway_reboots(world):
    world.change(backups=tuple(gateway.name for gateway in others(world)))
    yield from owner_reboots(world)


STORIES = {
    R.GATEWAY_REMOVED: (owner_is_removed, {}),
    R.NOT_ALLOWED: (owner_is_excluded, {}),
    R.EVACUATION: (owner_shuts_down, {}),
    R.ENDPOINTS: (pod_moves, {}),
    R.SESSION_DOWN: (session_drops, {}),
    R.IMPAIRED: (service_fails, {}),
    R.LAST_RESORT: (owner_reboots_without_a_ready_standby, {}),
    R.SUSPECT: (agent_dies, {"suspect_action": "move"}),
    R.PARTIAL_PATH: (link_fails, {"edges": 2}),
    R.FAILBACK: (preferred_gateway_reboots, {}),
    R.PREEMPTION: (owner_reboots, {"preempt": True, "spread": 1}),
    R.BALANCE: (owner_reboots, {"spread": 3}),
    R.AFFINITY: (service_recovers, {"preempt": False, "spread": 1}),
    R.FOLLOW_EDGES: (link_blips_without_a_leader, {"edges": 2, "decided_by": "edges"}),
    R.REJOIN_EDGES: (link_blips, {"edges": 2, "decided_by": "edges"}),
}
"""The story of each cause, and the settings that it needs. The other settings are random."""


# ---- random changes ----------------------------------------------------------------------------------------------


def toggle_service(context):
    context.gateway().failing_services ^= {address(context.world.pools[context.pool])}


def interrupt_service(context):
    failing = context.gateway().failing_services
    failing.add(address(context.world.pools[context.pool]))
    context.after_random_delay(8.0, 10.0, failing.clear)


def move_pods(context):
    set_endpoints(context.world, context.pool, [g for g in context.world.gateways if context.random.random() < 0.6])


def toggle_preemption(context):
    context.world.change(preempt=not context.world.group.preempt)


def reorder(context):
    names = list(context.world.gateways)
    set_order(context.world, context.pool, context.random.sample(names, context.random.choice((0, 2, len(names)))))


def mark_backups(context):
    context.world.change(backups=tuple(name for name in context.world.gateways if context.random.random() < 0.4))


OWN_STEPS = {
    step.__name__: step
    for step in (toggle_service, interrupt_service, move_pods, toggle_preemption, reorder, mark_backups)
}
KINDS = (*OWN_STEPS, "toggle_service", "drain", "drain", "drain_gateway", "power_cut", "link_cut")


class MoveTrial(ShardTrial):
    """`only` selects among the random changes. A task's own `steps` replace them and the story."""

    STEPS = ShardTrial.STEPS | OWN_STEPS

    def _draw(self):
        random = Random(f"{self.seed} moves")
        self.cause = CAUSES[self.seed % len(CAUSES)].name
        self.story, needed = STORIES[self.cause]
        size = {"gateways": random.choice((2, 3)), "edges": 1, "pools": random.choice((2, 3))}
        size |= {"spread": random.choice((1, 1, 2, 3)), "preempt": random.random() < 0.5}
        return size | needed, self.task.steps or [Step(random.choice(KINDS)) for _ in range(CHANGES)]

    def _install(self, folder, size):
        settings = {name: value for name, value in size.items() if name != "spread"}
        world = ShardInstallation(self.seed, folder, preempt_delay_s=5, failback_delay_s=FAILBACK_S, **settings)
        for port, (name, spec) in enumerate(world.pools.items(), 8000):
            forward = Forward(address(spec), "tcp", port, port, BACKEND, port)
            world.pools[name] = replace(spec, forwards=(forward,), spread=size["spread"])
        world.publish()
        return world

    def _inject_faults(self):
        world = self.world
        world.run(16 if self.cause == R.PREEMPTION else 5)  # until the pools are on their preferred gateway
        if not self.task.steps:
            self._provoke()
        for number, step in self.steps.items():
            self._run_step(number, step, Random(f"{self.seed} {number} pool").choice(list(world.pools)))
            world.run(CHANGE_S)
        world.run(CHANGE_S)  # until the last fault has healed
        self._await_rest()

    def _provoke(self):
        world, taken = self.world, set()
        world.on_entry.append(lambda _, entry: taken.add(entry.move_reason))
        clients = Clients(world)
        world.run(2)
        for _ in self.story(world):
            end_s = world.loop.now + 2 * REST_S
            while self.cause not in taken and world.loop.now < end_s:
                world.run(1)
        if self.cause not in taken:
            world.report_violation(f"C1: no pool moved for {self.cause}, only for {sorted(taken - {''})}")
        world.run(CHANGE_S)
        clients.stop()

    def _await_rest(self):
        world, moves = self.world, []
        moved_s = began_s = world.loop.now

        def entered(pool, entry):
            nonlocal moved_s
            if entry.event == PoolEvent.MOVE_WANTED:
                moved_s = world.loop.now
                move = f"{pool} from {entry.owner} to {entry.target} ({entry.move_reason})"
                moves.append(move)
                if moves.count(move) > 1:
                    world.report_violation(f"O1: moves repeat: {', '.join(moves)}")

        world.on_entry.append(entered)
        while world.loop.now < moved_s + REST_S and not world.checker.findings:
            world.run(1)
            if moved_s > began_s + REST_TIMEOUT_S:
                world.report_violation(f"O1: the pools do not come to rest: {', '.join(moves)}")
        self._check_order()

    def _check_order(self):
        world = self.world
        for name, spec in world.pools.items():
            record, order = world.record(name), spec.gateways
            if record.standby is None or spec.services or spec.spread > 1:
                continue
            ranks = [
                (order.index(each) if each in order else len(order)) if order else each in world.group.backups
                for each in (record.owner, record.standby)
            ]
            if ranks[1] < ranks[0] or (order and record.standby not in order):
                world.report_violation(f"P1: {name} rests on {record.owner} with the standby {record.standby}")
