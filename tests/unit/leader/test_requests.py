"""Operators' requests: every verb, every refusal with its text, each answered exactly once."""

from dataclasses import replace

import pytest

from fsm.records import AgentRecord, Request
from orchestrator.leader import housekeeping
from orchestrator.leader.housekeeping import REQUEST_RETENTION_S
from tests.support.agents.fakes import key_of
from tests.support.leader.model import KEYS, MAIL, WEB, Replica, World, group, other, settled


async def submit_and_wait(world: World, leader: Replica, verb: str, subject: str, target: str | None = None) -> Request:
    name = world.submit(verb, subject, target, reason="test", by="ann")
    await world.round(leader, ticks=2)
    return world.answer(name)


async def test_drain_request_reports_both_gateways_and_records_the_reason() -> None:
    world, leader = await settled()
    owner = world.machine().owner
    answer = await submit_and_wait(world, leader, "drain", "web")
    assert (answer.accepted, answer.answer) == (True, f"pool web moves from {owner} to {other(owner)}")
    assert world.state() == ("ActiveHealthy", other(owner))
    assert "drain by ann: test" in [entry.cause for entry in world.history()]


async def test_move_request_moves_the_pool_to_the_named_gateway() -> None:
    world, leader = await settled()
    target = other(world.machine().owner)
    assert (await submit_and_wait(world, leader, "move", "web", target)).accepted
    assert world.state() == ("ActiveHealthy", target)


async def test_hold_request_blocks_failover_until_release() -> None:
    world, leader = await settled()
    owner = world.machine().owner
    answer = await submit_and_wait(world, leader, "hold", "web")
    assert (answer.accepted, answer.answer) == (True, "pool web is held now")
    assert world.state() == ("Held", owner)
    world.power_cut(owner or "")
    await world.round(leader, ticks=8)
    assert world.state() == ("Held", owner)
    assert (await submit_and_wait(world, leader, "release", "web")).answer == "pool web is released"
    assert world.state() == ("ActiveHealthy", other(owner))


async def test_hold_request_during_a_move_applies_when_the_move_ends() -> None:
    world, leader = await settled()
    owner = world.machine().owner
    world.power_cut(owner or "")
    world.run_agents()
    await leader.run_pass()
    assert world.state()[0] == "FailureDetected"
    name = world.submit("hold", "web")
    await leader.run_pass()
    assert world.answer(name).answer == "pool web is held at the end of the move that is under way"
    assert "HoldPending" in [c.type for c in world.machine().conditions]
    await world.round(leader, ticks=2)
    assert world.state() == ("Held", other(owner))


async def test_pool_stays_held_after_a_leader_change() -> None:
    world, leader = await settled()
    await submit_and_wait(world, leader, "hold", "web")
    heir = world.heir(group(), WEB)
    await world.round(heir, ticks=4)
    assert world.state()[0] == "Held"


@pytest.mark.parametrize("verb", ["drain", "move", "hold", "release"])
async def test_request_for_an_unknown_pool_is_refused_and_lists_known_pools(verb: str) -> None:
    world, leader = await settled(group(), WEB, MAIL)
    answer = await submit_and_wait(world, leader, verb, "nope")
    assert (answer.accepted, answer.answer) == (False, "no pool nope; there are: mail, web")


@pytest.mark.parametrize("verb", ["gateway-drain", "gateway-undrain"])
async def test_request_for_an_unknown_gateway_is_refused_and_lists_known_gateways(verb: str) -> None:
    world, leader = await settled()
    answer = await submit_and_wait(world, leader, verb, "nope")
    assert (answer.accepted, answer.answer) == (False, "no gateway nope; there are: gw-a, gw-b")


async def test_invalid_move_requests_are_refused_with_reasons() -> None:
    world, leader = await settled()
    owner = world.machine().owner
    here = await submit_and_wait(world, leader, "move", "web", owner)
    assert (here.accepted, here.answer) == (False, f"pool web is on {owner} already")
    nowhere = await submit_and_wait(world, leader, "move", "web", "nope")
    assert (nowhere.accepted, nowhere.answer) == (False, "no gateway nope; there are: gw-a, gw-b")
    world.power_cut(other(owner))
    await world.round(leader, ticks=8)
    dead = await submit_and_wait(world, leader, "move", "web", other(owner))
    assert not dead.accepted
    assert dead.answer.startswith(f"{other(owner)} is not ready: heartbeat stale")
    nobody = await submit_and_wait(world, leader, "drain", "web")
    assert (nobody.accepted, nobody.answer) == (
        False,
        "no other gateway is ready to take pool web; see 'bgplb status'",
    )
    assert world.state() == ("ActiveHealthy", owner)


async def test_drain_of_a_held_or_stranded_pool_is_refused() -> None:
    world, leader = await settled()
    await submit_and_wait(world, leader, "hold", "web")
    held = await submit_and_wait(world, leader, "drain", "web")
    assert (held.accepted, held.answer) == (False, "pool web is Held: release it first")
    await submit_and_wait(world, leader, "release", "web")
    world.power_cut("gw-a")
    world.power_cut("gw-b")
    await world.round(leader, ticks=2)
    stranded = await submit_and_wait(world, leader, "drain", "web")
    assert stranded.answer == "pool web is Stranded: it fails over once a gateway is ready"


async def test_redundant_hold_or_release_is_refused() -> None:
    world, leader = await settled()
    early = await submit_and_wait(world, leader, "release", "web")
    assert (early.accepted, early.answer) == (False, "pool web is not held")
    await submit_and_wait(world, leader, "hold", "web")
    again = await submit_and_wait(world, leader, "hold", "web")
    assert (again.accepted, again.answer) == (False, "pool web is held already: hold by ann: test")


async def test_request_cannot_release_a_hold_set_by_the_manifest() -> None:
    world, leader = await settled(group(), replace(WEB, hold=True))
    assert world.state()[0] == "Held"
    release = await submit_and_wait(world, leader, "release", "web")
    assert (release.accepted, release.answer) == (False, "pool web is held by its manifest: set hold to false there")
    hold = await submit_and_wait(world, leader, "hold", "web")
    assert (hold.accepted, hold.answer) == (False, "pool web is held already: by its manifest")
    leader.offer(group(), WEB)
    await world.round(leader, ticks=4)
    assert world.state()[0] == "ActiveHealthy"


async def test_terminating_pool_refuses_requests() -> None:
    world, leader = await settled()
    world.edges["edge-1"].reachable = False
    leader.offer(group())
    await world.round(leader, ticks=2)
    assert world.state()[0] == "Terminating"
    for verb in ("hold", "release", "drain", "move"):
        answer = await submit_and_wait(world, leader, verb, "web")
        assert (answer.accepted, answer.answer) == (False, "pool web is being deleted"), verb


async def test_repeated_gateway_drain_is_accepted_and_redundant_undrain_refused() -> None:
    world, leader = await settled()
    early = await submit_and_wait(world, leader, "gateway-undrain", "gw-a")
    assert (early.accepted, early.answer) == (False, "gateway gw-a is not drained")
    owner = world.machine().owner or ""
    first = await submit_and_wait(world, leader, "gateway-drain", owner)
    assert (first.accepted, first.answer) == (True, f"gateway {owner} takes no new pools; it has web to hand over")
    again = await submit_and_wait(world, leader, "gateway-drain", owner)
    assert again.accepted, "somebody may want to wait once more"


@pytest.mark.parametrize("verb", ["dance", "gateway-dance"])
async def test_request_with_an_unknown_verb_changes_nothing(verb: str) -> None:
    world, leader = await settled()
    await submit_and_wait(world, leader, "gateway-drain", "gw-a")
    answer = await submit_and_wait(world, leader, verb, "web" if verb == "dance" else "gw-a")
    assert (answer.accepted, answer.answer) == (False, f"unknown request '{verb}'")
    assert world.keys_under("spec/GatewayDrain") == [KEYS.spec("GatewayDrain", "gw-a")]


async def test_two_requests_for_one_pool_are_handled_in_order() -> None:
    world, leader = await settled()
    owner = world.machine().owner
    names = [world.submit("move", "web", gateway) for gateway in (other(owner), other(owner))]
    await world.round(leader, ticks=2)
    answers = [world.answer(name) for name in names]
    assert [a.accepted for a in answers] == [True, False]
    assert "wait for it to settle" in answers[1].answer or "already" in answers[1].answer


async def test_requests_for_several_pools_share_one_transaction() -> None:
    world, leader = await settled(group(), WEB, MAIL)
    names = [world.submit("hold", pool) for pool in ("web", "mail")]
    before = world.server.revision
    await leader.run_pass()
    assert [world.answer(n).accepted for n in names] == [True, True]
    assert world.server.revision == before + 1


async def test_epochs_reserved_by_a_request_are_not_reused_in_the_same_pass() -> None:
    """A released pool reserves epochs above its own for its plans."""
    world, leader = await settled(group(), WEB, MAIL)
    world.submit("move", "web", other(world.machine().owner))
    world.run_agents()
    await leader.run_pass()
    await submit_and_wait(world, leader, "hold", "web")
    assert (world.state()[0], world.machine().plan) == ("Held", ())
    world.submit("release", "web")
    anew = AgentRecord("edge-1", "edge", "i-edge-1", "1", key_of("edge-1"), incarnation="new@1")
    world.put(KEYS.agent("edge", "edge-1"), anew)
    await leader.run_pass()
    web, mail = world.machine("web"), world.machine("mail")
    numbers = [web.epoch, mail.epoch, *(plan.epoch for plan in (*web.plan, *mail.plan))]
    assert len(web.plan) == len(mail.plan) == 1
    assert len(set(numbers)) == len(numbers), numbers
    assert int(world.server.items[KEYS.epoch_counter].value) == max(numbers)


async def test_answered_request_is_not_repeated_by_the_next_leader() -> None:
    world, leader = await settled()
    name = world.submit("drain", "web")
    await leader.run_pass()
    revision = world.server.items[KEYS.request(name)].mod_revision
    heir = world.heir(group(), WEB)
    await world.round(heir, ticks=4)
    assert world.server.items[KEYS.request(name)].mod_revision == revision
    assert [e.event for e in world.history()].count("MoveWanted") == 1


async def test_unanswered_request_is_discarded_by_the_next_leader() -> None:
    world, leader = await settled()
    owner = world.machine().owner
    name = world.submit("drain", "web")
    leader.store.lose_answer = "not applied"
    await leader.run_pass()
    assert world.answer(name).answer == ""
    heir = world.heir(group(), WEB)
    await world.round(heir, ticks=4)
    assert KEYS.request(name) not in world.server.items
    assert world.state() == ("ActiveHealthy", owner)


async def test_answered_requests_expire_after_an_hour_except_the_newest(monkeypatch: pytest.MonkeyPatch) -> None:
    """They are the only record of why a gateway was undrained or a request was rejected."""
    monkeypatch.setattr(housekeeping, "MIN_RETAINED_REQUESTS", 2)
    world, leader = await settled()
    for verb in ("hold", "release", "hold"):
        await submit_and_wait(world, leader, verb, "web")
    assert len(world.keys_under("requests")) == 3
    await world.round(leader, ticks=3, step_s=REQUEST_RETENTION_S / 2 + 1)
    assert len(world.keys_under("requests")) == len(leader.loop._housekeeping._answered_s) == 2, (
        "nor does the leader remember the one that is gone"
    )


async def test_the_reasons_of_a_release_and_a_drain_are_in_the_history() -> None:
    world, leader = await settled()
    await submit_and_wait(world, leader, "hold", "web")
    name = world.submit("release", "web", reason="fibre work done", by="ann")
    await world.round(leader, ticks=2)
    assert world.answer(name).accepted
    world.submit("gateway-drain", str(world.machine().owner), reason="new disks", by="ann")
    await world.round(leader, ticks=6)
    causes = [entry.cause for entry in world.history()]
    assert "release by ann: fibre work done" in causes and "gateway drained by ann: new disks" in causes


@pytest.mark.parametrize("name", ["mail", "base"])
async def test_pool_name_cannot_collide_with_the_leaders_internal_work_items(name: str) -> None:
    """Internal work items are queued together with pool names."""
    world, leader = await settled(group(), WEB, replace(MAIL, name=name))
    asked = [world.submit(verb, "web", reason="test", by="ann") for verb in ("hold", "release")]
    for _ in range(3):
        leader.sync()
        await leader.loop.run_pass()
    assert [world.answer(id_).accepted for id_ in asked] == [True, True]


async def test_failover_drill_request_sends_the_owner_a_one_time_silence_command() -> None:
    world, leader = await settled()
    owner = world.machine().owner or ""
    name = world.submit("gateway-silence", owner, reason="test", by="ann")
    await leader.run_pass()
    answer = world.answer(name)
    assert (answer.accepted, answer.answer) == (True, f"gateway {owner} simulates a failure for 5 s; it carries web")
    key = KEYS.desired("node", owner, "drill", "silence")
    assert key in world.server.items
    await world.round(leader, ticks=2)
    assert key not in world.server.items, "an agent that is started later would obey it again"


async def test_failover_drill_is_refused_for_a_gateway_without_a_pool_or_a_standby() -> None:
    world, leader = await settled()
    owner = world.machine().owner or ""
    assert "carries no pool" in (await submit_and_wait(world, leader, "gateway-silence", other(owner))).answer
    world.power_cut(other(owner))
    await world.round(leader, ticks=8)
    answer = await submit_and_wait(world, leader, "gateway-silence", owner)
    assert (answer.accepted, "pool web has no standby" in answer.answer) == (False, True)
