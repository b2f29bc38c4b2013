"""A second type of resource works in the leader, the store and `fsm dump` once it is registered in `fsm.kinds`.

The example is a badge that one gateway wears. No edge is involved, so a move's progress comes from the gateways'
reports, and the new owner gets it only after the old one has released it or died.
"""

import asyncio
import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from fsm.kinds import KINDS, MachineType
from fsm.pool.desired import AgentId
from fsm.pool.view import PoolView
from fsm.records import EdgeGatewaySpec, NodePool, NodePoolReport, PoolRecord, PoolSpec
from fsm.types import Health, PoolState
from orchestrator.cli.main import app
from tests.support.cli.fakes import make_site
from tests.support.leader.model import KEYS, WEB, Replica, World, group, other

S = PoolState


class BadgeView(PoolView):
    """A live gateway has the badge if it reports so."""

    def worn_by(self) -> set[str]:
        alive = {name for name, seen in self.gateways.items() if seen.health is not Health.DEAD}
        return {name for name, said in self.node_reports.items() if said.announcing and name in alive}

    def withdrawal_phases(self, record: PoolRecord) -> Mapping[str, float] | None:
        return None if record.owner in self.worn_by() else {}

    def command_sent(self, record: PoolRecord) -> bool:
        return record.state == S.WITHDRAWN

    def install_phases(self, record: PoolRecord, owner: str | None) -> Mapping[str, float] | None:
        return {} if self.worn_by() == {owner} else None

    def is_announced(self, record: PoolRecord) -> bool:
        return self.worn_by() == {record.owner}

    def is_removed(self, record: PoolRecord) -> bool:
        return not self.worn_by()


def badge_desired(record: PoolRecord, spec: PoolSpec, group: EdgeGatewaySpec) -> Mapping[AgentId, NodePool]:
    """The badge is assigned to at most one gateway."""
    wearer = record.target if record.state == S.WITHDRAWN or record.switched else record.owner
    if record.state in (S.PENDING, S.FAILURE_DETECTED, S.TERMINATING):
        wearer = None
    return {("node", name): NodePool(spec.addresses, name == wearer, record.epoch) for name in group.gateways}


class BadgeWorld(World):
    """A world whose gateways also apply badges."""

    most = 0
    """The most gateways that had the badge at once."""

    def run_agents(self) -> None:
        super().run_agents()
        alive = [name for name, gateway in self.gateways.items() if gateway.powered]
        for name in alive:
            for key, badge in self._desired("node", name, "badge"):
                order = self.read(key, NodePool)
                self.put(KEYS.observed("node", name, "badge", badge), NodePoolReport(order.epoch, order.announce, True))
        said = (self.read(KEYS.observed("node", name, "badge", "web"), NodePoolReport) for name in alive)
        self.most = max(self.most, sum(report is not None and report.announcing for report in said))

    def badge(self) -> PoolRecord | None:
        found: PoolRecord | None = self.read(KEYS.machine("badge", "web"), PoolRecord)
        return found


@pytest.fixture
async def settled_badge(monkeypatch: pytest.MonkeyPatch) -> tuple[BadgeWorld, Replica]:
    """A badge and a pool with the same name, both converged."""
    monkeypatch.setitem(KINDS, "badge", MachineType("Badge", BadgeView, badge_desired))
    world = BadgeWorld()
    leader = world.leader()
    leader.offer(group(), WEB)
    world.put(KEYS.spec("Badge", "web"), PoolSpec("web", "", (), "group"))
    await world.round(leader, ticks=8)
    record = world.badge()
    assert record is not None and record.state == world.machine().state == S.ACTIVE_HEALTHY
    return world, leader


async def test_custom_kind_fails_over_independently_of_a_pool_with_the_same_name(
    settled_badge: tuple[BadgeWorld, Replica],
) -> None:
    world, leader = settled_badge
    before, pool = world.badge(), world.machine()
    assert before is not None and before.epoch != pool.epoch and before.owner == pool.owner, "by one rule for both"
    world.power_cut(before.owner or "")
    await world.round(leader, ticks=8)
    after = world.badge()
    assert after is not None and (after.state, after.owner) == (S.ACTIVE_HEALTHY, other(before.owner))
    assert world.state() == (S.ACTIVE_HEALTHY, other(pool.owner))
    assert after.epoch > before.epoch and world.most == 1


async def test_custom_kind_appears_in_dump_and_history(
    settled_badge: tuple[BadgeWorld, Replica], tmp_path: Path
) -> None:
    world, _ = settled_badge
    environment = replace(make_site(tmp_path).environment, open_store=lambda _etcd, _clock: world.server.client())

    async def bgplb(*words: str) -> Result:
        return await asyncio.to_thread(CliRunner().invoke, app, words, obj=environment)

    shown = await bgplb("fsm", "dump", "--history", "3")
    assert shown.exit_code == 0, shown.output
    assert [line.split()[:2] for line in shown.output.splitlines()[3:5]] == [
        ["web", S.ACTIVE_HEALTHY],
        ["badge", "web"],
    ]
    assert "badge/web, times in UTC" in shown.output
    dumped = await bgplb("fsm", "dump", "-o", "json", "--history", "200")
    machines = json.loads(dumped.output)["machines"]
    assert [(machine["type"], machine["name"]) for machine in machines] == [("pool", "web"), ("badge", "web")]
    (tmp_path / "case.json").write_text(dumped.output)
    checked = await bgplb("history", "check", str(tmp_path / "case.json"))
    assert checked.output.startswith("machines 2, "), "none hides the other"
    assert checked.exit_code == 0


async def test_deleted_custom_kind_leaves_no_keys(settled_badge: tuple[BadgeWorld, Replica]) -> None:
    world, leader = settled_badge
    world.put(KEYS.spec("Badge", "web"), PoolSpec("web", "", (), "group", deleted=True))
    await world.round(leader, ticks=8)
    assert [key for key in world.keys_under() if "adge" in key and "/observed/" not in key] == []
    assert world.state()[0] == S.ACTIVE_HEALTHY, "the pool of its name stays"
