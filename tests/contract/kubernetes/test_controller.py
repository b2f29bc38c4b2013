"""End to end: an applied object, the leader and its agents, and the resulting status."""

import asyncio
import itertools
import json
import re
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web

from fsm.records import LeaderStatus, PoolSpec
from fsm.records.forwarding import PortMapping
from fsm.shards import SHARDS_CAPABILITY
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.informer import Informer
from orchestrator.kube.api.resources import (
    GROUPS,
    NAMESPACES,
    NETWORK_GATEWAYS,
    PEERS,
    POLICIES,
    POOLS,
    ROUTES,
)
from orchestrator.kube.api.workqueue import WorkQueue
from orchestrator.kube.inputs.end_requests import LABEL
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, METALLB_ANNOTATION, POOL_ANNOTATION
from orchestrator.tasks.main_loops import stuck_loops
from tests.contract.kubernetes.fake_api import FakeApiServer, refusal
from tests.contract.kubernetes.operators import (
    config,
    fake_server,
    install_crds_and_wait,
    operator_on_fake_api,
    real,
    running_operator,
)
from tests.contract.kubernetes.proxy import proxied
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.kubernetes.kubectl import (
    GROUP,
    METALLB,
    OURS,
    WEB,
    Operator,
    condition_of,
    query_orchestrator,
    ready,
)
from tests.support.leader.model import KEYS, other
from tests.support.leader.registrations import KEY as STATUS_KEY
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

__all__ = ["config", "fake_server", "operator_on_fake_api", "real"]


@pytest.fixture
async def operator(config: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Operator]:
    async with running_operator(config, tmp_path, monkeypatch) as made:
        yield made


async def test_applied_pool_is_served_and_reports_ready(operator: Operator) -> None:
    await operator.serving()
    owner = operator.orchestrators.state()[1]
    pool = await operator.get(POOLS, "web")
    assert (pool["status"]["owner"], pool["status"]["observedGeneration"]) == (owner, 1)
    route = await operator.until(ROUTES, "web", lambda found: found and "status" in found, "its route has a status")
    assert route["status"]["activePeer"] == owner
    peer = await operator.until(PEERS, "gw-a", lambda found: ready(found) == "Healthy", "gateways have a status")
    assert peer["status"]["edges"][0]["bgp"] == "ESTABLISHED"
    for found in (pool, route, peer):  # `kubectl wait` ignores any other
        assert {each["observedGeneration"] for each in found["status"]["conditions"]} == {1}


async def test_new_leader_keeps_ready_only_if_the_agents_still_report(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    await operator.serving()
    site, written, apply = operator.orchestrators, list[str](), Api.apply

    async def record(self: Api, path: str, body: Any, *arguments: Any, **options: Any) -> Any:
        if path == f"{POOLS.path}/web/status":
            written.extend(each["status"] for each in body["status"]["conditions"] if each["type"] == "Ready")
        return await apply(self, path, body, *arguments, **options)

    async def replace_leader(old: str, new: str, generation: int) -> set[str]:
        await site.kill(old)
        await operator.apply(POOLS, "web", WEB | {"addresses": [f"192.0.2.0/{27 - generation}"]})
        written.clear()
        await operator.start(new)
        await operator.until(POOLS, "web", lambda x: x["status"]["observedGeneration"] == generation, "a new status")
        return set(written)

    monkeypatch.setattr(Api, "apply", record)
    assert await replace_leader("orch-1", "orch-2", 2) == {"True"}
    site.agents_beat = False
    assert await replace_leader("orch-2", "orch-3", 3) == {"Unknown"}
    await operator.until(ROUTES, "web", lambda found: not ready(found), "the route is unconfirmed")
    site.agents_beat = True
    await operator.until(POOLS, "web", ready, "it is confirmed again")


async def test_status_names_a_generation_only_once_it_is_stored_or_refused(
    operator_on_fake_api: tuple[Operator, FakeApiServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    operator, _ = operator_on_fake_api
    await operator.serving()
    first: dict[int, tuple[int, str]] = {}
    apply = Api.apply

    async def record(self: Api, path: str, body: Any, *arguments: Any, **options: Any) -> Any:
        if path == f"{POOLS.path}/web/status":
            status = body["status"]
            first.setdefault(status["observedGeneration"], (status["addressesFree"], condition_of(body, "Degraded")))
        return await apply(self, path, body, *arguments, **options)

    monkeypatch.setattr(Api, "apply", record)
    for change in ({"gatewayRef": "absent"}, {"addresses": ["192.0.2.0/25"]}):
        await operator.apply(POOLS, "web", WEB | change)
        await operator.until(
            POOLS, "web", lambda found: found["status"]["observedGeneration"] == found["metadata"]["generation"], "seen"
        )
    assert (first[2], first[3]) == ((64, "True Refused"), (128, "False ActiveHealthy"))


async def test_deny_and_limit_reach_the_stored_pool(operator: Operator) -> None:
    await operator.serving()
    stated = {"protocol": "TCP", "port": 443, "to": "192.0.2.1"}
    stated |= {"deny": ["203.0.113.0/24", "198.51.100.7"], "limit": {"connections": 100, "rate": "20/m"}}
    await operator.apply(POOLS, "web", WEB | {"portMappings": [stated]})
    await operator.until(POOLS, "web", lambda found: found["status"]["observedGeneration"] == 2, "it is stored")
    expected = PortMapping("", "tcp", 443, 443, "192.0.2.1", deny=("203.0.113.0/24", "198.51.100.7/32"))
    expected = replace(expected, client_connections=100, client_rate=20, client_rate_period_s=60)
    assert operator.orchestrators.world.read(KEYS.spec("EIPPool", "web"), PoolSpec).port_mappings == (expected,)


@pytest.mark.quick
async def test_failover_is_published_to_the_pool_status(operator: Operator) -> None:
    await operator.serving()
    owner = operator.orchestrators.state()[1]
    operator.orchestrators.world.power_cut(owner or "")
    found = await operator.until(POOLS, "web", lambda found: found["status"]["owner"] == other(owner), "it has moved")
    assert ready(found)


@pytest.mark.parametrize("config", ["real"], indirect=True)
async def test_a_range_gives_the_pool_a_session_address_that_a_new_leader_keeps(operator: Operator) -> None:
    def addresses(found: Any) -> Any:
        return found["status"].get("sessionAddresses")

    await operator.serving()
    await operator.until(POOLS, "web", lambda x: condition_of(x, "SurvivesPowerCut") == "False NoRange", "the advice")
    for entry in ("10.10.0.210-200", "10.10.0.200-256", "10.10.300.200-210"):
        with pytest.raises(ApiError, match=r"sessionAddressRanges.*must be"):
            await operator.apply(GROUPS, "group", GROUP | {"sessionAddressRanges": [entry]})
    await operator.apply(GROUPS, "group", GROUP | {"sessionAddressRanges": ["10.10.0.200-210"]})
    first = addresses(await operator.until(POOLS, "web", addresses, "an address"))
    await operator.start("orch-2")
    await operator.orchestrators.kill("orch-1")
    await operator.apply(GROUPS, "group", GROUP | {"sessionAddressRanges": ["10.10.0.100-250"]})
    await operator.until(GROUPS, "group", lambda x: x["status"]["observedGeneration"] == 3, "the new leader")
    await operator.apply(POOLS, "web", WEB | {"label": "shop"})
    assert (
        addresses(await operator.until(POOLS, "web", lambda x: x["status"]["observedGeneration"] == 2, "it")) == first
    )


@pytest.mark.parametrize("config", ["real"], indirect=True)
@pytest.mark.parametrize("kind", ["eippool", "tunnelpeer"])
async def test_kubectl_shows_remaining_connections_and_waits_for_them_or_ends_them(
    operator: Operator, real, kind
) -> None:
    async def kubectl(*words: str) -> Any:
        return await asyncio.to_thread(real.run, *words)

    await operator.serving()
    world, old = operator.orchestrators.world, operator.orchestrators.state()[1]
    world.edges["edge-1"].connections["web"] = 12
    world.submit("gateway-drain", old)
    name, done = ("web", "FinishingConnections=false") if kind == "eippool" else (old, "Drained")
    for resource, subject in ((POOLS, "web"), (PEERS, old)):
        await operator.until(resource, subject, lambda x: f"12 connections remain on {old}, until" in str(x), "a count")
    assert (await operator.get(POOLS, "web"))["status"]["formerOwners"][0]["connections"] == 12
    assert (await kubectl("wait", f"--for=condition={done}", "--timeout=1s", kind, name)).returncode != 0
    assert (await kubectl("label", kind, name, f"{LABEL}=true")).returncode == 0
    assert (await kubectl("wait", f"--for=condition={done}", "--timeout=30s", kind, name)).returncode == 0
    assert world.edges["edge-1"].resets == 12
    assert LABEL not in (await kubectl("get", kind, name, "--output=yaml")).stdout
    assert "ConnectionsRemain" in (await kubectl("describe", "eippool", "web")).stdout


@pytest.mark.parametrize("config", ["real"], indirect=True)
async def test_pool_follows_its_order_of_gateways_and_shows_that_it_is_on_a_backup(operator: Operator) -> None:
    await operator.serving()
    backup = operator.orchestrators.state()[1]
    await operator.apply(POOLS, "web", WEB | {"gateways": [other(backup)]})
    await operator.until(POOLS, "web", lambda x: x["status"]["owner"] == other(backup), "it has moved")
    await operator.apply(POOLS, "web", WEB | {"gateways": [other(backup), backup]})
    await operator.until(
        POOLS, "web", lambda x: "SingleGateway" not in str(operator.orchestrators.world.machine()), "it has a standby"
    )
    operator.orchestrators.world.power_cut(other(backup))
    text = f"OnBackup: traffic uses the backup gateway {backup}"
    await operator.until(POOLS, "web", lambda x: ready(x) and text in str(x["status"]["conditions"]), "it says so")


@pytest.mark.parametrize("config", ["real"], indirect=True)
async def test_spread_pool_is_one_object_that_is_ready_only_with_all_shards(operator: Operator) -> None:
    async def listed(path: str) -> Any:
        return json.loads(await operator.api.call("GET", path))["items"]

    (world := operator.orchestrators.world).declare("edge", "edge-1", SHARDS_CAPABILITY)
    await operator.serving()
    await operator.apply(POOLS, "web", WEB | {"spread": 2})
    pool = await operator.until(POOLS, "web", lambda x: x["status"].get("owners") == "gw-a,gw-b", "it is spread")
    first = pool["status"]["owner"]
    assert {x["name"]: x["owner"] for x in pool["status"]["shards"]} == {"web.0": first, "web.1": other(first)}
    assert [each["metadata"]["name"] for each in await listed(ROUTES.path)] == ["web"]

    await operator.apply(POOLS, "web", WEB | {"spread": 2, "hold": True})
    await operator.until(POOLS, "web", lambda x: {y["state"] for y in x["status"]["shards"]} == {"Held"}, "it is held")
    world.power_cut(other(first))
    for resource in (POOLS, ROUTES):
        found = await operator.until(resource, "web", lambda x: "False" in condition_of(x, "Ready"), "it is not ready")
        assert "web.1: " in str(found["status"]["conditions"])
    await operator.apply(POOLS, "web", WEB | {"spread": 2})
    await operator.until(ROUTES, "web", lambda x: ready(x) and x["status"]["activePeers"] == first, "the shard moved")
    async with asyncio.timeout(30):
        while f"web.1 from {other(first)} to {first}" not in str(await listed("/apis/events.k8s.io/v1/events")):
            await asyncio.sleep(0.05)

    await operator.delete(POOLS, "web")
    await operator.until(POOLS, "web", lambda found: found is None, "it is gone")
    assert not world.keys_under("machines")


@pytest.mark.parametrize("config", ["real"], indirect=True)
async def test_restored_finalizer_and_status_are_removed_and_foreign_ones_stay(operator: Operator) -> None:
    def types(found):
        return {each["type"] for each in found["status"]["conditions"]}

    path, head = f"{POOLS.path}/web", {"apiVersion": POOLS.api_version, "kind": POOLS.kind}
    metadata = {"name": "web", "finalizers": ["networking.example.net/bgplb", "example.org/audit"]}
    await operator.api.apply(path, head | {"metadata": metadata, "spec": WEB}, "restore")
    true = {"status": "True", "reason": "Exported", "lastTransitionTime": "2030-03-17T10:00:00Z"}
    status = {"publicAddress": "203.0.113.9", "conditions": [true | {"type": x} for x in ("Shrinking", "Audited")]}
    await operator.api.apply(f"{path}/status", head | {"metadata": {"name": "web"}, "status": status}, "restore")
    await operator.serving()
    found = await operator.until(POOLS, "web", lambda x: "publicAddress" not in x["status"], "the old field is gone")
    assert "Audited" in types(found) and "True" not in condition_of(found, "Shrinking")
    await operator.delete(POOLS, "web")
    await operator.until(POOLS, "web", lambda x: x["metadata"]["finalizers"] == ["example.org/audit"], "it is released")


async def test_egress_policy_is_assigned_a_gateway_once_and_only_for_an_owned_vpc(operator: Operator) -> None:
    """As specified, the gateway is set once, needs VPC ownership, and is assigned when the first one appears."""
    mine, theirs = (POLICIES.in_namespace(name) for name in ("egr-a", "egr-b"))
    owned = {"metadata": {"name": "egr-a", "labels": {"vpc.networking.example.net/0jU3kLm9Zx": ""}}}
    another_case = {"metadata": {"name": "egr-b", "labels": {"vpc.networking.example.net/0ju3klm9zx": ""}}}
    for body in (owned, another_case):
        name = body["metadata"]["name"]
        await operator.api.apply(
            f"{NAMESPACES.path}/{name}", {"apiVersion": "v1", "kind": "Namespace"} | body, "kubectl"
        )
    await operator.serving()
    for resource, name in ((mine, "web"), (theirs, "mail")):
        await operator.apply(resource, name, {"vpcRef": "0jU3kLm9Zx", "vpcAttachmentRef": "4Gf"})
    await operator.until(
        mine, "web", lambda found: condition_of(found, "Accepted") == "False NoGatewayNodes", "it waits"
    )
    await operator.until(
        theirs, "mail", lambda found: condition_of(found, "Accepted") == "False OwnershipDenied", "refused"
    )
    await operator.apply(POOLS, "out", WEB | {"addresses": ["192.0.2.200/32"]})
    for name, sid in (("out", "2001:db8:a1::/48"), ("other", "2001:db8:a2::/48")):
        await operator.apply(NETWORK_GATEWAYS, name, {"poolRef": "out", "egressSID": sid, "inner": ["100.64.0.0/18"]})
        found = await operator.until(
            mine, "web", lambda found: "Registered" in condition_of(found, "Accepted"), "it has one"
        )
        assert found["status"]["assignedGatewayNode"] == "out"
    way_out = await operator.until(
        NETWORK_GATEWAYS, "out", lambda found: condition_of(found, "Ready") == "True Served", "it is served"
    )
    assert way_out["status"]["egressAddress"] == ["192.0.2.200"]
    assert way_out["status"]["egressSID"] == "2001:db8:a1::/48"
    assert way_out["status"]["policies"] == 1
    assert "egressSID" not in (await operator.get(NETWORK_GATEWAYS, "other")).get("status", {}), "its pool is taken"
    await operator.until(mine, "web", lambda found: found["status"]["state"] == "Unattached", "no node has it")
    await operator.until(
        POOLS, "out", lambda found: condition_of(found, "Allocatable") == "False EgressPool", "SNAT only"
    )
    await operator.until(METALLB, "out", lambda found: found is None, "MetalLB does not have the SNAT address")
    await operator.delete(NETWORK_GATEWAYS, "other")
    await operator.apply(NETWORK_GATEWAYS, "plain", {})
    await operator.until(
        NETWORK_GATEWAYS, "plain", lambda found: condition_of(found, "Ready") == "True NoEgress", "it is valid"
    )
    await operator.delete(NETWORK_GATEWAYS, "out")
    found = await operator.until(mine, "web", lambda found: found["status"]["state"] == "Orphaned", "it is orphaned")
    assert all("bgplb egress reassign egr-a/web" in each["message"] for each in found["status"]["conditions"])
    await operator.apply(NETWORK_GATEWAYS, "out", {"poolRef": "out", "egressSID": "2001:db8:a1::/48"})
    await operator.until(NETWORK_GATEWAYS, "out", lambda found: found.get("status", {}).get("policies"), "it is back")
    await operator.delete(mine, "web")
    await operator.until(
        NETWORK_GATEWAYS, "out", lambda found: not found["status"].get("policies"), "nobody leaves by it"
    )
    found = await operator.until(
        NETWORK_GATEWAYS, "out", lambda found: found["status"].get("standbyGatewayNode"), "a standby"
    )
    last = found["status"]["standbyGatewayNode"]
    operator.orchestrators.world.power_cut(other(last))
    await operator.until(
        NETWORK_GATEWAYS, "out", lambda found: found["status"]["servingGatewayNode"] == last, "it has moved"
    )


async def test_pool_is_removed_on_deletion_but_not_when_its_object_vanishes(operator: Operator) -> None:
    await operator.serving()
    await operator.apply(POOLS, "mail", WEB | {"addresses": ["192.0.2.64/26"]})
    await operator.until(POOLS, "mail", ready, "the second is served")
    await operator.delete(POOLS, "mail")
    await operator.until(POOLS, "mail", lambda found: found is None, "it is gone")
    assert KEYS.spec("EIPPool", "mail") not in operator.orchestrators.world.server.items
    (deleted,) = (await query_orchestrator(operator, {"cmd": "dump", "history": 1}))["deleted"]
    assert (deleted["name"], deleted["history"][0]["cause"]) == ("mail", "deleted through the Kubernetes API")
    await operator.delete_unseen(POOLS, "web")
    await asyncio.sleep(2)
    assert operator.orchestrators.state()[0] == "ActiveHealthy"


@pytest.mark.parametrize("gone", ["its gateway", "all gateways", "etcd"])
async def test_pool_deleted_during_a_gateway_or_etcd_outage_is_removed_afterwards(
    operator: Operator, gone: str
) -> None:
    await operator.serving()
    orchestrators = operator.orchestrators
    world, owner = orchestrators.world, orchestrators.state()[1] or ""
    dark = {"its gateway": (owner,), "all gateways": (owner, other(owner))}.get(gone, ())
    for name in dark:
        world.power_cut(name)
    if gone == "etcd":
        orchestrators.agents_beat, orchestrators.stores["orch-1"].reachable = False, False
    await operator.delete(POOLS, "web")
    await asyncio.sleep(3)
    for name in dark:
        world.power_on(name)
    orchestrators.agents_beat, orchestrators.stores["orch-1"].reachable = True, True
    async with asyncio.timeout(10):
        await operator.until(POOLS, "web", lambda found: found is None, "it is gone")
        await eventually(lambda: not [key for key in world.server.items if key.endswith("/web")], "nothing is left")


async def test_idle_controller_makes_no_api_writes(operator: Operator) -> None:
    await operator.serving()
    before = None
    async with asyncio.timeout(40):  # until the writes of the start have ended
        while (now := await operator.writes()) != before:
            before = now
            await asyncio.sleep(3)
    await asyncio.sleep(10)
    assert await operator.writes() == before


async def test_a_pool_is_announced_while_a_service_has_an_address_of_it(operator: Operator) -> None:
    await operator.apply(GROUPS, "group", GROUP)
    await operator.apply(POOLS, "web", WEB | {"advertiseWhenEmpty": False})
    await operator.start()
    await operator.until(POOLS, "web", lambda found: ready(found) == "Idle", "nobody needs it")
    await operator.serve("192.0.2.10")
    found = await operator.until(POOLS, "web", lambda found: ready(found) == "ActiveHealthy", "somebody does")
    assert found["status"].get("addressesUsed") == 1
    result = await query_orchestrator(operator, {"cmd": "addresses", "pool": "web"})
    assert result["addresses"] == [{"address": "192.0.2.10", "services": ["default/shop"], "reserved": ""}]
    await operator.api.call("DELETE", f"{OURS.path}/shop")
    await operator.until(POOLS, "web", lambda found: ready(found) == "Idle", "and nobody again")


async def test_failover_during_an_api_outage_is_published_afterwards(
    operator_on_fake_api: tuple[Operator, FakeApiServer],
) -> None:
    operator, server = operator_on_fake_api
    await operator.serving()
    owner = operator.orchestrators.state()[1] or ""
    server.refuse = lambda request: refusal(503, "down")
    operator.orchestrators.world.power_cut(owner)
    await eventually(lambda: operator.orchestrators.state() == ("ActiveHealthy", other(owner)), "moved")
    await asyncio.sleep(2)
    server.refuse = lambda request: None
    async with asyncio.timeout(10):
        await operator.until(POOLS, "web", lambda found: found["status"]["owner"] == other(owner), "it is published")


async def test_status_is_published_despite_intermittent_api_errors(
    operator_on_fake_api: tuple[Operator, FakeApiServer],
) -> None:
    operator, server = operator_on_fake_api
    answers = itertools.cycle([refusal, None, None])
    codes = itertools.cycle((409, 429, 500))

    def moody(request: web.Request) -> web.Response | None:
        ours = request.query.get("fieldManager", "").startswith("bgplb")
        return refusal(next(codes)) if ours and next(answers) else None

    server.refuse = moody
    await operator.serving()
    await operator.until(ROUTES, "web", lambda found: found and "status" in found, "its route has a status")


async def test_controller_starts_when_an_empty_kind_is_the_last_to_sync(
    operator_on_fake_api: tuple[Operator, FakeApiServer],
) -> None:
    """An empty kind produces no event, but the end of the initial sync must still be noticed."""
    operator, server = operator_on_fake_api
    server.refuse = lambda request: refusal(503, "not yet") if request.path == POLICIES.path else None
    await operator.apply(GROUPS, "group", GROUP)
    await operator.apply(POOLS, "web", WEB)
    await operator.start()
    await asyncio.sleep(5)
    assert ready(await operator.get(POOLS, "web")) == ""
    server.refuse = lambda request: None
    async with asyncio.timeout(10):
        await operator.until(POOLS, "web", lambda found: ready(found) == "ActiveHealthy", "it is served")


async def test_loss_of_all_api_objects_deletes_no_pool(operator_on_fake_api: tuple[Operator, FakeApiServer]) -> None:
    """The cluster was put back to a state before there were any, or its definitions were deleted."""
    operator, server = operator_on_fake_api
    await operator.serving()
    await server.forget()
    problem = "not in this replica's manifests: EIPPool/web"
    async with asyncio.timeout(30):
        while problem not in " ".join((await query_orchestrator(operator, {"cmd": "status"})).get("problems", ())):
            await asyncio.sleep(0.1)
    await asyncio.sleep(2)  # a wrong deletion would happen meanwhile
    assert operator.orchestrators.state()[0] == "ActiveHealthy"


def huge_service(number: int) -> msgspec.Raw:
    """A Service as deep, or as large, as an API server takes it."""
    large = 3000 * (number % 2)
    written = {"manager": "m", "operation": "Update", "apiVersion": "v1", "time": "2026-01-01T00:00:00Z"}
    metadata = {
        "name": f"monster-{number}",
        "annotations": {POOL_ANNOTATION: "<" * 50 * large or "web", ADDRESSES_ANNOTATION: "1," * 5000},
        "labels": {f"l{n}": "x" for n in range(large)},
        "managedFields": [written | {"fieldsType": "FieldsV1", "fieldsV1": "DEEP"}],
    }
    ports = [{"name": f"p{port}", "port": port} for port in range(1, 2 + large)]
    spec = {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": False, "ports": ports}
    text = json.dumps({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})
    return msgspec.Raw(text.replace('"DEEP"', '{"f:a":' * 9000 + "{}" + "}" * 9000).encode())


async def annotation_delay_s(operator: Operator, tries: int) -> float:
    """The shortest time until a Service that names a pool gets its MetalLB annotation."""
    took = []
    for number in range(tries):
        name = f"plain-{number}"
        metadata = {"name": name, "annotations": {POOL_ANNOTATION: "web"}}
        spec = {"type": "LoadBalancer", "ports": [{"port": 80}]}
        begin = asyncio.get_running_loop().time()
        body = {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}
        await operator.api.call("POST", OURS.path, body=body)
        await operator.until(OURS, name, lambda each: METALLB_ANNOTATION in str(each["metadata"]), "it is published")
        took.append(asyncio.get_running_loop().time() - begin)
        await operator.delete(OURS, name)
    return min(took)


@pytest.mark.benchmark
async def test_huge_services_barely_delay_other_services(
    real: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_operator(real.kubeconfig(), tmp_path, monkeypatch) as operator:
        await operator.serving()
        usual_s = await annotation_delay_s(operator, 3)
        for number in range(6):
            await operator.api.call("POST", OURS.path, body=huge_service(number))
        among_s = await annotation_delay_s(operator, 3)
        for number in range(6):
            await operator.delete(OURS, f"monster-{number}")
    print(f"annotating a Service: {among_s * 1000:.0f} ms among huge Services, {usual_s * 1000:.0f} ms without them")
    assert among_s < 10 * usual_s


async def test_huge_services_do_not_block_the_controller(
    real: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While they are created and changed, other Services are still annotated, and a new leader can read them all."""
    async with running_operator(real.kubeconfig(), tmp_path, monkeypatch) as operator:
        await operator.serving()
        for number in range(6):
            await operator.api.call("POST", OURS.path, body=huge_service(number))
        await annotation_delay_s(operator, 1)
        status = await query_orchestrator(operator, {"cmd": "status"})
        assert not status.get("problems")
        await operator.start("orch-2")
        await operator.orchestrators.kill("orch-1")
        await annotation_delay_s(operator, 1)
        for number in range(6):
            await operator.delete(OURS, f"monster-{number}")


async def test_status_is_published_within_seconds_of_api_server_recovery(
    real: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server fails all requests with a series of status codes. Its watches then stall and disconnect."""
    async with (
        proxied(real, tmp_path) as (proxy, config),
        running_operator(config, tmp_path, monkeypatch) as operator,
    ):
        beside = Operator(real.kubeconfig(), operator.orchestrators)
        await operator.serving()
        world, state = operator.orchestrators.world, operator.orchestrators.state
        codes = itertools.cycle((410, 409, 429, 500))

        async def moves() -> str:
            owner = state()[1] or ""
            world.power_cut(owner)
            await eventually(lambda: state() == ("ActiveHealthy", other(owner)), "it has moved")
            world.power_on(owner)
            return other(owner)

        proxy.refuse = lambda _: refusal(next(codes), **{"Retry-After": "1"})
        owner = await moves()
        await eventually(lambda: proxy.refused > 2 * 4, "each code twice", 20.0)
        proxy.refuse = lambda _: None
        async with asyncio.timeout(5):
            await beside.until(POOLS, "web", lambda found: found["status"]["owner"] == owner, "it is published")
        await eventually(lambda: proxy.watches >= 6, "all are watched again")
        proxy.watches_enabled.clear()
        owner = await moves()
        await beside.apply(POOLS, "mail", WEB | {"addresses": ["192.0.2.64/26"]})
        await beside.until(POOLS, "web", lambda found: found["status"]["owner"] == owner, "what we write is not silent")
        assert KEYS.spec("EIPPool", "mail") not in world.server.items, "nobody has heard of it"
        proxy.watches_enabled.set()
        async with asyncio.timeout(5):
            await beside.until(POOLS, "mail", ready, "it is heard of, and served")
        await beside.api.close()


async def test_frozen_or_restored_api_server_blocks_no_failover_and_deletes_no_pool(
    own_kubernetes: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await asyncio.to_thread(install_crds_and_wait, own_kubernetes)
    async with running_operator(own_kubernetes.kubeconfig(), tmp_path, monkeypatch) as operator:
        await operator.serving()
        orchestrators, world = operator.orchestrators, operator.orchestrators.world

        async def fails_over(stop: Callable[[], None], go_on: Callable[[], None]) -> None:
            owner = orchestrators.state()[1] or ""
            await asyncio.to_thread(stop)
            world.power_cut(owner)
            await eventually(lambda: orchestrators.state() == ("ActiveHealthy", other(owner)), "it has moved")
            world.power_on(owner)
            await asyncio.to_thread(go_on)
            async with asyncio.timeout(5):
                await operator.until(
                    POOLS, "web", lambda found: found["status"]["owner"] == other(owner), "it is published"
                )

        await fails_over(own_kubernetes.freeze, own_kubernetes.thaw)
        await fails_over(own_kubernetes.back_up, own_kubernetes.start)
        await operator.apply(POOLS, "mail", WEB | {"addresses": ["192.0.2.64/26"]})
        await operator.until(POOLS, "mail", ready, "one that the backup lacks is served")
        for number in range(300):  # more revisions than the restored cluster reaches in this test
            await operator.apply(OURS, "busy", {"ports": [{"port": 1 + number}]})
        await operator.apply(POOLS, "mail", WEB | {"addresses": ["192.0.2.64/27"]})
        await fails_over(own_kubernetes.restore, own_kubernetes.start)
        assert await operator.get(POOLS, "mail") is None
        assert {KEYS.spec("EIPPool", name) for name in ("web", "mail")} <= world.server.items.keys()
        await operator.apply(POOLS, "new", WEB | {"addresses": ["192.0.2.128/26"]})
        await operator.until(POOLS, "new", ready, "a change after the restore is seen")


async def test_pool_with_a_conflicting_session_address_is_served_without_it(operator: Operator) -> None:
    await operator.serving()
    shared = {"sessionAddresses": ["10.10.0.200"]}
    await operator.apply(POOLS, "mail", WEB | shared | {"addresses": ["192.0.2.64/26"]})
    await operator.until(POOLS, "mail", lambda found: ready(found) == "ActiveHealthy", "it is served")
    await operator.apply(POOLS, "web", WEB | shared)
    found = await operator.until(
        POOLS, "web", lambda found: condition_of(found, "Degraded") == "True Refused", "the conflict"
    )
    assert ready(found) == "ActiveHealthy" and "the session address of EIPPool/mail" in str(found["status"])


async def stuck_tasks() -> str:
    stuck_loops(3)
    await asyncio.sleep(1.5)
    return " ".join(stuck_loops(3).values())


async def test_the_watchdog_tells_stuck_tasks_from_resting_ones(operator_on_fake_api, monkeypatch) -> None:
    operator, server = operator_on_fake_api
    server.refuse = lambda request: refusal(429, **{"Retry-After": "600"}) if "cilium" in request.path else None
    await operator.serving()
    assert not await stuck_tasks()
    monkeypatch.setattr(WorkQueue, "_write_all", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(Informer, "_watch", lambda *_: asyncio.Event().wait())
    await server.forget()
    async with asyncio.timeout(30):
        while not {"WorkQueue._reconcile", "Informer.run"} <= set(re.split("[ :]", await stuck_tasks())):
            pass


async def test_lasting_api_errors_reach_etcd_for_followers_and_commands(operator_on_fake_api) -> None:
    operator, server = operator_on_fake_api
    server.refuse = lambda request: refusal(503, "not yet") if request.path == POLICIES.path else None
    await operator.start()

    async def wait(published):
        async with asyncio.timeout(30):
            while ("Kubernetes: " in str(operator.orchestrators.world.read(STATUS_KEY, LeaderStatus))) != published:
                await asyncio.sleep(0.1)

    await wait(True)
    server.refuse = lambda request: None
    await wait(False)
