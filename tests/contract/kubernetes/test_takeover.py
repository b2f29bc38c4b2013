"""Pools move from MetalLB to bgplb and back, with MetalLB's own controller and webhook and the chart's policies."""

import asyncio
import json
import random
from contextlib import suppress

import pytest
import yaml
from typer.testing import CliRunner

from orchestrator.cli.main import app
from orchestrator.doctor.cluster import check_cluster
from orchestrator.doctor.finding import Severity
from orchestrator.kube.api.client import ApiError
from orchestrator.kube.api.resources import POOLS
from orchestrator.kube.metallb.advertisements import resources
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, METALLB_ANNOTATION, POOL_ANNOTATION, WAITING
from orchestrator.process.clock import BootClock
from tests.contract.kubernetes.chart import helm
from tests.contract.kubernetes.recovery_model.manifests import addresses_of
from tests.contract.kubernetes.takeover import FORCED, address_changes, cluster, create, operator
from tests.support.kubernetes.kubectl import (
    METALLB,
    OURS,
    address,
    annotations,
    query_orchestrator,
    ready,
    reason,
)

pytestmark = pytest.mark.slow

__all__ = ["cluster", "operator"]

L2, BGP = resources("metallb-system")
OLD = "metallb.universe.tf/"
PUBLIC = {"addresses": ["192.0.2.0/28"]}
LAN = {"addresses": ["192.168.1.240-192.168.1.250"]}


async def bgplb(operator, *words, code=0):
    arguments = ["cluster", *words, f"--kubeconfig={operator.config}"]
    done = await asyncio.to_thread(CliRunner().invoke, app, arguments, catch_exceptions=False)
    assert done.exit_code == code, done.output
    return done.output


async def annotate(operator, resource, name, notes):
    body = {"metadata": {"annotations": notes}}
    await operator.api.call("PATCH", f"{resource.path}/{name}", body=body, content="application/merge-patch+json")


async def listed(operator, resource):
    items = json.loads(await operator.api.call("GET", resource.path))["items"]
    return {each["metadata"]["name"]: each for each in items if each["metadata"]["name"] != "kubernetes"}


async def authored(operator):
    """What the cluster's users wrote to Services and IPAddressPools."""
    return {
        (resource.kind, name): (each["metadata"].get("labels"), annotations(each), each["spec"])
        for resource in (OURS, METALLB)
        for name, each in (await listed(operator, resource)).items()
    }


async def three_services(operator, notes=None):
    """Their pool has a gap, so that a new allocation would differ. A LAN pool is ready to serve them instead."""
    await operator.apply(METALLB, "public", PUBLIC)
    before = {name: await create(operator, name, notes) for name in ("retired", "shop", "mail", "admin")}
    await operator.delete(OURS, "retired")
    del before["retired"]
    await operator.apply(METALLB, "lan", LAN)
    return before


async def is_deletable(operator, name):
    try:
        await operator.api.call("DELETE", f"{METALLB.path}/{name}", body={"dryRun": ["All"]})
    except ApiError as error:
        assert "would lose their addresses" in str(error)
        return False
    return True


async def test_a_pool_moves_with_its_advertisements_and_returns_as_it_was(operator, cluster):
    before = await three_services(operator, {OLD + "address-pool": "public"})
    cluster.kubectl("label", "-nmetallb-system", "ipaddresspool/public", "zone=a", "app.kubernetes.io/managed-by=Helm")
    await operator.apply(L2, "all", {})
    await operator.apply(L2, "by-label", {"ipAddressPoolSelectors": [{"matchLabels": {"zone": "a"}}]})
    await operator.apply(BGP, "by-name", {"ipAddressPools": ["public"], "aggregationLength": 28})
    original = await authored(operator)

    async def announcers():
        rows = (line.split("  ") for line in (await bgplb(operator, "take-over")).splitlines()[1:3])
        return {row[0]: [cell.strip() for cell in row if cell][3] for row in rows}

    announced = await announcers()
    assert announced["public"] == "L2Advertisement all, L2Advertisement by-label, BGPAdvertisement by-name"
    plan = await bgplb(operator, "take-over", "public", "--dry-run")
    assert all(f"default/{name}, which keeps {each}\n" in plan for name, each in before.items())
    assert await authored(operator) == original and not await listed(operator, POOLS)
    async with address_changes(operator) as changes:
        await bgplb(operator, "take-over", "public")
        assert await announcers() == announced | {"public": "-"}
        await operator.until(POOLS, "public", lambda found: reason(found, "Degraded") == "ActiveHealthy", "no fault")
        assert "already" in await bgplb(operator, "take-over", "public")
        assert not await is_deletable(operator, "public") and await is_deletable(operator, "lan")
        findings = await check_cluster(operator.api, BootClock(), "metallb-system")
        assert not [each for each in findings if each.word is Severity.FAIL and each.part == "metallb"]

        await operator.until(OURS, "mail", lambda found: ADDRESSES_ANNOTATION in annotations(found), "it is pinned")
        await bgplb(operator, "hand-back", "public")
        assert await announcers() == announced
        assert await authored(operator) == original and not await listed(operator, POOLS)
        assert "already" in await bgplb(operator, "hand-back", "public")
    assert not changes


async def test_a_service_of_a_taken_pool_gets_its_address_back(operator):
    before = await three_services(operator)
    await bgplb(operator, "take-over", "public")
    await operator.until(OURS, "mail", lambda found: ADDRESSES_ANNOTATION in annotations(found), "it is pinned")
    await operator.delete(OURS, "mail")
    await create(operator, "mail", {POOL_ANNOTATION: "public"})
    await operator.until(OURS, "mail", lambda found: address(found) == before["mail"], "it is back")


async def test_new_services_do_not_begin_to_prefer_a_taken_pool(operator):
    """MetalLB prefers a pool that has `serviceAllocation`, even an empty one."""
    await operator.apply(METALLB, "lan", {"addresses": ["192.168.1.0/24"]})
    await operator.apply(METALLB, "public", {"addresses": ["192.0.2.0/25"]})
    await bgplb(operator, "take-over", "public")
    grown = {"addresses": ["192.0.2.0/24"], "gatewayRef": "group", "autoAssign": True}
    await operator.apply(POOLS, "public", grown)
    written = await operator.until(METALLB, "public", lambda found: "/25" not in str(found["spec"]), "it has grown")
    assert "serviceAllocation" not in written["spec"]


async def test_the_way_back_needs_no_orchestrator_and_keeps_addresses_added_since(operator):
    await three_services(operator)
    await bgplb(operator, "take-over", "public")
    await operator.apply(POOLS, "public", {"addresses": ["192.0.2.0/28", "192.0.2.32/28"], "gatewayRef": "group"})
    await operator.until(METALLB, "public", lambda found: len(found["spec"]["addresses"]) == 2, "it has grown")
    await create(operator, "late", {POOL_ANNOTATION: "public", ADDRESSES_ANNOTATION: "192.0.2.40"})
    await operator.orchestrators.kill("orch-1")
    async with address_changes(operator) as changes:
        said = await bgplb(operator, "hand-back", "public", "--timeout=3", code=7)
        assert "MetalLB has the pool already" in said and "no L2Advertisement" in said
        assert annotations(await operator.get(OURS, "late"))[METALLB_ANNOTATION] == "public"
        await operator.start("orch-2")
        await bgplb(operator, "hand-back", "public")
    assert not changes


async def test_speakers_keep_a_pool_that_the_edges_do_not_serve(operator):
    await three_services(operator)
    await operator.apply(L2, "by-name", {"ipAddressPools": ["public"]})
    original = await authored(operator)
    await operator.orchestrators.kill("orch-1")
    assert "no orchestrator" in await bgplb(operator, "take-over", "public", "--timeout=1", code=7)
    assert (await operator.get(L2, "by-name"))["spec"] == {"ipAddressPools": ["public"]}
    assert await authored(operator) == original


async def test_helm_leaves_a_taken_pool_whose_template_is_removed(operator, tmp_path):
    template = tmp_path / "pools" / "templates" / "public.yaml"
    template.parent.mkdir(parents=True)
    (tmp_path / "pools" / "Chart.yaml").write_text("{apiVersion: v2, name: pools, version: 1.0.0}")
    head = {"apiVersion": METALLB.api_version, "kind": METALLB.kind, "metadata": {"name": "public"}}
    template.write_text(yaml.safe_dump(head | {"spec": PUBLIC}))

    async def deploy():
        where = "--namespace=metallb-system", f"--kubeconfig={operator.config}"
        done = await asyncio.to_thread(helm, "upgrade", "--install", "pools", str(tmp_path / "pools"), *where)
        assert done.returncode == 0, done.stderr

    await deploy()
    await bgplb(operator, "take-over", "public")  # it has no Service, so admission would allow the deletion
    taken = await operator.get(METALLB, "public")
    template.unlink()
    await deploy()
    assert (await operator.get(METALLB, "public"))["metadata"]["uid"] == taken["metadata"]["uid"]


async def test_the_leader_may_still_delete_a_taken_pool(operator):
    await operator.apply(METALLB, "one", {"addresses": ["192.0.2.5/32"]})
    await create(operator, "shop")
    await bgplb(operator, "take-over", "one")
    reservation = {"address": "192.0.2.5", "namespace": "default", "name": "shop"}
    await operator.apply(
        POOLS, "one", {"addresses": ["192.0.2.5/32"], "gatewayRef": "group", "reservations": [reservation]}
    )
    await operator.until(METALLB, "one.reserved", bool, "the address has moved")


async def name_another_pool(operator, before, *, annotate_first):
    """Write the EIPPool `web` for the addresses of `public` by hand, and name it in the Services."""

    async def name_pool():
        for name in before:
            await annotate(operator, OURS, name, {POOL_ANNOTATION: "web"})

    if annotate_first:
        await name_pool()
        await operator.until(OURS, "shop", lambda found: reason(found, WAITING) == "NoSuchPool", "it says so")
    await operator.apply(POOLS, "web", PUBLIC | {"gatewayRef": "group"})
    pool = await operator.until(POOLS, "web", lambda found: reason(found, "Allocatable") == "ForeignPool", "it says so")
    assert "take-over public" in str(pool["status"]) and not await is_deletable(operator, "public")
    assert "take-over public" in str(await query_orchestrator(operator, {"cmd": "status"}))
    await name_pool()
    for name in before:
        await operator.until(OURS, name, lambda found: ADDRESSES_ANNOTATION in annotations(found), "it is pinned")


@pytest.mark.parametrize("annotate_first", [False, True])
async def test_an_eip_pool_of_another_name_takes_no_address_away(operator, cluster, annotate_first):
    before = await three_services(operator, {OLD + "address-pool": "public"})
    async with address_changes(operator) as changes:
        await name_another_pool(operator, before, annotate_first=annotate_first)
        advice = (await bgplb(operator, "take-over", "public", code=6)).partition("delete it first: ")[2]
        for command in advice.split(";"):
            await asyncio.to_thread(cluster.kubectl, *command.split()[1:])
        await bgplb(operator, "take-over", "public")
        assert {annotations(each)[POOL_ANNOTATION] for each in (await listed(operator, OURS)).values()} == {"public"}
    assert not changes


async def test_a_pool_can_be_renamed_with_a_gap_but_no_other_address(operator):
    before = await three_services(operator, {OLD + "address-pool": "public"})
    async with address_changes(operator) as changes:
        await name_another_pool(operator, before, annotate_first=False)
        await annotate(operator, METALLB, "public", {FORCED: "yes"})
        await operator.delete(METALLB, "public")
        for name, had in before.items():
            found = await operator.until(OURS, name, lambda x: "web" in allocated_from(x), "it is in the new pool")
            assert address(found) == had
    assert all(not has for _, _, has in changes)


def allocated_from(service):
    return annotations(service).get("metallb.io/ip-allocated-from-pool", "")


FOUND_POOLS = {
    "public": {"addresses": [f"10.1.{number}.1 - 10.1.{number}.254" for number in range(5)]},
    "dual": {"addresses": ["192.0.2.77/26", "2001:DB8:0002::10-2001:db8:2::ffff"], "autoAssign": False},
    "tenants": {
        "addresses": ["198.51.100.0/24"],
        "avoidBuggyIPs": True,
        "autoAssign": False,
        "serviceAllocation": {"priority": 5, "namespaces": ["default"]},
    },
}


async def fifty_services(operator, rng):
    """Create Services in all the ways in which MetalLB's users ask for an address. Returns their pools, by name."""
    for name, spec in FOUND_POOLS.items():
        await operator.apply(METALLB, name, spec)
    for number in range(60):
        prefix = rng.choice((OLD, "metallb.io/"))
        styles = [
            {},
            {"notes": {prefix + "address-pool": rng.choice([*FOUND_POOLS])}},
            {"notes": {prefix + "loadBalancerIPs": f"10.1.{number % 5}.{254 - number}"}},
            {"loadBalancerIP": f"198.51.100.{100 + number}"},
            {"notes": {prefix + "allow-shared-ip": "one"}, "ports": [{"port": 1000 + number}]},
            {"notes": {prefix + "address-pool": "dual"}, "policy": "RequireDualStack"},
            {"notes": {prefix + "address-pool": "dual"}, "families": "IPv6"},
            {"notes": {prefix + "address-pool": "public"}, "policy": "PreferDualStack"},
        ]
        await create(operator, f"s{number}", **styles[number % len(styles)])
    for number in rng.sample(range(60), 10):
        await operator.delete(OURS, f"s{number}")
    await operator.apply(METALLB, "lan", LAN)
    await operator.apply(L2, "all", {})
    await operator.apply(BGP, "by-name", {"ipAddressPools": ["public", "tenants"]})
    return {name: allocated_from(each) for name, each in (await listed(operator, OURS)).items()}


@pytest.mark.timeout(1500, func_only=True)
async def test_fifty_services_move_in_ten_random_orders_and_back(operator):
    """Besides the command, a deployment tool applies the EIPPools and annotations, and prunes the IPAddressPools."""
    pools = await fifty_services(operator, rng := random.Random(111))
    before = {name: addresses_of(each) for name, each in (await listed(operator, OURS)).items()}
    manifests = {
        x["metadata"]["name"]: x
        for x in yaml.safe_load_all(await bgplb(operator, "take-over", *FOUND_POOLS, "--manifests"))
    }
    assert len(before) == 50 and {*pools.values()} == manifests.keys() == FOUND_POOLS.keys()

    async def act(verb, name):
        if verb == "annotate":
            await annotate(operator, OURS, name, {POOL_ANNOTATION: pools[name]})
        elif verb == "apply":
            await operator.apply(POOLS, name, manifests[name]["spec"])
        elif verb == "take-over":
            await bgplb(operator, verb, name)
        elif await operator.get(POOLS, name):  # before that, bgplb knows nothing of the pool
            await operator.until(POOLS, name, ready, "admission has seen it")
            with suppress(ApiError):
                await operator.delete(METALLB, name)

    async with address_changes(operator) as changes:
        for _ in range(10):
            actions = [(verb, name) for verb in ("apply", "prune", "take-over") for name in FOUND_POOLS]
            actions += [("annotate", name) for name in rng.sample(sorted(pools), 25)]
            for action in rng.sample(actions, len(actions)):
                await act(*action)
            assert {
                x: annotations(each)[POOL_ANNOTATION] for x, each in (await listed(operator, OURS)).items()
            } == pools
            assert {reason(each, "Allocatable") for each in (await listed(operator, POOLS)).values()} == {"PoolWritten"}
            await bgplb(operator, "hand-back", *rng.sample(sorted(FOUND_POOLS), len(FOUND_POOLS)))
            assert not changes
        found = await listed(operator, OURS)
    assert not changes
    assert {name: addresses_of(each) for name, each in found.items()} == before
    assert not [key for each in found.values() for key in annotations(each) if "example.net" in key]
    for name, spec in FOUND_POOLS.items():
        assert (await operator.get(METALLB, name))["spec"] == {"autoAssign": True, "avoidBuggyIPs": False} | spec
