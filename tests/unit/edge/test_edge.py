"""The edge agent: fence before kernel, the order of a move, restarts that disturb nothing, and other hands."""

import asyncio
import errno
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from birdctl.errors import BirdUnreachable
from dataplane.diff import AddRoute, DeleteLink, DeleteRoute, ReplaceRoute
from dataplane.errors import KernelRefused, KernelTimeout
from dataplane.model import TABLE_MAIN, Link, Route
from dataplane.wireguard.port import PeerState, PeerUpdate
from orchestrator.daemons.agents import unready_reasons
from orchestrator.daemons.metrics import _store_session_stats
from orchestrator.edge import controller as edge_module
from tests.support.agents.edge_pools import save_to_full_disk
from tests.support.agents.edge_world import EdgeWorld, command, serving
from tests.support.agents.fakes import KEYS, MAIL, PARKING, WEB, command_change, key_of, make_tunnel_config
from tests.support.waiting import eventually

PREFIX = WEB[0]


def is_route(event: tuple[str, Any], device: str) -> bool:
    return event[0] == "kernel" and isinstance(event[1], AddRoute | ReplaceRoute) and event[1].route.device == device


def is_grant(event: tuple[str, Any], device: str, peer: str) -> bool:
    """Whether it lets this peer send from the pool's prefix."""
    return event[0] == "wireguard" and event[1][0] == device and any(
        update.public_key == peer and PREFIX in update.add_allowed_ips for update in event[1][1]
    )  # fmt: skip


async def test_failover_revokes_old_allowed_ips_then_grants_new_ones_then_switches_the_route(world: EdgeWorld) -> None:
    async with serving(world):
        mark = len(world.operations)
        world.deliver(("web", command("gw-b", 2)))
        report = await world.confirmed(command("gw-b", 2))
        steps = world.since(mark)
        assert steps[0][0] == "save", "on disk before the kernel is touched"
        assert steps[0][1].fence.pools["web"].command.owner == "gw-b"
        assert is_grant(steps[1], "bgplb-g0", PARKING)
        assert is_grant(steps[2], "bgplb-g1", key_of("gw-b"))
        assert is_route(steps[3], "bgplb-g1")
        assert len(steps) == 4
        assert report.withdrawn
        assert {"withdraw", "peer_move"} <= set(report.phases_ms)
        assert world.senders(PREFIX) == {"gw-b"}
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g1"]


async def test_planned_move_grants_allowed_ips_switches_the_route_and_revokes_old_ones_later(world: EdgeWorld) -> None:
    async with serving(world):
        mark = len(world.operations)
        with world.lingering():
            world.deliver(("web", command("gw-b", 2, planned=True)))
            report = await world.confirmed(command("gw-b", 2))
            assert report.lingering
            assert world.senders(PREFIX) == {"gw-a", "gw-b"}, "answers under way may still come"
        await eventually(lambda: world.senders(PREFIX) == {"gw-b"}, "the linger ends")
        steps = world.since(mark)
        assert [step[0] for step in steps] == ["save", "wireguard", "kernel", "wireguard"]
        assert is_grant(steps[1], "bgplb-g1", key_of("gw-b"))
        assert is_route(steps[2], "bgplb-g1")
        assert is_grant(steps[3], "bgplb-g0", PARKING)


async def test_failover_cancels_the_delayed_allowed_ips_revocation_of_a_planned_move(world: EdgeWorld) -> None:
    async with serving(world):
        with world.lingering():
            world.deliver(("web", command("gw-b", 2, planned=True)))
            await world.confirmed(command("gw-b", 2))
            world.deliver(("web", command("gw-a", 3)))
            await world.confirmed(command("gw-a", 3))
            assert world.senders(PREFIX) == {"gw-a"}
        await asyncio.sleep(0.06)
        assert world.senders(PREFIX) == {"gw-a"}, "the old linger must not end the new one"


async def test_edge_refuses_an_old_epoch_without_touching_the_kernel(world: EdgeWorld) -> None:
    async with serving(world, epoch=5):
        mark = len(world.operations)
        world.deliver(("other", command("gw-b", 4)))
        await eventually(lambda: any(event == "command refused" for event, _ in world.logged), "a refusal")
        world.deliver(("web", command("gw-b", 4)))
        await world.idle()
        assert world.since(mark) == []
        assert world.senders(PREFIX) == {"gw-a"}


async def test_edge_restart_without_the_store_changes_nothing(world: EdgeWorld) -> None:
    async with serving(world):
        pass
    mark = len(world.operations)
    async with world.running(link=False):
        await asyncio.sleep(0.1)
        await world.idle()
        assert world.since(mark) == [], "all is as it should be: not one operation"
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g0"]


async def test_edge_boot_without_the_store_rebuilds_routes_from_disk(world: EdgeWorld, tmp_path: Path) -> None:
    async with serving(world):
        pass
    anew = EdgeWorld(tmp_path)
    async with anew.running(link=False):
        await eventually(lambda: anew.kernel.routes_to(PREFIX) == ["bgplb-g0"], "the route")
        await eventually(lambda: anew.senders(PREFIX) == {"gw-a"}, "AllowedIPs")


async def test_edge_epoch_fence_survives_an_agent_restart(world: EdgeWorld) -> None:
    async with serving(world, epoch=7):
        pass
    async with world.running():
        mark = len(world.operations)
        world.deliver(("web", command("gw-b", 6)))
        await world.idle()
        assert world.since(mark) == []
        assert world.agent_report().highest_epoch == 7


async def test_edge_keeps_live_routes_after_losing_its_state_file(world: EdgeWorld) -> None:
    async with serving(world):
        pass
    (world.path / "edge.json").unlink()
    mark = len(world.operations)
    async with world.running():
        await asyncio.sleep(0.1)
        await world.idle()
        assert world.since(mark, "kernel", "wireguard", "nft") == [], "it knows nothing yet, so it tidies nothing"
        world.deliver(("web", command("gw-a", 1)), base=make_tunnel_config("edge", "edge-1", WEB, MAIL))
        await world.confirmed(command("gw-a", 1))
        await asyncio.sleep(0.05)
        await world.idle()
        gone = [op for _, op in world.since(mark, "kernel") if isinstance(op, DeleteRoute | DeleteLink)]
        assert gone == []
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g0"]


async def test_deleted_desired_key_without_a_tombstone_changes_nothing_on_the_edge(world: EdgeWorld) -> None:
    async with serving(world) as agent:
        mark = len(world.operations)
        world.deliver(("web", None))
        agent.runtime.on_desired(
            (replace(command_change("x", None, 200), key=KEYS.desired("edge", "edge-1", "group", "group")),)
        )
        await asyncio.sleep(0.05)
        await agent.runtime.reconcile()
        assert world.since(mark) == []
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g0"]


async def test_pool_deletion_clears_the_edge_and_keeps_the_epoch(world: EdgeWorld) -> None:
    async with serving(world) as agent:
        gone = command(None, 1, deleted=True)
        world.deliver(("web", gone))
        await world.confirmed(gone)
        assert world.kernel.routes_to(PREFIX) == []
        assert world.senders(PREFIX) == set()
        world.deliver(("web", None))
        assert world.report() is None
        await agent.runtime.reconcile()
        for device in ("bgplb-g0", "bgplb-g1"):
            assert PREFIX not in world.wireguard.allowed(device, PARKING), "nothing left over, parked neither"
        assert agent.state.fence.highest_epoch == 1


async def test_edge_forgets_a_deletion_that_finished_while_it_was_down(world: EdgeWorld) -> None:
    async with serving(world):
        gone = command(None, 1, deleted=True)
        world.deliver(("web", gone))
        await world.confirmed(gone)
    world.link.published.clear()
    async with world.running() as agent:
        world.link.keys.clear()
        world.link.ready.set()
        await agent.runtime.reconcile()
        assert world.report() is None
        assert "web" not in agent.state.fence.pools


async def test_edge_repairs_drift_and_leaves_foreign_objects_alone(world: EdgeWorld) -> None:
    async with serving(world) as agent:
        foreign = Route("198.51.100.0/24", TABLE_MAIN, "bgplb-g0", protocol=4)
        world.kernel.add(routes=[foreign], links=[Link("eth0", "ether", 1500)])
        await world.wireguard.update("bgplb-g1", [PeerUpdate(key_of("gw-b"), add_allowed_ips=frozenset({PREFIX}))])
        await world.wireguard.update(
            "bgplb-g0", [PeerUpdate(key_of("stranger"), add_allowed_ips=frozenset({"10.0.0.0/8"}))]
        )
        await world.kernel.kernel.apply([DeleteRoute(Route(PREFIX, TABLE_MAIN, "bgplb-g0", mtu_lock=1280))])
        await agent.runtime.reconcile()
        assert world.senders(PREFIX) == {"gw-a"}
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g0"]
        assert foreign in world.kernel.state.routes
        assert world.wireguard.allowed("bgplb-g0", key_of("stranger")) == frozenset()
        assert any(link.name == "eth0" for link in world.kernel.state.links)


async def test_foreign_route_for_a_pools_prefix_is_never_replaced(world: EdgeWorld) -> None:
    foreign = Route(MAIL[0], TABLE_MAIN, "bgplb-g0", protocol=4)
    async with serving(world) as agent:
        world.kernel.add(routes=[foreign])
        world.deliver(("mail", command("gw-b", 2, MAIL)))
        await eventually(lambda: (r := world.report("mail")) is not None and r.error, "an error is reported")
        assert foreign in world.kernel.state.routes
        report = world.report("mail")
        assert report is not None
        assert not report.installed
        assert "another program" in report.error or "exists" in report.error
        world.deliver(("web", command("gw-b", 3)))
        await world.confirmed(command("gw-b", 3))
        probe = Route("10.78.0.1/32", TABLE_MAIN, "bgplb-g0")
        await world.kernel.kernel.apply([DeleteRoute(probe)])
        await agent.runtime.reconcile()
        assert {probe, foreign} <= world.kernel.state.routes, "one pool's conflict holds up no other repair"
        assert MAIL[0] in agent.runtime.unready_reason()


async def test_problem_with_a_semicolon_counts_once(world: EdgeWorld) -> None:
    async with serving(world) as agent:
        before = len(agent.runtime.problems.messages())
        agent.runtime.problems.set("disk", "it is full; free some space")
        with mock.patch.object(agent.runtime, "store_session", None):
            assert "disk: it is full; free some space" in unready_reasons(agent.runtime)
            assert _store_session_stats(agent.runtime).problems == before + 1


async def test_dropped_prefix_is_removed_after_a_transient_kernel_failure(world: EdgeWorld) -> None:
    both = (PREFIX, "192.0.2.128/26")
    async with serving(world) as agent:
        world.deliver(("web", command("gw-a", 2, both)))
        await world.confirmed(command("gw-a", 2, both))
        world.wireguard.broken["bgplb-g0"] = KernelTimeout("set peers", 2.0)
        world.deliver(("web", command("gw-a", 3)))
        await eventually(lambda: (r := world.report()) is not None and r.error, "an error")
        del world.wireguard.broken["bgplb-g0"]
        await world.confirmed(command("gw-a", 3))
        await agent.runtime.reconcile()
        assert world.kernel.routes_to(both[1]) == []
        assert world.senders(both[1]) == set()


async def test_prefix_moved_between_pools_stays_routed_when_the_new_command_comes_first(world: EdgeWorld) -> None:
    both = (PREFIX, "192.0.2.128/26")
    async with serving(world):
        world.deliver(("web", command("gw-a", 2, both)))
        await world.confirmed(command("gw-a", 2, both))
        world.deliver(("mail", command("gw-b", 3, both[1:])), ("web", command("gw-a", 4)))
        await world.confirmed(command("gw-b", 3), "mail")
        await world.confirmed(command("gw-a", 4))
        assert world.kernel.routes_to(both[1]) == ["bgplb-g1"]
        assert world.senders(both[1]) == {"gw-b"}


async def test_edge_reports_that_another_pool_took_a_prefix_with_a_higher_epoch(
    world: EdgeWorld,
) -> None:
    both = (PREFIX, "192.0.2.128/26")
    async with serving(world) as agent:
        world.deliver(("web", command("gw-a", 2, both)))
        await world.confirmed(command("gw-a", 2, both))
        world.deliver(("mail", command("gw-b", 5, both[1:])))
        await world.confirmed(command("gw-b", 5), "mail")
        await agent.runtime.reconcile()
        assert (world.kernel.routes_to(both[1]), world.senders(both[1])) == (["bgplb-g1"], {"gw-b"})
        assert (world.kernel.routes_to(PREFIX), world.senders(PREFIX)) == (["bgplb-g0"], {"gw-a"})
        report = world.report()
        assert report is not None and (report.needs_above, report.installed) == (5, False)
        world.deliver(("web", command("gw-a", 6, both)))
        assert (await world.confirmed(command("gw-a", 6))).needs_above == 0
        assert world.senders(both[1]) == {"gw-a"}


async def test_edge_reports_the_refusal_of_a_pools_first_command(world: EdgeWorld) -> None:
    async with serving(world, epoch=7):
        world.deliver(("new", command("gw-b", 5)))
        await eventually(lambda: (r := world.report("new")) is not None and r.needs_above == 7, "the refusal")
        world.deliver(("new", None))
        assert world.report("new") is None


async def test_edge_drift_check_racing_with_a_move_does_not_restore_the_old_owner(world: EdgeWorld) -> None:
    async with serving(world) as agent:
        world.deliver(("mail", command("gw-a", 2, MAIL)))
        await world.confirmed(command("gw-a", 2), "mail")
        # The audit looks at one pool after the other; a command for a later one comes while it is at the first.
        await world.kernel.kernel.apply([DeleteRoute(Route(PREFIX, TABLE_MAIN, "bgplb-g0", mtu_lock=1280))])

        async def meanwhile() -> None:
            world.deliver(("mail", command("gw-b", 3, MAIL)))
            for _ in range(50):
                await asyncio.sleep(0)

        world.kernel.before_write = meanwhile
        await agent.audit()
        await world.confirmed(command("gw-b", 3), "mail")
        await world.idle()
        assert world.kernel.routes_to(MAIL[0]) == ["bgplb-g1"]
        assert world.senders(MAIL[0]) == {"gw-b"}


async def test_reconcile_during_a_move_does_not_switch_the_route_before_the_grant(
    world: EdgeWorld,
) -> None:
    async with serving(world) as agent:
        mark = len(world.operations)
        reconciling = asyncio.create_task(agent.runtime.reconcile())
        world.deliver(("web", command("gw-b", 2, planned=True)))
        await world.confirmed(command("gw-b", 2))
        await reconciling
        steps = world.since(mark)
        route = next(i for i, step in enumerate(steps) if is_route(step, "bgplb-g1"))
        given = next(i for i, step in enumerate(steps) if is_grant(step, "bgplb-g1", key_of("gw-b")))
        assert given < route


async def test_one_pool_whose_command_fails_does_not_hold_up_the_others(
    world: EdgeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(world):
        world.deliver(("mail", command("gw-c", 2, MAIL)))
        await eventually(lambda: (r := world.report("mail")) is not None and r.error, "no tunnel to gw-c")
        monkeypatch.setattr(edge_module, "RETRY_S", 30.0)  # were the retry waited for, the next one would be late
        turns = world.agent.command_queue.progress
        world.agent.command_queue.wake.set()
        await eventually(lambda: world.agent.command_queue.progress > turns, "another attempt")
        world.deliver(("web", command("gw-b", 3)))
        await world.confirmed(command("gw-b", 3))
        report = world.report("mail")
        assert report is not None
        assert "gw-c" in report.error


@pytest.mark.parametrize("killed", ["gone", "hung"])
async def test_move_off_a_broken_tunnel_is_confirmed_only_if_the_tunnel_is_gone(world: EdgeWorld, killed: str) -> None:
    async with serving(world):
        if killed == "gone":
            world.wireguard.vanish("bgplb-g0")
            world.wireguard.broken["bgplb-g0"] = KernelRefused(errno.ENODEV, "get on bgplb-g0")
            world.deliver(("web", command("gw-b", 2)))
            await world.confirmed(command("gw-b", 2))
            assert world.kernel.routes_to(PREFIX) == ["bgplb-g1"]
            return
        world.wireguard.broken["bgplb-g0"] = KernelTimeout("get on bgplb-g0", 2.0)
        world.deliver(("web", command("gw-b", 2)))
        await eventually(lambda: (r := world.report()) is not None and r.error, "nobody knows who may send: no success")
        report = world.report()
        assert report is not None
        assert not report.installed


async def test_edge_recreates_a_killed_tunnel_with_its_routes(world: EdgeWorld) -> None:
    async with serving(world) as agent:
        world.wireguard.vanish("bgplb-g0")
        await agent.runtime.reconcile()
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g0"]
        assert world.senders(PREFIX) == {"gw-a"}


async def test_busy_tunnel_port_does_not_affect_the_other_tunnels(tmp_path: Path) -> None:
    world = EdgeWorld(tmp_path, taken_ports=(51821,))
    async with serving(world):
        world.deliver(("mail", command("gw-b", 2, MAIL)))
        await eventually(lambda: any("51821" in p for p in world.agent_report().problems), "the problem is reported")
        assert set(world.agent_report().gateways) == {"gw-a"}
        await eventually(lambda: (r := world.report("mail")) is not None and "gw-b" in r.error, "no tunnel to gw-b")
    lines = [fields for event, fields in world.logged if event == "problem" and "51821" in str(fields)]
    assert len(lines) == 1, "said once, not at each try"


async def test_edge_reports_and_keeps_a_foreign_interface_with_its_tunnels_name(world: EdgeWorld) -> None:
    stranger = Link("bgplb-g1", "dummy", 1500, "somebody's")
    world.kernel.add(links=[stranger])
    async with serving(world):
        await eventually(
            lambda: any("not managed by bgplb" in p for p in world.agent_report().problems), "the problem is reported"
        )
        assert stranger in world.kernel.state.links
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g0"]


async def test_edge_removes_no_routes_while_a_tunnel_is_unreadable(world: EdgeWorld) -> None:
    """At a start nobody knows what the silent tunnel carries: its routes stay."""
    async with serving(world):
        pass
    mark = len(world.operations)
    world.wireguard.broken["bgplb-g0"] = KernelTimeout("get on bgplb-g0", 2.0)
    async with world.running():
        await eventually(lambda: world.link.published and world.agent_report().problems, "the problem is reported")
        gone = [op for _, op in world.since(mark, "kernel") if isinstance(op, DeleteRoute | DeleteLink)]
        assert gone == []
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g0"]


async def test_edge_moves_pools_without_bird(world: EdgeWorld) -> None:
    world.applier.failing = BirdUnreachable(Path("/run/bird.ctl"), "no such file")
    world.monitor.silent = world.applier.failing
    async with serving(world):
        assert any("bird" in problem for problem in world.agent_report().problems)
        assert world.agent_report().bird == "silent"
        assert {w.session for w in world.agent_report().gateways.values()} == {"unknown"}
        world.deliver(("web", command("gw-b", 2)))
        await world.confirmed(command("gw-b", 2))


async def test_edge_reenables_a_session_that_bird_disabled(world: EdgeWorld) -> None:
    world.applier.disabled_peers = {"gw-b"}
    async with serving(world):
        await eventually(lambda: not world.applier.disabled_peers, "enabled")


async def test_command_is_neither_applied_nor_acknowledged_while_the_disk_is_full(world: EdgeWorld) -> None:
    async with serving(world) as agent:
        mark = len(world.operations)
        agent.persisted.save = save_to_full_disk
        world.deliver(("web", command("gw-b", 2)))
        await eventually(lambda: (r := world.report()) is not None and "disk full" in r.error, "the reason")
        report = world.report()
        assert report is not None
        assert (report.epoch, report.owner) == (1, "gw-a")
        assert world.since(mark, "kernel", "wireguard") == []
        await eventually(lambda: any("disk full" in p for p in world.agent_report().problems), "the problem", 5.0)
        agent.persisted.save = world._save
        report = await world.confirmed(command("gw-b", 2))
        assert report.error == ""
    async with world.running() as again:
        assert again.state.fence.pools["web"].command == command("gw-b", 2)


async def test_tunnel_config_applies_on_a_full_disk_and_is_saved_later(world: EdgeWorld) -> None:
    async with serving(world) as agent:
        agent.persisted.save = save_to_full_disk
        world.deliver(base=replace(make_tunnel_config("edge", "edge-1", WEB, MAIL), mtu=1400))
        await eventually(lambda: any("disk full" in p for p in world.agent_report().problems), "the problem")
        assert agent.state.base.mtu == 1400
        agent.persisted.save = world._save
        await eventually(lambda: not world.agent_report().problems, "no problem", 5.0)
    async with world.running() as again:
        assert again.state.base.mtu == 1400


async def test_edge_reports_an_unreadable_command_and_changes_nothing(world: EdgeWorld) -> None:
    async with serving(world) as agent:
        mark = len(world.operations)
        agent.runtime.on_desired((replace(command_change("web", command("gw-b", 9), 300), value=b'{"schema": 99}'),))
        await eventually(lambda: any("schema" in problem for problem in world.agent_report().problems), "the problem")
        assert world.since(mark) == []


async def test_failed_kernel_call_is_retried_until_it_succeeds(world: EdgeWorld) -> None:
    async with serving(world):
        world.kernel.failing = KernelRefused(errno.EBUSY, "replace route")
        world.deliver(("web", command("gw-b", 2)))
        await eventually(lambda: (r := world.report()) is not None and r.error, "an error")
        world.kernel.failing = None
        report = await world.confirmed(command("gw-b", 2))
        assert report.error == ""


async def test_edge_recreates_a_silent_wireguard_peer_once_and_keeps_its_allowed_ips(world: EdgeWorld) -> None:
    """That makes WireGuard forget the date of its last handshake."""

    def peer() -> PeerState:
        return world.wireguard._devices["bgplb-g0"].peers[key_of("gw-a")]

    async def pass_after(seconds: float, rx_bytes: int | None = None) -> None:
        if rx_bytes is not None:
            heard = replace(peer(), rx_bytes=rx_bytes, last_handshake_s=5.0, endpoint="198.51.100.1:4000")
            world.wireguard._devices["bgplb-g0"].peers[key_of("gw-a")] = heard
        agent.tunnels._activity = {lane: (rx, at_s - seconds) for lane, (rx, at_s) in agent.tunnels._activity.items()}
        await agent.prepare()

    def resets() -> int:
        return sum(update.remove for _, updates in world.wireguard.calls for update in updates)

    async with serving(world):
        agent = world.agent
        for rx_bytes in (100, 200):
            await pass_after(60, rx_bytes)
        before = peer()
        assert resets() == 0 and PREFIX in before.allowed_ips
        for _ in range(3):
            await pass_after(60)
        assert resets() == 1
        assert peer() == replace(before, rx_bytes=0, last_handshake_s=None)
        assert agent.tunnels.handshakes["gw-a"] == 5.0
