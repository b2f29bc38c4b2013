"""`onStoreLoss: withdraw`: sessions depend on addresses that expire with the lease."""

import asyncio
from collections.abc import Iterable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest

from dataplane.diff import AddAddress, DeleteAddress
from dataplane.errors import KernelRefused
from dataplane.model import Address
from dataplane.netlink.netlink import Netlink
from fsm.pool.desired import tunnel_addresses
from fsm.records import Tunnel
from fsm.types import MAX_EDGES, PROFILES
from orchestrator.agent import runtime
from orchestrator.agent.problems import Problems
from orchestrator.config.sections import Lease
from orchestrator.gateway import self_fencing
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.gateway.self_fencing import EXPIRY_LAG_S, MARGIN_S, MIN_TTL_MS, SelfFencing
from orchestrator.gateway.state import permanent_address
from tests.support.agents.fakes import group, make_tunnel_config
from tests.support.agents.node_world import NodeWorld, node_pool
from tests.support.waiting import eventually

WEB = ("192.0.2.0/26",)
TUNNEL = Address("bgplb-e0", "10.77.0.1/31")
PERMANENT = Address("bgplb-e0", "10.77.0.254/32")
LEND_EVERY_S = 0.02
LONG = {"ttl_ms": 7000, "renew_every_ms": 2000}


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime, "TICK_S", 0.025)
    monkeypatch.setattr(self_fencing, "RENEW_INTERVAL_S", LEND_EVERY_S)


@pytest.fixture
def world(tmp_path: Path) -> NodeWorld:
    made = NodeWorld(tmp_path, lease=LONG)
    made.link.lease_s = 6.9
    return made


def withdrawing(world: NodeWorld, on_store_loss: str = "withdraw") -> None:
    tunnel_config = make_tunnel_config("node", "gw-a", WEB, on_store_loss=on_store_loss)
    assert tunnel_config.on_store_loss == on_store_loss
    world.deliver(("web", node_pool(True, 1)), base=tunnel_config)


def running(world: NodeWorld) -> AbstractAsyncContextManager[GatewayPoolController]:
    return world.running()


async def test_bgp_address_lifetime_is_shorter_than_the_remaining_lease(world: NodeWorld) -> None:
    async with running(world):
        withdrawing(world)
        await eventually(lambda: world.kernel.lifetimes.get(TUNNEL) == 4, "lent for 6.9 s, whole, less the margin")
        world.link.lease_s = 3.2
        await eventually(lambda: world.kernel.lifetimes[TUNNEL] == 1, "lent for less")
        await eventually(
            lambda: (r := world.agent_report()) is not None and r.ready, f"ready; lacking {world.failed()}"
        )
        assert PERMANENT in world.kernel.state.addresses
        touched = [op for _, op in world.since(0, "kernel") if isinstance(op, AddAddress | DeleteAddress)]
        assert TUNNEL not in [op.address for op in touched], "nobody else gives or takes it"


async def test_bgp_address_is_not_renewed_near_lease_expiry_and_removed_after_it(world: NodeWorld) -> None:
    async with running(world):
        withdrawing(world)
        await eventually(lambda: TUNNEL in world.kernel.lifetimes, "lent")
        world.link.lease_s = 2.9
        await asyncio.sleep(LEND_EVERY_S)  # a renewal may be in flight
        lendings = world.kernel.renewals
        await asyncio.sleep(5 * LEND_EVERY_S)
        assert world.kernel.renewals == lendings, "no more lending"
        assert TUNNEL in world.kernel.state.addresses, "the kernel's own count is running"
        world.link.lease_s = 0.0
        await eventually(lambda: TUNNEL not in world.kernel.state.addresses, "taken at once by an agent that lives")
        world.link.lease_s = 6.9
        await eventually(lambda: TUNNEL in world.kernel.state.addresses, "lent again under a new lease")


async def test_restarted_agent_keeps_the_bgp_address_until_it_has_a_lease(world: NodeWorld) -> None:
    async with running(world):
        withdrawing(world)
        await eventually(lambda: TUNNEL in world.kernel.state.addresses, "lent")
        await eventually(lambda: PERMANENT in world.kernel.state.addresses, "and noted")
    world.link.lease_s = float("-inf")
    async with running(world):
        turns = world.agent.progress
        await eventually(lambda: world.agent.progress > turns + 3, "looked at by an agent without a lease")
        assert TUNNEL in world.kernel.state.addresses, "its time runs out by itself"
        lendings = world.kernel.renewals
        world.link.lease_s = 6.9
        await eventually(lambda: world.kernel.renewals > lendings, "lent again")
    assert TUNNEL not in [op.address for _, op in world.since(0, "kernel") if isinstance(op, DeleteAddress)]


async def test_agent_restarted_in_hold_mode_makes_the_bgp_address_permanent(world: NodeWorld, tmp_path: Path) -> None:
    """The configuration alone can cause this: a shorter lease rules out withdrawal. The address must not expire."""
    async with running(world):
        withdrawing(world)
        await eventually(lambda: world.kernel.lifetimes.get(TUNNEL) == 4, "lent")
        await eventually(lambda: PERMANENT in world.kernel.state.addresses, "and noted")
    world.config = world.config.model_copy(update={"lease": Lease()})
    async with running(world):
        await eventually(lambda: world.kernel.lifetimes[TUNNEL] is None, "for good")


async def test_gateway_reenables_a_session_that_bird_disabled(world: NodeWorld) -> None:
    async with running(world):
        withdrawing(world)
        world.applier.disabled_peers = {"edge-1"}
        await eventually(lambda: not world.applier.disabled_peers, "enabled")
        said = "re-enabled sessions that BIRD had disabled"
        await eventually(lambda: said in [event for event, _ in world.logged], "it is logged")


async def test_switching_back_to_hold_makes_the_bgp_address_permanent(world: NodeWorld) -> None:
    async with running(world):
        withdrawing(world, "hold")
        await eventually(lambda: TUNNEL in world.kernel.lifetimes, "its own")
        withdrawing(world)
        await eventually(lambda: world.kernel.lifetimes.get(TUNNEL) == 4, "lent")
        withdrawing(world, "hold")
        await eventually(lambda: world.kernel.lifetimes[TUNNEL] is None, "for good")
        await eventually(lambda: PERMANENT not in world.kernel.state.addresses, "of no use any more")
        assert TUNNEL in world.kernel.state.addresses
        assert TUNNEL not in [op.address for _, op in world.since(0, "kernel") if isinstance(op, DeleteAddress)]


async def test_too_short_lease_falls_back_to_hold_and_fails_a_precondition(tmp_path: Path) -> None:
    world = NodeWorld(tmp_path)
    async with running(world):
        withdrawing(world)
        await eventually(lambda: "store-loss" in world.failed(), "not ready")
        assert "lease.ttl_ms" in world.failed()["store-loss"]
        await eventually(lambda: world.kernel.lifetimes == {TUNNEL: None}, "given for good")
        assert TUNNEL in world.kernel.state.addresses


async def test_hold_mode_gives_the_bgp_address_no_lifetime(world: NodeWorld) -> None:
    async with running(world):
        withdrawing(world, "hold")
        await eventually(
            lambda: (r := world.agent_report()) is not None and r.ready, f"ready; lacking {world.failed()}"
        )
        await eventually(lambda: world.kernel.lifetimes == {TUNNEL: None}, "given for good")
        assert PERMANENT not in world.kernel.state.addresses


class Kernel:
    """A kernel on a manual clock that expires leased addresses as late as Linux may."""

    LATEST_S = 1.0

    def __init__(self) -> None:
        self.now_s, self.lease_until_s = 100.0, float("-inf")
        self.until_s: dict[Address, float] = {}
        self.problems = Problems(lambda *_, **__: None)
        self.stall_s = 0.0
        """How long the agent stalls between computing an address's lifetime and sending it to the kernel."""

    def now(self) -> float:
        return self.now_s

    async def sleep(self, seconds: float) -> None:
        self.now_s += seconds
        await asyncio.sleep(0)

    def left_s(self) -> float:
        return self.lease_until_s - self.now_s

    async def lease_address(self, address: Address, seconds: int | None) -> bool:
        self.now_s, self.stall_s = self.now_s + self.stall_s, 0.0
        self.until_s[address] = float("inf") if seconds is None else self.now_s + seconds + self.LATEST_S
        return True

    async def apply(self, ops: Iterable[DeleteAddress]) -> None:
        for op in ops:
            self.until_s.pop(op.address, None)

    def self_fencing(self, ttl_s: float = 6.0) -> SelfFencing:
        return SelfFencing(cast(Netlink, self), self, self.problems, self.left_s, ttl_s)


LEASED = frozenset({TUNNEL})
SLOWEST_BFD_S = max(profile.interval_ms * profile.multiplier for profile in PROFILES.values()) / 1000


@pytest.mark.parametrize("stopped_s", [0.0, 0.4, 1.0, 2.5, 4.0, 5.9, 30.0])
@pytest.mark.parametrize("left_s", [3.0, 3.99, 4.5, 6.0, 60.0])
async def test_stall_during_renewal_cannot_extend_the_bgp_address_past_the_lease(
    left_s: float, stopped_s: float
) -> None:
    kernel = Kernel()
    kernel.lease_until_s = kernel.now_s + left_s
    kernel.stall_s = stopped_s
    await kernel.self_fencing().refresh(LEASED, LEASED)
    assert kernel.until_s.get(TUNNEL, 0.0) + SLOWEST_BFD_S <= kernel.lease_until_s or TUNNEL not in kernel.until_s


async def test_each_bgp_address_lifetime_uses_the_lease_remaining_at_that_time() -> None:
    """One slow kernel call shortens the lifetimes of the following addresses."""
    kernel, many = Kernel(), frozenset(Address(f"bgplb-e{n}", f"10.77.0.{2 * n + 1}/31") for n in range(20))
    kernel.lease_until_s = kernel.now_s + 8.0

    async def slow(address: Address, seconds: int | None) -> bool:
        kernel.now_s += 0.4
        return await Kernel.lease_address(kernel, address, seconds)

    kernel.lease_address = slow  # type: ignore[method-assign]
    await kernel.self_fencing().refresh(many, many)
    assert kernel.until_s and max(kernel.until_s.values()) + SLOWEST_BFD_S <= kernel.lease_until_s


async def test_refused_bgp_address_is_retried_and_blocks_no_other() -> None:
    kernel, many = Kernel(), frozenset(Address(f"bgplb-e{n}", f"10.77.0.{2 * n + 1}/31") for n in range(3))
    kernel.lease_until_s = kernel.now_s + 8.0
    first = min(many, key=str)
    refused = {first}

    async def lend(address: Address, seconds: int | None) -> bool:
        if address in refused:
            raise KernelRefused(22, "lend")
        return await Kernel.lease_address(kernel, address, seconds)

    kernel.lease_address = lend  # type: ignore[method-assign]
    permit = kernel.self_fencing()
    await permit.refresh(many, many)
    assert set(kernel.until_s) == many - {first} and "self-fencing" in kernel.problems
    kernel.until_s.clear()
    await permit.refresh(many, frozenset())
    assert set(kernel.until_s) == many - {first} and "self-fencing" in kernel.problems
    kernel.until_s.clear()
    refused.clear()
    await permit.refresh(many, frozenset())
    assert set(kernel.until_s) == {first} and not kernel.problems, "the others were given for good already"


async def test_self_fencing_restores_the_permanent_address_of_a_readded_tunnel() -> None:
    kernel = Kernel()
    permit = kernel.self_fencing()
    for ends in (LEASED, frozenset[Address](), LEASED):
        kernel.until_s.clear()
        await permit.refresh(ends, frozenset())
        assert kernel.until_s == dict.fromkeys(ends, float("inf"))


@pytest.mark.parametrize("left_s", [0.1, 2.99])
async def test_bgp_address_is_left_to_expire_when_the_lease_is_nearly_over(left_s: float) -> None:
    kernel = Kernel()
    kernel.lease_until_s = kernel.now_s + 6.0
    permit = kernel.self_fencing()
    await permit.refresh(LEASED, LEASED)
    running = dict(kernel.until_s)
    kernel.now_s = kernel.lease_until_s - left_s
    await permit.refresh(LEASED, LEASED)
    assert kernel.until_s == running and TUNNEL in running, "the kernel counts"


async def test_permanent_bgp_address_is_removed_once_any_old_lease_has_expired() -> None:
    kernel = Kernel()
    await kernel.lease_address(TUNNEL, None)
    permit = kernel.self_fencing(ttl_s=6.0)
    kernel.now_s += 5.9
    await permit.refresh(LEASED, LEASED)
    assert TUNNEL in kernel.until_s, "it may be of a former life, whose lease may live"
    kernel.now_s += 0.2
    await permit.refresh(LEASED, LEASED)
    assert TUNNEL not in kernel.until_s


async def test_bgp_address_is_removed_immediately_after_a_host_suspend() -> None:
    """Address lifetimes stop during a suspend, but the lease's clock keeps running."""
    kernel = Kernel()
    kernel.lease_until_s = kernel.now_s + 6.0
    permit = kernel.self_fencing()
    await permit.refresh(LEASED, LEASED)
    kernel.now_s += 60.0
    kernel.until_s[TUNNEL] += 60.0
    await permit.refresh(LEASED, LEASED)
    assert TUNNEL not in kernel.until_s


def test_self_fencing_margin_covers_kernel_delay_and_the_slowest_bfd() -> None:
    assert SLOWEST_BFD_S + Kernel.LATEST_S <= EXPIRY_LAG_S < MARGIN_S
    assert MIN_TTL_MS / 1000 - MIN_TTL_MS / 3000 >= MARGIN_S + 1, "with a renewal that is just due, it is lent"


def test_permanent_self_fencing_addresses_collide_with_no_tunnel_address() -> None:
    spec = group()
    tunnel_config = make_tunnel_config("node", "gw-a", WEB).tunnels[0]
    taken: set[str] = set()
    for slot in (0, 1, 254):
        for number in range(MAX_EDGES):
            edge, gateway, _ = tunnel_addresses(spec, slot, number)
            tunnel: Tunnel = replace(tunnel_config, slot=slot, edge_ipv4=edge, gateway_ipv4=gateway, edge_index=number)
            taken |= {edge, gateway, permanent_address(tunnel)}
    assert len(taken) == 3 * MAX_EDGES * 3
