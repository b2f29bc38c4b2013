"""Asks the controller to enrol a gateway."""

import base64
import json
from pathlib import Path
from typing import Any

from orchestrator.kube.enrolment.enroller import REQUESTS, SIGNER, USAGES
from orchestrator.pki.keys import new_key, node_csr
from tests.support.kubernetes.cluster import ControlPlane

NODES = "bgplb-nodes"


def token(cluster: ControlPlane, node: str) -> Path:
    """A kubeconfig with the token that a kubelet would give a pod on that node."""
    named = {"name": f"enrolment-{node}", "namespace": NODES}
    spec = {"nodeName": node, "serviceAccountName": "bgplb-node", "containers": [{"name": "enrol", "image": "bgplb"}]}
    cluster.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": node}})
    cluster.apply({"apiVersion": "v1", "kind": "Pod", "metadata": named, "spec": spec})
    return cluster.account_kubeconfig(NODES, "bgplb-node", pod=named["name"])


def ask(cluster: ControlPlane, name: str, node: str, login: Path) -> None:
    """Request a certificate for that node with the given login."""
    request = base64.b64encode(node_csr(node, new_key())).decode()
    spec = {"signerName": SIGNER, "usages": USAGES, "request": request}
    head = {"apiVersion": REQUESTS.api_version, "kind": REQUESTS.kind, "metadata": {"name": name}}
    cluster.kubectl("create", "-f", "-", given=json.dumps(head | {"spec": spec}), config=login)


def conditions(cluster: ControlPlane, name: str) -> list[dict[str, Any]]:
    """The conditions of a signing request."""
    return list(cluster.get("csr", name)["status"].get("conditions", []))
