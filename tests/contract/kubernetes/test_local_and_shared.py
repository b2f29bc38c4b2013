"""Local Services and shared ports on the real API server. The tests write the addresses and EndpointSlices."""

import asyncio
import json
from contextlib import suppress

import pytest

from fsm.records import EdgePool, PathFault
from fsm.records.forwarding import PortMapping
from orchestrator.kube.api.client import ApiError
from orchestrator.kube.api.resources import EVENTS, GROUPS, POOLS, SERVICES, SLICES
from orchestrator.kube.inputs.service_probes import NETWORK_POLICIES
from orchestrator.kube.services.service import PROBE_ANNOTATION, PUBLIC_ANNOTATION, SERVED
from orchestrator.kube.status import status_writer
from tests.contract.kubernetes.fake_api import refusal
from tests.contract.kubernetes.operators import real, running_operator
from tests.contract.kubernetes.proxy import proxied
from tests.support.kubernetes.kubectl import GROUP, WEB, condition_of, query_orchestrator, ready
from tests.support.leader.model import KEYS, other
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

__all__ = ["real"]

OURS, PODS = SERVICES.in_namespace("kube-public"), SLICES.in_namespace("kube-public")
TERMINATING = {"ready": False, "serving": True, "terminating": True}


@pytest.fixture
async def site(real, tmp_path, monkeypatch):
    """An operator whose orchestrators reach the API server through a proxy, and that proxy."""
    monkeypatch.setattr(status_writer, "GATEWAY_INTERVAL_S", 0.1)
    async with proxied(real, tmp_path) as (proxy, config), running_operator(config, tmp_path, monkeypatch) as operator:
        try:
            yield operator, proxy
        finally:
            proxy.refuse = lambda _: None
            for resource in (OURS, PODS):
                with suppress(ApiError):
                    await operator.api.call("DELETE", resource.path)


async def serve(operator, name, address, *ports, **spec):
    ports = [{"name": f"p{port}", "port": port} for port in ports]
    await operator.apply(OURS, name, {"type": "LoadBalancer", "loadBalancerClass": "test", "ports": ports} | spec)
    body = {"apiVersion": "v1", "kind": "Service", "status": {"loadBalancer": {"ingress": [{"ip": address}]}}}
    await operator.api.apply(f"{OURS.path}/{name}/status", body | {"metadata": {"name": name}}, "metallb")


async def run_pods(operator, conditions_by_node):
    endpoints = [
        {"addresses": [f"10.244.{number}.5"], "nodeName": node, "conditions": conditions}
        for number, (node, conditions) in enumerate(conditions_by_node.items())
    ]
    metadata = {"name": "shop-1", "labels": {"kubernetes.io/service-name": "shop"}}
    body = {"apiVersion": PODS.api_version, "kind": PODS.kind, "metadata": metadata, "addressType": "IPv4"}
    await operator.api.apply(f"{PODS.path}/shop-1", body | {"endpoints": endpoints}, "slices")


async def wait_for_served(operator, name, state):
    """The Service once its Served condition is `state` and it has an Event for that reason."""
    found = await operator.until(OURS, name, lambda found: condition_of(found, SERVED) == state, state)
    wanted = found["metadata"]["uid"], state.split()[1]
    async with asyncio.timeout(30):
        while True:
            events = json.loads(await operator.api.call("GET", EVENTS.in_namespace(OURS.namespace).path))["items"]
            if wanted in [(each["regarding"].get("uid"), each["reason"]) for each in events]:
                return found
            await asyncio.sleep(0.05)


async def test_a_pool_follows_the_endpoints_of_a_local_service(site):
    operator, proxy = site
    orchestrators = operator.orchestrators
    proxy.refuse = lambda request: refusal(403) if request.path == SLICES.path else None
    await serve(operator, "shop", "192.0.2.10", 80, externalTrafficPolicy="Local")
    await operator.serving()
    await wait_for_served(operator, "shop", "False EndpointsUnknown")
    assert "may not list and watch endpointslices" in str(
        (await query_orchestrator(operator, {"cmd": "status"}))["problems"]
    )

    proxy.refuse = lambda _: None
    await wait_for_served(operator, "shop", "False NoEndpointOnAnyGateway")
    await operator.until(
        POOLS, "web", lambda found: condition_of(found, "Ready") == "False NoLocalEndpoints", "it says so"
    )
    first = other(orchestrators.state()[1])
    await run_pods(operator, {first: {"ready": True}, "worker": {"ready": True}})
    await wait_for_served(operator, "shop", "True Served")
    assert orchestrators.state()[1] == first

    await run_pods(operator, {first: TERMINATING, other(first): {"ready": True}})
    await eventually(lambda: orchestrators.state() == ("ActiveHealthy", other(first)), "it has moved")
    assert orchestrators.world.machine().last_move["cause"] == "following the endpoints of kube-public/shop"

    stored = orchestrators.world.server.items[KEYS.spec("EIPPool", "web")]
    proxy.refuse = lambda _: refusal(503)
    orchestrators.asked["orch-1"].set()
    await orchestrators.tasks["orch-1"]
    refused = proxy.refused
    await operator.start("orch-2")
    await eventually(lambda: proxy.refused > refused + 20, "the new leader keeps trying")
    assert orchestrators.world.server.items[KEYS.spec("EIPPool", "web")] == stored


async def test_services_share_the_address_of_the_edge(site):
    operator, _ = site
    world = operator.orchestrators.world
    edge = world.edges["edge-1"]
    edge.maps_ports = True

    def mapped():
        command = world.read(KEYS.desired("edge", "edge-1", "pool", "web"), EdgePool)
        return {each.port: each.to for each in command.port_mappings}

    await operator.apply(GROUPS, "group", GROUP)
    sharing = WEB | {"sharedPorts": [{"protocol": "TCP", "port": 80, "endPort": 443}]}
    await operator.apply(POOLS, "web", sharing)
    await serve(operator, "shop", "192.0.2.10", 80)
    await operator.start()
    await operator.until(POOLS, "web", lambda found: "namespaces that may take" in str(found.get("status")), "refused")
    await operator.apply(POOLS, "web", sharing | {"serviceAllocation": {"namespaceSelectors": [{}]}})
    found = await wait_for_served(operator, "shop", "True Served")
    assert found["metadata"]["annotations"][PUBLIC_ANNOTATION] == "203.0.113.1"

    busy = PortMapping("", "tcp", 111, 111, "192.0.2.12").decline_message("the edge itself listens on port 111")
    edge.faults = (PathFault("in-use", busy, ("192.0.2.12/32",), mapping="111/tcp"),)
    for name, address, ports in (("late", "11", (80, 443)), ("busy", "12", (111,)), ("ssh", "13", (22,))):
        await serve(operator, name, f"192.0.2.{address}", *ports)
    await wait_for_served(operator, "late", "False PortTaken")
    await wait_for_served(operator, "busy", "False PortInUse")
    assert PUBLIC_ANNOTATION not in str((await wait_for_served(operator, "ssh", "False PortNotAllowed"))["metadata"])
    assert mapped() == {80: "192.0.2.10", 111: "192.0.2.12", 443: "192.0.2.11"}
    names = ("kube-public/late", "kube-public/busy", "kube-public/ssh")
    pool = await operator.until(POOLS, "web", lambda f: ready(f) and all(n in str(f["status"]) for n in names), "named")
    assert (pool["status"]["publicAddress"], condition_of(pool, "Degraded")) == ("203.0.113.1", "True ServiceRefused")
    await wait_for_served(operator, "shop", "True Served")

    await operator.delete(OURS, "shop")
    await wait_for_served(operator, "late", "True Served")
    assert mapped()[80] == "192.0.2.11"
    await operator.apply(POOLS, "web", WEB)
    found = await operator.until(OURS, "late", lambda found: not condition_of(found, SERVED), "it shares nothing")
    assert PUBLIC_ANNOTATION not in str(found["metadata"])
    await eventually(lambda: not mapped(), "no port is mapped")


async def test_the_edges_probe_targets_follow_endpoints_policies_ranges_and_the_annotation(site):
    operator, _ = site
    orchestrators, policies = operator.orchestrators, NETWORK_POLICIES.in_namespace(OURS.namespace)

    async def wait_for_targets(*expected):
        def targets():
            command = orchestrators.world.read(KEYS.desired("edge", "edge-1", "pool", "web"), EdgePool)
            return tuple((each.port, bool(each.source_filter)) for each in command.service_targets)

        await eventually(lambda: targets() == expected, f"the targets are {expected}")

    await serve(operator, "shop", "192.0.2.10", 80, externalTrafficPolicy="Local")
    await run_pods(operator, {"gw-a": {}, "gw-b": {}})
    await operator.serving()
    await wait_for_targets((80, False))
    await operator.apply(policies, "office", {"ingress": [{"from": [{"ipBlock": {"cidr": "203.0.113.0/24"}}]}]})
    await wait_for_targets((80, True))
    await operator.api.call("DELETE", policies.path)
    await wait_for_targets((80, False))
    await serve(operator, "shop", "192.0.2.10", 80, loadBalancerSourceRanges=["203.0.113.0/24"])
    await wait_for_targets((80, True))
    metadata = {"name": "shop", "annotations": {PROBE_ANNOTATION: "off"}}
    await operator.api.apply(f"{OURS.path}/shop", {"apiVersion": "v1", "kind": "Service", "metadata": metadata}, "user")
    await wait_for_targets()
