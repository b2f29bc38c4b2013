"""Adds a server to the edges of the site's EdgeGateway, and removes it."""

import json
import shlex
from collections.abc import Collection, Iterable, Sequence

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


def helm_command(target: JoinClient, voters: Iterable[str]) -> str:
    """Return the command that points a cluster's release at the join endpoint `target` and the etcd of `voters`."""
    values = (
        f"gateways.etcdEndpoints={{{','.join(url(each, CLIENT_PORT) for each in voters)}}}",
        "gateways.config.etcd.discover=true",  # the list alone would end discovery, and restart the gateways' pods
        f"server={target}",
    )
    return " ".join([HELM_UPGRADE, *(f"--set {shlex.quote(each)}" for each in values)])


def cluster_commands(server: Server, servers: Sequence[ListedServer]) -> str:
    """Return the commands that tell a Kubernetes cluster about its servers, which have no access to it."""
    helm = helm_command(JoinClient(servers[0].public, server.port), (each.public for each in servers if each.voter))
    edges = [{"name": each.name, "endpoint": each.public, "asn": EDGE_ASN} for each in servers]
    patch = json.dumps({"spec": {"edges": edges, **_FAILOVER}})
    return (
        f"Run this for the cluster:\n\n    {helm}\n"
        f"    kubectl patch edgegateway {server.group} --type merge --patch {shlex.quote(patch)}"
    )
