"""Builds outbound Services and their pods."""

import json

from orchestrator.kube.inputs.pods import read_pod
from orchestrator.kube.services.service import OUTBOUND_ANNOTATION, read_service


def service(name="mail", address="10.79.0.1", value="true", second=0, **spec):
    annotations = {OUTBOUND_ANNOTATION: value}
    head = {"name": name, "namespace": "ns", "annotations": annotations, "creationTimestamp": f"2030T0{second}"}
    status = {"loadBalancer": {"ingress": [{"ip": each} for each in address.split()]}}
    found = {"metadata": head, "spec": {"selector": {"app": "mail"}} | spec, "status": status}
    return read_service(json.dumps(found).encode())


def pod(name, addresses, node="gw-a", namespace="ns", labels=None, second=0, ready=False, **spec):
    head = {"name": name, "uid": name, "namespace": namespace, "creationTimestamp": f"2030T0{second}"}
    conditions = [{"type": "Ready", "status": str(ready)}]
    status = {"podIPs": [{"ip": each} for each in addresses.split()], "conditions": conditions}
    found = {"metadata": head | {"labels": labels or {"app": "mail"}}, "spec": {"nodeName": node} | spec}
    return read_pod(json.dumps(found | {"status": status}).encode())
