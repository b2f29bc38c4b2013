"""The objects by which a cluster's platform and CNI plugin are recognised."""

import json
from typing import Any

REPLACEMENT = {"kube-proxy-replacement": "true"}


def node(annotations: dict[str, str], address: str = "10.10.0.11", system: str = "Debian") -> dict[str, Any]:
    status = {"addresses": [{"type": "InternalIP", "address": address}], "nodeInfo": {"osImage": system}}
    return {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": "gw-a", "annotations": annotations},
        "status": status,
    }


def k3s(arguments: str) -> dict[str, Any]:
    return node({"k3s.io/node-args": json.dumps(arguments.split())})


def daemon_set(container: str) -> dict[str, Any]:
    labels = {"app": container}
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": container, "image": "plugin:v3.31.7"}]}}
    spec = {"selector": {"matchLabels": labels}, "template": pod}
    return {
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": container, "namespace": "kube-system"},
        "spec": spec,
    }


def cilium_config(data: dict[str, str], namespace: str = "kube-system") -> dict[str, Any]:
    metadata = {"name": "cilium-config", "namespace": namespace}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": REPLACEMENT | data}
