"""An egress policy's state, history and Kubernetes status come from firing the rows of its table."""

from dataclasses import replace

import pytest

from fsm.egress import failover
from fsm.egress.table import CONFIRMED, FAILOVER_EVENTS, IGNORES, POLICY, ROWS, STATES, E, S, event_for
from fsm.health.served import availability
from fsm.pool.table import POOL
from fsm.table import Table
from orchestrator.kube.api.resources import Metadata, Object
from orchestrator.kube.status import egress_status
from orchestrator.status.egress_history import merged_history
from tests.support.leader.model import KEYS
from tests.support.leader.policy_site import KEY, ONE, TWO, WEB, active


@pytest.fixture(autouse=True)
def fresh_cache():
    failover.follow.cache_clear()
    yield
    failover.follow.cache_clear()


def states(site):
    """The policy's state in `fsm dump` and in Kubernetes."""
    site.replica.sync()
    (write,) = egress_status.for_policy(Object(Metadata("web", "team")), site.replica.cache, True, {}, "now")
    return site.dump()["policies"][0]["state"], write.body["status"]["state"]


async def drain_and_lose_both_gateways(site):
    assert (await site.request("drain", ONE.pool)).accepted
    for _ in site.gateways:
        await site.round(site.replica, ticks=8)
        site.power_cut(site.machine(ONE.pool).owner)
    await site.round(site.replica, ticks=8)


def redirect_to_orphaned(monkeypatch, event):
    rows = [replace(row, dest=S.ORPHANED) if row.event == event else row for row in ROWS]
    monkeypatch.setattr(failover, "POLICY", Table(POLICY.name, POLICY.initial, STATES, tuple(E), rows, IGNORES))
    failover.follow.cache_clear()


async def test_leader_fires_every_event_of_the_egress_policy_table(monkeypatch):
    fired, fire = set(), POLICY.fire

    def recording(draft, event):
        if accepted := fire(draft, event):
            fired.add(event)
        return accepted

    monkeypatch.setattr(POLICY, "fire", recording)
    site = await active(WEB)
    await drain_and_lose_both_gateways(site)
    site.transitions()
    await site.report(WEB, error="VRF vrf1 is down")
    await site.report(WEB, route="")
    site.put(KEY, replace(site.replica.cache.egress_policies()[WEB.name], state="Pending"))  # as a release stored it
    await site.apply((TWO,), WEB)
    assert (await site.request("egress-reassign", WEB.name, "two")).accepted
    await site.report(WEB)
    site.expire("node", "node-1")
    await site.round(site.replica)
    await site.apply((TWO,))
    await site.apply((TWO,), replace(WEB, vpc="other"))
    assert (await site.request("egress-forget", "node-1")).accepted
    assert set(E) - fired == set()


@pytest.mark.parametrize("state", CONFIRMED)
async def test_egress_policy_state_in_status_and_kubernetes_comes_from_the_transition_table(state, monkeypatch):
    site = await active(WEB)
    stored = S.STRANDED if state == S.ACTIVE_HEALTHY else S.ACTIVE_HEALTHY
    site.put(KEY, replace(site.replica.cache.egress_policies()[WEB.name], state=stored))
    site.put(KEYS.machine("pool", ONE.pool), replace(site.machine(ONE.pool), state=state))
    assert states(site) == (state, state)
    redirect_to_orphaned(monkeypatch, FAILOVER_EVENTS[state])
    assert states(site) == (S.ORPHANED, S.ORPHANED)


@pytest.mark.parametrize(("state", "event"), FAILOVER_EVENTS.items())
async def test_egress_policy_failover_history_comes_from_the_transition_table(state, event, monkeypatch):
    site = await active(WEB)
    await drain_and_lose_both_gateways(site)
    found = site.dump()

    def destinations():
        return {
            each["to"] for each in merged_history(found["policies"][0], found["machines"]) if each["event"] == event
        }

    assert destinations() == {state}
    redirect_to_orphaned(monkeypatch, event)
    assert destinations() == {S.ORPHANED}


@pytest.mark.parametrize("stored", CONFIRMED)
def test_egress_policy_reaches_its_pools_state_from_any_stored_state(stored):
    for state, event in FAILOVER_EVENTS.items():
        assert failover.state_after(stored, event) == state
        assert set(failover.follow(stored, event)) <= POLICY.transitions


def test_each_pool_transition_causes_at_most_one_egress_policy_transition():
    def event(pool_state):
        return event_for(pool_state, availability(pool_state, "gw-a", {}).served)

    for _, source, destination in POOL.transitions:
        state = failover.state_after(S.ACTIVE_HEALTHY, event(source))
        assert len(failover.follow(state, event(destination))) <= 1, (source, destination)


def test_egress_policy_failover_transitions_have_no_guards_or_actions():
    """Their results are shared by all policies, and never stored."""
    rows = [row for row in ROWS if row.event in FAILOVER_EVENTS.values()]
    assert {(row.guard, row.actions) for row in rows} == {(None, ())}


async def test_egress_policy_history_shows_steps_trimmed_from_the_pool_history_without_a_time():
    site = await active(WEB)
    site.power_cut(site.machine(ONE.pool).owner)
    await site.round(site.replica, ticks=4)
    found = site.dump()
    for pool in found["machines"]:
        last = max(step["seq"] for step in pool["history"] if step["to"] == "PeerUpdated")
        pool["history"] = [step for step in pool["history"] if step["seq"] >= last]
    assert [
        (each["to"], bool(each["at"])) for each in merged_history(found["policies"][0], found["machines"])[-5:]
    ] == [
        ("FailureDetected", False),
        ("Withdrawn", False),
        ("PeerUpdated", True),
        ("StandbyAdvertising", True),
        ("ActiveHealthy", True),
    ]
