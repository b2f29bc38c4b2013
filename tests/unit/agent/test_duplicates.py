"""A cloned agent tells a live holder of its name from a dead one, and waits for it. In virtual time."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, call

import pytest

from dataplane.diff import DeleteLink
from dataplane.errors import DataplaneError
from dataplane.model import KernelState, Link
from fsm.records.reports import DuplicateReport
from orchestrator.daemons import duplicates as wiring
from orchestrator.store.port import LeaseLost, Unavailable
from orchestrator.store.schema.records import encode
from orchestrator.store.session import duplicates
from orchestrator.store.session.registration import NameTaken
from tests.support.agents.fakes import KEYS

AGENT, REPORT = KEYS.agent("node", "gw-a"), DuplicateReport("copy", "192.168.1.14")
TUNNEL = Link("bgplb-e0", "wireguard", 1280, "bgplb:edge-1")
FOREIGN, PROBE = Link("wg0", "wireguard", 1420), Link("bgplb-p0", "veth", 1500, "bgplb:probe")


class Clock:
    seconds = 100.0

    def now(self):
        return self.seconds

    async def sleep(self, seconds):
        self.seconds += seconds
        assert self.seconds < 1000, "it waits for ever"


def store_with_lease(clock, renewed_at, ttl_s=5):
    """A store whose lease 7 holds the registration, and was last renewed at 100 s."""

    async def time_to_live(lease):
        left_s = max(each for each in (100, *renewed_at) if each <= clock.now()) + ttl_s - clock.now()
        if lease != 7 or left_s < -3:  # etcd ends an expired lease some time later
            raise LeaseLost(7)
        return max(int(left_s), 0)

    return AsyncMock(get=AsyncMock(side_effect={AGENT: SimpleNamespace(lease=7)}.get), time_to_live=time_to_live)


@pytest.mark.parametrize(
    ("renewed_at", "is_live"),
    [
        ((), False),
        ((102,), False),
        ((102, 104), True),
        (range(100, 200), True),
        ((100.5, 101.5), True),
        ((100.25, 100.5), False),
    ],
)
async def test_only_two_renewals_prove_a_live_holder(renewed_at, is_live):
    clock = Clock()
    assert await duplicates.is_renewed(store_with_lease(clock, renewed_at), AGENT, clock) is is_live


@pytest.mark.parametrize("registration", [None, SimpleNamespace(lease=0)])
async def test_a_name_without_a_lease_has_no_live_holder(registration):
    store = AsyncMock(get=AsyncMock(return_value=registration))
    assert not await duplicates.is_renewed(store, AGENT, Clock())
    store.time_to_live.assert_not_called()


@pytest.mark.parametrize("until_160_s", ["registered", "etcd is down"])
async def test_a_clone_counts_only_time_in_which_it_saw_the_name_free(until_160_s):
    async def get(key):
        if clock.now() <= 160 and until_160_s == "etcd is down":
            raise Unavailable("down")
        return object() if clock.now() <= 160 and key == AGENT else None

    clock, store = Clock(), AsyncMock(get=get)
    store.grant.side_effect = [SimpleNamespace(lease_id=lease) for lease in (8, 9)]
    store.keepalive.side_effect = [LeaseLost(7), *[None] * 100]
    store.revoke.side_effect = Unavailable("down")
    await duplicates.wait_until_free(store, KEYS, clock, "node", "gw-a", lambda: REPORT)
    assert clock.now() == 160 + duplicates.FREE_FOR_S
    key = duplicates.report_key(KEYS, "node", "gw-a")
    assert store.put.call_args_list == [call(key, encode(REPORT), lease) for lease in (8, 9)]
    assert store.grant.call_args == call(duplicates.REPORT_TTL_S)
    assert store.keepalive.call_args == store.revoke.call_args == call(9)


def agent(role, links, *, other_is_live):
    runtime = Mock(role=role, keys=KEYS, clock=Clock(), kernel=AsyncMock(), run=AsyncMock())
    runtime.name = "gw-a"
    runtime.kernel.netlink.read.side_effect = {(): KernelState(links=frozenset(links))}.get
    store = store_with_lease(runtime.clock, (102, 104) if other_is_live else ())
    registered = {KEYS.agent(role, "gw-a"): SimpleNamespace(lease=7)}
    store.get.side_effect = lambda key: registered.get(key) if runtime.clock.now() < 110 else None
    return runtime, store


@pytest.mark.parametrize(
    ("role", "links", "other_is_live", "marked", "waits"),
    [
        ("node", [FOREIGN], True, False, True),
        ("node", [], False, False, False),
        ("node", [TUNNEL], True, False, False),
        ("edge", [], True, False, False),
        ("edge", [TUNNEL], True, True, True),
    ],
)
async def test_a_booting_clone_and_one_that_lost_its_name_wait(tmp_path, role, links, other_is_live, marked, waits):
    runtime, store = agent(role, links, other_is_live=other_is_live)
    if marked:
        (tmp_path / wiring.MARKER).touch()
    await wiring.run_unless_duplicate(runtime, SimpleNamespace(run_dir=tmp_path), store)
    problem = call.set(wiring.PROBLEM, "another host runs as gw-a; this one waits until it has gone")
    assert runtime.problems.mock_calls == ([problem, call.clear(wiring.PROBLEM)] if waits else [])
    assert (runtime.clock.now() > 106 + duplicates.FREE_FOR_S) is waits
    assert runtime.store_session.defer_to_registrant.called is (TUNNEL not in links)
    assert runtime.run.await_count == 1 and not list(tmp_path.iterdir())


@pytest.mark.parametrize("role", ["node", "edge"])
@pytest.mark.parametrize("other", ["live", "dead", "unknown"])
@pytest.mark.parametrize("folder", [".", "missing"])
async def test_a_gateway_that_loses_its_name_to_a_live_host_removes_its_tunnels(tmp_path, role, other, folder):
    runtime, store = agent(role, [TUNNEL, FOREIGN, PROBE], other_is_live=other == "live")
    runtime.run.side_effect = ExceptionGroup("agent", [NameTaken("taken")])
    if folder == "missing":  # the agent must end for its name even if every step fails
        runtime.kernel.apply.side_effect = DataplaneError
    if other == "unknown":
        store.get.side_effect = Unavailable("down")
    with pytest.RaisesGroup(NameTaken):
        await wiring.run_unless_duplicate(runtime, SimpleNamespace(run_dir=tmp_path / folder), store)
    assert (tmp_path / wiring.MARKER).exists() is ((other, folder) == ("live", "."))
    removed = [call([DeleteLink(TUNNEL.name)])] if (role, other) == ("node", "live") else []
    assert runtime.kernel.apply.call_args_list == removed


async def test_a_booting_gateway_does_not_wait_for_a_silent_etcd(tmp_path, monkeypatch):
    runtime, store = agent("node", [], other_is_live=True)
    store.get = lambda _key: asyncio.Event().wait()
    monkeypatch.setattr(wiring, "ETCD_TIMEOUT_S", 0)
    await wiring.run_unless_duplicate(runtime, SimpleNamespace(run_dir=tmp_path), store)
    assert runtime.run.await_count == 1
