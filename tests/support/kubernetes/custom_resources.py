"""Builds bgplb's custom resources."""

from typing import Any

from orchestrator.kube.api.resources import Metadata, Object
from orchestrator.kube.inputs.source import FINALIZER

GROUP = {"edges": [{"name": "edge-1", "endpoint": "203.0.113.1", "asn": 64512}], "gatewayASN": 64513}
LEASE_MS = 3000


def make_object(name: str, spec: dict[str, Any], age: int = 0, **metadata: Any) -> Object:
    at = f"2030-03-17T10:00:{age:02}Z"
    metadata = {"finalizers": (FINALIZER,), "creation_timestamp": at} | metadata
    return Object(Metadata(name=name, uid=f"uid-{name}", generation=1, **metadata), spec)


def pool(name: str, prefix: str, **metadata: Any) -> Object:
    spec = {"aggregate": "192.0.2.0/24", "addresses": [prefix], "gatewayRef": "group"}
    return make_object(name, spec, **metadata)


def group(**fields: Any) -> Object:
    return make_object("group", GROUP | {"gateways": ["gw-a", "gw-b"]} | fields)
