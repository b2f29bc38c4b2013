"""The steps of a plan, and how they are carried out. It plans again whenever the cluster has changed in between."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import msgspec

from fsm.ports import Clock
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.resources import POOLS, BasicMetadata, Json, Object, Resource
from orchestrator.site.takeover.inventory import Inventory, read_inventory

FIELD_MANAGER = "bgplb-take-over"
USERS_MANAGER = "kubectl"
"""It owns a new object, so that the user's server-side apply replaces the entries of a list instead of adding some."""
POLL_INTERVAL_S = 0.2


@dataclass(frozen=True, slots=True)
class Change:
    """One API request. The body of a PATCH is a merge patch. The method APPLY is a server-side apply."""

    text: str
    """What it does; empty if it only completes the change before it."""
    method: str
    path: str
    body: Json | None = None
    follows_pool: bool = False
    """An admission policy refuses it until the API server has noticed the previous change of the EIPPool."""


@dataclass(frozen=True, slots=True)
class Wait:
    text: str
    pool: str
    obstacle: Callable[[Object | None], str]
    """Given the EIPPool, says what is still missing; "" ends the wait."""


type Step = Change | Wait


@dataclass(frozen=True, slots=True)
class Plan:
    """What remains to be done for one pool. It is empty once the pool has moved."""

    steps: Sequence[Step] = ()
    notes: Sequence[str] = ()
    manifest: Json = field(default_factory=dict)
    """The EIPPool of a take-over."""


class Outdated(Exception):
    """An object has changed since the plan was made."""


def patch(text: str, resource: Resource, known: BasicMetadata, body: Json, *, follows_pool: bool = False) -> Change:
    """Return the change of an object, which fails if that is no longer the `known` version."""
    metadata = body.get("metadata", {}) | {"resourceVersion": known.resource_version}
    path = f"{resource.in_namespace(known.namespace).path}/{known.name}"
    return Change(text, "PATCH", path, body | {"metadata": metadata}, follows_pool)


def annotate(text: str, resource: Resource, known: BasicMetadata, annotations: Json) -> Change:
    """Return the change of some annotations, whatever else has changed. None removes one."""
    path = f"{resource.in_namespace(known.namespace).path}/{known.name}"
    return Change(text, "PATCH", path, {"metadata": {"uid": known.uid, "annotations": annotations}})


def condition_of(pool: Object | None, kind: str) -> Json:
    """Return an EIPPool's condition, or {} unless that describes its current generation."""
    if pool is None or pool.status.get("observedGeneration") != pool.metadata.generation:
        return {}
    return next((each for each in pool.status.get("conditions", ()) if each["type"] == kind), {})


@dataclass(frozen=True, slots=True)
class Executor:
    api: Api
    clock: Clock
    timeout_s: float
    """For each step."""

    async def run(self, step: Step) -> None:
        """Raises Outdated, BgplbError, or ApiError if the server fails."""
        deadline_s = self.clock.now() + self.timeout_s
        while obstacle := await (self._send(step) if isinstance(step, Change) else self._look(step)):
            if self.clock.now() >= deadline_s:
                text = f"gave up after {self.timeout_s:g} s to {step.text}: {obstacle}"
                raise BgplbError(ExitCode.TIMED_OUT, f"{text}\nrun the command again to continue")
            await self.clock.sleep(POLL_INTERVAL_S)

    async def _send(self, change: Change) -> str:
        method, query = change.method, {} if change.method == "DELETE" else {"fieldManager": FIELD_MANAGER}
        content = "application/merge-patch+json" if method == "PATCH" else "application/json"
        if method == "APPLY":
            method, query, content = "PATCH", {"fieldManager": USERS_MANAGER}, "application/apply-patch+yaml"
        try:
            await self.api.call(method, change.path, query, change.body, content=content)
        except ApiError as error:
            if error.code in (404, 409):
                raise Outdated(str(error)) from error
            if error.is_server_error:
                raise
            if change.follows_pool and error.code == 403:
                return str(error)
            raise BgplbError(ExitCode.REFUSED, f"cannot {change.text or 'change ' + change.path}: {error}") from error
        return ""

    async def _look(self, wait: Wait) -> str:
        try:
            found = await self.api.call("GET", f"{POOLS.path}/{wait.pool}")
        except ApiError as error:
            if error.code != 404:
                raise
            return wait.obstacle(None)
        return wait.obstacle(msgspec.json.decode(found, type=Object))


MAX_ROUNDS = 20
type Planner = Callable[[Inventory, str], Plan]


@dataclass(frozen=True, slots=True)
class Migration:
    """Its methods raise BgplbError, or ApiError if the API server fails."""

    api: Api
    clock: Clock
    namespace: str = ""
    timeout_s: float = 60.0

    async def read(self) -> Inventory:
        return await read_inventory(self.api, self.clock, self.namespace)

    async def plans(self, planner: Planner, names: Sequence[str]) -> dict[str, Plan]:
        """Plan for all pools, so that none is changed if any is refused."""
        cluster = await self.read()
        return {name: planner(cluster, name) for name in names}

    async def carry_out(self, planner: Planner, name: str) -> None:
        """Run the pool's plan until nothing is left of it. That also covers Services that have arrived meanwhile."""
        executor, cause = Executor(self.api, self.clock, self.timeout_s), ""
        for _ in range(MAX_ROUNDS):
            if not (steps := planner(await self.read(), name).steps):
                return
            cause = next((f"still has to {step.text}" for step in steps if step.text), "")
            try:
                for step in steps:
                    await executor.run(step)
            except Outdated as error:
                cause = str(error)
        text = f"another program keeps changing the objects of {name}, such as Argo CD or Flux; pause it ({cause})"
        raise BgplbError(ExitCode.REFUSED, text)
