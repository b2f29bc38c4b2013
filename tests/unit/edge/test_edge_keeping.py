"""The edge's former owners with a fake kernel: what is held, in which order, and what waits for what."""

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from dataplane.conntrack import wire
from dataplane.diff import ReplaceRoute
from dataplane.errors import KernelRefused
from dataplane.sync import liveness
from fsm.records import Plan
from fsm.records.finishing import FormerOwner, PoolPorts, Remaining
from orchestrator.agent.tunnel_ends import probe_source
from orchestrator.agent.validation import check_pool
from orchestrator.config.sections import Marks
from orchestrator.edge import keeper, kept_flows
from orchestrator.edge.keeping import Hold, Keeping, begun_hold, following, without
from orchestrator.edge.state import EdgeState
from tests.support.agents.edge_world import EdgeWorld, command, die, serving
from tests.support.agents.fakes import MAIL, PARKING, WEB, make_tunnel_config
from tests.support.agents.flow_table import flow, flow_table
from tests.support.waiting import eventually

FORMER = (FormerOwner("gw-a", 2, 600),)
MOVE = command("gw-b", 2, planned=True, former=FORMER)
OPEN = flow("198.51.100.7:4000", "192.0.2.1:80")
WHOLE = (PoolPorts(WEB[0]),)


@pytest.fixture
def flows(monkeypatch):
    monkeypatch.setattr(liveness, "is_tracking", lambda version: True)
    monkeypatch.setattr(liveness, "open_test", lambda: lambda each: True)
    monkeypatch.setattr(keeper, "COUNT_S", 0.01)
    monkeypatch.setattr(keeper, "TICK_S", 0.01)
    return flow_table(monkeypatch, OPEN)


@pytest.fixture
def world(tmp_path, flows):
    return EdgeWorld(tmp_path)


async def moved(world, *remaining):
    world.deliver(("web", MOVE))
    await world.confirmed(MOVE)
    await eventually(lambda: world.report().remaining == remaining, f"{remaining}", explain=world.report)


async def test_the_rules_come_before_the_disk_and_the_route(world):
    async with serving(world):
        mark = len(world.operations)
        await moved(world, Remaining("gw-a", 2, 1))
        steps = [kind for kind, what in world.since(mark) if kind in ("nft", "save") or isinstance(what, ReplaceRoute)]
        assert steps[:3] == ["nft", "save", "kernel"]
        await world.agent.audit()
        assert world.senders(WEB[0]) == {"gw-a", "gw-b"} and world.report().installed


async def test_a_failover_does_not_wait_for_the_rules_of_a_planned_move(world):
    async with serving(world) as agent:
        world.deliver(("mail", command("gw-b", 1, MAIL, plan=(Plan("gw-a", 2, 1),))))
        await world.confirmed(command("gw-b", 1, MAIL), "mail")
        await world.idle()
        loading, loaded, load_rules = asyncio.Event(), asyncio.Event(), agent.runtime.reconciler.load_rules

        async def slow():
            loading.set()
            await loaded.wait()
            await load_rules()

        agent.runtime.reconciler.load_rules = slow
        world.deliver(("web", MOVE), ("mail", command("gw-a", 2, MAIL, plan=(Plan("gw-b", 3, 2),))))
        await loading.wait()
        assert world.kernel.routes_to(MAIL[0]) == ["bgplb-g0"], "by a command of the same batch"
        world.session("gw-b", up=True)
        world.session("gw-a", up=True)
        die(world)
        await eventually(lambda: world.kernel.routes_to(MAIL[0]) == ["bgplb-g1"], "by a plan")
        loaded.set()
        await world.confirmed(MOVE)
        await eventually(lambda: world.senders(WEB[0]) == {"gw-b"}, "the dead gateway keeps nothing")


async def test_a_move_goes_ahead_without_rules_that_cannot_be_loaded(world):
    async with serving(world) as agent:
        losses = []
        agent.keeper.on_lost = losses.extend

        async def refuse(_tasks):
            raise KernelRefused(2, "to load the rules")

        agent.keeper.rules.install = refuse
        await moved(world, Remaining("gw-a", 2, 0))
        await eventually(lambda: world.senders(WEB[0]) == {"gw-b"}, "the linger ends")
        assert [loss.gateway for loss in losses] == ["gw-a"]
        assert "connections cannot stay on their gateway" in dict(world.logged)


async def test_the_limit_counts_from_the_move_across_a_restart_without_a_leader(world):
    async with serving(world):
        await moved(world, Remaining("gw-a", 2, 1))
    state = world._load()
    (hold,) = state.keeping["web"].holds
    world.journal.save(replace(state, keeping={"web": Keeping("gw-a", (replace(hold, since_s=hold.since_s - 600),))}))
    async with world.running(link=False):
        await eventually(lambda: world.senders(WEB[0]) == {"gw-b"}, "the fence")
        assert dict(world.logged)["former owner fenced off"]["reason"] == "its time is up"


async def test_a_tunnel_that_is_created_again_gets_its_prefixes_back(world):
    async with serving(world) as agent:
        await moved(world, Remaining("gw-a", 2, 1))
        world.wireguard.vanish("bgplb-g0")
        agent.runtime.wake.set()
        await eventually(lambda: world.senders(WEB[0]) == {"gw-a", "gw-b"}, "the AllowedIPs")
        assert [x.device for x in world.kernel.state.routes if x.prefix == WEB[0] and x.table != 254] == ["bgplb-g0"]


async def test_an_agent_that_has_lost_its_state_removes_the_routes_of_former_owners(world):
    def tables():
        return {route.table for route in world.kernel.state.routes if route.prefix == WEB[0]}

    async with serving(world):
        before = tables()
        await moved(world, Remaining("gw-a", 2, 1))
        assert tables() > before
    world.journal.save(EdgeState(PARKING))
    async with serving(world, "gw-b", 2) as agent:
        agent.runtime.wake.set()
        await eventually(lambda: tables() == before, "only the owner's route is left", explain=tables)


async def test_a_deleted_pool_keeps_nothing(world):
    async with serving(world) as agent:
        await moved(world, Remaining("gw-a", 2, 1))
        world.deliver(("web", deletion := command(None, 3, deleted=True, former=FORMER)))
        await world.confirmed(deletion)
        await eventually(lambda: not any(x.prefix == WEB[0] for x in world.kernel.state.routes), "no route is left")
        assert not world.senders(WEB[0]) and not agent.state.keeping


async def test_probes_do_not_count_and_connections_that_conntrack_has_not_seen_count_once(world, flows, monkeypatch):
    monkeypatch.setattr(liveness, "is_tracking", lambda version: False)
    monkeypatch.setattr(keeper, "LEARN_S", 0)
    async with serving(world) as agent:
        listed = [OPEN, flow("198.51.100.7:4001", "192.0.2.1:80"), flow("198.51.100.7:4002", "192.0.2.1:80")]
        flows.add(flow("192.0.2.1:80", "198.51.100.7:4001"))
        flows.add(flow(f"{probe_source(agent.state.base.tunnels[0])}:5000", "192.0.2.1:80"))
        agent.keeper.untracked_flows = lambda: listed
        await moved(world, Remaining("gw-a", 2, 3))
        flows.clear()
        listed.clear()
        await eventually(lambda: world.report().remaining == (Remaining("gw-a", 2, 0),), "the last one ends")


async def test_a_count_that_a_failover_interrupts_is_no_result(world):
    async with serving(world) as agent:
        index = agent.keeper.index(())
        assert kept_flows.count_open(index, tuple, lambda: True) is None
        assert kept_flows.count_open(index, tuple, lambda: False) == Counter()


@pytest.mark.parametrize(
    ("protocol", "state", "status", "timeout_s", "is_open"),
    [
        (wire.TCP, 1, 0, 118, True),
        (wire.TCP, 2, wire.SEEN_REPLY, 50, False),
        (wire.TCP, 3, wire.SEEN_REPLY, 432_000 - 7300, True),
        (wire.TCP, 3, wire.SEEN_REPLY, 432_000 - 7500, False),
        (wire.TCP, 3, wire.SEEN_REPLY, 200, True),
        (wire.TCP, 3, 0, 300, False),
        (wire.TCP, 5, wire.SEEN_REPLY, 20, True),
        (wire.TCP, 7, wire.SEEN_REPLY, 120, False),
        (wire.TCP, 8, wire.SEEN_REPLY, 10, False),
        (wire.UDP, 0, 0, 30, False),
        (wire.UDP, 0, wire.SEEN_REPLY, 28, True),
        (wire.UDP, 0, wire.SEEN_REPLY, 20, False),
        (wire.UDP, 0, wire.SEEN_REPLY | wire.ASSURED, 94, True),
        (wire.UDP, 0, wire.SEEN_REPLY | wire.ASSURED, 80, False),
    ],
)
def test_which_entries_are_open_connections(monkeypatch, protocol, state, status, timeout_s, is_open):
    tcp = {"syn_sent": 120, "syn_recv": 60, "fin_wait": 120, "last_ack": 30, "established": 432_000}
    timeouts = {f"tcp_timeout_{name}": value for name, value in (*tcp.items(), ("unacknowledged", 300))}
    monkeypatch.setattr(liveness, "_timeout_s", (timeouts | {"udp_timeout": 30, "udp_timeout_stream": 120}).get)
    assert (
        liveness.open_test()(OPEN._replace(protocol=protocol, state=state, status=status, timeout_s=timeout_s))
        == is_open
    )


def test_only_the_gateway_that_the_edge_has_used_gets_a_hold_and_only_if_it_has_something_to_keep():
    assert begun_hold(command("gw-a", 1), MOVE, 7.0) == Hold("gw-a", 2, 7.0, 600)
    assert begun_hold(command("gw-c", 1), MOVE, 7.0) is None
    assert begun_hold(command("gw-a", 1), replace(MOVE, portable=WHOLE), 7.0) is None
    keeps_all = replace(MOVE, portable=WHOLE, former=(replace(FORMER[0], keeps_all=True),))
    assert begun_hold(command("gw-a", 1), keeps_all, 7.0) == Hold("gw-a", 2, 7.0, 600)


def test_a_hold_starts_again_if_the_edge_has_missed_a_move_back():
    again = command("gw-b", 4, former=(FormerOwner("gw-a", 4, 60),))
    assert following(Keeping("gw-a", (Hold("gw-a", 2, 1.0, 600),)), again, 9.0).holds == (Hold("gw-a", 4, 9.0, 60),)


@pytest.mark.parametrize(("portable", "first"), [((), "gw-c"), ((PoolPorts(WEB[0], "tcp", 80, 80),), "gw-b")])
def test_flows_without_a_stamp_go_to_the_next_former_owner_only_if_some_of_them_are_there(portable, first):
    keeping = Keeping("gw-a", (Hold("gw-a", 2, 0, 60, portable), Hold("gw-b", 3, 0, 60)))
    assert without(keeping, {"gw-a"}, "gw-c") == Keeping(first, keeping.holds[1:])


@pytest.mark.parametrize(
    ("mask", "expected"),
    [(0xFF00_0000, [0xFF00_0000, 0xFE00_0000]), (0x70, [0x60, 0x40]), (0x3, [3, 2]), (0x30, [0x20]), (0x1, [])],
)
def test_the_packet_marks_fit_the_mask_and_avoid_the_leak_guards_bit(mask, expected):
    state = EdgeState("", make_tunnel_config("edge", "edge-1", WEB))
    assert list(kept_flows.packet_marks(Marks(mask=mask), state).values()) == expected


@pytest.mark.parametrize("ports", [PoolPorts("web"), PoolPorts(WEB[0], "sctp", 1, 1), PoolPorts(WEB[0], "tcp", 9, 8)])
def test_invalid_portable_traffic_is_rejected(ports):
    with pytest.raises(ValueError, match=r"web|not valid"):
        check_pool(replace(MOVE, portable=(ports,)))
