"""A failure of one pool, in the store or in the leader, does not block the others."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from fsm.kinds import KINDS
from fsm.pool.desired import pool_desired
from fsm.records import EdgeGatewaySpec, PoolRecord, PoolSpec
from orchestrator.leader.committer import MAX_CONSECUTIVE_REFUSALS
from orchestrator.store.port import Guard, Op, Refused, TxnResult
from tests.support.etcd.fake import FakeStore
from tests.support.leader.model import MAIL, WEB, World, group, other, pool, settled


class RefusingStore(FakeStore):
    """Rejects the transactions that write certain pools, or all transactions."""

    refused: tuple[str, ...] = ()

    async def txn(self, guards: Sequence[Guard], ops: Sequence[Op]) -> TxnResult:
        if any(name in getattr(op, "key", "") for op in ops for name in self.refused):
            raise Refused("request is too large")
        return await super().txn(guards, ops)


async def test_refused_write_for_one_pool_does_not_block_other_pools() -> None:
    world = World()
    store = RefusingStore(world.server)
    leader = world.leader(store=store)
    leader.offer(group(), WEB, MAIL)
    await world.round(leader, ticks=8)
    owners = {name: world.machine(name).owner for name in ("web", "mail")}
    store.refused = ("pool/mail",)
    world.submit("drain", "mail")
    world.submit("drain", "web")
    await leader.run_pass()
    assert world.machine("web").state == "Draining", "in the same turn"
    await world.round(leader, ticks=12)
    assert world.machine("web").owner != owners["web"] and world.machine("mail").owner == owners["mail"]
    assert leader.loop.problems() == ("pool mail: reconcile failed: request is too large",)
    messages = [event for event, _ in leader.logged if "reconcile failed" in event]
    assert len(messages) == 1, "one line for one trouble, not one a try"
    store.refused = ()
    await world.round(leader, ticks=12)
    assert world.machine("mail").owner != owners["mail"] and leader.loop.problems() == ()


async def test_leader_retries_when_the_store_refuses_every_write() -> None:
    world, leader = await settled(group(), *(pool(f"web-{n}", f"192.0.2.{n}/32") for n in range(6)))
    real, tries = leader.store.txn, 0

    async def txn(guards: object, ops: object) -> TxnResult:
        nonlocal tries
        tries += 1
        raise Refused("no space left")

    leader.store.txn = txn  # type: ignore[method-assign]
    owner = world.machine("web-0").owner
    world.power_cut(owner or "")
    world.run_agents()
    assert not await leader.run_pass()
    assert tries == 1 + MAX_CONSECUTIVE_REFUSALS, "all together, and then some alone"
    leader.store.txn = real  # type: ignore[method-assign]
    await world.round(leader, ticks=8)
    assert {world.machine(f"web-{n}").owner for n in range(6)} == {other(owner)}


async def test_exception_in_one_pool_does_not_block_other_pools(monkeypatch: pytest.MonkeyPatch) -> None:
    """Any exception is logged with its location and reported, and the pool is retried."""
    world, leader = await settled(group(), WEB, MAIL)

    def broken(record: PoolRecord, spec: PoolSpec, group: EdgeGatewaySpec) -> Any:
        if record.name == "mail":
            raise KeyError("gw-x")
        return pool_desired(record, spec, group)

    monkeypatch.setitem(KINDS, "pool", replace(KINDS["pool"], desired=broken))
    owner = world.machine().owner
    world.submit("drain", "web")
    await world.round(leader, ticks=12)
    assert world.machine().owner != owner
    assert leader.loop.problems() == ("pool mail: reconcile failed: KeyError: 'gw-x'",)
    assert [fields["exc_info"] for event, fields in leader.logged if "reconcile failed" in event] == [True]
    monkeypatch.undo()
    await world.round(leader, ticks=8)
    assert leader.loop.problems() == ()


async def test_exception_in_housekeeping_or_requests_does_not_block_pools(monkeypatch: pytest.MonkeyPatch) -> None:
    world, leader = await settled()
    owner = world.machine().owner

    def broken(*_: object) -> object:
        raise LookupError("nobody foresaw this")

    monkeypatch.setattr("orchestrator.leader.housekeeping.tunnel_configs", broken)
    monkeypatch.setattr("orchestrator.leader.housekeeping.decide", broken)
    request = world.submit("hold", "web")
    world.power_cut(str(owner))
    await world.round(leader, ticks=4)
    assert world.machine().owner == other(owner)
    assert "the leader failed at it: LookupError: nobody foresaw this" in world.answer(request).answer
    assert "manifests and tunnel configs: reconcile failed: LookupError: nobody foresaw this" in leader.loop.problems()
    monkeypatch.undo()
    await world.round(leader, ticks=8)
    assert leader.loop.problems() == ()
