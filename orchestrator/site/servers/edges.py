"""Adds a server to the edges of the site's EdgeGateway, and removes it."""

import json
import shlex
from collections.abc import Collection, Sequence

from orchestrator.config.servers import ListedServer
from orchestrator.site.etcd.settings import CLIENT_PORT, url
from orchestrator.site.gateway_lists import edit_edges, set_fields, valid_manifests
from orchestrator.site.join.client import JoinClient
from orchestrator.site.server import EDGE_ASN, HELM_UPGRADE, Server

_FAILOVER = {"failover": {"decidedBy": "edges"}}


def add_edge(server: Server) -> None:
    """Add this server, unless it is listed. Call it with the registry locked. Raises ConfigError and OSError."""
    groups = valid_manifests(server.manifests).edge_gateways
    edges = [edge for group in groups if group.name == server.group for edge in group.edges]
    if all(edge.name != server.name for edge in edges):
        set_fields(server.manifests, server.group, _FAILOVER)
        edit_edges(server.manifests, server.group, server.name, {"endpoint": server.endpoint, "asn": edges[0].asn})


def remove_edges(server: Server, names: Collection[str]) -> None:
    """Remove servers from every EdgeGateway. Call it with the registry locked. Raises ConfigError and OSError."""
    for group in () if server.kubernetes else valid_manifests(server.manifests).edge_gateways:
        for name in {edge.name for edge in group.edges}.intersection(names):
            edit_edges(server.manifests, group.name, name, None)


def cluster_commands(server: Server, servers: Sequence[ListedServer]) -> str:
    """Return the commands that tell a Kubernetes cluster about its servers, which have no access to it."""
    endpoints = ",".join(url(each.public, CLIENT_PORT) for each in servers if each.voter)
    values = f"server={JoinClient(servers[0].public, server.port)}", f"gateways.etcdEndpoints={{{endpoints}}}"
    edges = [{"name": each.name, "endpoint": each.public, "asn": EDGE_ASN} for each in servers]
    patch = json.dumps({"spec": {"edges": edges, **_FAILOVER}})
    return (
        "Run this for the cluster:\n\n"
        f"    {HELM_UPGRADE} {' '.join(f'--set {shlex.quote(each)}' for each in values)}\n"
        f"    kubectl patch edgegateway {server.group} --type merge --patch {shlex.quote(patch)}"
    )
