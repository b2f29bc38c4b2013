"""Manifests for the tests that delete them."""

from orchestrator.manifests.manifests import API_VERSION


def manifest(kind, name, **spec):
    return {"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec}


def exposure(name, address, port):
    mapping = {"protocol": "TCP", "port": port, "to": address}
    ports = {"portMappings": [mapping], "forwards": [mapping | {"address": address, "to": "192.168.1.20"}]}
    return manifest("EIPPool", name, gatewayRef="group", addresses=[f"{address}/32"], **ports)


GROUP = manifest(
    "EdgeGateway",
    "group",
    edges=[{"name": "a", "endpoint": "192.0.2.1", "asn": 64512}],
    gateways=["gw"],
    gatewayASN=64513,
)
