"""Sites that gain and lose servers, on virtual time: `python -m tests.sim.servers FOLDER STORY [SEED]`.

It patches its whole process.
"""

import os
import sys
import traceback
from pathlib import Path

from dataplane.model import TABLE_MAIN
from orchestrator.client.drain_progress import remaining_pools
from orchestrator.status import view
from orchestrator.status.verdict import verdict
from tests.sim.checker import KEYS
from tests.sim.etcd import EtcdLink, SimStore
from tests.sim.installation import Installation, pool
from tests.sim.patches import install_patches
from tests.sim.virtual_time import NO_PROCESS

P1, P2, P3 = "192.0.2.16/28", "192.0.2.32/28", "192.0.2.48/28"


def routes(edge):
    gateways = {f"bgplb-g{tunnel.slot}": tunnel.name for tunnel in edge.agent.state.base.tunnels}
    found = (x for x in edge.kernel.state.routes if x.table == TABLE_MAIN and x.prefix in (P1, P2, P3))
    return {route.prefix: gateways.get(route.device) for route in found}


def run_undisturbed(world, seconds, *edges):
    """Let time pass, in which no route of these edges may change."""
    before = list(map(routes, edges))
    world.on_route = lambda: list(map(routes, edges)) == before or world.report_violation("a needless move")
    world.run(seconds)
    world.on_route = None


def verdict_of(world):
    earlier = dict(world.etcd.items)
    world.run(1.0)
    cache = view.cache_from_snapshots(earlier, world.etcd.items, KEYS)
    return verdict(view.status(world.etcd.items, KEYS, cache, revision=world.etcd.revision, age_ms=0))


def fail_over(world, edge, times):
    for _ in range(times):
        owner = world.gateways[routes(edge)[P1]]
        owner.cut_power()
        world.run(2)
        assert owner.name not in routes(edge).values()
        owner.power_on()
        run_undisturbed(world, 10, edge)


def etcd_server_loses_power(world):
    """The survivor fails over again and again. The other returns with stale routes, and follows it."""
    first, second, _ = world.edges.values()
    world.change(edges=world.every_edge[:2], gateways=("gw-a", "gw-b"))
    world.start()
    world.run(10)
    world.etcd.up = False
    first.cut_power()
    for host in world.orchestrators.values():
        host.kill()
    run_undisturbed(world, 10, second)
    fail_over(world, second, 5)
    world.etcd.up = True
    first.power_on()
    for host in world.orchestrators.values():
        host.start()
    run_undisturbed(world, 40, second)


def etcd_server_loses_its_uplink(world):
    """The same while its leader keeps running, and sees every gateway fail."""
    first, second, _ = world.edges.values()
    world.change(edges=world.every_edge[:2])
    world.start()
    world.run(35)

    def cut(is_cut):
        for host in (second, *world.gateways.values()):
            host.line.cut = is_cut
        world.wires.cut = {x for g in world.gateways for x in ((first.name, g), (g, first.name)) if is_cut}
        world.wires.changed()

    cut(True)
    run_undisturbed(world, 10, second)
    fail_over(world, second, 2)
    cut(False)
    run_undisturbed(world, 40, second)


def the_leader_is_lost_during_a_move(world):
    """Whichever command was the last to arrive, the edges can still fail over."""
    second = world.edges["edge-2"]
    world.change({"p1": world.pools["p1"]}, edges=world.every_edge[:2])
    world.start()

    def kill_leaders():
        for host in world.orchestrators.values():
            host.kill()

    def on_entry(_pool, entry):
        if entry.event == last_event:
            world.on_entry.remove(on_entry)
            world.later(0, kill_leaders)

    for last_event in ("MoveWanted", "TargetPrepared", "PlanExecuted"):
        world.on_entry.append(on_entry)
        if last_event == "PlanExecuted":
            fail_over(world, second, 1)
        else:
            world.submit("move", "p1", world.record("p1").plan[0].target)
            world.run(3)
        assert world.record("p1").state != "ActiveHealthy", last_event
        fail_over(world, second, 1)
        for host in world.orchestrators.values():
            host.start()
        run_undisturbed(world, 30, second)


def one_of_three_is_dead(world):
    """Nothing waits for it, and it catches up on its return."""
    first, second, third = world.edges.values()
    world.start()
    first.cut_power()
    run_undisturbed(world, 15, second, third)
    found = verdict_of(world)
    assert (found["word"], found["cause"]) == ("DEGRADED", "server edge-1 is down: no gateway hears it"), found
    fail_over(world, second, 1)
    world.change({"p1": world.pools["p1"], "p3": pool("p3", P3)})
    world.submit("gateway-drain", owner := routes(second)[P1])
    world.run(8)
    assert world.record("p2") is None and routes(second).keys() == {P1, P3}
    store = SimStore(world.etcd, "operator", EtcdLink())
    remaining = world.loop.create_task(remaining_pools(store, KEYS, owner), context=NO_PROCESS.copy())
    world.run(1)
    assert remaining.result() == {}
    world.change(gateways=tuple(name for name in world.gateways if name != owner))
    world.run(5)
    assert len(second.tunnels.devices) == 2
    first.power_on()
    run_undisturbed(world, 30, second, third)


def only_an_agent_is_dead(world):
    """Its edge still forwards, so a deletion must wait for it."""
    world.start()
    world.edges["edge-1"].kill()
    world.change({"p1": world.pools["p1"]})
    world.run(20)
    assert world.record("p2").state == "Terminating"
    world.edges["edge-1"].start()
    world.run(10)


def servers_come_and_go(world):
    """The tunnels and routes of the others stay as they are, even when the first in the list leaves."""
    one, two, three = world.every_edge
    world.change(edges=(one,), decided_by="leader")
    world.start()
    for edges in ((one, two), (one, two, three), (two, three), (two, three, one), (three,)):
        staying = [world.edges[edge.name] for edge in edges if edge in world.group.edges]
        before = [edge.agent.state.base.tunnels for edge in staying]
        world.change(edges=edges, decided_by="edges")
        run_undisturbed(world, 15, *staying)
        assert [edge.agent.state.base.tunnels for edge in staying] == before
        assert not world.checker.unsettled()


STORIES = (
    etcd_server_loses_power,
    etcd_server_loses_its_uplink,
    the_leader_is_lost_during_a_move,
    one_of_three_is_dead,
    only_an_agent_is_dead,
    servers_come_and_go,
)


def main(folder, story, seed="1"):
    install_patches()
    world = Installation(seed, Path(folder), gateways=3, edges=3, profile="wan", decided_by="edges")
    try:
        globals()[story](world)
        assert not (wrong := [*world.checker.findings, *world.checker.unsettled(), *world.loop.errors]), wrong
    except AssertionError:
        for name, history in world.checker.histories.items():
            for x in history:
                print(name, x.at_ms, x.event, x.to_state, x.epoch, x.owner, x.target, x.cause, file=sys.stderr)
        traceback.print_exc()
        os._exit(1)
    os._exit(0)  # the daemons' coroutines cannot be finalised


if __name__ == "__main__":
    main(*sys.argv[1:])
