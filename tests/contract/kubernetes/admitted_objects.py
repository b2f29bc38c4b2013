"""Objects for the tests of admission, and the API server's refusals."""

import json
from typing import Any

import yaml

from tests.support.config.texts import POOL
from tests.support.kubernetes.cluster import ControlPlane

OURS, THEIRS = "networking.example.net/eip-pool", "metallb.io/address-pool"
LABELLED = {"matchLabels": {"app.kubernetes.io/managed-by": "bgplb"}}


def pool(name: str, *addresses: str, **spec: Any) -> Any:
    made = yaml.safe_load(POOL)
    made["metadata"]["name"] = name
    made["spec"] |= {"addresses": list(addresses), "serviceAllocation": {}} | spec
    return made


def service(namespace: str, named: str, address: str = "", **spec: Any) -> Any:
    annotations = ({OURS: named} if named else {}) | ({"metallb.io/loadBalancerIPs": address} if address else {})
    service_spec = {"type": "LoadBalancer", "loadBalancerClass": "metallb.io/metallb", "ports": [{"port": 80}]}
    metadata = {"name": "web", "namespace": namespace, "annotations": annotations}
    return {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": service_spec | spec}


def advertisement(spec: Any) -> Any:
    metadata = {"name": "all", "namespace": "metallb-system"}
    return {"apiVersion": "metallb.io/v1beta1", "kind": "L2Advertisement", "metadata": metadata, "spec": spec}


def refusal(api: ControlPlane, made: Any) -> str:
    """kubectl's error for an object in a dry run; empty if it is accepted."""
    done = api.run("create", "--dry-run=server", "-f", "-", given=json.dumps(made))
    return done.stderr if done.returncode != 0 else ""
