"""A cache of records, and an API that records the patches of statuses."""

from dataclasses import dataclass, field
from typing import Any

import msgspec

from fsm.keys import DesiredKey, Key, MachineKey, ReportKey, SpecKey
from fsm.pool.effects import Write as Put
from fsm.records import (
    EdgeGatewaySpec,
    EdgeReport,
    EdgeSpec,
    GatewayObservation,
    Identity,
    PoolRecord,
    PoolSpec,
    Tunnel,
    TunnelConfig,
)
from orchestrator.kube.api.resources import GROUPS, PEERS, POOLS, ROUTES, Metadata, Object, Resource
from orchestrator.kube.status.patches import ClusterObjects, Write
from orchestrator.store.cache import StoreCache
from orchestrator.store.schema.keys import Keys

METALLB = Resource("metallb.io/v1beta1", "IPAddressPool", "ipaddresspools", "metallb-system")
WEB = PoolSpec("web", "192.0.2.0/24", ("192.0.2.0/26",), "group", auto_assign=False, namespaces=("ingress",))
GROUP = EdgeGatewaySpec("group", (EdgeSpec("edge-1", "203.0.113.1", 64512),), ("gw-a", "gw-b"), 64513)
MOVE: dict[str, Any] = {
    "from": "gw-b",
    "to": "gw-a",
    "event": "OwnerUnfit",
    "started_ms": 1_900_000_000_000,
    "withdraw_ms": 1.4,
}
RECORD = PoolRecord("web", "ActiveHealthy", "gw-a", standby="gw-b", epoch=7, addresses=WEB.addresses, last_move=MOVE)
TUNNEL = Tunnel("gw-a", 0, "k", "", 51820, "10.77.0.0", "10.77.0.1", "10.78.0.1", 64512, 64513)
UP = GatewayObservation(session="up", probe="passing", settled=True)
NOW, LATER = "2030-03-17T10:00:00Z", "2030-03-17T11:00:00Z"


@dataclass
class Api:
    """A fake API server: it keeps what is applied, and makes up the rest."""

    by_kind: dict[str, dict[str, Object]] = field(default_factory=dict)
    absent: str = ""

    def objects_of(self, resource: Resource) -> dict[str, Object]:
        return self.by_kind.setdefault(resource.kind, {})

    def present(self) -> ClusterObjects:
        return ClusterObjects(
            METALLB,
            ("MetalLBAbsent", self.absent) if self.absent else ("", ""),
            *(self.objects_of(each) for each in (POOLS, GROUPS, PEERS, ROUTES, METALLB)),
        )

    def make(self, resource: Resource, name: str, spec: dict[str, Any] | None = None, **metadata: Any) -> None:
        head = Metadata(name=name, uid=f"uid-{name}", generation=3, **metadata)
        self.objects_of(resource)[name] = Object(head, spec or {})

    def apply_write(self, write: Write) -> None:
        stored = self.objects_of(write.resource)
        if write.body is None:
            assert stored.pop(write.name).metadata.uid == write.uid
            return
        if write.name not in stored:
            assert not write.subresource
            self.make(write.resource, write.name)
        found, body = stored[write.name], write.body
        given = {name: tuple(v) if isinstance(v, list) else v for name, v in body.get("metadata", {}).items()}
        metadata = msgspec.structs.replace(found.metadata, **given)
        stored[write.name] = Object(metadata, found.spec | body.get("spec", {}), body.get("status", found.status))
        if metadata.deletion_timestamp is not None and not metadata.finalizers:
            del stored[write.name]


def cache_with(*puts: tuple[Key, object | None]) -> StoreCache:
    found = StoreCache(Keys(), 1.0)
    commit(found, *puts)
    return found


def commit(found: StoreCache, *puts: tuple[Key, object | None]) -> None:
    revision = max(found.revisions.values(), default=0) + 1
    found.apply_committed([Put(place, value) for place, value in puts], revision)


def settled() -> StoreCache:
    return cache_with(
        (SpecKey("EIPPool", "web"), WEB),
        (SpecKey("EdgeGateway", "group"), GROUP),
        (SpecKey("Identity", "node.gw-a"), Identity("node", "gw-a", "k")),
        (MachineKey("pool", "web"), RECORD),
        (DesiredKey("edge", "edge-1", "group", "group"), TunnelConfig((TUNNEL,))),
        (ReportKey("edge", "edge-1"), EdgeReport("i", {"gw-a": UP})),
    )
