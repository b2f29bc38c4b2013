"""Helpers that run kubectl and build the manifests that a user would apply."""

import asyncio
import json
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.resources import (
    EVENTS,
    GROUPS,
    NAMESPACES,
    NETWORK_GATEWAYS,
    NODES,
    PEERS,
    POLICIES,
    POOLS,
    ROUTES,
    SERVICES,
    Resource,
)
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION
from orchestrator.process.admin_client import query_admin
from tests.support.daemons.replicas import Orchestrators

METALLB = Resource("metallb.io/v1beta1", "IPAddressPool", "ipaddresspools", "metallb-system")
EVERY = (POOLS, GROUPS, PEERS, ROUTES, NETWORK_GATEWAYS, POLICIES, NAMESPACES, NODES, SERVICES, EVENTS, METALLB)
OURS = replace(SERVICES, namespace="default")
GROUP = {
    "edges": [{"name": "edge-1", "endpoint": "203.0.113.1", "asn": 64512}],
    "gateways": ["gw-a", "gw-b"],
    "gatewayASN": 64513,
}
WEB = {"aggregate": "192.0.2.0/24", "addresses": ["192.0.2.0/26"], "gatewayRef": "group"}
SERVICE = """\
apiVersion: v1
kind: Service
metadata:
  name: public-ingress
  namespace: ingress-system
  annotations:
    networking.example.net/eip-pool: external-ip-pool-1
    metallb.io/loadBalancerIPs: 192.0.2.10
spec:
  type: LoadBalancer
  loadBalancerClass: metallb.io/metallb
  externalTrafficPolicy: Cluster
  selector:
    app: public-ingress
  ports:
    - name: https
      protocol: TCP
      port: 443
      targetPort: 8443
"""


class Operator:
    """A user of the Kubernetes API, with the orchestrators that watch it."""

    def __init__(self, config: Path, orchestrators: Orchestrators) -> None:
        self.config, self.api, self.orchestrators = config, Api(config), orchestrators

    async def apply(self, resource: Resource, name: str, spec: dict[str, Any]) -> None:
        body = {"apiVersion": resource.api_version, "kind": resource.kind, "metadata": {"name": name}, "spec": spec}
        await self.api.apply(f"{resource.path}/{name}", body, "kubectl")

    async def get(self, resource: Resource, name: str) -> Any:
        try:
            return json.loads(await self.api.call("GET", f"{resource.path}/{name}"))
        except ApiError as error:
            if error.code == 404:
                return None
            raise

    async def delete(self, resource: Resource, name: str) -> None:
        await self.api.call("DELETE", f"{resource.path}/{name}")

    async def delete_unseen(self, resource: Resource, name: str) -> None:
        """Delete an object unnoticed, by removing its finalizer before the controller restores it."""
        path = f"{resource.path}/{name}"
        body = {"apiVersion": resource.api_version, "kind": resource.kind, "metadata": {"name": name, "finalizers": []}}
        async with asyncio.timeout(30):
            while True:
                bare = json.loads(await self.api.apply(path, body, "bgplb-finalizer"))
                version = {"preconditions": {"resourceVersion": bare["metadata"]["resourceVersion"]}}
                try:
                    await self.api.call("DELETE", path, body=version)
                    return
                except ApiError as error:
                    if error.code != 409:
                        raise

    async def until(self, resource: Resource, name: str, condition: Callable[[Any], object], what: str) -> Any:
        """Wait until the object meets the condition, and return it."""
        try:
            async with asyncio.timeout(30):
                while not condition(found := await self.get(resource, name)):
                    await asyncio.sleep(0.05)
        except TimeoutError:
            raise AssertionError(f"not within 30 s: {what}; it is {await self.get(resource, name)}") from None
        return found

    async def writes(self) -> dict[str, str]:
        """The number of writes to our objects, by the API server's own count."""
        text = (await self.api.call("GET", "/metrics")).decode()
        lines = re.findall(r"^(apiserver_request_total\{.*\}) (.*)$", text, re.MULTILINE)
        found = {line: count for line, count in lines if "networking.example.net" in line and 'verb="APPLY"' in line}
        assert found, "it counts no writes at all"
        return found

    async def start(self, *names: str) -> None:
        for name in names or ("orch-1",):
            await self.orchestrators.start(name, kubernetes={"kubeconfig": str(self.config)})

    async def serve(self, address: str) -> None:
        """A Service with this address, as MetalLB would have given it."""
        spec = {"type": "LoadBalancer", "ports": [{"port": 80}]}
        await self.apply(OURS, "shop", spec)
        status = {"loadBalancer": {"ingress": [{"ip": address}]}}
        head = {"apiVersion": OURS.api_version, "kind": OURS.kind, "metadata": {"name": "shop"}}
        await self.api.apply(f"{OURS.path}/shop/status", head | {"status": status}, "metallb")

    async def serving(self) -> None:
        """A pool that is served."""
        await self.apply(GROUPS, "group", GROUP)
        await self.apply(POOLS, "web", WEB)
        await self.start()
        await self.until(POOLS, "web", lambda found: ready(found) == "ActiveHealthy", "it is served")


def ready(found: Any) -> str:
    """The reason of the condition Ready, if it holds."""
    conditions = found.get("status", {}).get("conditions", ()) if found else ()
    return next((each["reason"] for each in conditions if (each["type"], each["status"]) == ("Ready", "True")), "")


async def query_orchestrator(operator: Operator, request: dict[str, str]) -> Any:
    """Query orch-1's admin socket."""
    return await asyncio.to_thread(query_admin, operator.orchestrators.folder / "orch-1" / "orch-1.sock", request)


async def delete_all_objects(config: Path) -> None:
    """Delete all our objects, including those with a stuck finalizer."""
    api = Api(config)
    for resource in (POOLS, GROUPS, PEERS, ROUTES, NETWORK_GATEWAYS, POLICIES):
        for found in json.loads(await api.call("GET", resource.path))["items"]:
            within = resource.in_namespace(found["metadata"].get("namespace", ""))
            path = f"{within.path}/{found['metadata']['name']}"
            free = {"metadata": {"finalizers": None}}
            with suppress(ApiError):  # it may have been on its way
                await api.call("PATCH", path, body=free, content="application/merge-patch+json")
                await api.call("DELETE", path)
    await api.close()


def condition_of(found: Any, type_: str) -> str:
    """Status and reason of a condition."""
    conditions = found.get("status", {}).get("conditions", ()) if found else ()
    return next((f"{each['status']} {each['reason']}" for each in conditions if each["type"] == type_), "")


def address(service: Any) -> str:
    """The address that MetalLB assigned."""
    given = service.get("status", {}).get("loadBalancer", {}).get("ingress", ()) if service else ()
    return " ".join(each["ip"] for each in given)


def reason(pool: Any, kind: str) -> str:
    """The reason field of a condition."""
    conditions = pool.get("status", {}).get("conditions", ())
    return next((each["reason"] for each in conditions if each["type"] == kind), "")


def annotations(found: Any) -> Any:
    return found["metadata"].get("annotations", {})


async def wait_for_address(operator: Operator, name: str, wanted: str) -> None:
    """Wait until that Service has this address, and asks for it by name from then on."""
    await operator.until(OURS, name, lambda found: address(found) == wanted, f"{name} has {wanted}")
    kept = f"{name} keeps it"
    await operator.until(OURS, name, lambda found: annotations(found).get(ADDRESSES_ANNOTATION) == wanted, kept)
