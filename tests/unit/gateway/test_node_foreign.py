"""A gateway detects foreign rules and IPVS settings that break its traffic."""

from pathlib import Path

import pytest

from dataplane.errors import KernelTimeout
from dataplane.host.sysctl import IPVS_REROUTE
from dataplane.model import Rule
from dataplane.nft.foreign import ForeignRule, MarkUsage
from orchestrator.gateway import preconditions
from orchestrator.gateway.preconditions import SCAN_INTERVAL_S, ForeignRules
from tests.support.agents.fakes import FakeNft, linux
from tests.support.agents.node_world import NodeWorld, gateway
from tests.support.waiting import eventually

OLD = ForeignRule("inet", "old", "pre", 4, "copies the connection mark to requests too")
OURS = MarkUsage(frozenset({0x0100_0000}), 0xFF00_0000, frozenset({"bgplb-e0"}))


@pytest.fixture
def world(tmp_path: Path) -> NodeWorld:
    return NodeWorld(tmp_path)


def nft_of(world: NodeWorld) -> FakeNft:
    assert isinstance(world.kernel.nft, FakeNft)
    return world.kernel.nft


def is_ready(world: NodeWorld) -> bool:
    report = world.agent_report()
    return report is not None and report.ready


async def test_conflicting_nft_rule_is_reported_and_not_removed(
    world: NodeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preconditions, "SCAN_INTERVAL_S", 0.0)
    async with gateway(world):
        nft_of(world).foreign.append(OLD)
        await eventually(lambda: "foreign-marks" in world.failed(), "the precondition failing")
        assert "nft delete rule inet old pre handle 4" in world.failed()["foreign-marks"]
        assert not is_ready(world)
        assert nft_of(world).asked[-1] == OURS
        nft_of(world).foreign.clear()
        await eventually(lambda: is_ready(world), "ready again")


async def test_conflicting_policy_rule_is_reported_and_not_removed(world: NodeWorld) -> None:
    rule = Rule("ipv4", 900, 100, fwmark=0x0100_0000, fwmask=0xFF00_0000, protocol=0)
    async with gateway(world):
        world.kernel.add(rules=[rule])
        await eventually(lambda: "foreign-marks" in world.failed(), "the precondition failing")
        assert "ip rule del priority 900" in world.failed()["foreign-marks"]
        assert rule in world.kernel.state.rules


async def test_nft_conflict_scan_is_infrequent_unless_a_conflict_is_known() -> None:
    class Clock:
        now_s = 100.0

        def now(self) -> float:
            return self.now_s

        async def sleep(self, seconds: float) -> None:
            raise AssertionError("nobody sleeps here")

    clock, nft = Clock(), FakeNft(linux([]))
    rules = ForeignRules(nft, clock)  # type: ignore[arg-type]
    assert await rules.scan(OURS) == ()
    nft.foreign.append(OLD)
    assert await rules.scan(OURS) == ()
    clock.now_s += SCAN_INTERVAL_S
    assert await rules.scan(OURS) == (OLD,)
    nft.foreign.clear()
    assert await rules.scan(OURS) == ()
    assert len(nft.asked) == 3
    await rules.scan(MarkUsage(OURS.marks, OURS.mask, frozenset({"bgplb-e0", "bgplb-e1"})))
    assert len(nft.asked) == 4, "for what is new it is looked at once"
    nft.foreign.append(OLD)
    clock.now_s += SCAN_INTERVAL_S
    assert await rules.scan(OURS) == (OLD,)
    nft.failing = KernelTimeout("nft", 5.0)
    assert await rules.scan(OURS) == (OLD,), "a listing that fails is no all-clear"


async def test_gateway_enables_ipvs_reply_rerouting(world: NodeWorld) -> None:
    world.sysctl(IPVS_REROUTE, "0")
    async with gateway(world):
        assert world.kernel.state.sysctls[IPVS_REROUTE] == "1"
        condition = world.precondition("ipvs-answers")
        assert condition is not None and condition.ok
        world.sysctl(IPVS_REROUTE, "0")
        await eventually(lambda: world.kernel.state.sysctls[IPVS_REROUTE] == "1", "repaired")


async def test_ipvs_sysctl_is_skipped_without_ipvs(world: NodeWorld) -> None:
    async with gateway(world):
        assert world.precondition("ipvs-answers") is None
        assert IPVS_REROUTE not in world.kernel.state.sysctls
