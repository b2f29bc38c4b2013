"""Hundreds of pools at one edge: what is due together costs few calls, in the order of a single move."""

import asyncio
import errno
from collections import Counter
from contextlib import asynccontextmanager
from ipaddress import collapse_addresses, ip_network
from typing import Any

import pytest

from dataplane.errors import KernelRefused, KernelTimeout
from dataplane.model import TABLE_MAIN, Route
from dataplane.netlink.events import RouteChange
from fsm import fence
from fsm.fence import AcceptedCommand
from fsm.records import EdgePoolReport, Plan
from orchestrator.edge import backlog, failover, steering
from orchestrator.edge import state as edge_state
from orchestrator.edge.controller import EdgePoolController
from orchestrator.edge.moves import PoolEntry
from orchestrator.edge.steering import REVOKE_TIMEOUT_S
from tests.support.agents.edge_pools import MANY, POOLS, commands_for, serving_pools, wait_until_owned
from tests.support.agents.edge_world import EdgeWorld, command, die
from tests.support.agents.fakes import KEYS, PARKING, key_of, make_tunnel_config
from tests.support.waiting import eventually

FEW = dict(list(POOLS.items())[:6])


class CallCounter:
    """Counts reads and writes of the kernel and WireGuard."""

    def __init__(self, world: EdgeWorld, monkeypatch: pytest.MonkeyPatch) -> None:
        self.calls: Counter[str] = Counter()
        for owner, names in (
            (world.kernel, ("routes", "route", "change_routes", "read")),
            (world.wireguard, ("read", "update")),
        ):
            for name in names:
                self._count(owner, name, monkeypatch)

    def _count(self, owner: Any, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
        real = getattr(owner, name)
        what = f"{'wireguard' if owner.__class__.__name__ == 'RecordingWireGuard' else 'kernel'} {name}"

        async def counted(*arguments: Any, **named: Any) -> Any:
            self.calls[what] += 1
            return await real(*arguments, **named)

        monkeypatch.setattr(owner, name, counted)


async def stop_reconciling(agent: EdgePoolController, monkeypatch: pytest.MonkeyPatch) -> None:
    """No reconciliation from now on, and none under way: its calls would be counted as a move's."""
    asked = asyncio.Event()

    async def not_now() -> None:
        asked.set()

    monkeypatch.setattr(agent.runtime, "reconcile", not_now)
    agent.runtime.wake.set()
    await asked.wait()
    await agent.failovers.prepare(lambda: False)
    monkeypatch.setattr(agent.failovers, "prepare", lambda _urgent: not_now())
    async with agent.runtime.kernel_lock:  # wait for a call that had begun
        await asyncio.sleep(0)


async def test_hundreds_of_commands_need_one_fsync_and_few_kernel_calls(
    world: EdgeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving_pools(world, POOLS) as agent:
        await stop_reconciling(agent, monkeypatch)
        mark, counted = len(world.operations), CallCounter(world, monkeypatch)
        world.deliver(*commands_for(POOLS, "gw-b", 4))
        await wait_until_owned(world, POOLS, "gw-b", 4)
        assert len(world.since(mark, "save")) == 1
        assert counted.calls == {
            "wireguard update": 2,
            "kernel routes": 1,
            "wireguard read": 2,
        }
        steps = [kind for kind, _ in world.since(mark)]
        assert steps == ["save", "wireguard", "wireguard", "nexthop"]
        parked, given = (event[1] for event in world.since(mark, "wireguard"))
        assert (parked[0], parked[1][0].public_key) == ("bgplb-g0", PARKING)
        assert (given[0], given[1][0].public_key) == ("bgplb-g1", key_of("gw-b"))
        assert len(parked[1][0].add_allowed_ips) == len(given[1][0].add_allowed_ips) == MANY


async def test_hundreds_of_plans_need_few_kernel_calls_and_are_saved_last(
    world: EdgeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving_pools(world, POOLS, plan=(Plan("gw-b", 4, 3),)) as agent:
        await stop_reconciling(agent, monkeypatch)
        mark, counted = len(world.operations), CallCounter(world, monkeypatch)
        die(world)
        await wait_until_owned(world, POOLS, "gw-b", 4)
        assert counted.calls == {
            "wireguard update": 2,
            "kernel routes": 1,
            "wireguard read": 2,
        }
        await eventually(lambda: world.since(mark, "save"), "the disk")
        assert [kind for kind, _ in world.since(mark)] == ["wireguard", "wireguard", "nexthop", "save"]
        assert {world.report(pool).executed_plan for pool in POOLS} == {4}  # type: ignore[union-attr]


async def test_mass_failover_moves_traffic_before_any_per_pool_work(world, monkeypatch):
    async with serving_pools(world, POOLS, plan=(Plan("gw-b", 4, 3),)) as agent:
        await stop_reconciling(agent, monkeypatch)
        routed, real = [], fence.execute_plans

        def execute_all(*arguments):
            routed.extend(device for (prefix,) in POOLS.values() for device in world.kernel.routes_to(prefix))
            return real(*arguments)

        monkeypatch.setattr(fence, "execute_plans", execute_all)
        die(world)
        await wait_until_owned(world, POOLS, "gw-b", 4)
        assert routed == ["bgplb-g1"] * MANY


@pytest.mark.parametrize("held", [0, 1], ids=["all move", "one is held"])
async def test_a_failover_fences_the_old_gateway_and_leaves_a_held_pool(world, monkeypatch, held):
    """The hold arrives just before the failure, so its pool still shares the others' nexthop object."""
    monkeypatch.setattr(steering, "MIN_CLEAR_PREFIXES", 10)
    staying, moving = dict(list(POOLS.items())[:held]), dict(list(POOLS.items())[held:])
    async with serving_pools(world, POOLS, plan=(Plan("gw-b", 4, 3),)) as agent:
        await stop_reconciling(agent, monkeypatch)
        world.deliver(*commands_for(staying, "gw-a", 3))
        await eventually(lambda: all(world.report(pool).armed_plan is None for pool in staying), "the hold")
        assert all(route.nexthop for route in world.kernel.state.routes if route.prefix.startswith("198.18."))
        die(world)
        await wait_until_owned(world, moving, "gw-b", 4)
        for pool, (prefix,) in POOLS.items():
            expected = (["bgplb-g0"], {"gw-a"}) if pool in staying else (["bgplb-g1"], {"gw-b"})
            assert (world.kernel.routes_to(prefix), world.senders(prefix)) == expected
        assert agent.tunnels.links["gw-a"].permanent_ips <= world.wireguard.allowed("bgplb-g0", key_of("gw-a"))


def addresses(prefixes):
    return list(collapse_addresses(ip_network(p) for p in prefixes if p.startswith("198.18.")))


@asynccontextmanager
async def interleaved(world, monkeypatch):
    """gw-a has the even pools and gw-b the odd ones, except for one that is held on gw-a. Yields those that move."""
    monkeypatch.setattr(failover, "MIN_COVER_PREFIXES", 10)
    moving, (held, *others) = dict(list(POOLS.items())[::2]), list(POOLS.items())[1::2]
    async with serving_pools(world, moving, plan=(Plan("gw-b", 4, 3),)) as agent:
        world.deliver(*commands_for(dict([held]), "gw-a", 3), *commands_for(dict(others), "gw-b", 3))
        await wait_until_owned(world, dict(others), "gw-b", 3)
        await stop_reconciling(agent, monkeypatch)
        yield moving


async def test_mass_failover_first_grants_allowed_ips_as_a_few_exact_aggregate_prefixes(world, monkeypatch):
    async with interleaved(world, monkeypatch) as moving:
        mark = len(world.operations)
        die(world)
        await wait_until_owned(world, moving, "gw-b", 4)
        steps = world.since(mark, "wireguard", "nexthop")
        assert [kind for kind, _ in steps] == ["wireguard", "wireguard", "nexthop", "wireguard"]
        (revoked_on, _), (granted_on, (unpark, grant)) = steps[0][1], steps[1][1]
        assert (revoked_on, granted_on, unpark.replace_allowed_ips) == ("bgplb-g0", "bgplb-g1", frozenset())
        expected = {prefix for (prefix,) in POOLS.values()} - {"198.18.0.1/32"}
        assert len(grant.add_allowed_ips) < 10 and addresses(grant.add_allowed_ips) == addresses(expected)
        assert (
            world.wireguard.allowed("bgplb-g1", key_of("gw-b"))
            == expected | world.agent.tunnels.links["gw-b"].permanent_ips
        )
        assert world.senders("198.18.0.1/32") == {"gw-a"}


async def test_aggregate_grant_left_by_an_error_is_removed_by_the_next_move(world, monkeypatch):
    async def update(name, peers):
        if len(peers) == 2 and peers[0].public_key == key_of("gw-b") and not failed:
            failed.append(name)
            raise KernelTimeout("set peers", 2.0)
        await real(name, peers)

    failed, real = [], world.wireguard.update
    async with interleaved(world, monkeypatch) as moving:
        monkeypatch.setattr(world.wireguard, "update", update)
        die(world)
        await wait_until_owned(world, moving, "gw-b", 4)
        world.reply("gw-a", passes=True)
        world.session("gw-a", up=True)
        world.deliver(*commands_for(POOLS, "gw-a", 9))
        await wait_until_owned(world, POOLS, "gw-a", 9)
        assert failed and addresses(world.wireguard.allowed("bgplb-g1", key_of("gw-b"))) == []


async def test_edge_discards_precomputed_allowed_ips_aggregates_when_pools_change(world, monkeypatch):
    async with interleaved(world, monkeypatch) as moving:
        lost = {"pool-0003": POOLS["pool-0003"]}
        world.deliver(*commands_for(lost, "gw-a", 5))
        await wait_until_owned(world, lost, "gw-a", 5)
        mark = len(world.operations)
        die(world)
        await wait_until_owned(world, moving, "gw-b", 4)
        updates = (update for _, (_, sent) in world.since(mark, "wireguard") for update in sent)
        granted = {p for update in updates if update.public_key == key_of("gw-b") for p in update.add_allowed_ips}
        assert granted == {prefix for (prefix,) in moving.values()}


async def test_a_failover_falls_back_to_single_routes_if_the_nexthop_is_refused(world, monkeypatch):
    def refuse(nexthop):
        raise KernelRefused(errno.ENOENT, nexthop)

    async with serving_pools(world, POOLS, plan=(Plan("gw-b", 4, 3),)) as agent:
        await stop_reconciling(agent, monkeypatch)
        monkeypatch.setattr(world.kernel.nexthops, "replace", refuse)
        die(world)
        await wait_until_owned(world, POOLS, "gw-b", 4)


async def test_edge_polls_bgp_routes_of_many_pools_and_clears_them_when_the_session_drops(world):
    def announcers():
        return {world.report(pool).announced_by for pool in POOLS}

    def signalled():
        return "export all" in agent.desired_state().bird[0].text

    async with serving_pools(world, POOLS) as agent:
        assert signalled()
        world.monitor.learned["bgplb_bgp_gw_a"] = tuple(prefix for (prefix,) in POOLS.values())
        world.deliver(base=make_tunnel_config("edge", "edge-1", *POOLS.values()))
        await eventually(lambda: announcers() == {("gw-a",)}, "the announcements")
        assert not signalled()
        world.session("gw-a", up=False)
        agent.report()
        assert announcers() == {()}
        world.session("gw-a", up=True)
        world.deliver(base=make_tunnel_config("edge", "edge-1", *FEW.values()))
        await agent.runtime.reconcile()
        agent.report()
        assert signalled() and announcers() == {()}


async def test_restarted_edge_agent_polls_bgp_routes_before_its_first_pool_report(world):
    world.monitor.learned["bgplb_bgp_gw_a"] = tuple(prefix for (prefix,) in POOLS.values())
    async with serving_pools(world, POOLS) as agent:
        world.deliver(base=make_tunnel_config("edge", "edge-1", *POOLS.values()))
        await agent.runtime.reconcile()
    before = len(world.link.writes)
    async with world.running():
        await eventually(lambda: len(world.link.writes) > before + MANY, "the reports")
        reports = [value for _, value in world.link.writes[before:] if isinstance(value, EdgePoolReport)]
        assert {report.announced_by for report in reports} == {("gw-a",)}


async def test_edge_command_changing_only_epoch_and_failover_plans_makes_no_kernel_call(world, monkeypatch):
    async with serving_pools(world, FEW) as agent:
        await stop_reconciling(agent, monkeypatch)
        counted = CallCounter(world, monkeypatch)
        world.deliver(*commands_for(FEW, "gw-a", 4, plan=(Plan("gw-b", 5, 4),)))
        await wait_until_owned(world, FEW, "gw-a", 4)
        assert not counted.calls and all(world.report(pool).armed_plan == 5 for pool in FEW)


async def test_a_stopping_agent_leaves_plain_routes(world):
    async with serving_pools(world, POOLS) as agent:
        await stop_reconciling(agent, pytest.MonkeyPatch())
        assert world.kernel.nexthops.read()
    assert not world.kernel.nexthops.read()
    assert all(world.kernel.routes_to(prefix) == ["bgplb-g0"] for (prefix,) in POOLS.values())


async def test_edge_publishes_many_reports_in_batches(world, monkeypatch):
    monkeypatch.setattr(backlog, "MAX_INLINE", 2)
    monkeypatch.setattr(backlog, "BATCH_SIZE", 2)
    async with serving_pools(world, FEW) as agent:
        await stop_reconciling(agent, monkeypatch)
        world.link.published.clear()
        agent.report()
        counts = set()
        for _ in range(20):
            counts.add(sum(world.report(pool) is not None for pool in FEW))
            await asyncio.sleep(0)
        assert counts == {0, 2, 4, 6}


async def test_edge_drift_check_of_hundreds_of_pools_reads_each_kernel_object_once(
    world: EdgeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving_pools(world, POOLS) as agent:
        await stop_reconciling(agent, monkeypatch)
        mark, counted = len(world.operations), CallCounter(world, monkeypatch)
        await agent.audit()
        assert counted.calls == {"kernel routes": 1, "wireguard read": 2}
        assert world.since(mark) == []


async def test_edge_restart_recovers_executed_plans_without_per_pool_reads(
    world: EdgeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving_pools(world, FEW, plan=(Plan("gw-b", 4, 3),)) as agent:
        agent.persisted.save = lambda _state: None  # killed before the disk had it
        die(world)
        await wait_until_owned(world, FEW, "gw-b", 4)
    world.link.published.clear()
    counted = CallCounter(world, monkeypatch)
    async with world.running() as agent:
        await wait_until_owned(world, FEW, "gw-b", 4)
        assert {a.executed for a in agent.state.fence.pools.values()} == {True}
        assert counted.calls["kernel route"] == 0


async def test_batch_of_planned_moves_grants_and_later_revokes_allowed_ips_in_one_call_each(
    world: EdgeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving_pools(world, FEW):
        mark = len(world.operations)
        with world.lingering():
            world.deliver(*commands_for(FEW, "gw-b", 4, planned=True))
            await wait_until_owned(world, FEW, "gw-b", 4)
            assert all(world.report(pool).lingering for pool in FEW)  # type: ignore[union-attr]
        await eventually(lambda: not any(world.report(pool).lingering for pool in FEW), "the linger ends")  # type: ignore[union-attr]
        kinds = [kind for kind, _ in world.since(mark)]
        assert kinds == ["save", "wireguard", *["kernel"] * len(FEW), "wireguard"]


async def test_delayed_batch_revocation_of_allowed_ips_spares_a_pool_that_moved_back(world: EdgeWorld) -> None:
    async with serving_pools(world, FEW):
        with world.lingering():
            world.deliver(*commands_for(FEW, "gw-b", 4, planned=True))
            await wait_until_owned(world, FEW, "gw-b", 4)
            back = dict(list(FEW.items())[:1])
            world.deliver(*commands_for(back, "gw-a", 5))
            await wait_until_owned(world, back, "gw-a", 5)
        rest = {pool: prefixes for pool, prefixes in FEW.items() if pool not in back}
        await eventually(lambda: not any(world.report(p).lingering for p in rest), "the linger ends")  # type: ignore[union-attr]
        for pool, (prefix,) in FEW.items():
            assert world.senders(prefix) == ({"gw-a"} if pool in back else {"gw-b"})


async def test_pool_refused_by_the_kernel_does_not_block_its_batch(world: EdgeWorld) -> None:
    foreign = Route(FEW["pool-0003"][0], TABLE_MAIN, "bgplb-g0", protocol=4)
    async with serving_pools(world, {}):
        world.kernel.add(routes=[foreign])
        world.deliver(*commands_for(FEW, "gw-b", 4))
        rest = {pool: prefixes for pool, prefixes in FEW.items() if pool != "pool-0003"}
        await wait_until_owned(world, rest, "gw-b", 4)
        await eventually(lambda: (r := world.report("pool-0003")) is not None and r.error, "its error")
        report = world.report("pool-0003")
        assert report is not None and not report.installed
        assert foreign in world.kernel.state.routes


async def test_hung_tunnel_is_not_retried_once_per_pool(world: EdgeWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving_pools(world, POOLS):
        world.wireguard.broken["bgplb-g0"] = KernelTimeout("set peers", 2.0)
        counted = CallCounter(world, monkeypatch)
        world.deliver(*commands_for(POOLS, "gw-b", 4))
        await eventually(lambda: all((r := world.report(p)) is not None and r.error for p in POOLS), "the errors", 20.0)
        assert counted.calls["wireguard update"] < 20
        del world.wireguard.broken["bgplb-g0"]
        await wait_until_owned(world, POOLS, "gw-b", 4)


@pytest.mark.parametrize("by_plan", [True, False], ids=["by plan", "by command"])
async def test_hung_tunnel_does_not_keep_pools_from_moving_off_it(
    world: EdgeWorld, monkeypatch: pytest.MonkeyPatch, by_plan: bool
) -> None:
    whole = world.wireguard.update
    timed_out = asyncio.Event()

    async def update(name: str, updates: Any) -> None:
        if name == "bgplb-g0" and name in world.wireguard.broken:
            await timed_out.wait()
        await whole(name, updates)

    async with serving_pools(world, FEW, plan=(Plan("gw-b", 4, 3),)):
        monkeypatch.setattr(world.wireguard, "update", update)
        monkeypatch.setattr(steering, "REVOKE_TIMEOUT_S", REVOKE_TIMEOUT_S)
        world.wireguard.broken["bgplb-g0"] = KernelTimeout("set peers", 1.0)
        if by_plan:
            die(world)
        else:
            world.deliver(*commands_for(FEW, "gw-b", 4))
        prefixes = [prefix for found in FEW.values() for prefix in found]
        await eventually(
            lambda: all(world.kernel.routes_to(prefix) == ["bgplb-g1"] for prefix in prefixes), "the routes"
        )
        timed_out.set()
        await eventually(lambda: all((r := world.report(p)) is not None and r.error for p in FEW), "no confirmation")
        assert not any((r := world.report(p)) is not None and r.installed and r.epoch == 4 for p in FEW)
        del world.wireguard.broken["bgplb-g0"]
        await wait_until_owned(world, FEW, "gw-b", 4)


async def test_refused_plan_does_not_block_the_failover_of_other_pools(world: EdgeWorld) -> None:
    async with serving_pools(world, FEW, plan=(Plan("gw-b", 4, 3),)):
        taken = FEW["pool-0002"]
        world.deliver(("thief", command("gw-b", 9, taken)))
        await world.confirmed(command("gw-b", 9, taken), "thief")
        die(world)
        rest = {pool: prefixes for pool, prefixes in FEW.items() if prefixes != taken}
        await wait_until_owned(world, rest, "gw-b", 4)
        report = world.report("pool-0002")
        assert report is not None and report.epoch == 3


async def test_two_commands_for_one_prefix_apply_in_order(world: EdgeWorld) -> None:
    prefix = FEW["pool-0001"]
    async with serving_pools(world, FEW):
        world.deliver(("pool-0001", command("gw-b", 4, prefix)), ("other", command("gw-a", 5, prefix)))
        await world.confirmed(command("gw-a", 5, prefix), "other")
        assert world.kernel.routes_to(prefix[0]) == ["bgplb-g0"]
        assert world.senders(prefix[0]) == {"gw-a"}


async def test_saved_commands_are_applied_after_a_crash_before_the_kernel_update(world: EdgeWorld) -> None:
    """All that was fenced together is carried out by the next life, store or not."""
    async with serving_pools(world, FEW):
        world.kernel.failing = KernelRefused(errno.EBUSY, "replace route")
        world.deliver(*commands_for(FEW, "gw-b", 4))
        await eventually(lambda: all((r := world.report(p)) is not None and r.error for p in FEW), "the errors")
    world.kernel.failing = None
    async with world.running(link=False):
        await eventually(lambda: all(world.kernel.routes_to(p) == ["bgplb-g1"] for (p,) in FEW.values()), "the routes")
        assert all(world.senders(p) == {"gw-b"} for (p,) in FEW.values())


async def test_edge_batches_its_reports_of_a_mass_bgp_route_withdrawal(world: EdgeWorld) -> None:
    async with serving_pools(world, POOLS) as agent:
        on_route = agent.route_events._on_route
        for (prefix,) in POOLS.values():
            agent.route_events.routes[prefix] = RouteChange(prefix, 10177, True, "bgplb-g0", None)
            on_route(agent.route_events.routes[prefix])
        await eventually(lambda: all(world.report(p).announced_by == ("gw-a",) for p in POOLS), "announced")  # type: ignore[union-attr]
        before = len(world.link.writes)
        for (prefix,) in POOLS.values():
            on_route(RouteChange(prefix, 10177, False, "bgplb-g0", None))
            agent.route_events.routes.pop(prefix)
        pools = {KEYS.observed("edge", "edge-1", "pool", pool) for pool in POOLS}
        assert pools.isdisjoint(key for key, _ in world.link.writes[before:]), "reported from inside the netlink reader"
        await eventually(lambda: not any(world.report(p).announced_by for p in POOLS), "withdrawn")  # type: ignore[union-attr]
        assert Counter(key for key, _ in world.link.writes[before:] if key in pools).most_common(1)[0][1] <= 2


async def test_edge_computes_its_desired_kernel_state_once_per_change(
    world: EdgeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving_pools(world, FEW) as agent:
        worked: list[int] = []
        real = edge_state.kernel_state
        monkeypatch.setattr(edge_state, "bird_config", lambda *_arguments: pytest.fail("the base is as it was"))

        def counted(*arguments: Any) -> Any:
            worked.append(len(arguments[2]))
            return real(*arguments)

        monkeypatch.setattr(edge_state, "kernel_state", counted)
        for _ in range(3):
            await agent.runtime.reconcile()
        assert worked == []
        more: dict[str, tuple[str, ...]] = {"late": ("198.18.9.9/32",)}
        world.deliver(*commands_for(more, "gw-b", 4))
        await wait_until_owned(world, more, "gw-b", 4)
        for _ in range(3):
            await agent.runtime.reconcile()
        assert worked == [len(FEW) + 1]
        assert world.kernel.routes_to("198.18.9.9/32") == ["bgplb-g1"]


async def test_report_of_an_unchanged_pool_is_not_rebuilt(world: EdgeWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving_pools(world, FEW) as agent:
        await agent.runtime.reconcile()
        agent.report()
        made: list[str | None] = []
        real = PoolEntry._build_report

        def counted(pool: PoolEntry, accepted: AcceptedCommand, announced_by: tuple[str, ...]) -> EdgePoolReport:
            made.append(accepted.command.owner)
            return real(pool, accepted, announced_by)

        monkeypatch.setattr(PoolEntry, "_build_report", counted)
        for _ in range(3):
            await agent.runtime.reconcile()
            agent.report()
        assert made == []
        agent.moves.entry_for("pool-0002").error = "refused"
        agent.report()
        assert made == ["gw-a"]
        assert (report := world.report("pool-0002")) is not None and report.error == "refused"
