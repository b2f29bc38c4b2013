"""Assignments and pools outlast the loss of the cluster or of etcd's recent state, with a running orchestrator."""

from dataclasses import replace

import pytest

from fsm.placement import rank
from fsm.records import EgressPolicySpec, NetworkGatewaySpec, PoolSpec
from fsm.records.claims import CLAIMS_KIND, ClaimBucket
from orchestrator.kube.api.resources import GROUPS, NAMESPACES, NETWORK_GATEWAYS, NODES, POLICIES, POOLS
from orchestrator.kube.inputs import vanished as inputs_vanished
from orchestrator.process.clock import wall_ms
from orchestrator.store.identity.generation import Meta
from orchestrator.store.port import Delete
from tests.contract.kubernetes.addresses import request, vanished
from tests.contract.kubernetes.fake_api import refusal
from tests.contract.kubernetes.operators import fake_server, operator_on_fake_api
from tests.support.kubernetes.kubectl import GROUP, METALLB, OURS, WEB, condition_of, query_orchestrator, ready
from tests.support.leader.model import KEYS
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

__all__ = ["fake_server", "operator_on_fake_api"]
TEAM, KEY = POLICIES.in_namespace("team"), KEYS.spec(POLICIES.kind, "team.web")
HASHED, OTHER = rank("team.web", ("out-1", "out-2"))


def stored(operator):
    return operator.orchestrators.world.read(KEY, EgressPolicySpec)


async def add_pool(operator, name):
    await operator.apply(GROUPS, "group", GROUP)
    await operator.apply(POOLS, name, WEB | {"addresses": [f"192.0.2.20{name[-1]}/32"]})


async def add_gateway(operator, name):
    await add_pool(operator, name)
    spec = {"poolRef": name, "egressSID": f"2001:db8:a{name[-1]}::/48", "inner": [f"100.7{name[-1]}.0.0/18"]}
    await operator.apply(NETWORK_GATEWAYS, name, spec)
    await operator.until(NETWORK_GATEWAYS, name, ready, "it is served")


async def add_policy(operator):
    """Apply the policy, and return its first assignment."""
    head = {"name": "team", "labels": {"vpc.networking.example.net/vpc-1": ""}}
    await operator.api.apply(f"{NAMESPACES.path}/team", {"metadata": head}, "kubectl")
    await operator.apply(TEAM, "web", {"vpcRef": "vpc-1", "vpcAttachmentRef": "lan"})
    return assigned(await operator.until(TEAM, "web", assigned, "it is assigned"))


def assigned(policy):
    return policy.get("status", {}).get("assignedGatewayNode")


@pytest.fixture
async def site(operator_on_fake_api):
    """A policy whose NetworkGateway is not the one that a new policy would get."""
    operator, _ = operator_on_fake_api
    await operator.start()
    await add_gateway(operator, OTHER)
    await add_policy(operator)
    await add_gateway(operator, HASHED)
    return operator_on_fake_api


async def test_a_vanished_policy_loses_its_routes_and_waits_for_its_own_gateway(site):
    operator, server = site
    await server.forget()
    await eventually(lambda: stored(operator) is None, "it may no longer send")
    assert "NetworkEgressPolicy/team/web" in vanished(operator)
    await operator.orchestrators.kill("orch-1")
    await operator.start("orch-2")
    await add_gateway(operator, HASHED)
    assert await add_policy(operator) == OTHER
    await add_pool(operator, OTHER)
    await operator.until(POOLS, OTHER, lambda found: f"release NetworkGateway/{OTHER}" in str(found), "it is claimed")
    assert await operator.get(METALLB, OTHER) is None
    await add_gateway(operator, OTHER)
    await eventually(lambda: not vanished(operator), "all claims have ended")
    assert stored(operator).gateway == OTHER


async def test_a_rebuild_does_not_start_to_enforce_the_connection_limit_of_an_old_gateway(site):
    operator, server = site
    world, keys = operator.orchestrators.world, [KEYS.spec(NETWORK_GATEWAYS.kind, name) for name in (OTHER, HASHED)]
    await operator.orchestrators.kill("orch-1")
    world.put(keys[0], replace(world.read(keys[0], NetworkGatewaySpec), default_enforced=False))
    await server.forget()
    await operator.start("orch-2")
    await eventually(lambda: not world.read(keys[0], NetworkGatewaySpec), "it has vanished")
    for name in (OTHER, HASHED):
        await add_gateway(operator, name)
    assert [world.read(key, NetworkGatewaySpec).limit_enforced for key in keys] == [False, True]


async def test_a_deleted_policy_claims_nothing(site):
    operator, _ = site
    await operator.delete(TEAM, "web")
    await eventually(lambda: stored(operator) is None, "it is deleted")
    assert (vanished(operator), await add_policy(operator)) == (set(), HASHED)


async def test_the_cluster_remembers_what_an_older_backup_lacks(site):
    operator, _ = site
    orchestrators = operator.orchestrators
    await orchestrators.kill("orch-1")
    orchestrators.world.server.commit([Delete(KEY)])
    await operator.start("orch-2")
    await eventually(lambda: stored(operator), "it is stored again")
    backup = stored(operator)
    assert backup.gateway == OTHER
    assert (await request(operator, "egress-reassign", "team.web", HASHED)).accepted
    await operator.until(TEAM, "web", lambda found: assigned(found) == HASHED, "it is published")
    await orchestrators.kill("orch-2")
    orchestrators.world.put(KEY, backup)
    await operator.start("orch-3")
    await eventually(lambda: stored(operator).gateway == HASHED, "the later assignment counts")


async def test_a_reassignment_outlasts_a_restore_although_the_status_lacks_its_time(site):
    operator, _ = site
    orchestrators, world, backup = operator.orchestrators, operator.orchestrators.world, stored(operator)
    assert (await request(operator, "egress-reassign", "team.web", HASHED)).accepted
    found = await operator.until(TEAM, "web", lambda found: assigned(found) == HASHED, "it is published")
    await orchestrators.kill("orch-1")
    del found["status"]["assignedTime"]
    await operator.api.apply(f"{TEAM.path}/web/status", {"status": found["status"]})
    world.put(KEY, backup)
    world.put(KEYS.meta, replace(world.read(KEYS.meta, Meta), restored_ms=wall_ms()))
    await operator.start("orch-2")
    await eventually(lambda: stored(operator).gateway == HASHED, "the cluster's assignment counts")
    assert (await request(operator, "egress-reassign", "team.web", OTHER)).accepted
    await operator.until(TEAM, "web", lambda found: assigned(found) == OTHER, "a later one counts again")


async def test_status_names_claimed_addresses_that_stay_open_until_they_can_be_closed(
    operator_on_fake_api, monkeypatch
):
    operator, server = operator_on_fake_api
    world = operator.orchestrators.world
    monkeypatch.setattr(inputs_vanished, "MAX_CLOSED", 1)

    async def serve(number):
        metadata = {"name": f"s{number}", "annotations": {"metallb.io/ip-allocated-from-pool": "web"}}
        status = {"loadBalancer": {"ingress": [{"ip": f"192.0.2.{number}"}]}}
        await operator.api.apply(f"{OURS.path}/s{number}", {"metadata": metadata})
        await operator.api.apply(f"{OURS.path}/s{number}/status", {"status": status})

    def claims():
        return sum(len(world.read(key, ClaimBucket).claims) for key in world.keys_under(f"spec/{CLAIMS_KIND}/"))

    await operator.serving()
    for number in range(3):
        await serve(number)
    await eventually(lambda: claims() == 3, "all have a claim")
    await operator.orchestrators.kill("orch-1")
    await server.forget()
    await serve(1)
    await operator.serving()
    await operator.until(POOLS, "web", lambda x: condition_of(x, "Degraded") == "True ClaimedAddressesOpen", "told")
    status = await query_orchestrator(operator, {"cmd": "status"})
    assert "EIPPool web: 1 of its claimed addresses stay open" in str(status["problems"])
    await operator.delete(OURS, "s1")
    await operator.until(POOLS, "web", lambda x: condition_of(x, "Degraded").startswith("False"), "it has recovered")
    assert world.read(KEYS.spec(POOLS.kind, "web"), PoolSpec).closed == ("192.0.2.0/30",)


async def test_metallb_is_not_given_the_narrower_pool_of_a_backup(operator_on_fake_api):
    operator, server = operator_on_fake_api
    await operator.serving()
    world, key, wide = operator.orchestrators.world, KEYS.spec(POOLS.kind, "web"), ["192.0.2.0/25"]
    backup = world.read(key, PoolSpec)
    await operator.apply(POOLS, "web", WEB | {"addresses": wide})
    await operator.until(METALLB, "web", lambda found: found and found["spec"]["addresses"] == wide, "it is widened")
    await operator.until(POOLS, "web", lambda found: found["status"]["addressesFree"] == 128, "it is published")
    await operator.orchestrators.kill("orch-1")
    world.put(key, backup)
    server.writes.clear()
    server.refuse = lambda request: refusal(500) if request.path == NODES.path else None  # delays the desired state
    await operator.start("orch-2")
    await operator.until(POOLS, "web", lambda found: found["status"].get("addressesFree") == 64, "the backup counts")
    server.refuse = lambda request: None
    await operator.until(POOLS, "web", lambda found: found["status"].get("addressesFree") == 128, "it has caught up")
    assert not [each for each in server.writes if METALLB.plural in each]
