"""An agent restores its own deleted store keys while its lease is valid, and no other agent's."""

import asyncio

import pytest

from fsm.records import AgentRecord, EdgeReport
from fsm.records.reports import DuplicateReport
from orchestrator.store.port import Delete, Put, Refused, Snapshot
from orchestrator.store.schema.records import decode, encode
from orchestrator.store.session.duplicates import FREE_FOR_S, is_renewed, report_key, wait_until_free
from orchestrator.store.session.registration import VERIFY_INTERVAL_S, NameTaken
from tests.support.agents.fakes import KEYS
from tests.support.agents.link_world import AGENT, OBSERVED, SessionWorld
from tests.support.etcd.fake import FakeStore


@pytest.mark.parametrize("key", [AGENT, OBSERVED, KEYS.heartbeat("edge", "edge-1")])
async def test_agent_restores_its_externally_deleted_keys(net: SessionWorld, key: str) -> None:
    linked = net.start()
    linked.report(EdgeReport("i-1"))
    await net.clock.advance(1.0)
    lease = linked.session.lease_id
    net.server.commit([Delete(key)])
    await net.clock.advance(11.0)
    assert net.server.items[key].lease == linked.session.lease_id == lease
    assert net.observed() == EdgeReport("i-1")


async def test_agent_restores_its_externally_changed_report(net: SessionWorld) -> None:
    linked = net.start()
    linked.report(EdgeReport("i-1", bird="up"))
    await net.clock.advance(1.0)
    net.server.commit([Put(OBSERVED, encode(EdgeReport("i-1", bird="silent")), linked.session.lease_id)])
    await net.clock.advance(11.0)
    assert net.observed() == EdgeReport("i-1", bird="up")


async def test_agent_keeps_reporting_when_it_may_not_read_its_reports(net: SessionWorld) -> None:
    class Confined(FakeStore):
        async def list(self, prefix: str) -> Snapshot:
            if prefix == KEYS.observed_prefix("edge", "edge-1"):
                raise Refused("permission denied")
            return await super().list(prefix)

    linked = net.start(store=Confined(net.server))
    await net.clock.advance(25.0)
    linked.report(EdgeReport("i-1"))
    await net.clock.advance(1.0)
    assert net.observed() == EdgeReport("i-1")
    assert [said for said in linked.logged if "bootstrap-auth" in said] == [
        "reports cannot be verified; 'bgplb etcd bootstrap-auth' allows it"
    ]


async def test_one_of_two_cloned_agents_exits_with_a_reason(net: SessionWorld) -> None:
    """The clone includes the state directory, so the new agent cannot tell the other from its own previous run."""
    first = net.start("i-1")
    first.report(EdgeReport("i-1", bird="up"))
    await net.clock.advance(1.0)
    second = net.start("i-1")
    await net.clock.advance(12.0)
    with pytest.raises(ExceptionGroup) as ended:
        await first.task
    assert ended.group_contains(NameTaken, match="the same installation")
    assert not second.task.done()
    assert net.server.items[AGENT].lease == second.session.lease_id


async def test_registration_without_a_lease_does_not_block_an_agent(net: SessionWorld) -> None:
    """Such a key was written by hand or outlived its lease, so no live agent holds it."""
    net.server.commit([Put(AGENT, encode(AgentRecord("edge-1", "edge", "i-dead", "1", "key")))])
    linked = net.start("i-1")
    await net.clock.advance(1.0)
    assert not linked.task.done()
    assert decode(net.server.items[AGENT].value, AgentRecord, AGENT).instance == "i-1"
    assert net.server.items[AGENT].lease == linked.session.lease_id


async def test_renewed_certificate_updates_the_registration(net: SessionWorld) -> None:
    net.start("i-1")
    await net.clock.advance(1.0)
    first = net.server.items[AGENT]
    await net.clock.advance(3 * VERIFY_INTERVAL_S)
    assert net.server.items[AGENT] == first  # nothing is written while nothing changes
    net.certificate_ends_ms = 7
    await net.clock.advance(VERIFY_INTERVAL_S + 1)
    assert decode(net.server.items[AGENT].value, AgentRecord, AGENT).certificate_ends_ms == 7


async def test_booting_clone_leaves_the_registration_to_the_running_host(net: SessionWorld) -> None:
    first = net.start("i-1")
    await net.clock.advance(1.0)
    copy = net.start("i-1")
    copy.link.defer_to_registrant()
    await net.clock.advance(6.0)
    with pytest.raises(NameTaken):
        await copy.task
    await net.clock.advance(2 * VERIFY_INTERVAL_S)
    assert not first.task.done()
    assert net.server.items[AGENT].lease == first.session.lease_id


async def test_host_rebooting_within_its_lease_is_not_taken_for_a_clone(net: SessionWorld) -> None:
    first = net.start("i-1")
    await net.clock.advance(1.0)
    await net.stop(first)
    watch = asyncio.create_task(is_renewed(net.server.client(), AGENT, net.clock))
    again = net.start("i-1")
    again.link.defer_to_registrant()
    await net.clock.advance(2.0)
    await first.store.keepalive(first.session.lease_id)  # as after an election in etcd
    await net.clock.advance(5.0)
    assert not await watch
    assert net.server.items[AGENT].lease == again.session.lease_id


async def test_cloned_agent_is_reported_and_waits_through_a_restart_of_the_original(net: SessionWorld) -> None:
    report, key = DuplicateReport("copy", "192.168.1.14"), report_key(KEYS, "edge", "edge-1")
    first = net.start("i-1")
    waiting = asyncio.create_task(
        wait_until_free(net.server.client(), KEYS, net.clock, "edge", "edge-1", lambda: report)
    )
    await net.clock.advance(60.0)
    assert decode(net.server.items[key].value, DuplicateReport, key) == report
    await net.stop(first)
    await net.clock.advance(FREE_FOR_S - 5)
    again = net.start("i-1")
    await net.clock.advance(60.0)
    assert not waiting.done()
    await net.stop(again)
    await net.clock.advance(FREE_FOR_S + 6)
    await asyncio.wait_for(waiting, 20)
    assert key not in net.server.items
