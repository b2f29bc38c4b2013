"""The egress policy state machine, run by the real leader loop on the in-memory store."""

import json
from dataclasses import replace

import pytest

from fsm.records import (
    EgressPolicySpec,
    EgressReport,
    GatewayEgress,
)
from orchestrator.status.egress import policy_states
from tests.support.leader.model import KEYS, other
from tests.support.leader.policy_site import KEY, MAIL, ONE, TWO, WEB, PolicyWorld, active


async def test_a_policy_is_healthy_only_while_every_node_confirms_its_route():
    site = PolicyWorld()
    await site.apply((), WEB)
    await site.round(site.replica, ticks=8)
    assert site.status() == ("Pending", "no NetworkGateway offers egress")
    await site.apply((ONE,), WEB)
    assert site.status() == ("Unattached", "no node has the attachment lan of VPC web")
    await site.report(WEB)
    await site.report(WEB, node="node-2")
    await site.report(WEB)
    assert site.status() == ("Installing", "waiting for node-2 to confirm the route")
    await site.report(WEB, node="node-2")
    await site.report(WEB, error="VRF vrf1 does not exist")
    assert site.status() == ("RouteFailed", "node-1: VRF vrf1 does not exist")
    await site.report(WEB)
    site.expire("node", "node-2")
    assert site.status()[0] == "NodeSilent", "before any leader has recorded it"
    await site.round(site.replica)
    assert site.route(node="node-2") is not None
    assert site.transitions()[-4:] == ["ActiveHealthy", "RouteFailed", "ActiveHealthy", "NodeSilent"]


@pytest.mark.many
async def test_failover_takes_as_many_etcd_writes_with_1000_egress_policies_as_with_one():
    written = []
    for count in (1, 1000):
        site = await active(*(EgressPolicySpec(f"team.p{n}", f"vpc-{n}", "lan") for n in range(count)))
        owner, revision = site.machine("out-1").owner, site.server.revision
        site.power_cut(owner)
        await site.round(site.replica, ticks=4)
        assert site.state("out-1") == ("ActiveHealthy", other(owner))
        assert policy_states(site.replica.cache) == {"ActiveHealthy": count}
        keys = (change.key for _, changes in site.server.since(revision) for change in changes)
        written.append(sorted(key for key in keys if not key.startswith(KEYS.heartbeats_prefix)))
    assert written[0] == written[1]


async def test_policy_history_includes_the_moves_of_its_pool():
    site = await active(WEB)
    for verb in ("hold", "release", "drain"):
        assert (await site.request(verb, "out-1")).accepted
        await site.round(site.replica, ticks=4)
    for _ in site.gateways:
        site.power_cut(site.machine("out-1").owner)
        await site.round(site.replica, ticks=8)
    await site.report()
    assert " ".join(site.transitions()) == (
        "Unattached Installing ActiveHealthy Draining PeerUpdated StandbyAdvertising ActiveHealthy "
        "FailureDetected Withdrawn PeerUpdated StandbyAdvertising ActiveHealthy Stranded Unattached Unattached"
    )


@pytest.mark.parametrize("own_transitions", [False, True])
async def test_a_pool_held_on_a_dead_gateway_strands_its_policies(own_transitions):
    site = await active(WEB)
    assert (await site.request("hold", "out-1")).accepted
    await site.round(site.replica, ticks=4)
    assert site.status()[0] == "ActiveHealthy"
    owner, record = site.machine("out-1").owner, site.server.items[KEY]
    site.power_cut(owner)
    await site.round(site.replica, ticks=8)
    assert (site.state("out-1"), site.server.items[KEY]) == (("Held", owner), record)
    if own_transitions:
        await site.report(WEB, error="VRF vrf1 is down")
        await site.report(WEB)
    assert site.transitions()[-1] == "Stranded"
    assert owner in site.status()[1] and "while the pool is held" in site.status()[1]
    assert policy_states(site.replica.cache) == {"Stranded": 1}
    assert (await site.request("release", "out-1")).accepted
    await site.round(site.replica, ticks=8)
    assert site.transitions()[-2:] == ["StandbyAdvertising", "ActiveHealthy"]


@pytest.mark.parametrize("left", [(TWO,), (replace(ONE, pool="", locator=""), TWO)], ids=["deleted", "no egress"])
async def test_status_of_an_orphaned_egress_policy_names_its_deleted_gateway_and_the_fix(left):
    site = await active(WEB)
    await site.apply(left, WEB)
    state, message = site.status()
    assert (state, site.route()) == ("Orphaned", None)
    assert "NetworkGateway one was deleted" in message and "bgplb egress reassign team/web --to" in message
    assert (await site.request("egress-reassign", WEB.name, "two")).accepted
    assert site.status()[0] == "Installing", "the node still confirms the old route"
    await site.report(WEB)
    assert (site.transitions()[-1], site.route().locator) == ("ActiveHealthy", TWO.locator)


async def test_orphaned_policy_recovers_when_its_gateway_returns():
    site = await active(WEB)
    await site.apply((TWO,), WEB)
    await site.apply((ONE, TWO), WEB)
    await site.report(WEB)
    assert (site.transitions()[-1], site.route().locator) == ("ActiveHealthy", ONE.locator)


async def test_an_unreadable_gateway_record_orphans_no_policy():
    site = await active(WEB)
    before = site.server.items[KEY]
    site.put(KEYS.spec("NetworkGateway", "one"), {"name": 1})
    await site.round(site.replica)
    assert site.server.items[KEY] == before
    await site.report()
    assert site.status()[0] == "Unattached", "the manifest has repaired the record"


async def test_node_report_in_the_same_reconcile_pass_does_not_undo_an_egress_reassignment():
    site = await active(WEB)
    await site.apply((ONE, TWO), WEB)
    site.submit("egress-reassign", WEB.name, "two")
    await site.report(WEB, error="VRF vrf1 is down")
    assert site.route().locator == TWO.locator


@pytest.mark.parametrize("remaining", [(), (replace(WEB, vpc="elsewhere"),)], ids=["deleted", "other VPC"])
async def test_an_inner_address_is_not_reused_until_its_route_is_removed(remaining):
    site = await active(WEB)
    inner = site.route().inner
    await site.apply((ONE,), MAIL, *remaining)
    await site.report(MAIL, node="node-2")
    assert (site.status()[0], site.route()) == ("Unattached" if remaining else "Terminating", None)
    assert site.route(MAIL, "node-2").inner != inner
    await site.report(WEB)
    assert (KEY in site.server.items) == bool(remaining)
    for name in site.gateways:
        release = site.read(KEYS.desired("node", name, "egress", ONE.name), GatewayEgress).release
        site.put(KEYS.observed("node", name, "egress", "node"), EgressReport(flushed={ONE.name: release}))
    await site.round(site.replica)
    await site.report(MAIL, node="node-3")
    assert site.route(MAIL, "node-3").inner == inner


async def test_a_policy_can_be_recreated_while_it_terminates():
    site = await active(WEB)
    await site.apply((ONE,))
    await site.apply((ONE,), WEB)
    await site.report(WEB)
    assert site.transitions()[3:5] == ["Terminating", "Pending"]
    assert site.status()[0] == "ActiveHealthy"


async def test_egress_forget_request_detaches_a_dead_node_from_150_policies():
    policies = [EgressPolicySpec(f"team.p{n}", f"vpc-{n}", "lan") for n in range(150)]
    site = await active(WEB, *policies)
    assert "still reports" in (await site.request("egress-forget", "node-1")).answer
    site.expire("node", "node-1")
    await site.apply((ONE,), *policies)
    assert policy_states(site.replica.cache) == {"NodeSilent": 150, "Terminating": 1}
    assert (await site.request("egress-forget", "node-1")).accepted
    assert policy_states(site.replica.cache) == {"Unattached": 150}
    assert site.keys_under("desired/node/node-1") == []


async def test_egress_routes_are_kept_for_a_stored_policy_without_a_state():
    site = await active(WEB)
    route = site.server.items[KEYS.desired("node", "node-1", "tenant", WEB.name)]
    record = json.loads(site.server.items[KEY].value)
    site.put(KEY, {field: record[field] for field in ("name", "vpc", "attachment", "gateway", "places", "schema")})
    await site.apply((ONE, TWO), WEB)
    assert site.transitions()[-1] == "ActiveHealthy"
    assert site.server.items[route.key] == route
