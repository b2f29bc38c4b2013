"""The node agent: answers on every gateway, announcements only by order, preconditions, and leaving."""

import asyncio
from collections import Counter
from dataclasses import replace
from logging import WARNING
from pathlib import Path
from typing import Any

import pytest

from birdctl.apply import Applied
from birdctl.errors import BirdUnreachable
from birdctl.render import Announcements
from dataplane.diff import AddAddress, DeleteLink, DeleteRoute, DeleteRule
from dataplane.errors import DataplaneError
from dataplane.model import Link
from fsm.records import StandbyAnswer, TunnelConfig
from orchestrator.agent import runtime
from orchestrator.gateway import announcer
from orchestrator.gateway import controller as node_module
from orchestrator.gateway import state as node_state
from orchestrator.gateway.state import NodeState
from orchestrator.process.container import POD_VARIABLE
from orchestrator.process.state_file import StateFileError
from tests.support.agents.fakes import change, key_of, make_tunnel_config
from tests.support.agents.node_world import TUNNEL_CONFIG_KEY, NodeWorld, gateway, node_pool
from tests.support.waiting import eventually

SILENT = BirdUnreachable(Path("/run/bgplb/bird.ctl"), "no such file")


@pytest.fixture
def world(tmp_path: Path) -> NodeWorld:
    return NodeWorld(tmp_path)


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Checks come often."""
    monkeypatch.setattr(runtime, "TICK_S", 0.025)
    monkeypatch.setattr(announcer, "RETRY_S", 0.02)


async def test_gateway_is_ready_when_all_preconditions_hold(world: NodeWorld) -> None:
    async with gateway(world):
        state = world.kernel.state
        assert {(r.prefix, r.table, r.device, r.mtu_lock) for r in state.routes} == {
            ("0.0.0.0/0", 10077, "bgplb-e0", 1280),
            ("10.77.0.0/32", 254, "bgplb-e0", None),
            ("192.0.2.0/26", 10141, None, None),
        }
        assert {(r.priority, r.source, r.iif, r.table) for r in state.rules} == {
            (10077, None, None, 10077),
            (10077, None, None, 0),
            (10078, "192.0.2.0/26", None, 254),
            (10079, "192.0.2.0/26", None, 10077),
            (10099, None, None, 0),
            (32764, None, "bgplb-e0", 254),
            (32765, None, "bgplb-e0", 10141),
        }
        assert world.kernel.ruleset is not None
        assert state.sysctls["net.ipv4.ip_forward"] == "1"
        assert world.wireguard.allowed("bgplb-e0", key_of("edge-1")) == {"0.0.0.0/0"}
        report = world.report()
        assert report is not None
        assert (report.epoch, report.announcing, report.answers, report.error) == (1, True, True, "")


async def test_standby_installs_reply_routing_and_announces_nothing(world: NodeWorld) -> None:
    async with gateway(world, announce=False):
        assert any(rule.source == "192.0.2.0/26" for rule in world.kernel.state.rules)
        assert world.announced() == set()


@pytest.mark.parametrize("planned", [True, False])
async def test_gateway_confirms_a_planned_egress_move_only_after_the_fabric_convergence_delay(
    world: NodeWorld, monkeypatch: pytest.MonkeyPatch, planned: bool
) -> None:
    """The target of a planned move announces the pool to the edges before it serves; that of a failover does not."""
    monkeypatch.setattr(announcer, "FABRIC_DELAY_S", 0.5)
    pool, reported = replace(node_pool(planned, 2), locator="fd00:1::/64"), []

    def confirmed(epoch):
        report = world.report()
        reported.append((report.epoch, report.serves))
        return reported[-1] == epoch

    async with gateway(world, announce=False):
        world.deliver(("web", pool))
        await eventually(lambda: confirmed((2, 0)), "prepared")
        world.deliver(("web", replace(pool, announce=True, epoch=3, serves=3)))
        await eventually(lambda: confirmed((3, 3)), "confirmed")
        assert ((3, 0) in reported) == planned


async def test_gateway_announces_nothing_before_it_has_read_the_store(world: NodeWorld) -> None:
    async with gateway(world):
        pass
    anew = NodeWorld(world.path)  # a boot: kernel and tmpfs are empty, the disk is not
    async with anew.running(link=False):
        await eventually(lambda: anew.kernel.state.routes, "tunnel and answers are made from disk")
        await asyncio.sleep(0.1)
        assert anew.applier.announced is None


async def test_gateway_agent_restart_keeps_its_bgp_announcement_and_changes_nothing(world: NodeWorld) -> None:
    async with gateway(world):
        pass
    mark = len(world.operations)
    async with world.running():
        await asyncio.sleep(0.1)
        await world.idle()
        assert world.announced() == {"web"}
        world.deliver(("web", node_pool(True, 1)), base=make_tunnel_config("node", "gw-a", ("192.0.2.0/26",)))
        await asyncio.sleep(0.1)
        await world.idle()
        assert world.announced() == {"web"}
        assert world.since(mark) == [], "not one operation on what is right"


async def test_gateway_keeps_live_routes_after_losing_its_state_file(world: NodeWorld) -> None:
    async with gateway(world):
        pass
    (world.path / "node.json").unlink()
    mark = len(world.operations)
    async with world.running():
        await asyncio.sleep(0.1)
        await world.idle()
        assert world.since(mark) == [], "it knows nothing yet, so it tidies nothing"
        world.deliver(("web", node_pool(True, 1)), base=make_tunnel_config("node", "gw-a", ("192.0.2.0/26",)))
        await eventually(lambda: (r := world.agent_report()) is not None and r.ready, "ready")
        gone = [op for _, op in world.since(mark, "kernel") if isinstance(op, DeleteRoute | DeleteLink | DeleteRule)]
        assert gone == []
        assert world.since(mark, "wireguard") == [], "the living peer keeps its endpoint and its list"


async def test_gateway_keeps_working_on_a_full_disk_and_reports_it(world: NodeWorld) -> None:
    """What it keeps there is only for a start without the store: the store tells it again."""

    def full(state: NodeState) -> None:
        raise StateFileError("node.json: can't be written: is the disk full?")

    mail = node_pool(True, 2, ("192.0.2.64/26",))
    async with gateway(world, announce=False) as agent:
        agent.persisted.save = full
        world.deliver(("mail", mail))
        await eventually(lambda: world.announced() == {"mail"}, "the order")
        await eventually(
            lambda: (r := world.agent_report()) is not None and any("disk full" in p for p in r.problems), "it"
        )
        agent.persisted.save = world._save
        await eventually(lambda: (r := world.agent_report()) is not None and not r.problems, "no problem", 5.0)
    async with world.running() as again:
        assert again.state.pools["mail"] == mail


async def test_peer_endpoint_is_written_only_when_the_desired_one_changes(world: NodeWorld) -> None:
    async with gateway(world):
        mark = len(world.operations)
        tunnel_config = make_tunnel_config("node", "gw-a", ("192.0.2.0/26",), keepalive_s=20)
        world.deliver(base=tunnel_config)
        await eventually(lambda: world.since(mark, "wireguard"), "the keepalive")
        update = world.since(mark, "wireguard")[0][1][1][0]
        assert (update.endpoint, update.keepalive_s, update.replace_allowed_ips) == (None, 20, None)
        mark = len(world.operations)
        moved = replace(tunnel_config, tunnels=tuple(replace(t, endpoint="203.0.113.9") for t in tunnel_config.tunnels))
        world.deliver(base=moved)
        await eventually(lambda: world.since(mark, "wireguard"), "the endpoint")
        assert world.since(mark, "wireguard")[0][1][1][0].endpoint == "203.0.113.9:51820"


async def test_gateway_announces_and_withdraws_on_command(world: NodeWorld) -> None:
    async with gateway(world, announce=False):
        world.deliver(("web", node_pool(True, 2)))
        await eventually(lambda: (r := world.report()) is not None and r.epoch == 2 and r.announcing, "announced")
        world.deliver(("web", node_pool(False, 3)))
        await eventually(lambda: (r := world.report()) is not None and r.epoch == 3 and not r.announcing, "withdrawn")


async def test_deleted_pool_loses_its_rule_and_report_on_the_gateway(world: NodeWorld) -> None:
    async with gateway(world):
        world.deliver(("web", None))
        await eventually(lambda: not any(r.source for r in world.kernel.state.rules), "the rule goes")
        assert world.announced() == set()
        assert world.report() is None


async def test_pool_deleted_during_a_bird_update_leaves_no_report(
    world: NodeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with gateway(world):
        world.deliver(("mail", node_pool(False, 2, ("192.0.2.64/26",))))
        await eventually(lambda: world.report("mail"), "the report")
        announce, begun, deleted = world.applier.announce, asyncio.Event(), asyncio.Event()

        async def slow(wanted: Announcements) -> Applied:
            begun.set()
            await deleted.wait()
            return await announce(wanted)

        monkeypatch.setattr(world.applier, "announce", slow)
        world.deliver(("web", None))
        await begun.wait()
        world.deliver(("mail", None))
        deleted.set()
        await eventually(lambda: not world.applier.announced.pools, "BIRD has neither pool")
        await eventually(lambda: not world.report("web") and not world.report("mail"), "no reports")
        await asyncio.sleep(0.05)  # neither may come back
        assert (world.report("web"), world.report("mail")) == (None, None)


async def test_gateway_removed_from_its_group_removes_tunnel_and_rules(world: NodeWorld) -> None:
    async with gateway(world) as agent:
        world.deliver(("web", None))
        agent.runtime.on_desired((change(TUNNEL_CONFIG_KEY, TunnelConfig(), 300),))
        await eventually(lambda: not any(link.name == "bgplb-e0" for link in world.kernel.state.links), "the tunnel")
        assert world.kernel.state.rules == frozenset()
        await eventually(lambda: world.kernel.ruleset is None, "the nft table")


async def test_deleted_tunnel_config_key_tears_nothing_down(world: NodeWorld) -> None:
    async with gateway(world) as agent:
        mark = len(world.operations)
        agent.runtime.on_desired((change(TUNNEL_CONFIG_KEY, None, 300),))
        turns = agent.progress
        await eventually(lambda: agent.progress > turns + 1, "another reconcile")
        assert any(link.name == "bgplb-e0" for link in world.kernel.state.links)
        assert world.kernel.ruleset is not None
        assert world.since(mark) == []
        assert "last group config deleted; keeping the tunnels" in [event for event, _ in world.logged]


async def test_gateway_reenables_the_ip_forward_sysctl_after_it_is_switched_off(world: NodeWorld) -> None:
    async with gateway(world):
        world.sysctl("net.ipv4.ip_forward", "0")
        await eventually(lambda: world.kernel.state.sysctls["net.ipv4.ip_forward"] == "1", "repaired")


async def test_strict_rp_filter_on_the_lan_is_reported_and_not_changed(world: NodeWorld) -> None:
    async with gateway(world):
        world.sysctl("net.ipv4.conf.lan0.rp_filter", "1")
        world.sysctl("net.ipv4.conf.all.src_valid_mark", "1")
        await eventually(lambda: "lan-reverse-path" in world.failed(), "noticed")
        assert "net.ipv4.conf.lan0.rp_filter = 2" in world.failed()["lan-reverse-path"]
        report = world.agent_report()
        assert report is not None
        assert not report.ready
        assert world.kernel.state.sysctls["net.ipv4.conf.lan0.rp_filter"] == "1", "not ours to change"


@pytest.mark.parametrize("what", ["routes", "rules"])
async def test_gateway_restores_removed_routes_and_rules(world: NodeWorld, what: str) -> None:
    async with gateway(world):
        left = {"routes": world.kernel.state.routes, "rules": world.kernel.state.rules, what: frozenset()}
        world.kernel.kernel.state = replace(world.kernel.state, routes=left["routes"], rules=left["rules"])  # type: ignore[arg-type]
        await eventually(lambda: getattr(world.kernel.state, what), "put back")
        await eventually(lambda: world.failed() == {}, "ready again")


async def test_failed_drift_repair_makes_the_gateway_unready(world: NodeWorld) -> None:
    async with gateway(world):
        world.kernel.failing = DataplaneError("the kernel is in a bad mood")
        world.kernel.kernel.state = replace(world.kernel.state, routes=frozenset(), rules=frozenset())
        await eventually(lambda: {"answer-routes", "answer-rules"} <= set(world.failed()), "noticed")
        report = world.agent_report()
        assert report is not None
        assert any("bad mood" in problem for problem in report.problems)
        await eventually(lambda: (r := world.report()) is not None and not r.answers, "the pool's report says so too")
        world.kernel.failing = None
        await eventually(lambda: world.failed() == {}, "mended")


async def test_gateway_restores_its_removed_nft_table(world: NodeWorld) -> None:
    async with gateway(world):
        world.kernel.ruleset = None
        await eventually(lambda: world.kernel.ruleset is not None, "put back")


async def test_missing_lan_address_fails_a_precondition(world: NodeWorld) -> None:
    world.kernel.kernel.state = replace(world.kernel.state, addresses=frozenset())
    async with world.running():
        world.deliver(base=make_tunnel_config("node", "gw-a", ("192.0.2.0/26",)))
        await eventually(lambda: "lan-address" in world.failed(), "noticed")
        assert world.failed()["lan-address"] == "no interface has 10.10.0.11"


async def test_gateway_is_unready_before_it_has_a_tunnel_config(world: NodeWorld) -> None:
    async with world.running():
        await eventually(lambda: "tunnel-known" in world.failed(), "noticed")
        assert world.kernel.state.rules == frozenset()


async def test_gateway_reports_a_bird_outage_and_catches_up_afterwards(world: NodeWorld) -> None:
    async with gateway(world):
        world.applier.failing = SILENT
        await eventually(lambda: "bird" in world.failed(), "noticed")
        world.deliver(("web", node_pool(False, 2)))
        await eventually(lambda: (r := world.report()) is not None and r.error, "the pool's report says so")
        world.applier.failing = None
        await eventually(lambda: (r := world.report()) is not None and r.epoch == 2 and not r.error, "caught up")
        assert world.announced() == set()
    assert len([f for e, f in world.logged if e == "problem" and f["where"] == "bird"]) == 1, "said once"


async def wait_for_checks(world: NodeWorld, times: int) -> None:
    """Wait until the machine was looked at so often."""
    begun = world.agent.progress
    await eventually(lambda: world.agent.progress >= begun + 2 * times, f"{times} checks")


async def test_bird_is_read_back_early_only_after_an_outside_change(world: NodeWorld) -> None:
    async with gateway(world):
        await wait_for_checks(world, 2)
        before = world.applier.announce_calls
        await wait_for_checks(world, 5)
        assert world.applier.announce_calls == before
        world.applier.started += 1
        await eventually(
            lambda: world.applier.announce_calls > before, "BIRD was configured by another hand: read back"
        )


async def test_bird_is_read_back_periodically(world: NodeWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(announcer, "READ_BACK_INTERVAL_S", 0.1)
    async with gateway(world):
        before = world.applier.announce_calls
        await eventually(lambda: world.applier.announce_calls > before + 2, "read back again and again")


async def test_converged_gateway_reads_the_kernel_once_per_check(
    world: NodeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with gateway(world) as agent:
        await wait_for_checks(world, 2)
        done: Counter[str] = Counter()
        for owner, name in (
            (agent.runtime.kernel.netlink, "read"),
            (agent.runtime.kernel.nft, "read"),
            (agent._host, "run"),
        ):
            _count(done, owner, name, monkeypatch)
        await wait_for_checks(world, 5)
        assert done["run"] >= 4
        assert done["read"] <= 2 * (done["run"] + 1), "once the kernel's tables, and once nft's"


def _count(done: Counter[str], owner: Any, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    real = getattr(owner, name)

    async def counted(*arguments: Any, **named: Any) -> Any:
        done[name] += 1
        return await real(*arguments, **named)

    monkeypatch.setattr(owner, name, counted)


async def test_gateway_computes_its_desired_kernel_state_once_per_change(
    world: NodeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with gateway(world):
        await wait_for_checks(world, 2)  # the first pass saves the LAN interface, which is a change for the second
        worked: list[str] = []
        real = node_state.kernel_state

        def counted(*arguments: Any) -> Any:
            worked.append("state")
            return real(*arguments)

        monkeypatch.setattr(node_state, "kernel_state", counted)
        await wait_for_checks(world, 4)
        assert worked == []
        world.deliver(("mail", node_pool(False, 2, ("192.0.2.64/26",))))
        both = "192.0.2.0/25"  # with the pool beside it
        await eventually(lambda: any(r.source == both for r in world.kernel.state.rules), "its rule")
        assert len(worked) == 1


async def test_gateway_reports_and_keeps_a_foreign_interface_with_its_tunnels_name(world: NodeWorld) -> None:
    stranger = Link("bgplb-e0", "dummy", 1500, "somebody's")
    world.kernel.add(links=[stranger])
    async with world.running():
        world.deliver(base=make_tunnel_config("node", "gw-a", ("192.0.2.0/26",)))
        await eventually(lambda: (r := world.agent_report()) is not None and r.problems, "noticed")
        report = world.agent_report()
        assert report is not None
        assert "bgplb-e0" in report.problems[0]
        assert "not managed by bgplb" in report.problems[0]
        assert not report.ready
        assert stranger in world.kernel.state.links
        assert not [op for _, op in world.since(0, "kernel") if isinstance(op, AddAddress)]


async def test_world_readable_key_file_makes_the_gateway_unready(world: NodeWorld) -> None:
    async with gateway(world):
        world.config.wireguard.private_key_file.chmod(0o644)
        await eventually(lambda: (r := world.agent_report()) is not None and r.problems, "noticed")
        report = world.agent_report()
        assert report is not None
        assert "0600" in report.problems[0]
        assert world.announced() == {"web"}, "the last good state stays in force"


async def test_lan_reachability_changes_are_reported_immediately(world: NodeWorld) -> None:
    """Within the same turn of the loop: a gateway that reaches nobody must not wait for its next report."""
    lan = world.config.lan.model_copy(update={"targets": ("10.10.0.21",)})
    world.config = world.config.model_copy(update={"lan": lan})
    async with gateway(world):
        assert (sorted(world.lan_probe.watched), world.lan_probe.interval_ms) == (["10.10.0.1", "10.10.0.21"], 50)
        for answering in ((), ("10.10.0.1",), ()):
            world.lan_probe.now(*answering)
            report = world.agent_report()
            assert report is not None
            assert (report.lan_targets, report.lan_reached, report.lan_answering) == (2, len(answering), answering)
            assert report.lan_missed == (() if answering else ("10.10.0.21",)), "by its own configuration alone"
        assert world.lan_probe.is_running
    assert not world.lan_probe.is_running, "an agent that ended asks nobody any more"


async def test_an_agent_that_has_just_started_does_not_seem_to_have_lost_its_lan(world: NodeWorld) -> None:
    """Nobody had time to answer: with a neighbour that reaches others, it would lose its pools for being started."""
    world.lan_probe.has_enough_samples = False
    async with gateway(world):
        report = world.agent_report()
        assert report is not None and (report.lan_targets, report.lan_reached) == (0, 0)
        world.lan_probe.has_enough_samples = True
        world.lan_probe.now()
        report = world.agent_report()
        assert report is not None and (report.lan_targets, report.lan_reached) == (1, 0)


async def test_gateway_shutdown_waits_for_handover_and_bird_withdrawal(
    world: NodeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_module, "DRAIN_TIMEOUT_S", 3600.0)
    async with gateway(world) as agent:
        leaving = asyncio.create_task(agent.drain())
        await eventually(lambda: (r := world.agent_report()) is not None and r.leaving, "it says so")
        assert not leaving.done()
        world.applier.failing = SILENT
        world.deliver(("web", node_pool(False, 2)))
        await asyncio.sleep(0.1)
        assert not leaving.done(), "BIRD announces it still"
        world.applier.failing = None
        await asyncio.wait_for(leaving, 20)
        assert world.announced() == set()


@pytest.mark.parametrize("short", [True, False], ids=["short requests", "a download"])
async def test_gateway_that_goes_down_ends_the_connections_that_do_not_finish(
    world: NodeWorld, monkeypatch: pytest.MonkeyPatch, short: bool
) -> None:
    def answer(*, finishing: bool) -> None:
        key = agent.runtime.keys.desired("node", agent.runtime.name, "standby", "handover")
        agent.runtime.on_desired((change(key, StandbyAnswer("handover", finishing=finishing), 300),))

    def asks_to_end() -> bool:
        return (report := world.agent_report()) is not None and report.ends_connections

    for name, seconds in (("DRAIN_TIMEOUT_S", 3600), ("FINISH_S", 3600 * short), ("RESET_S", 3600 * short)):
        monkeypatch.setattr(node_module, name, seconds)
    async with gateway(world, announce=False) as agent:
        leaving = asyncio.create_task(agent.drain(goes_down=True))
        await eventually(lambda: (r := world.agent_report()) is not None and r.leaving, "it says so")
        assert world.agent_report().goes_down
        answer(finishing=True)
        await asyncio.sleep(0.1)
        await eventually(lambda: asks_to_end() != short, "the request")
        assert not leaving.done()
        answer(finishing=False)
        await asyncio.wait_for(leaving, 20)
        assert asks_to_end() != short


async def test_gateway_shutdown_times_out_without_a_takeover(world: NodeWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_module, "DRAIN_TIMEOUT_S", 0.1)
    async with gateway(world) as agent:
        await asyncio.wait_for(agent.drain(), 20)
        assert world.announced() == {"web"}, "nothing is withdrawn without a target"
    assert ("left without a handover", {"level": WARNING, "pools": ["web"], "reason": "timed out"}) in world.logged


async def test_gateway_shutdown_ends_when_the_leader_finds_no_handover(
    world: NodeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_module, "DRAIN_TIMEOUT_S", 3600.0)
    async with gateway(world) as agent:
        leaving = asyncio.create_task(agent.drain())
        await eventually(lambda: (r := world.agent_report()) is not None and r.leaving, "it says so")
        key = agent.runtime.keys.desired("node", agent.runtime.name, "standby", "handover")
        agent.runtime.on_desired((change(key, StandbyAnswer("handover", "it is held"), 300),))
        await asyncio.wait_for(leaving, 20)
        assert world.announced() == {"web"}
    assert ("left without a handover", {"level": WARNING, "pools": ["web"], "reason": "it is held"}) in world.logged


async def test_only_gateway_shuts_down_without_waiting_for_a_handover_or_a_leader(
    world: NodeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_module, "DRAIN_TIMEOUT_S", 3600.0)
    monkeypatch.setattr(node_module, "ACKNOWLEDGE_TIMEOUT_S", 0.0)
    async with gateway(world) as agent:
        agent.runtime.on_desired((change(TUNNEL_CONFIG_KEY, replace(agent.state.base, lan_peers=()), 300),))
        await asyncio.wait_for(agent.drain(), 20)
        assert world.announced() == {"web"}


@pytest.mark.parametrize(
    ("pod", "userspace", "interval_ms", "serves", "stay"),
    [
        ("", True, 50, 1, True),
        ("a", True, 300, 0, True),
        ("a", False, 50, 0, True),
        ("a", True, 50, 0, False),
        ("a", False, 300, 1, False),
    ],
    ids=["host", "pod", "pod with kernel WireGuard", "pod with fast timers", "pod with egress"],
)
async def test_pools_stay_in_a_restart_unless_that_would_interrupt_them(
    world: NodeWorld,
    monkeypatch: pytest.MonkeyPatch,
    pod: str,
    userspace: bool,
    interval_ms: int,
    serves: int,
    stay: bool,
) -> None:
    monkeypatch.setenv(POD_VARIABLE, pod)
    async with gateway(world) as agent:
        agent._is_userspace = userspace
        base = replace(agent.state.base, probe_interval_ms=interval_ms)
        agent.runtime.on_desired((change(TUNNEL_CONFIG_KEY, base, 300),))
        world.deliver(("web", replace(node_pool(True, 2), serves=serves)))
        assert agent.forwards_without_agent() == stay


async def test_standby_shuts_down_immediately(world: NodeWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_module, "DRAIN_TIMEOUT_S", 3600.0)
    async with gateway(world, announce=False) as agent:
        await asyncio.wait_for(agent.drain(), 20)


async def test_gateway_reports_an_unreadable_record_until_it_is_fixed(world: NodeWorld) -> None:
    async with gateway(world) as agent:
        agent.runtime.on_desired((replace(change(TUNNEL_CONFIG_KEY, TunnelConfig(), 300), value=b'{"schema": 99}'),))
        await eventually(lambda: (r := world.agent_report()) is not None and "schema" in str(r.problems), "noticed")
        assert world.announced() == {"web"}
        world.deliver(base=make_tunnel_config("node", "gw-a", ("192.0.2.0/26",)))
        await eventually(lambda: (r := world.agent_report()) is not None and not r.problems, "mended")


async def test_agent_reports_an_unknown_desired_state_key_until_it_is_deleted(world: NodeWorld) -> None:
    unknown = change(f"{TUNNEL_CONFIG_KEY}/more", TunnelConfig(), 300)
    async with world.running() as agent:
        agent.runtime.on_desired((unknown,))
        assert unknown.key in agent.runtime.problems
        agent.runtime.on_desired((replace(unknown, value=None),))
        assert unknown.key not in agent.runtime.problems
