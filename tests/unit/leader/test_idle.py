"""When a site becomes idle, and what an idle heartbeat proves. `tests.sim.idle` runs the whole site."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from fsm.health.gateway import GatewayView, HealthSnapshot, Liveness
from fsm.records import AgentRecord, EdgeGatewaySpec, EdgeReport, EdgeSpec, GatewayObservation, NodeReport, PoolRecord
from fsm.types import Health, Heartbeat, NotReady, PoolState
from orchestrator.config.sections import Lease
from orchestrator.leader.gateway_health import SharedFaults
from orchestrator.leader.idle import IdleCoordinator
from orchestrator.store.cache import StoreCache
from orchestrator.store.port import CreatedAt, Delete, Put
from orchestrator.store.schema.records import encode
from orchestrator.tasks.idle import IDLE_AFTER_S, IDLE_CAPABILITY, Pace
from tests.support.cli.fakes import KEYS, InstantClock
from tests.support.etcd.fake import FakeEtcd

EDGE = EdgeSpec("vps", "203.0.113.1", 64512)
GROUP = EdgeGatewaySpec("group", (EDGE,), ("gw-a",), 64513, profile="wan", slots={"gw-a": 0})
LEASE, IDLE_BEAT = 7, b'{"seq": 1, "idle": true}'


class CoordinatedSite:
    """A leader, an edge and a gateway that all understand idle heartbeats."""

    def __init__(self):
        self.clock, self.cache, self.pace, self.well = InstantClock(), StoreCache(KEYS, 1.0), Pace(), True
        self.etcd = FakeEtcd(self.clock)
        self.etcd.leases[LEASE], self.seen = (3, 1e9), 0
        self.coordinator = IdleCoordinator(
            store=self.etcd.client(), keys=KEYS, cache=self.cache, clock=self.clock, pace=self.pace,
            session=SimpleNamespace(lease_id=LEASE, late_in_s=lambda: 1.0),
            leads=lambda: True, guard=lambda: CreatedAt(KEYS.leader, 0), health=lambda: "well" if self.well else None,
        )  # fmt: skip
        self.set_group()
        for role, name in (("orchestrator", "vps"), ("edge", "vps"), ("node", "gw-a")):
            self.register(role, name, IDLE_CAPABILITY)

    def set_group(self, **fields):
        self.put(KEYS.spec("EdgeGateway", "group"), encode(replace(GROUP, **fields)))

    def register(self, role, name, *capabilities):
        self.put(KEYS.agent(role, name), encode(AgentRecord(name, role, "i", "1", capabilities=capabilities)))

    def put(self, key, value):
        self.etcd.commit([Put(key, value)])
        self.deliver()

    def deliver(self):
        for revision, changes in self.etcd.since(self.seen):
            self.seen = revision
            self.cache.apply(changes, self.clock.now())
            self.coordinator.on_changes(changes)

    async def permits_after(self, seconds):
        """The lease of each permit."""
        for _ in range(int(seconds)):
            self.clock.seconds += 1
            for agent in list(self.cache.agents):
                self.put(KEYS.heartbeat(*agent), IDLE_BEAT)
            await self.coordinator.tick()
            self.deliver()
        return [kv.lease for key, kv in self.etcd.items.items() if KEYS.is_idle_permit(key)]

    def gateway_in(self, seconds):
        return self.cache.liveness("node", "gw-a", self.clock.now() + seconds).heartbeat


@pytest.fixture
async def idle():
    site = CoordinatedSite()
    assert await site.permits_after(IDLE_AFTER_S + 1) == []
    assert (await site.permits_after(1), site.pace.is_idle) == ([LEASE, LEASE], True)
    return site


OBSTACLES = {
    "an orchestrator with its own timers": lambda site: site.register("orchestrator", "second"),
    "a gateway with its own timers": lambda site: site.register("node", "gw-a"),
    "unsettled health": lambda site: setattr(site, "well", False),
    "the default profile": lambda site: site.set_group(profile="fast"),
    "moves on stale heartbeats": lambda site: site.set_group(suspect_action="move"),
    "two edges": lambda site: site.set_group(edges=(EDGE, EdgeSpec("other", "203.0.113.2", 64512))),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
async def test_site_wakes_and_stays_awake_with(idle, obstacle):
    OBSTACLES[obstacle](idle)
    assert (await idle.permits_after(1), await idle.permits_after(60), idle.pace.is_idle) == ([], [], False)


@pytest.mark.parametrize("obstacle", OBSTACLES)
async def test_an_etcd_that_fills_up_overrides_only_the_profile(idle, obstacle):
    idle.coordinator.must_write_less = lambda: True
    OBSTACLES[obstacle](idle)
    assert bool(await idle.permits_after(60)) == (obstacle == "the default profile")
    idle.coordinator.must_write_less = lambda: False
    assert await idle.permits_after(1) == []


async def test_site_rests_once_a_deletion_waits_beyond_its_deadline(idle):
    record = PoolRecord("web", PoolState.TERMINATING, deadline_s=idle.clock.now() + 60)
    idle.put(KEYS.machine("pool", "web"), encode(record))
    assert (await idle.permits_after(60), await idle.permits_after(IDLE_AFTER_S + 1)) == ([], [LEASE, LEASE])


def report_session(site, edge, session):
    site.put(KEYS.host_report("edge", edge), encode(EdgeReport("i", {"gw-a": GatewayObservation(session)})))


def report_silence(site, *edges):
    site.put(KEYS.host_report("node", "gw-a"), encode(NodeReport("i", True, silent_edges=edges)))


EDGE_OBSTACLES = {
    "a silent edge": lambda site: report_silence(site, "other"),
    "an isolated edge": lambda site: report_session(site, "other", "down"),
    "an edge without agent": lambda site: site.etcd.commit([Delete(KEYS.host_report("edge", "other"))]),
}


@pytest.mark.parametrize("obstacle", EDGE_OBSTACLES)
async def test_a_site_of_independent_edges_wakes_for(obstacle):
    site = CoordinatedSite()
    site.set_group(edges=(EDGE, EdgeSpec("other", "203.0.113.2", 64512)), decided_by="edges")
    for agent in (*site.cache.agents, ("edge", "other")):
        site.register(*agent, IDLE_CAPABILITY)
    for edge in ("vps", "other"):
        report_session(site, edge, "up")
    report_silence(site)
    assert (await site.permits_after(IDLE_AFTER_S + 2), site.pace.is_idle) == ([LEASE] * 3, True)
    EDGE_OBSTACLES[obstacle](site)
    assert (await site.permits_after(1), await site.permits_after(60)) == ([], [LEASE] * 3)


@pytest.mark.parametrize(
    ("change", "rests_again"),
    [
        (lambda site: setattr(site.coordinator, "health", lambda: "both are dead"), True),
        (lambda site: report_silence(site, "vps"), True),
        (lambda site: setattr(site.coordinator, "health", lambda: None), False),
    ],
)
async def test_unhealthy_site_rests_while_it_is_stable(change, rests_again):
    site = CoordinatedSite()
    site.coordinator.health = lambda: "the standby is dead"
    report_silence(site)
    for agent in (*site.cache.agents, ("orchestrator", "second")):
        site.register(*agent, IDLE_CAPABILITY)
    assert (await site.permits_after(IDLE_AFTER_S + 2), site.pace.is_idle) == ([LEASE, LEASE], True)
    change(site)
    assert (await site.permits_after(1), site.pace.is_idle) == ([], False)
    assert bool(await site.permits_after(60)) == site.pace.is_idle == rests_again


def test_contact_with_an_idle_agent_breaks_only_when_no_heartbeat_arrives_at_all():
    site = CoordinatedSite()

    def contact_after(seconds, *beating):
        site.clock.seconds += seconds
        if beating:
            site.put(KEYS.heartbeat(*beating), IDLE_BEAT)
        return site.cache.contact_since_s("node", "gw-a", site.clock.now())

    began_s = site.clock.now()
    for _ in range(2):
        assert contact_after(0, "node", "gw-a") == began_s
        assert {contact_after(0.5, "orchestrator", "vps") for _ in range(20)} == {began_s}
    assert contact_after(2) is None
    assert contact_after(0, "orchestrator", "vps") == site.clock.now()


async def test_leader_wakes_at_once_for_a_second_orchestrator_and_then_rests_again(idle):
    idle.register("orchestrator", "second", IDLE_CAPABILITY)
    assert not idle.pace.is_idle
    assert (await idle.permits_after(60), idle.pace.is_idle) == ([LEASE, LEASE], True)


@pytest.mark.parametrize("key", [KEYS.checkpoint, KEYS.tunnels("vps"), KEYS.traffic("node", "gw-a")])
async def test_routine_write_wakes_nobody(idle, key):
    idle.put(key, b"{}")
    assert await idle.permits_after(1)


async def test_idle_agent_is_fresh_until_its_next_heartbeat_is_overdue_or_it_fails_to_wake(idle):
    assert [idle.gateway_in(31), idle.gateway_in(33)] == ["fresh", "stale"]
    idle.clock.seconds, idle.well = idle.clock.seconds + 20, False
    await idle.coordinator.tick()
    idle.deliver()
    assert [idle.gateway_in(0.9), idle.gateway_in(1.1)] == ["fresh", "stale"]


def test_timer_that_is_set_explicitly_applies_at_all_times():
    assert [Lease().allows_idle, Lease(heartbeat_every_ms=250).allows_idle] == [True, False]


@pytest.mark.parametrize("key", [KEYS.desired("node", "idle", "pool", "idle"), KEYS.machine("pool", "idle")])
def test_pool_may_be_named_idle(key):
    assert not KEYS.is_idle_permit(key)


@pytest.mark.parametrize(("is_idle", "expected"), [(True, Health.NONE), (False, Health.UNFIT)])
def test_standby_must_wake_up_before_it_proves_that_the_lan_works(is_idle, expected):
    views = {
        "gw-a": GatewayView("gw-a", Health.UNFIT, False, heartbeat_fresh=True, not_ready_codes=(NotReady.LAN_LOST,)),
        "gw-b": GatewayView("gw-b", Health.HEALTHY, True, heartbeat_fresh=True),
    }
    nodes = dict.fromkeys(views, Liveness(Heartbeat.FRESH, idle=is_idle))
    snapshot = HealthSnapshot(nodes=nodes, node_reports={"gw-a": NodeReport("i", True, lan_targets=1)})
    assert SharedFaults().apply(views, snapshot, 0.3, 100.0)["gw-a"].health is expected


@pytest.mark.parametrize(
    ("last_beat", "gap_s", "expected"),
    [(IDLE_BEAT, 8, [True, True, False]), (b"{}", 8, [True, True, False]), (IDLE_BEAT, 1.25, [False] * 3)],
)
def test_standby_is_no_proven_target_until_it_has_caught_up_after_an_outage_of_etcd(last_beat, gap_s, expected):
    """The backend may have died meanwhile, and the owner may be the first to say so."""
    site, faults = CoordinatedSite(), SharedFaults()
    views = {"gw-a": GatewayView("gw-a", Health.HEALTHY, True, heartbeat_fresh=True)}

    def is_catching_up(after_s, beat):
        site.clock.seconds += after_s
        if beat:
            site.put(KEYS.heartbeat("node", "gw-a"), beat)
        now = site.clock.now()
        return faults.apply(views, site.cache.health_snapshot(now), 0.3, now)["gw-a"].catching_up

    assert not any(is_catching_up(0.5, beat) for beat in (b"{}", b"{}", last_beat))
    first = None if last_beat == IDLE_BEAT else b"{}"
    assert [is_catching_up(gap_s, first), is_catching_up(0.25, b"{}"), is_catching_up(0.6, b"{}")] == expected
