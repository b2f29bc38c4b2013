"""An agent's store session: exclusive registration, level-triggered reports, and store outages."""

import asyncio
from typing import Any

import pytest

from fsm.records import AgentRecord, EdgeReport
from orchestrator.store.identity.generation import Meta, SavedIdentity, StoreIdentity
from orchestrator.store.port import Change, Delete, Put, Refused, Snapshot
from orchestrator.store.schema.records import decode, encode
from orchestrator.store.session.registration import NameTaken
from tests.support.agents.fakes import KEYS
from tests.support.agents.link_world import AGENT, DESIRED, OBSERVED, SessionWorld


async def test_agent_registers_heartbeats_and_reports_under_one_lease(net: SessionWorld) -> None:
    linked = net.start()
    linked.report(EdgeReport("i-1"))
    await net.clock.advance(1.0)
    net.server.commit([Put(DESIRED, b"{}")])
    await net.clock.advance(0.1)
    leases = {net.server.items[key].lease for key in (AGENT, OBSERVED, KEYS.heartbeat("edge", "edge-1"))}
    assert leases == {linked.session.lease_id}
    assert [change.key for change in linked.delivered] == [DESIRED]


async def test_second_agent_with_a_live_name_is_refused_and_the_first_continues(net: SessionWorld) -> None:
    first = net.start("i-1")
    await net.clock.advance(0.5)
    second = net.start("i-2")
    await net.clock.advance(0.5)
    with pytest.raises(NameTaken, match="edge edge-1: another installation"):
        await second.task
    assert second.session.lease_id == 0, "and it leaves no lease behind"
    await net.clock.advance(5.0)
    assert decode(net.server.items[AGENT].value, AgentRecord, AGENT).instance == "i-1"
    assert not first.task.done()


async def test_one_of_two_agents_racing_for_a_name_exits(net: SessionWorld) -> None:
    both = [net.start("i-1"), net.start("i-2")]
    await net.clock.advance(1.0)
    ended = [linked for linked in both if linked.task.done()]
    assert len(ended) == 1
    with pytest.raises(NameTaken):
        await ended[0].task


async def test_restarted_agent_replaces_its_own_registration_immediately(net: SessionWorld) -> None:
    first = net.start()
    first.report(EdgeReport("i-1", bird="up"))
    await net.clock.advance(0.5)
    await net.stop(first)
    again = net.start()
    again.report(EdgeReport("i-1", bird="silent"))
    await net.clock.advance(0.5)
    assert net.server.items[AGENT].lease == again.session.lease_id
    await net.clock.advance(10.0)  # the first one's lease ends meanwhile
    assert AGENT in net.server.items
    found = net.observed()
    assert found is not None
    assert found.bird == "silent"


async def test_agent_name_is_free_after_its_lease_expires(net: SessionWorld) -> None:
    first = net.start("i-1")
    await net.clock.advance(0.5)
    await net.stop(first)
    await net.clock.advance(4.0)
    net.start("i-2")
    await net.clock.advance(0.5)
    assert decode(net.server.items[AGENT].value, AgentRecord, AGENT).instance == "i-2"


async def test_agent_restores_its_reports_after_losing_its_lease(net: SessionWorld) -> None:
    linked = net.start()
    linked.report(EdgeReport("i-1", bird="up"))
    await net.clock.advance(0.5)
    net.server.end_lease(linked.session.lease_id)
    assert net.observed() is None
    await net.clock.advance(3.0)
    assert AGENT in net.server.items
    assert net.observed() is not None
    assert "lease lost" in linked.logged


async def test_an_unchanged_report_is_not_written_again(net: SessionWorld) -> None:
    linked = net.start()
    linked.report(EdgeReport("i-1", bird="up"))
    await net.clock.advance(0.5)
    revision = net.server.items[OBSERVED].mod_revision
    linked.report(EdgeReport("i-1", bird="up"))
    await net.clock.advance(0.5)
    assert net.server.items[OBSERVED].mod_revision == revision


async def test_withdrawn_report_is_deleted_from_the_store(net: SessionWorld) -> None:
    linked = net.start()
    linked.report(EdgeReport("i-1"))
    await net.clock.advance(0.5)
    linked.report(None)
    await net.clock.advance(0.5)
    assert net.observed() is None


@pytest.mark.parametrize("fate", ["applied", "not applied"])
async def test_report_is_stored_despite_a_lost_reply(net: SessionWorld, fate: str) -> None:
    linked = net.start()
    await net.clock.advance(0.5)
    linked.store.lose_answer = fate  # type: ignore[assignment]
    linked.report(EdgeReport("i-1", bird="up"))
    await net.clock.advance(1.0)
    assert net.observed() is not None


async def test_latest_report_is_stored_after_a_store_outage(net: SessionWorld) -> None:
    linked = net.start()
    await net.clock.advance(0.5)
    linked.store.reachable = False
    for bird in ("up", "silent", "up", "unknown"):
        linked.report(EdgeReport("i-1", bird=bird))
        await net.clock.advance(0.3)
    linked.store.reachable = True
    await net.clock.advance(2.0)
    found = net.observed()
    assert found is not None
    assert found.bird == "unknown"


async def test_agent_waits_for_the_store_at_startup_and_logs_once(net: SessionWorld) -> None:
    store = net.server.client()
    store.reachable = False
    linked = net.start(store=store)
    await net.clock.advance(30.0)
    assert not linked.task.done()
    assert linked.logged.count("the store does not answer") == 1
    store.reachable = True
    await net.clock.advance(1.0)
    assert AGENT in net.server.items
    assert linked.logged[-1] == "registered"


async def test_agent_survives_a_store_outage_and_logs_once(net: SessionWorld) -> None:
    linked = net.start()
    linked.report(EdgeReport("i-1", bird="up"))
    await net.clock.advance(1.0)
    linked.store.reachable = False
    await net.clock.advance(60.0)
    assert not linked.task.done()
    assert linked.logged.count("the store does not answer") == 1
    linked.store.reachable = True
    await net.clock.advance(5.0)
    assert "the store answers again" in linked.logged
    assert AGENT in net.server.items
    assert net.observed() is not None


async def test_idle_store_is_not_reported_as_unreachable(net: SessionWorld) -> None:
    linked = net.start()
    await net.clock.advance(60.0)
    assert "the store does not answer" not in linked.logged


async def test_unreadable_registration_is_replaced_after_its_lease_expires(net: SessionWorld) -> None:
    """It may belong to a running agent of a newer version."""
    lease = (await net.server.client().grant(5)).lease_id
    net.server.commit([Put(AGENT, b'{"schema": 99}', lease)])
    linked = net.start()
    await net.clock.advance(3.0)
    assert net.server.items[AGENT].value == b'{"schema": 99}'
    assert "the store refuses" in linked.logged
    await net.clock.advance(6.0)
    assert decode(net.server.items[AGENT].value, AgentRecord, AGENT).instance == "i-1"
    assert not linked.task.done()


async def test_agent_survives_unreadable_store_metadata(net: SessionWorld) -> None:
    net.server.commit([Put(KEYS.meta, b"[[[[")])
    linked = net.start()
    await net.clock.advance(5.0)
    assert linked.logged.count("the store refuses") == 1
    net.server.commit([Delete(KEYS.meta)])
    await net.clock.advance(5.0)
    assert AGENT in net.server.items


@pytest.mark.parametrize("at", ["start", "later"])
async def test_agent_survives_refused_writes_and_logs_once(net: SessionWorld, at: str) -> None:
    store = net.server.client()
    linked = net.start(store=store)
    if at == "later":
        await net.clock.advance(0.5)
    real = store.put, store.grant

    async def refuse(*_arguments: Any) -> Any:
        raise Refused("put: no space left; compact and defragment")

    store.put = store.grant = refuse  # type: ignore[method-assign, assignment]
    await net.clock.advance(30.0)
    assert not linked.task.done()
    assert linked.logged.count("the store refuses") == 1
    store.put, store.grant = real  # type: ignore[method-assign]
    linked.report(EdgeReport("i-1", bird="silent"))
    await net.clock.advance(5.0)
    assert AGENT in net.server.items
    found = net.observed()
    assert found is not None
    assert found.bird == "silent"
    assert linked.logged[-1] == "the store answers again"


def registered(net: SessionWorld) -> AgentRecord:
    return decode(net.server.items[AGENT].value, AgentRecord, AGENT)


def write_meta(net: SessionWorld, generation: str, accepts: tuple[str, ...] = ()) -> None:
    net.server.commit([Put(KEYS.meta, encode(Meta(generation, accepts=accepts)))])


@pytest.mark.parametrize("cluster_id", [None, 0xC2], ids=["emptied", "another cluster"])
async def test_agent_rejects_a_replaced_store_until_it_is_accepted(net: SessionWorld, cluster_id: int | None) -> None:
    write_meta(net, "one")
    linked = net.start()
    linked.report(EdgeReport("i-1"))
    await net.clock.advance(1.0)
    assert registered(net).generation == "one"
    net.server.wipe(cluster_id)
    await net.clock.advance(15.0)
    assert not linked.task.done()
    assert "store accept" in linked.link.refusal
    assert "store accept" in registered(net).refuses
    assert registered(net).generation == "one", "what it obeyed, for the one who accepts"
    assert net.observed() is None, "nothing else is said there"
    assert linked.logged.count("store rejected") == 1
    net.server.commit([Put(DESIRED, b"{}")])
    await net.clock.advance(5.0)
    assert linked.delivered == [], "nor heard"
    write_meta(net, "two", accepts=("one",))
    await net.clock.advance(5.0)
    assert (linked.link.refusal, registered(net).refuses, registered(net).generation) == ("", "", "two")
    assert [change.key for change in linked.delivered] == [DESIRED]
    assert net.observed() is not None


@pytest.mark.parametrize("watch_is_late", [False, True])
async def test_agent_follows_a_store_that_was_accepted_before_it_connects(
    net: SessionWorld, watch_is_late: bool
) -> None:
    """As after `bgplb restore`. Nothing of the old store, such as its revision, may be applied to the new one."""
    write_meta(net, "one")
    linked = net.start()
    await net.clock.advance(30.0)
    net.server.commit([Put(DESIRED, b"old")])
    await net.clock.advance(1.0)
    linked.store.late = watch_is_late
    net.server.wipe()
    write_meta(net, "two", accepts=("one",))
    net.server.commit([Put(DESIRED, b"new")])
    await net.clock.advance(1.0)
    linked.store.late = False
    await net.clock.advance(15.0)
    assert (linked.link.refusal, registered(net).refuses, registered(net).generation) == ("", "", "two")
    assert linked.delivered[-1].value == b"new"


async def test_agent_detects_a_store_rollback_across_a_restart(net: SessionWorld) -> None:
    write_meta(net, "one")
    saved: list[SavedIdentity] = []

    async def save(memory: SavedIdentity) -> str:
        saved.append(memory)
        return ""

    first = net.start(recollection=StoreIdentity(KEYS, DESIRED, save=save))
    await net.clock.advance(30.0)
    await net.stop(first)
    assert saved[-1].generation == "one"
    assert saved[-1].revision > 30, "the heartbeats are in it"
    assert len(saved) < 6, "and it was written a few times only"
    net.server.wipe()
    write_meta(net, "one")
    second = net.start(recollection=StoreIdentity(KEYS, DESIRED, saved[-1], save))
    await net.clock.advance(3.0)
    assert "went back" in second.link.refusal
    assert "went back" in registered(net).refuses


async def test_agent_adopts_a_store_generation_that_appears_later(net: SessionWorld) -> None:
    linked = net.start()
    await net.clock.advance(1.0)
    assert linked.link.refusal == ""
    write_meta(net, "one")
    await net.clock.advance(15.0)
    net.server.wipe()
    write_meta(net, "other")
    await net.clock.advance(15.0)
    assert "generation one" in linked.link.refusal


@pytest.mark.parametrize("born_before", [0, 1])
async def test_edge_without_state_ignores_commands_older_than_its_registration(
    net: SessionWorld, born_before: int
) -> None:
    """Whether it is new, or has lost its state and still knows the store."""
    pool, later = KEYS.desired("edge", "edge-1", "pool", "web"), KEYS.desired("edge", "edge-1", "pool", "mail")
    net.server.commit([Put(DESIRED, b"{}"), Put(pool, b"old")])
    memory = SavedIdentity(net.server.cluster_id, revision=1, born_revision=born_before)
    ground = DESIRED.removesuffix("group/group")
    linked = net.start(recollection=StoreIdentity(KEYS, ground, memory, is_stateless=lambda: True))
    await net.clock.advance(1.0)
    assert [change.key for change in linked.delivered] == [DESIRED], "its tunnels do no harm"
    born = registered(net).incarnation
    net.server.commit([Put(pool, b"new"), Put(later, b"new")])
    await net.clock.advance(1.0)
    assert [(change.key, change.value) for change in linked.delivered[1:]] == [(pool, b"new"), (later, b"new")]
    assert born.startswith("i-1@")
    assert born != "i-1@0"


async def test_stalled_agent_rereads_desired_state_before_applying_it(net: SessionWorld) -> None:
    """A frozen process finds stale commands in its buffers. A clock jump simulates the freeze."""
    pool = KEYS.desired("edge", "edge-1", "pool", "web")
    net.server.commit([Put(pool, b"first"), Put(DESIRED, b"{}")])
    linked = net.start()
    await net.clock.advance(1.0)
    linked.delivered.clear()
    linked.store.late = True
    for order in (b"second", b"third"):
        net.server.commit([Put(pool, order)])
    net.server.commit([Delete(DESIRED)])
    net.clock._now += 30.0  # no timer fires: the process does not run
    linked.store.late = False
    await net.clock.advance(2.0)
    assert [(change.key, change.value) for change in linked.delivered] == [(DESIRED, None), (pool, b"third")]
    assert linked.logged.count("process stalled; rereading desired state") == 1
    net.server.commit([Put(pool, b"fourth")])
    await net.clock.advance(1.0)
    assert linked.delivered[-1].value == b"fourth", "and then it goes on as ever"


async def test_agent_applies_a_restored_store_after_a_stall(net: SessionWorld) -> None:
    """The restored store is older than the state read after the stall. Simulation seed 9270 found this."""
    pool = KEYS.desired("edge", "edge-1", "pool", "web")
    net.server.commit([Put(pool, b"first")])
    linked = net.start()
    await net.clock.advance(1.0)
    gate = linked.link.gate
    net.clock._now += 30.0
    gate.on_changes((Change(pool, b"late", 1, 1, 0),))
    await net.clock.advance(2.0)
    assert linked.logged.count("process stalled; rereading desired state") == 1
    assert linked.delivered[-1].value == b"first", "what the watch brings late is older than the read"
    async with asyncio.timeout(5), asyncio.TaskGroup() as group:
        again = group.create_task(gate.run())  # as with every new link
        await net.clock.advance(0.1)
        gate.on_changes((Change(pool, b"put back", 1, 1, 0),))
        again.cancel()
    assert linked.delivered[-1].value == b"put back"


async def test_stalled_agent_applies_nothing_while_the_store_is_unreachable(net: SessionWorld) -> None:
    pool = KEYS.desired("edge", "edge-1", "pool", "web")
    linked = net.start()
    await net.clock.advance(1.0)
    gate = linked.link.gate
    net.clock._now += 30.0
    linked.store.reachable = False
    gate.on_changes((Change(pool, b"old", 1, 5, 0),))
    await net.clock.advance(10.0)
    assert linked.delivered == []
    net.server.commit([Put(pool, b"new")])
    linked.store.reachable = True
    await net.clock.advance(3.0)
    assert {change.value for change in linked.delivered} == {b"new"}


async def test_command_arriving_during_a_resync_is_not_lost(net: SessionWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    """The read predates the command, but the watch delivers the command first, and only once."""
    pool = KEYS.desired("edge", "edge-1", "pool", "web")
    net.server.commit([Put(pool, b"first")])
    linked = net.start()
    await net.clock.advance(1.0)
    linked.delivered.clear()
    read, gate = linked.store.list, linked.link.gate

    async def slow(prefix: str) -> Snapshot:
        found = await read(prefix)
        if gate._resync_due.is_set() and net.server.items[pool].value == b"first":
            net.server.commit([Put(pool, b"second")])
            await net.clock.sleep(0.2)
        return found

    monkeypatch.setattr(linked.store, "list", slow)
    net.clock._now += 30.0
    gate.on_changes(())
    await net.clock.advance(3.0)
    assert [change.value for change in linked.delivered] == [b"first", b"second"]


async def test_replaced_store_discovered_after_a_lost_reply_is_rejected(net: SessionWorld) -> None:
    """After a lost reply, an agent registers again and checks the store's identity."""
    write_meta(net, "one")
    linked = net.start()
    await net.clock.advance(1.0)
    write_meta(net, "another")
    linked.store.lose_answer = "applied"
    linked.report(EdgeReport("i-1"))
    await net.clock.advance(3.0)
    assert "generation another" in linked.link.refusal
    net.server.commit([Put(DESIRED, b"{}")])
    await net.clock.advance(3.0)
    assert linked.delivered == []


async def test_concurrent_write_is_not_mistaken_for_a_store_rollback(
    net: SessionWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A heartbeat may be acknowledged after the identity read is served, but before that read's reply arrives."""
    write_meta(net, "one")
    linked = net.start()
    await net.clock.advance(1.0)
    read = linked.store.list

    async def slow(prefix: str) -> Snapshot:
        snapshot = await read(prefix)
        await net.clock.sleep(1.0)
        return snapshot

    monkeypatch.setattr(linked.store, "list", slow)
    linked.store.lose_answer = "applied"
    linked.report(EdgeReport("i-1"))
    await net.clock.advance(3.0)
    memory = linked.link._store_identity.current
    assert (linked.link.refusal, memory.went_back) == ("", False)
    assert "store rejected" not in linked.logged
    assert memory.revision >= net.server.revision - 4, "what was seen meanwhile is not forgotten"
