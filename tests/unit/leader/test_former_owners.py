"""The leader lets a gateway finish its connections after a planned move.

tests/sim/scripts has the pool's transitions.
"""

from dataclasses import replace

import pytest

from fsm.problems import FaultKind
from fsm.records import AgentRecord, EdgePool, EdgePoolReport, NodePool, NodeReport, PathFault
from fsm.records.cluster import LocalService, PoolServices
from fsm.records.finishing import KEEPS_CONNECTIONS, MAX_FORMER_OWNERS, Remaining
from fsm.types import END_CONNECTIONS_VERB
from tests.support.leader.model import KEYS, MAIL, WEB, World, group, other, pool, settled
from tests.unit.leader.houses import houses
from tests.unit.leader.placement import failing, port, wait
from tests.unit.leader.status import status

__all__ = ["failing"]

SESSION = ("192.168.1.200",)


def command(world, name="web", edge="edge-1"):
    return world.read(f"{KEYS.desired_prefix('edge', edge)}pool/{name}", EdgePool)


def on_gateway(world, gateway, name):
    return world.read(f"{KEYS.desired_prefix('node', gateway)}pool/{name}", NodePool)


def former(world, name="web"):
    return [each.gateway for each in command(world, name).former]


async def ask(world, leader, *request):
    name = world.submit(*request)
    await world.round(leader, ticks=2)
    return world.answer(name)


async def move(world, leader, name="web", target=None, connections=10):
    """Move a pool that has open connections, and return its former owner."""
    before = world.machine(name).owner
    for edge in world.edges.values():
        edge.connections[name] = connections
    answer = await ask(world, leader, "move", name, target)
    assert answer.accepted, answer.answer
    return before


async def test_the_site_is_ok_and_changing_counts_write_nothing():
    world, leader = await settled()
    old = await move(world, leader)
    assert (former(world), status(world)["verdict"]["word"]) == ([old], "OK")
    since = world.server.revision
    for _ in range(9):
        world.edges["edge-1"].kept["web", old].connections -= 1
        await world.round(leader, ticks=2)
    written = {change.key for _, changes in world.server.since(since) for change in changes}
    assert all(key.startswith((KEYS.heartbeats_prefix, KEYS.observed_all_prefix)) for key in written), written


@pytest.mark.parametrize("cause", ["no capability", "no time"])
async def test_there_is_no_former_owner_if_nothing_could_stay(cause):
    world, leader = await settled(group(connection_drain_s=0 if cause == "no time" else 60), WEB)
    world.declare("edge", "edge-1", *([KEEPS_CONNECTIONS] if cause == "no time" else []))
    await move(world, leader)
    assert (former(world), world.edges["edge-1"].resets) == ([], 10)
    assert not any(entry.event.startswith("Connections") for entry in world.history())


async def test_every_edge_that_can_count_is_waited_for_even_without_its_agent():
    edges = "edge-1", "edge-2", "edge-3"
    world, leader = await settled(group(edges=edges), WEB, world=World(edges=edges))
    world.declare("edge", "edge-3")
    old = await move(world, leader)
    world.edges["edge-1"].kept["web", old].connections = 0
    world.edges["edge-2"].reachable = False
    registration = world.read(KEYS.agent("edge", "edge-2"), AgentRecord)
    world.expire("edge", "edge-2")
    await wait(world, leader, 10)
    assert former(world) == [old]
    world.edges["edge-2"].reachable = True
    world.put(KEYS.agent("edge", "edge-2"), registration)
    world.edges["edge-2"].kept["web", old].connections = 0
    await wait(world, leader, 1)
    assert former(world) == []


async def test_a_leader_whose_clock_is_far_ahead_does_not_end_them():
    world, leader = await settled()
    old = await move(world, leader)
    record = world.machine()
    world.put(KEYS.machine("pool", "web"), replace(record, finishing=(replace(record.finishing[0], deadline_s=1.0),)))
    heir = world.heir(group(), WEB)
    await wait(world, heir, 5)
    assert (former(world), world.machine().finishing[0].ends_ms) == ([old], record.finishing[0].ends_ms)


async def test_one_move_too_many_ends_the_oldest():
    names = tuple(f"gw-{n}" for n in range(MAX_FORMER_OWNERS + 2))
    world, leader = await settled(group(*names), WEB, world=World(names))
    targets = [name for name in names if name != world.machine().owner]
    left = [await move(world, leader, target=target) for target in targets]
    assert (former(world), world.edges["edge-1"].resets) == (left[1:], 10)


async def test_a_gateway_that_is_no_longer_listed_keeps_its_tunnels_until_they_finish():
    world, leader = await settled()
    old, world.edges["edge-1"].connections["web"] = world.machine().owner, 3
    leader.offer(group(other(old)), WEB)
    await wait(world, leader, 10)
    assert (former(world), world.gateways[old].tunnels, world.machine().conditions[0].type) == (
        [old],
        1,
        "SingleGateway",
    )
    world.edges["edge-1"].kept["web", old].connections = 0
    await wait(world, leader, 1)
    assert (former(world), world.gateways[old].tunnels, world.edges["edge-1"].resets) == ([], 0, 0)


async def test_a_gateway_that_the_pool_may_no_longer_use_keeps_its_forwards():
    world, leader = await settled(group(), port(1, gateways=("gw-a", "gw-b")))
    world.edges["edge-1"].connections["p1"] = 3
    leader.offer(group(), port(1, gateways=("gw-b",)))
    await wait(world, leader, 10)
    assert (former(world, "p1"), bool(on_gateway(world, "gw-a", "p1").forwards)) == (["gw-a"], True)
    await ask(world, leader, END_CONNECTIONS_VERB, "p1")
    assert (former(world, "p1"), on_gateway(world, "gw-a", "p1").forwards) == ([], ())


async def test_a_gateway_in_the_wrong_house_keeps_nothing():
    world, leader = await houses(port(1, lan="second"))
    world.edges["edge-1"].connections["p1"] = 3
    leader.offer(leader.cache.groups()["group"].as_declared(), port(1, lan="first"))
    await wait(world, leader, 10)
    assert (world.machine("p1").previous, former(world, "p1")) == ("gw-c", [])


async def test_the_last_owner_in_a_house_keeps_the_session_address_there():
    world, leader = await houses(port(1, gateways=("gw-a", "gw-c", "gw-b"), session_addresses=SESSION))

    def holders():
        return [name for name in world.gateways if on_gateway(world, name, "p1").holds_as_former]

    world.edges["edge-1"].connections["p1"] = 3
    world.submit("move", "p1", "gw-c")
    await leader.run_pass()
    assert (command(world, "p1").owner, holders()) == ("gw-a", ["gw-a"]), "before the edge's notice"
    await world.round(leader)
    assert (command(world, "p1").former[0].keeps_all, holders()) == (True, ["gw-a"])
    await move(world, leader, "p1", "gw-b")
    assert (former(world, "p1"), holders()) == (["gw-a", "gw-c"], ["gw-c"])


@pytest.mark.parametrize(
    ("kind", "about", "keeps_all"),
    [
        (FaultKind.SESSION_ADDRESS_TAKEN, {"subject": SESSION[0]}, True),
        (FaultKind.SESSION_ADDRESS_TAKEN, {"subject": "192.168.1.201"}, False),
        (FaultKind.SESSION_ADDRESS_REFUSED, {"prefixes": WEB.addresses}, True),
        (FaultKind.CONNECTIONS_UNPROTECTED, {"prefixes": ("192.0.2.10/32",)}, True),
        (FaultKind.CONNECTIONS_UNPROTECTED, {"prefixes": ("192.0.2.70/32",)}, False),
    ],
)
async def test_connections_stay_if_they_do_not_use_the_session_address(kind, about, keeps_all):
    world, leader = await settled(group(), replace(WEB, session_addresses=SESSION))
    old, fault = world.machine().owner, PathFault(kind, "", certain=False, **about)
    world.lan[old] = NodeReport(f"i-{old}", True, faults=(fault,))
    await move(world, leader)
    assert (command(world).former[0].keeps_all, bool(command(world).portable)) == (keeps_all, True)


async def test_udp_flows_leave_a_gateway_whose_service_fails(failing):
    world, leader = await settled(group(), port(1, host=""))
    old = await move(world, leader, "p1")
    assert command(world, "p1").former[0].keeps_udp
    failing.add(("p1", old))
    await wait(world, leader, 60)
    assert (command(world, "p1").former[0].keeps_udp, world.edges["edge-1"].resets) == (False, 0)


async def test_udp_flows_leave_a_gateway_once_its_pod_has_terminated():
    def web(**endpoints):
        return replace(WEB, services=PoolServices((LocalService("shop/web", "192.0.2.1", **endpoints),)))

    world, leader = await settled(group(), web(ready=("gw-a",)))
    world.edges["edge-1"].connections["web"] = 3
    for terminating, keeps_udp in ((("gw-a",), True), ((), False)):
        leader.offer(group(), web(ready=("gw-b",), terminating=terminating))
        await wait(world, leader, 2)
        assert [(each.gateway, each.keeps_udp) for each in command(world).former] == [("gw-a", keeps_udp)]


async def test_a_request_ends_only_the_connections_that_it_names():
    names = "gw-a", "gw-b", "gw-c"
    world, leader = await settled(group(*names), *(replace(x, gateways=names) for x in (WEB, MAIL)), world=World(names))
    for target in names[1:]:
        for name in ("web", "mail"):
            await move(world, leader, name, target)
    assert (await ask(world, leader, END_CONNECTIONS_VERB, "web", "gw-b")).accepted
    assert (former(world), former(world, "mail")) == (["gw-a"], ["gw-a", "gw-b"])
    assert (await ask(world, leader, END_CONNECTIONS_VERB, "gw-a", None, "reboot", "ann")).accepted
    assert (former(world), former(world, "mail")) == ([], ["gw-b"])
    assert world.history()[-1].cause == "connections on gw-a: 0 finished, 10 reset; end-connections by ann: reboot"
    for request in (("nas",), ("web", "nas")):
        answer = await ask(world, leader, END_CONNECTIONS_VERB, *request)
        assert (answer.accepted, "gateway nas; there are: gw-a" in answer.answer) == (False, True)


@pytest.mark.slow
async def test_a_gateway_s_connections_of_many_pools_end_in_a_few_passes():
    pools = [pool(f"p{n}", f"192.0.2.{n}/32", gateways=("gw-a", "gw-b")) for n in range(120)]
    world, leader = await settled(group(), *pools)
    world.edges["edge-1"].connections = {each.name: 1 for each in pools}
    await ask(world, leader, "gateway-drain", "gw-a")
    requests = world.submit(END_CONNECTIONS_VERB, "gw-a"), world.submit("hold", "p7")
    for _ in range(4):
        await leader.run_pass()
    assert all(world.answer(each).accepted for each in requests)
    assert not any(former(world, each.name) for each in pools)


async def test_a_shard_that_gets_clients_from_other_shards_names_their_gateways():
    names = "gw-a", "gw-b", "gw-c"
    world, leader = await settled(group(*names), WEB, world=World(names))
    first = world.machine().owner
    leader.offer(group(*names), replace(WEB, spread=3))
    await wait(world, leader, 2)
    _, second, third = (world.machine(name).owner for name in ("web", "web.1", "web.2"))
    assert world.history("web.2")[0].cause.endswith(f"open connections stay on {first}, {second}")
    leader.offer(group(*names), replace(WEB, spread=2))
    for _ in range(2):  # the spec, and then the shards
        await leader.run_pass()
    assert (command(world).spread, former(world), former(world, "web.1")) == (2, [third], [third])
    keys = (f"{KEYS.desired_prefix('edge', 'edge-1')}pool/{name}" for name in ("web", "web.1"))
    assert len({world.server.items[key].mod_revision for key in keys}) == 1, "the edge needs them at once"


async def test_a_standby_that_got_connections_in_a_detour_becomes_a_former_owner_once():
    world, leader = await settled()
    owner, epoch = world.machine().owner, world.machine().epoch
    key = KEYS.observed("edge", "edge-1", "pool", "web")
    world.put(key, replace(world.read(key, EdgePoolReport), detoured=(Remaining(other(owner), epoch, 3),)))
    leader.sync()
    await leader.loop.run_pass()
    assert (world.machine().owner, former(world)) == (owner, [other(owner)])
    leader.sync()
    await leader.loop.run_pass()
    assert [entry.event for entry in world.history()].count("DetourEnded") == 1
