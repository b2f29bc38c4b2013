"""Under random requests, crashes and lost replies, the real loop keeps epochs and histories valid and converges."""

import random
from typing import Any

import pytest

from fsm.invariants import check_epoch_owners, check_epochs_increase, check_transitions
from fsm.pool.table import POOL
from tests.support.leader.model import MAIL, WEB, Replica, World, group
from tests.support.shares import first_in_check

GATEWAYS = ("gw-a", "gw-b", "gw-c")
POOLS = ("web", "mail")
EDGES = ("edge-1", "edge-2")


class Chaos:
    """One random run, determined by its seed."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.world = World(GATEWAYS, EDGES)
        for edge in self.world.edges.values():
            edge.autonomous = self.random.random() < 0.5
        self.edges = EDGES[: self.random.choice((1, 1, 2))]
        self.leaders = 0
        self.leader = self.elect()
        self.trace: list[str] = []

    def elect(self) -> Replica:
        """Elect a new leader while the old one still considers itself leader."""
        self.leaders += 1
        leader = self.world.leader(f"orchestrator-{self.leaders}")
        self.offer_manifests(leader)
        return leader

    def offer_manifests(self, leader: Replica) -> None:
        leader.offer(group(*GATEWAYS, edges=self.edges), WEB, MAIL)

    def toggle_second_edge(self) -> None:
        """Remove the second edge from the manifest, or add it again."""
        self.edges = EDGES if len(self.edges) == 1 else EDGES[:1]
        self.offer_manifests(self.leader)

    def link(self, edge: str, gateway: str) -> None:
        """Toggle the link between one edge and one gateway, if there is a second edge."""
        if len(self.edges) > 1:
            self.world.edges[edge].cut_off ^= {gateway}

    def power_on(self, gateway: str) -> None:
        if not self.world.gateways[gateway].powered:
            self.world.power_on(gateway)

    async def step(self) -> None:
        gateway, pool, edge = (self.random.choice(of) for of in (GATEWAYS, POOLS, EDGES))
        actions: dict[str, Any] = {
            "cut": lambda: self.world.power_cut(gateway),
            "on": lambda: self.power_on(gateway),
            "path": lambda: setattr(self.world.gateways[gateway], "path", self.random.random() < 0.7),
            "stall": lambda: setattr(self.world.gateways[gateway], "applies_commands", self.random.random() < 0.8),
            "move": lambda: self.world.submit("move", pool, gateway),
            "drain": lambda: self.world.submit("drain", pool),
            "hold": lambda: self.world.submit(self.random.choice(["hold", "release"]), pool),
            "gateway": lambda: self.world.submit(self.random.choice(["gateway-drain", "gateway-undrain"]), gateway),
            "edge": lambda: setattr(self.world.edges[edge], "reachable", self.random.random() < 0.7),
            "edges": self.toggle_second_edge,
            "link": lambda: self.link(edge, gateway),
            "applied": lambda: setattr(self.leader.store, "lose_answer", "applied"),
            "lost": lambda: setattr(self.leader.store, "lose_answer", "not applied"),
        }
        name = self.random.choice([*actions, "elect", "deposed", "agents", "agents", "pass", "pass", "time", "time"])
        self.trace.append(f"{name} {gateway} {pool} {edge}")
        if name in actions:
            actions[name]()
        elif name == "elect":
            self.leader = self.elect()
        elif name == "deposed":
            old, self.leader = self.leader, self.elect()
            before = dict(self.world.server.items)
            await old.run_pass()
            assert dict(self.world.server.items) == before, f"S5: a deposed leader wrote: {self.trace}"
        elif name == "agents":
            self.world.run_agents()
        elif name == "pass":
            await self.leader.run_pass()
        else:
            self.world.clock.seconds += self.random.choice([0.1, 0.5, 1.5, 5.0])
        self.check()

    def check(self) -> None:
        world, where = self.world, f"after {self.trace}"
        histories = {name: world.history(name) for name in POOLS}
        assert not check_epoch_owners(histories), where
        for name, entries in histories.items():
            assert not check_epochs_increase(name, entries), where
            assert not check_transitions(name, entries, POOL.transitions), where
            assert [e.seq for e in entries] == list(range(1, len(entries) + 1)), where
        assert world.issued_epochs() == sorted(set(world.issued_epochs())), where
        for edge in world.edges.values():
            assert edge.refusals == [], where
            for name, accepted in edge.fence.pools.items():
                assert edge.routes[name] == accepted.command.owner, where

    async def heal_all(self) -> None:
        """Heal all faults."""
        world = self.world
        self.leader.store.lose_answer = "no"
        await self.leader.run_pass()  # a new leader discards the requests that it finds
        for gateway in GATEWAYS:
            self.power_on(gateway)
            world.gateways[gateway].path = world.gateways[gateway].applies_commands = True
            world.submit("gateway-undrain", gateway)
        for edge in world.edges.values():
            edge.reachable, edge.cut_off = True, set()
        for pool in POOLS:
            world.submit("release", pool)
        await world.round(self.leader, ticks=120, step_s=0.5)


@pytest.mark.parametrize("seed", first_in_check(1, range(40)))
async def test_leader_keeps_invariants_and_converges_after_random_faults(seed: int) -> None:
    chaos = Chaos(seed)
    await chaos.world.round(chaos.leader, ticks=4)
    for _ in range(60):
        await chaos.step()
    await chaos.heal_all()
    chaos.check()
    world = chaos.world
    for pool in POOLS:
        state, owner = world.state(pool)
        assert state == "ActiveHealthy", (seed, pool, chaos.trace, world.machine(pool))
        assert {world.edges[edge].routes[pool] for edge in chaos.edges} == {owner}, (seed, chaos.trace)
        assert {g.name for g in world.gateways.values() if pool in g.announcing} == {owner}, (seed, chaos.trace)
    requests = [world.answer(key.rpartition("/")[2]) for key in world.keys_under("requests")]
    assert all(request.answer for request in requests), "every request was answered"
