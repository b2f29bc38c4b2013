"""The steps of `helm uninstall`, which detach the objects that outlast it. No step waits for a dead node.

Two steps run around the DaemonSet that cleans the nodes. Afterwards no finalizer waits for an orchestrator, and no
status claims service.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec
import structlog
from msgspec.json import Decoder, decode

from fsm.ports import Clock
from fsm.types import FINISHING
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.informer import Informer
from orchestrator.kube.api.resources import (
    GROUPS,
    NETWORK_GATEWAYS,
    PEERS,
    POLICIES,
    POOLS,
    ROUTES,
    SERVICES,
    BasicMetadata,
    Json,
    Object,
    Resource,
)
from orchestrator.kube.api.workqueue import MAX_IN_FLIGHT
from orchestrator.kube.inputs.source import FINALIZER
from orchestrator.kube.services.allocation import LOAD_BALANCER_SELECTOR
from orchestrator.kube.services.service import Served, Service, read_service
from orchestrator.kube.status.conditions import condition, stamped
from orchestrator.kube.status.connections import FORMER_OWNERS, SURVIVES
from orchestrator.kube.status.pools import UNCONFIRMED
from orchestrator.kube.status.service_patches import for_served

BINDINGS = Resource("rbac.authorization.k8s.io/v1", "ClusterRoleBinding", "clusterrolebindings")
BINDING = "bgplb-orchestrator"
REASON, MESSAGE = "Uninstalled", "bgplb has been uninstalled"
LIVE_CONDITIONS = ("Ready", "Advertised", "Progressing", "Degraded", "PortsAvailable", FINISHING, SURVIVES)
LIVE_FIELDS = ("owner", "owners", "shards", FORMER_OWNERS, "ready", "state", "servingGatewayNode", "standbyGatewayNode")
"""The parts of a status that only a running orchestrator keeps true."""
MAX_PASSES, PAUSE_S = 6, 1.0
MERGE_PATCH = "application/merge-patch+json"

_read_object = Decoder(Object).decode
_Call = Callable[[], Awaitable[bytes]]


async def is_installed(api: Api, clock: Clock) -> bool:
    """Whether the orchestrators have their role, to whose name kustomize may have added. Raises ApiError."""
    return any(BINDING in each.metadata.name for each in await _list(api, clock, BINDINGS, _read_object))


async def has_crds(api: Api) -> bool:
    """Whether the cluster serves the client's API group. Raises ApiError."""
    return any(each["name"] == api.group for each in decode(await api.call("GET", "/apis"))["groups"])


async def revoke_orchestrators(api: Api) -> None:
    """End the writes of all orchestrators, even outside the cluster or on an unresponsive node. Raises ApiError."""
    try:
        await api.call("DELETE", f"{BINDINGS.path}/{BINDING}")
    except ApiError as error:
        if error.code != 404:
            raise


@dataclass(frozen=True)
class Detacher:
    """Detaches all objects of a cluster. `now` is the time for their conditions.

    Specs, addresses, assignments and MetalLB's pools stay, so that a new installation continues with them.
    """

    api: Api
    clock: Clock
    now: str

    async def run(self) -> dict[str, str]:
        """Return the objects that could not be detached, with the cause. Raises ApiError if the server fails.

        It repeats until nothing is left to do, because a revoked leader's last writes may still arrive.
        """
        refusals: dict[str, str] = {}
        limit = asyncio.Semaphore(MAX_IN_FLIGHT)

        async def send(name: str, calls: list[_Call]) -> None:
            async with limit:
                for call in calls:
                    try:
                        await call()
                    except ApiError as error:  # the next pass shows whether it matters
                        refusals[name] = str(error)

        for _ in range(MAX_PASSES):
            if not (pending := await self._pending()):
                return {}
            refusals.clear()
            await asyncio.gather(*(send(name, calls) for name, calls in pending.items()))
            await self.clock.sleep(PAUSE_S)
        return {name: refusals.get(name, "an orchestrator still updates it") for name in await self._pending()}

    async def _pending(self) -> dict[str, list[_Call]]:
        found: dict[str, list[_Call]] = {}
        for resource in (POOLS, GROUPS, NETWORK_GATEWAYS, POLICIES, PEERS, ROUTES):
            try:
                objects = await _list(self.api, self.clock, resource, _read_object)
            except ApiError as error:
                if error.code != 404:  # the CRD is deleted, or was never installed
                    raise
                continue
            found |= {_name(resource, each.metadata): [*self._for_object(resource, each)] for each in objects}
        read = partial(read_service, group=self.api.group)
        for service in await _list(self.api, self.clock, SERVICES, read, LOAD_BALANCER_SELECTOR):
            found[_name(SERVICES, service.metadata)] = [*self._for_service(service)]
        return {name: calls for name, calls in found.items() if calls}

    def _for_object(self, resource: Resource, obj: Object) -> Iterator[_Call]:
        """Merge patches, unlike the leader's applies, also change the fields of a restored object."""
        path, metadata = _path(resource, obj.metadata), obj.metadata
        if resource in (PEERS, ROUTES):  # they are nothing but status
            if metadata.deletion_timestamp is None:
                yield partial(self.api.call, "DELETE", path)
            return
        if FINALIZER in metadata.finalizers:
            others = [each for each in metadata.finalizers if each != FINALIZER]
            body = {"metadata": {"finalizers": others, "resourceVersion": metadata.resource_version}}
            yield partial(self.api.call, "PATCH", path, body=body, content=MERGE_PATCH)
        if status := _final_status(obj, self.now):
            yield partial(self.api.call, "PATCH", f"{path}/status", body={"status": status}, content=MERGE_PATCH)

    def _for_service(self, service: Service) -> Iterator[_Call]:
        if service.served is None:
            return
        unknown = Served(UNCONFIRMED, MESSAGE, service.served.address)
        for write in for_served(service, unknown, self.now, self.api.in_group):
            body = write.body or {}
            metadata = body.get("metadata", {}) | {"name": write.name, "uid": write.uid}
            head = {"apiVersion": SERVICES.api_version, "kind": SERVICES.kind, "metadata": metadata}
            yield partial(self.api.apply, f"{_path(SERVICES, service.metadata)}/status", body | head, write.manager)


def _final_status(obj: Object, now: str) -> Json:
    """Return the patch of a status, if it needs one. Ready is Unknown, because agents on the hosts keep forwarding."""
    conditions = obj.status.get("conditions", ())
    if not conditions or any((each["type"], each["reason"]) == ("Ready", REASON) for each in conditions):
        return {}
    ready = stamped(condition("Ready", None, REASON, MESSAGE), obj.metadata.generation, now)
    kept = [each for each in conditions if each["type"] not in LIVE_CONDITIONS]
    return dict.fromkeys(obj.status.keys() & LIVE_FIELDS) | {"conditions": [ready, *kept]}


async def _list(api: Api, clock: Clock, resource: Resource, read: Callable[..., Any], selector: str = "") -> list[Any]:
    informer = Informer(api, resource, read, clock, lambda _old, _new: None, selector=selector)
    await informer.relist()
    return list(informer.objects.values())


def _path(resource: Resource, metadata: BasicMetadata) -> str:
    return f"{resource.in_namespace(metadata.namespace).path}/{metadata.name}"


def _name(resource: Resource, metadata: BasicMetadata) -> str:
    return "/".join(filter(None, (resource.kind, metadata.namespace, metadata.name)))


POLL_S = 0.5
CLEANUP = "cleanup"
_AGENTS, _COMPUTE = ("gateway", "enrolment"), ("compute", "compute-enrolment")
_NO_NODES = {"spec": {"template": {"spec": {"nodeSelector": {"bgplb-cleanup": "finished"}}}}}


class _Exit(msgspec.Struct, frozen=True, rename="camel"):
    exit_code: int = 1


class _State(msgspec.Struct, frozen=True):
    terminated: _Exit = _Exit()


class _Container(msgspec.Struct, frozen=True, rename="camel"):
    state: _State = _State()
    last_state: _State = _State()


class _Status(msgspec.Struct, frozen=True, rename="camel"):
    container_statuses: tuple[_Container, ...] = ()
    observed_generation: int = 0
    desired_number_scheduled: int = 0


class _Spec(msgspec.Struct, frozen=True, rename="camel"):
    node_name: str = ""


class _Object(msgspec.Struct, frozen=True):
    """A Pod or a DaemonSet."""

    metadata: BasicMetadata = BasicMetadata()
    spec: _Spec = _Spec()
    status: _Status = _Status()

    @property
    def succeeded(self) -> bool:
        """Whether a container has exited with 0. A DaemonSet's pod never completes; it is restarted."""
        states = (state for each in self.status.container_statuses for state in (each.state, each.last_state))
        return any(state.terminated.exit_code == 0 for state in states)


class _List(msgspec.Struct, frozen=True):
    items: tuple[_Object, ...] = ()


class Uninstall:
    """Ends the DaemonSets in `namespace`, waiting at most `timeout_s` for the nodes. Methods raise ApiError."""

    def __init__(self, api: Api, clock: Clock, namespace: str, timeout_s: float) -> None:
        self._api, self._clock, self._timeout_s = api, clock, timeout_s
        self._sets = f"/apis/apps/v1/namespaces/{namespace}/daemonsets"
        self._pods = f"/api/v1/namespaces/{namespace}/pods"
        self._log = structlog.get_logger()

    async def stop(self, *, compute: bool = False) -> None:
        """End the agents, and the enrolment pods, which would write the certificates again."""
        await self._remove(_AGENTS + _COMPUTE if compute else _AGENTS, self._timeout_s)

    async def finish(self, *, keep: bool = False) -> None:
        """Wait until the clean-up has succeeded on every node, name those where it has not, and end it.

        With `keep`, its DaemonSet stays without pods, because Argo CD recreates a hook that is missing.
        """
        await self._until_gone(_AGENTS + _COMPUTE, self._timeout_s)  # Argo CD starts both steps at once
        await self._until(self._cleaned, self._timeout_s)
        for pod in await self._pods_of((CLEANUP,)):
            if not pod.succeeded:
                self._log.warning("node not cleaned", node=pod.spec.node_name, pod=pod.metadata.name)
        if keep:
            await self._api.call("PATCH", f"{self._sets}/{CLEANUP}", body=_NO_NODES, content=MERGE_PATCH)
            await self._end_pods((CLEANUP,), self._timeout_s / 10)
        else:
            await self._remove((CLEANUP,), self._timeout_s / 10)

    async def _cleaned(self) -> bool:
        status = msgspec.json.decode(await self._api.call("GET", f"{self._sets}/{CLEANUP}"), type=_Object).status
        pods = await self._pods_of((CLEANUP,))
        all_created = status.observed_generation > 0 and len(pods) >= status.desired_number_scheduled
        return all_created and all(pod.succeeded for pod in pods)

    async def _remove(self, sets: tuple[str, ...], timeout_s: float) -> None:
        """Delete DaemonSets and their pods."""
        for name in sets:
            await self._delete(f"{self._sets}/{name}", {"propagationPolicy": "Background"})
        await self._end_pods(sets, timeout_s)

    async def _until_gone(self, sets: tuple[str, ...], timeout_s: float) -> None:
        async def gone() -> bool:
            return not await self._pods_of(sets)

        await self._until(gone, timeout_s)

    async def _end_pods(self, sets: tuple[str, ...], timeout_s: float) -> None:
        """Wait for ending pods. One that no kubelet confirms would block the namespace's deletion."""
        await self._until_gone(sets, timeout_s)
        for pod in await self._pods_of(sets):
            self._log.warning("pod did not end; deleting it by force", node=pod.spec.node_name, pod=pod.metadata.name)
            await self._delete(f"{self._pods}/{pod.metadata.name}", {"gracePeriodSeconds": "0"})

    async def _pods_of(self, sets: tuple[str, ...]) -> tuple[_Object, ...]:
        selector = f"app.kubernetes.io/name in ({','.join(f'bgplb-{name}' for name in sets)})"
        response = await self._api.call("GET", self._pods, {"labelSelector": selector})
        return msgspec.json.decode(response, type=_List).items

    async def _delete(self, path: str, options: dict[str, str]) -> None:
        try:
            await self._api.call("DELETE", path, options)
        except ApiError as error:
            if error.code != 404:
                raise

    async def _until(self, condition: Callable[[], Awaitable[bool]], timeout_s: float) -> None:
        deadline_s = self._clock.now() + timeout_s
        while not await condition() and self._clock.now() < deadline_s:
            await self._clock.sleep(POLL_S)
