"""A request takes effect while its sender waits, or never. The real client and leader share a fake etcd."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from fsm.records import Request
from fsm.types import PING_VERB, REQUEST_LIFETIME_S
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.requests import CANCELLED, RESPONSE_TIMEOUT_S, UNKNOWN, Delivery
from orchestrator.leader.housekeeping import PING_RETENTION_S
from orchestrator.store.port import Delete, Grant
from tests.support.etcd.fake import FakeStore
from tests.support.leader.model import KEYS, WEB, Replica, World, group, other, settled

KEY = KEYS.request("r1")


class StoreThatRenewsLeases(FakeStore):
    """As an etcd that restarts again and again."""

    async def grant(self, ttl_s: int) -> Grant:
        return Grant(0, ttl_s)


class Sender:
    """A client that drains the pool, and polls only when the test lets it. One that never polls again was killed."""

    def __init__(self, world: World, leader: Replica) -> None:
        self.world, self.leader, self.owner = world, leader, world.machine().owner
        self.store, self._polls = StoreThatRenewsLeases(world.server), asyncio.Semaphore(0)
        self.delivery = Delivery(self.store, self, KEY, Request("r1", "drain", "web", reason="test"))
        self.task = asyncio.create_task(self.delivery.run())

    def now(self) -> float:
        return self.world.clock.now()

    async def sleep(self, seconds: float) -> None:
        await self._polls.acquire()

    async def poll(self) -> None:
        self._polls.release()
        await _let_tasks_run()

    async def send(self) -> None:
        """Let the leader answer the ping, and the client replace it with the request."""
        await self.leader.run_pass()
        await self.poll()
        assert self.world.answer("r1").verb == "drain"

    async def has_moved(self, leader: Replica | None = None) -> bool:
        await self.world.round(leader or self.leader, ticks=4)
        assert self.world.state()[0] == "ActiveHealthy"
        return self.world.machine().owner == other(self.owner)


async def _let_tasks_run() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


@pytest.fixture
async def sender() -> AsyncIterator[Sender]:
    made = Sender(*await settled())
    await _let_tasks_run()
    assert made.world.answer("r1").verb == PING_VERB
    yield made
    made.task.cancel()
    with suppress(asyncio.CancelledError, BgplbError):
        await made.task


async def test_request_of_a_waiting_client_is_carried_out(sender: Sender) -> None:
    await sender.send()
    assert await sender.has_moved()
    await sender.poll()
    assert sender.task.result().accepted


async def test_client_killed_before_a_leader_answers_changes_nothing_and_leaves_nothing(sender: Sender) -> None:
    assert not await sender.has_moved()
    sender.world.clock.seconds += PING_RETENTION_S + 1
    await sender.world.round(sender.leader, ticks=2)
    assert KEY not in sender.world.server.items


@pytest.mark.parametrize("delay", ["stall", "new leader", "lapse of leadership"])
@pytest.mark.parametrize("waits", [True, False], ids=["waiting", "killed"])
async def test_delayed_request_is_carried_out_only_for_a_client_that_waits(
    sender: Sender, delay: str, waits: bool
) -> None:
    await sender.send()
    if delay == "stall":
        sender.world.clock.seconds += REQUEST_LIFETIME_S + 0.1
    elif delay == "new leader":
        sender.leader = sender.world.heir(group(), WEB)
    else:
        sender.leader.loop._step_down()
    await sender.world.round(sender.leader, ticks=1)
    if waits:
        await sender.poll()
        await sender.send()
    assert await sender.has_moved() == waits


async def test_answering_a_ping_again_does_not_renew_it(sender: Sender) -> None:
    """etcd stalls after it has stored the answer, so the leader learns neither of that nor of the request."""
    leader, get = sender.leader, sender.leader.store.get

    async def nothing(key: str) -> None:
        return None

    leader.store.lose_answer, leader.store.get = "applied", nothing
    await sender.send()
    leader.store.get = get
    sender.world.clock.seconds += REQUEST_LIFETIME_S + 0.1
    await leader.loop.run_pass()
    assert not await sender.has_moved()


async def test_request_withdrawn_while_the_leader_decides_is_not_committed(sender: Sender) -> None:
    await sender.send()
    sender.leader.sync()
    sender.world.server.commit([Delete(KEY)])
    await sender.leader.loop.run_pass()
    assert not await sender.has_moved()


@pytest.mark.parametrize("fate", ["applied", "not applied"])
async def test_request_survives_a_lost_reply_of_etcd(sender: Sender, fate: str) -> None:
    await sender.leader.run_pass()
    sender.store.lose_answer = fate
    await sender.poll()
    await sender.poll()
    assert await sender.has_moved()


async def test_interrupt_withdraws_the_request(sender: Sender) -> None:
    await sender.send()
    sender.task.cancel()
    await _let_tasks_run()
    assert sender.delivery.outcome.startswith(CANCELLED)
    assert not await sender.has_moved()


async def test_interrupt_after_the_answer_reports_it(sender: Sender) -> None:
    await sender.send()
    assert await sender.has_moved()
    sender.task.cancel()
    await _let_tasks_run()
    assert sender.delivery.outcome.startswith("the leader had already accepted it: pool web moves")


async def test_answer_at_the_time_limit_counts(sender: Sender) -> None:
    await sender.send()
    assert await sender.has_moved()
    sender.world.clock.seconds += RESPONSE_TIMEOUT_S
    await sender.poll()
    assert sender.task.result().accepted


@pytest.mark.parametrize(("is_sent", "outcome"), [(False, CANCELLED), (True, UNKNOWN)])
async def test_loss_of_etcd_says_whether_the_outcome_is_known(sender: Sender, is_sent: bool, outcome: str) -> None:
    if is_sent:
        await sender.send()
    sender.store.reachable = False
    await sender.poll()
    sender.world.clock.seconds += RESPONSE_TIMEOUT_S
    await sender.poll()
    with pytest.raises(BgplbError) as raised:
        sender.task.result()
    assert (raised.value.code, str(raised.value).splitlines()[-1]) == (ExitCode.UNREACHABLE, outcome)
    assert not await sender.has_moved()
