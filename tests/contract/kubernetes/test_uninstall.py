"""An uninstall with pools and policies in use, on a real API server with MetalLB. Each part has the chart's account."""

import asyncio
import json
import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from orchestrator.client.errors import ExitCode
from orchestrator.kube.api.resources import GROUPS, NETWORK_GATEWAYS, PEERS, POLICIES, POOLS, ROUTES, SLICES
from orchestrator.kube.inputs.source import FINALIZER
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, SERVED
from tests.contract.kubernetes.chart import CHART, helm
from tests.contract.kubernetes.guide import NODES, SYSTEM, GuideRunner
from tests.contract.kubernetes.metallb import serve
from tests.contract.kubernetes.operators import running_operator
from tests.support.daemons.box import BGPLB, REPOSITORY
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.kubernetes.kubectl import GROUP, OURS, WEB, Operator, address, annotations, condition_of, ready
from tests.support.repository.pages import read_page
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PAGE = read_page("docs/guides/daily-kubernetes.md")
POLICY = POLICIES.in_namespace("default")
KINDS = ",".join(each.plural for each in (POOLS, GROUPS, NETWORK_GATEWAYS, POLICIES, PEERS, ROUTES))


async def bgplb(config: Path, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    command, environment = [*BGPLB, *words, f"--kubeconfig={config}"], os.environ | variables
    return await asyncio.to_thread(
        subprocess.run, command, cwd=REPOSITORY, env=environment, capture_output=True, text=True
    )


class Release:
    """The chart with agents on the hosts. Its orchestrator runs outside the cluster, and so outlasts an uninstall."""

    def __init__(self, cluster: ControlPlane, operator: Operator) -> None:
        self.cluster, self.operator = cluster, operator

    async def helm(self, command: str, *words: str) -> None:
        options = (f"--namespace={SYSTEM}", f"--kubeconfig={self.cluster.kubeconfig()}")
        done = await asyncio.to_thread(helm, command, "bgplb", *words, *options)
        assert done.returncode == 0, done.stderr

    async def kubectl(self, *words: str) -> str:
        return await asyncio.to_thread(self.cluster.kubectl, *words)

    async def install(self, orchestrator: str) -> None:
        await self.helm("install", str(CHART), "--create-namespace", "--set=server=203.0.113.10,gateways.inPods=false")
        self.operator.config = self.cluster.account_kubeconfig(SYSTEM, "bgplb-orchestrator")
        await self.operator.start(orchestrator)

    async def uninstall(self) -> None:
        """Run Helm, and its hook in place of a kubelet."""
        path = f"/api/v1/namespaces/{NODES}/pods"
        uninstalling = asyncio.create_task(self.helm("uninstall"))
        await asyncio.to_thread(until, lambda: self.cluster.call("GET", path)[1]["items"], "the hook's pod", 90)
        (pod,) = self.cluster.call("GET", path)[1]["items"]
        (container,) = pod["spec"]["containers"]
        config = self.cluster.account_kubeconfig(NODES, pod["spec"]["serviceAccountName"])
        done = await bgplb(config, *container["command"][1:], **{x["name"]: x["value"] for x in container["env"]})
        assert (done.returncode, done.stdout + done.stderr) == (0, "")
        succeeded = ("--subresource=status", '--patch={"status": {"phase": "Succeeded"}}')
        await self.kubectl("patch", "pod", pod["metadata"]["name"], f"--namespace={NODES}", *succeeded)
        await uninstalling

    async def objects(self) -> list[Any]:
        return json.loads(await self.kubectl("get", KINDS, "--output=json"))["items"]

    async def served(self) -> None:
        for resource, name in (
            (POOLS, "web"),
            (GROUPS, "group"),
            (NETWORK_GATEWAYS, "out"),
            (PEERS, "gw-a"),
            (ROUTES, "web"),
        ):
            await self.operator.until(resource, name, ready, f"{resource.kind} is ready")
        await self.operator.until(
            POLICY, "tenant", lambda x: "servingGatewayNode" in x.get("status", {}), "it is served"
        )
        await self.operator.until(OURS, "shop", lambda x: condition_of(x, SERVED).startswith("True"), "it is served")

    async def assert_detached(self) -> None:
        left = await self.objects()
        assert [condition_of(each, "Ready") for each in left] == ["Unknown Uninstalled"] * 5
        assert not [each for each in left if FINALIZER in each["metadata"].get("finalizers", ())]
        assert not [each for each in left if "gw-" in str(each["status"])]
        shop = await self.operator.get(OURS, "shop")
        assert (address(shop), condition_of(shop, SERVED)) == ("192.0.2.1", "Unknown Unconfirmed")


@pytest.fixture
async def release(
    own_kubernetes: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Release]:
    """`shop` has the second address, and the first is remembered for the deleted Service `mail`."""
    cluster = own_kubernetes
    cluster.start_controllers()
    cluster.install_metallb()
    cluster.start_metallb()
    cluster.kubectl("label", "namespace", "default", "vpc.networking.example.net/0jU3kLm9Zx=")
    async with running_operator(cluster.kubeconfig(), tmp_path, monkeypatch) as operator:
        made = Release(cluster, operator)
        await made.install("orch-1")
        await operator.apply(GROUPS, "group", GROUP)
        await operator.apply(POOLS, "web", WEB)
        await operator.apply(POOLS, "out", WEB | {"addresses": ["192.0.2.200/32"]})
        await operator.apply(NETWORK_GATEWAYS, "out", {"poolRef": "out", "egressSID": "2001:db8:a1::/48"})
        await operator.apply(POLICY, "tenant", {"vpcRef": "0jU3kLm9Zx", "vpcAttachmentRef": "4Gf"})
        await operator.until(POOLS, "web", ready, "it is served")
        for name in ("mail", "shop"):
            await serve(operator, name, "web")
            await operator.until(OURS, name, lambda x: ADDRESSES_ANNOTATION in annotations(x), "it has an address")
        await operator.delete(OURS, "mail")
        await operator.until(POOLS, "web", lambda x: x["status"].get("released"), "the address is remembered")
        metadata = {"name": "shop", "labels": {"kubernetes.io/service-name": "shop"}}
        pods = [{"addresses": [f"10.244.{n}.2"], "nodeName": node} for n, node in enumerate(GROUP["gateways"])]
        endpoints = {"metadata": metadata, "addressType": "IPv4", "endpoints": pods}
        await operator.api.call("POST", SLICES.in_namespace("default").path, body=endpoints)
        await made.kubectl("patch", "service/shop", '--patch={"spec": {"externalTrafficPolicy": "Local"}}')
        await made.served()
        yield made


async def test_the_hook_detaches_all_kinds_and_a_new_installation_continues_with_them(release: Release) -> None:
    operator = release.operator
    await release.uninstall()
    await release.assert_detached()
    assert "bgplb" not in await release.kubectl("get", "clusterroles,clusterrolebindings")

    await operator.orchestrators.kill("orch-1")
    await release.kubectl("wait", "--for=delete", "--timeout=55s", f"namespace/{NODES}")
    await release.install("orch-2")
    await release.served()
    await asyncio.to_thread(
        until,
        lambda: "ninstalled" not in str(release.cluster.get(f"{KINDS},services")),
        "all statuses to be renewed",
        90,
    )
    assert (await operator.get(POOLS, "web"))["metadata"]["finalizers"] == [FINALIZER]
    assert (await operator.get(POLICY, "tenant"))["status"]["assignedGatewayNode"] == "out"
    for name, expected in (("new", "192.0.2.2"), ("mail", "192.0.2.0")):
        await serve(operator, name, "web")
        await operator.until(OURS, name, lambda x, expected=expected: address(x) == expected, expected)
    assert address(await operator.get(OURS, "shop")) == "192.0.2.1"


async def test_without_hooks_doctor_names_the_command_after_which_everything_can_be_deleted(
    release: Release, tmp_path: Path
) -> None:
    admin, operator = release.cluster.kubeconfig(), release.operator
    person = GuideRunner(release.cluster, tmp_path / "clone")

    async def follow(heading: str) -> None:
        lines = [line for line in PAGE.section(heading).text.splitlines() if line.startswith("    ")]
        await asyncio.to_thread(person.type, "\n".join(lines))

    async def doctor_warns() -> bool:
        return "bgplb cluster detach" in (await bgplb(admin, "doctor", "--output=json")).stdout

    assert (await bgplb(admin, "cluster", "detach")).returncode == ExitCode.REFUSED
    assert not await doctor_warns()
    await release.helm("uninstall", "--no-hooks")
    assert await doctor_warns()
    assert (await bgplb(admin, "cluster", "detach", "--api-group=lb.example.org")).returncode == ExitCode.BAD_INPUT
    # As after a restore from YAML: another field manager owns our finalizer, and a deletion already waits for it.
    metadata = {"name": "web", "finalizers": [FINALIZER, "example.org/backup"]}
    release.cluster.apply({"apiVersion": POOLS.api_version, "kind": POOLS.kind, "metadata": metadata, "spec": WEB})
    await operator.delete(POOLS, "web")

    await follow("Without hooks")
    await release.assert_detached()
    assert not await doctor_warns()
    assert (await operator.get(POOLS, "web"))["metadata"]["finalizers"] == ["example.org/backup"]
    await release.kubectl("patch", "eip/web", "--type=merge", '--patch={"metadata": {"finalizers": null}}')
    await follow("With pools in use")
    assert "example.net" not in await release.kubectl("get", "crd")
    await operator.until(OURS, "shop", lambda x: not address(x), "MetalLB has withdrawn the address")


async def test_an_object_that_cannot_be_detached_is_named_and_stops_neither_the_others_nor_the_hook(
    own_kubernetes: ControlPlane,
) -> None:
    cluster, admin = own_kubernetes, own_kubernetes.kubeconfig()
    cluster.install_crds()
    cluster.kubectl("delete", "crd", "networkgateways.networking.example.net")
    metadata = {"name": "web", "finalizers": [FINALIZER]}
    for resource, spec in ((POOLS, WEB), (GROUPS, GROUP)):
        cluster.apply({"apiVersion": resource.api_version, "kind": resource.kind, "metadata": metadata, "spec": spec})
    rule = {"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["UPDATE"], "resources": [POOLS.plural]}
    policy = {"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "false"}]}
    head = {"apiVersion": "admissionregistration.k8s.io/v1", "metadata": {"name": "change-freeze"}}
    binding = {"policyName": "change-freeze", "validationActions": ["Deny"]}
    cluster.apply(
        head | {"kind": "ValidatingAdmissionPolicy", "spec": policy},
        head | {"kind": "ValidatingAdmissionPolicyBinding", "spec": binding},
    )
    await asyncio.to_thread(
        until, lambda: cluster.run("label", "eip/web", "a=b", "--dry-run=server").returncode, "the policy", 90
    )
    for command, code in (("cluster detach", ExitCode.REFUSED), ("node-agent pod stop-all --detach", 0)):
        done = await bgplb(admin, *command.split())
        assert done.returncode == code
        assert all(word in done.stdout + done.stderr for word in ("EIPPool/web", "change-freeze"))
    assert "finalizers" not in cluster.get("eg/web")["metadata"]
