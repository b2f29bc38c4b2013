"""Fields that replace markers in strings: the releases' records are understood, and ours survive a rollback."""

import subprocess
from dataclasses import replace

import pytest

from fsm.pool.core import resume
from fsm.pool.evaluate import is_damped
from fsm.pool.events import MoveReason
from fsm.records import AgentRecord, EdgeView, Plan, PoolRecord
from fsm.records.outages import Uptime
from fsm.types import Instant
from orchestrator.store.schema.records import decode, encode
from tests.migrations.stored import SITES
from tests.support.leader.model import KEYS, other, settled
from tests.support.releases import PREVIOUS, install

TAKE_OVER = """
import sys
from fsm.pool.core import resume
from fsm.records import PoolRecord
from fsm.types import Instant
from orchestrator.store.schema.records import decode, encode

record = decode(sys.stdin.buffer.read(), PoolRecord)
sys.stdout.buffer.write(encode(resume(record, Instant(1.0, 0), "released", record.term + 1)))
"""


def stored(site, prefix, type_):
    return [decode(text.encode(), type_) for key, text in site.store.items() if key.startswith(prefix)]


@pytest.mark.parametrize("site", SITES.values(), ids=SITES)
def test_pool_record_of_an_earlier_release_keeps_its_edge_incarnations_and_resumes_undamped(site):
    incarnations = {agent.incarnation for agent in stored(site, KEYS.agent("edge", "edge-1"), AgentRecord)}
    records = stored(site, KEYS.machines_prefix, PoolRecord)
    assert {edge.incarnation for record in records for edge in record.edges.values()} == incarnations
    for record in records:
        damped_by_endpoints = replace(record, moves_s=(1.0,), backoff_ms=4000)
        assert not is_damped(resume(damped_by_endpoints, Instant(1.0, 0), "ours", record.term + 1), 1.0)


async def test_any_incarnation_flag_is_never_stored_in_a_pool_record():
    world, leader = await settled()
    world.submit("move", "web", other(world.machine().owner))
    await world.round(leader, ticks=4)
    writes = [c.value for _, changes in world.server.log for c in changes if c.key == KEYS.machine("pool", "web")]
    records = [decode(value, PoolRecord) for value in writes]
    assert len({record.epoch for record in records if record.edges}) > 1
    assert not any(edge.any_incarnation for record in records for edge in record.edges.values())


def test_leader_of_the_previous_release_adopts_a_current_pool_record_and_restarts_flap_damping(tmp_path):
    edges = {"edge-1": EdgeView(1, "gw-a", "installed", "6f0c@0")}
    ours = PoolRecord("web", "ActiveHealthy", "gw-a", epoch=1, plan=(Plan("gw-b", 2, 1),), edges=edges)
    ours = replace(ours, move_reason=MoveReason.ENDPOINTS, moves_s=(1.0,), backoff_ms=4000, uptime=Uptime(1, {0: 5}))
    install(PREVIOUS, tmp_path, precompile=False)
    command = [tmp_path / "bin/python", "-I", "-c", TAKE_OVER]
    theirs = decode(subprocess.run(command, input=encode(ours), capture_output=True, check=True).stdout, PoolRecord)
    assert (theirs.owner, theirs.epoch, theirs.plan, theirs.edges) == (ours.owner, ours.epoch, ours.plan, edges)
    assert (theirs.move_reason, theirs.moves_s) == (ours.move_reason, ())


@pytest.mark.parametrize(("incarnation", "kept"), [("6f0c@0", True), ("6f0c@10", False), ("", False)])
def test_edge_incarnation_id_shows_whether_its_saved_state_survived(incarnation, kept):
    assert AgentRecord("edge-1", "edge", "6f0c", "1", incarnation=incarnation).kept_state == kept
