"""The statuses and events of network gateways and egress policies, without a server."""

from collections.abc import Iterator

import pytest
from pydantic import ValidationError

from fsm.keys import MachineKey, ObservedKey, SpecKey
from fsm.pool.effects import Write
from fsm.records import EgressPolicySpec, EgressReport, NetworkGatewaySpec, PoolRecord, PoolSpec
from orchestrator.kube.api.resources import POLICIES, Json, Metadata, Object
from orchestrator.kube.egress_controller import POLICIES_WAIT_S, EgressController
from orchestrator.kube.status import patches
from orchestrator.kube.status.egress_status import for_network_gateway, for_policy
from orchestrator.manifests.egress import NetworkGatewayManifestSpec
from orchestrator.store.cache import StoreCache
from tests.support.leader.model import KEYS, ManualClock

POOL = PoolSpec("out", "192.0.2.0/24", ("192.0.2.200/32",), "group")
NETWORK_GATEWAY = NetworkGatewaySpec("one", "out", "2001:db8:a1::/48", ("100.64.0.0/18",))
SERVED = PoolRecord("out", "ActiveHealthy", owner="gw-a", standby="gw-b", epoch=3)


def cache_with(*reports: EgressReport) -> StoreCache:
    found = StoreCache(KEYS, 1.0)
    writes = [
        Write(SpecKey("EIPPool", "out"), POOL),
        Write(SpecKey("NetworkGateway", "one"), NETWORK_GATEWAY),
        Write(MachineKey("pool", "out"), SERVED),
        *(Write(ObservedKey("node", "gw-a", "egress", "node"), report) for report in reports),
    ]
    found.apply_committed(writes, 1)
    return found


def published(writes: Iterator[patches.Write]) -> tuple[Json, dict[str, str], list[tuple[str, str]]]:
    """The new status, each condition's status and reason, and the events."""
    (write,) = writes
    assert write.body is not None
    status: Json = write.body["status"]
    conditions = {each["type"]: f"{each['status']} {each['reason']}" for each in status["conditions"]}
    return status, conditions, [(event["type"], event["reason"]) for event in write.events]


def test_network_gateway_low_on_snat_ports_gets_a_condition_and_one_event() -> None:
    found = Object(Metadata("one"))
    first, conditions, events = published(
        for_network_gateway(found, cache_with(EgressReport(srv6_address="2001:db8:a::")), {}, "now")
    )
    assert conditions == {"Ready": "True Served", "PortsAvailable": "True Enough"}
    assert first["srv6Address"] == "2001:db8:a::"
    assert events == []

    found = Object(Metadata("one"), status=first)
    crowded = cache_with(EgressReport(crowded="192.0.2.200 uses 90 % of its ports"))
    second, conditions, events = published(for_network_gateway(found, crowded, {}, "later"))
    assert conditions["PortsAvailable"] == "False PortsLow"
    assert events == [("Warning", "PortsLow")]

    found = Object(Metadata("one"), status=second)
    assert list(for_network_gateway(found, crowded, {}, "even later")) == [], "it is said once"
    *_, events = published(for_network_gateway(found, cache_with(EgressReport()), {}, "at last"))
    assert events == [("Normal", "Enough")]


def test_policy_for_an_unowned_vpc_gets_one_event() -> None:
    found = Object(Metadata("internet", namespace="team"), {"vpcRef": "vpc-1"})
    status, conditions, events = published(for_policy(found, cache_with(), False, {}, "now"))
    assert conditions["Accepted"] == "False OwnershipDenied"
    assert events == [("Warning", "OwnershipDenied")]
    again = Object(found.metadata, found.spec, status)
    assert list(for_policy(again, cache_with(), False, {}, "later")) == []


@pytest.mark.parametrize("half", [{"poolRef": "out"}, {"egressSID": "2001:db8:a1::/48"}])
def test_network_gateway_needs_pool_and_sid_together(half: Json) -> None:
    with pytest.raises(ValidationError, match="together"):
        NetworkGatewayManifestSpec.model_validate(half)


@pytest.mark.parametrize("gateway_written", [True, False])
def test_egress_policy_status_waits_for_the_network_gateways_status_until_a_timeout(gateway_written: bool) -> None:
    cache, clock, subject = cache_with(), ManualClock(), (POLICIES.kind, "team.web")
    cache.apply_committed([Write(SpecKey(*subject), EgressPolicySpec("team.web", "vpc-1", "lan", "one"))], 2)
    controller = EgressController(None, clock, cache, "", lambda: None, lambda _: None, enqueue_now=None)
    _, gateways, policies = controller.informers
    policies.objects["team", "web"] = Object(Metadata("web", namespace="team"))
    gateways.objects["", "one"] = Object(Metadata("one"), status={"servingGatewayNode": "gw-b"})
    assert list(controller.plan(subject, {}, "now")) == []
    if gateway_written:
        gateways.objects["", "one"] = Object(Metadata("one"), status={"servingGatewayNode": "gw-a"})
    else:
        clock.seconds += POLICIES_WAIT_S
    status, *_ = published(controller.plan(subject, {}, "now"))
    assert (status["servingGatewayNode"], status["state"]) == ("gw-a", "Unattached")
