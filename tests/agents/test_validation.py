"""What one speaker says wrongly of himself costs the others nothing, neither when it is told nor from the disk."""

import asyncio
from dataclasses import replace
from operator import attrgetter
from pathlib import Path
from typing import Any

import pytest

from fsm.fence import Accepted, FenceState
from fsm.records import AgentBase, EdgePool, NodePool, Plan, Tunnel
from orchestrator.agents.edge.state import EdgeState
from orchestrator.agents.node.state import NodeState
from orchestrator.agents.problems import MAX_CHARS, Problems
from orchestrator.agents.validation import check_pool, sound_base
from orchestrator.daemon.state_file import save
from tests.agents.edge_world import EdgeWorld, command, serving
from tests.agents.fakes import MAIL, PARKING, WEB, base, eventually
from tests.agents.node_world import NodeWorld, gateway, node_pool

GOOD = base("edge", "edge-1", WEB, MAIL)
DEVICE = attrgetter("slot")
"""Each gateway's tunnel has an interface of its own on an edge."""


def spoilt(told: AgentBase, gateway: int = 1, **fields: Any) -> AgentBase:
    """The base with other values in one tunnel."""
    tunnels = list(told.tunnels)
    tunnels[gateway] = replace(tunnels[gateway], **fields)
    return replace(told, tunnels=tuple(tunnels))


@pytest.fixture
def world(tmp_path: Path) -> EdgeWorld:
    return EdgeWorld(tmp_path)


def test_what_is_sound_stays_as_it_is() -> None:
    assert sound_base(GOOD, AgentBase(), DEVICE) == (GOOD, {})


def test_tunnels_that_are_there_stay_the_first() -> None:
    """BIRD's router id follows from the first one: with another id it would drop all sessions."""
    there, new = GOOD.tunnels
    told = replace(GOOD, tunnels=(new, there))
    assert sound_base(told, replace(GOOD, tunnels=(there,)), DEVICE) == (GOOD, {})


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("public_key", "no key"),
        ("public_key", "x" * 100_000),
        ("public_key", "\N{SNOWMAN}"),
        ("name", ""),
        ("name", "gw\nb"),
        ("slot", -1),
        ("slot", 0),  # another's
        ("port", 0),
        ("port", 10**30),
        ("edge_ipv4", "gw-b.example.org"),
        ("gateway_ipv4", ""),
        ("probe_ipv4", "2001:db8::1"),
        ("edge_ipv6", "192.0.2.1"),
        ("edge_asn", 0),
        ("gateway_asn", 2**32),
        ("edge_index", 64),
    ],
)
def test_a_tunnel_that_nobody_can_make_is_left_out_alone(field: str, value: Any) -> None:
    found, faults = sound_base(spoilt(GOOD, **{field: value}), AgentBase(), DEVICE)
    assert [tunnel.name for tunnel in found.tunnels] == ["gw-a"]
    ((place, why),) = faults.items()
    assert place.startswith("tunnel ") and len(why) < 300


def test_numbers_that_nobody_can_use_stay_as_they_were() -> None:
    told = replace(GOOD, mtu=0, probe_interval_ms=0, hold_time_s=60)
    found, faults = sound_base(told, replace(GOOD, mtu=1400), DEVICE)
    assert (found.mtu, found.probe_interval_ms, found.hold_time_s) == (1400, GOOD.probe_interval_ms, 60)
    assert faults == {"mtu": "0 is not within 1280 to 65535", "probe_interval_ms": "0 is not within 10 to 10000"}


def test_addresses_on_the_lan_are_those_of_other_machines() -> None:
    told = ("10.10.0.12", "slow.example.org", "127.0.0.1", "224.0.0.1", "0.0.0.0", "2001:DB8::0001", "")
    found, faults = sound_base(replace(GOOD, lan_peers=told), AgentBase(), DEVICE)
    assert found.lan_peers == ("10.10.0.12", "2001:db8::1")
    assert len(faults) == 5


@pytest.mark.parametrize(
    "pool",
    [
        EdgePool((), "gw-a", 1),
        EdgePool(("192.0.2.1/24",), "gw-a", 1),
        EdgePool(("web",), "gw-a", 1),
        EdgePool(WEB, "gw-a", 10**30),
        EdgePool(WEB, "gw-a", 1, plan=(Plan("gw-b", 2**63, 1),)),
        NodePool((), True, 1),
        NodePool(WEB, True, -1),
        NodePool(WEB, True, 1, serves=-1),
    ],
)
def test_a_pool_that_nobody_can_carry_is_refused(pool: EdgePool | NodePool) -> None:
    with pytest.raises(ValueError, match=r"prefix|host bits|appear|within"):
        check_pool(pool)


async def test_an_edge_serves_on_beside_a_gateway_whose_key_is_none(world: EdgeWorld) -> None:
    async with serving(world):
        world.tell(base=spoilt(GOOD, public_key="no key"))
        await eventually(lambda: world.seen().problems, "the problem")
        assert world.seen().problems == (
            "rejected tunnel gw-b: public_key: 'no key' is not a WireGuard public key: not base64",
        )
        world.tell(("mail", command("gw-a", 2, MAIL)))
        await world.confirmed(command("gw-a", 2, MAIL), "mail")
        world.tell(base=GOOD)
        await eventually(lambda: not world.seen().problems, "no problem")
        world.tell(("mail", command("gw-b", 3, MAIL)))
        await world.confirmed(command("gw-b", 3, MAIL), "mail")


async def test_an_owner_that_names_a_key_that_is_none_keeps_its_tunnel(world: EdgeWorld) -> None:
    """It harms itself only once it carries nothing: clients have no part in what it says."""
    async with serving(world) as agent:
        world.tell(base=spoilt(GOOD, 0, public_key="no key"))
        await eventually(lambda: world.seen().problems, "the problem")
        for _ in range(2):
            await agent.shell.look()
        assert world.kernel.routes_to(WEB[0]) == ["bgplb-g0"]
        assert world.senders(WEB[0]) == {"gw-a"}


async def test_an_edge_starts_from_a_disk_that_holds_nonsense(world: EdgeWorld) -> None:
    pools = {
        "web": Accepted(command("gw-a", 3), 101),
        "mail": Accepted(command("gw-a", 4, ("192.0.2.65/26",)), 102),
    }
    fence = FenceState(pools, {WEB[0]: 3, "192.0.2.65/26": 4})
    save(world.path / "edge.json", EdgeState(PARKING, spoilt(GOOD, public_key="no key"), fence))
    async with world.running():
        await world.confirmed(command("gw-a", 3))
        assert world.kernel.routes_to(WEB[0]) == ["bgplb-g0"]
        assert [problem.split(":")[0] for problem in world.seen().problems] == [
            "rejected tunnel gw-b", "rejected, in the state file", "rejected, in the state file",
        ]  # fmt: skip
        world.tell(("mail", command("gw-a", 5, MAIL)))
        await world.confirmed(command("gw-a", 5, MAIL), "mail")


async def test_what_nobody_foresaw_costs_one_round_and_is_told(
    world: EdgeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_args: object) -> None:
        raise KeyError("something")

    async with serving(world) as agent:
        with monkeypatch.context() as patch:
            patch.setattr(agent.orders, "_accept", broken)
            patch.setattr(agent.tunnels, "_ensure", broken)
            patch.setattr(agent.sessions, "follow", broken)
            world.tell(("web", command("gw-b", 2)), base=replace(GOOD, mtu=1400))
            await eventually(lambda: len(world.seen().problems) == 4, "the problems")
            assert any("commands: KeyError in broken, line" in problem for problem in world.seen().problems)
        await world.confirmed(command("gw-b", 2))
        await eventually(lambda: not world.seen().problems, "no problem")


async def test_a_gateway_asks_no_names_and_none_of_its_own_addresses(tmp_path: Path) -> None:
    """Another gateway may claim an address that always answers, such as one of this very machine."""
    world = NodeWorld(tmp_path)
    async with gateway(world):
        told = base("node", "gw-a", WEB)
        world.tell(base=replace(told, lan_peers=("gw-b.example.org", "10.10.0.11", "10.77.0.1", "10.10.0.12")))
        await eventually(lambda: "10.10.0.12" in world.reach.watched, "the question")
        assert world.reach.watched == ["10.10.0.12"]
        await eventually(lambda: (r := world.seen()) is not None and r.problems, "the problem")
        report = world.seen()
        assert report is not None and report.ready
        assert [problem.split(":")[0] for problem in report.problems] == ["rejected LAN address gw-b.example.org"]


async def test_a_gateway_announces_on_beside_a_pool_without_prefixes(tmp_path: Path) -> None:
    world = NodeWorld(tmp_path)
    async with gateway(world):
        world.tell(("mail", node_pool(True, 2, ())))
        await eventually(lambda: (r := world.seen()) is not None and r.problems, "the problem")
        world.tell(("news", node_pool(True, 3, MAIL)))
        await eventually(lambda: world.announced() == {"web", "news"}, "the announcement")


async def test_a_gateway_starts_from_a_disk_that_holds_nonsense(tmp_path: Path) -> None:
    world = NodeWorld(tmp_path)
    told = base("node", "gw-a", WEB)
    nonsense = replace(told, tunnels=(*told.tunnels, replace(told.tunnels[0], name="edge-9", edge_index=9, port=-1)))
    save(
        tmp_path / "node.json", NodeState(nonsense, {"web": node_pool(True, 1), "mail": node_pool(True, 1, ("mail",))})
    )
    async with world.running():
        await eventually(lambda: (r := world.seen()) is not None and r.ready, f"ready; lacking {world.failed()}")
        assert "bgplb-e9" not in {link.name for link in world.kernel.state.links}


def test_a_problem_is_told_in_few_words() -> None:
    problems = Problems(lambda *_args, **_fields: None)
    problems.set("bird", "x" * 1_000_000)
    assert len(problems.told()[0]) < MAX_CHARS + 20


async def test_what_is_contained_can_be_cancelled() -> None:
    problems = Problems(lambda *_args, **_fields: None)

    async def work() -> None:
        while True:
            with problems.contained("work"):
                await asyncio.sleep(10)

    task = asyncio.create_task(work())
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


def test_every_field_of_a_tunnel_is_looked_at() -> None:
    """Or is one that may hold any text: an endpoint may be a name."""
    from orchestrator.agents.validation import _TUNNEL

    assert set(Tunnel.__dataclass_fields__) - set(_TUNNEL) == {"endpoint"}
