"""Generates each host's BIRD configuration, bgplb configuration and manifests."""

from collections.abc import Iterable, Mapping, Sequence
from copy import deepcopy
from typing import Any

import yaml
from bgplb_lab import addresses, credentials
from bgplb_lab.addresses import EdgeSite
from bgplb_lab.topology import Auth, Role

# One second of scan time: BIRD 2.0.12 may sleep for 3 s with the first UPDATE of a session still to be sent, see
# `birdctl/render.py`.
BIRD_COMMON = """\
log stderr all;
router id {router_id};
timeformat protocol iso long ms;
protocol device {{ scan time 1; }}
protocol bfd {{ interface "*" {{ interval 300 ms; multiplier 5; idle tx interval 1 s; }}; }}
"""

OPERATOR_KERNEL = """\
protocol kernel {{ ipv4 {{ import none; export {0}; }}; }}
protocol kernel {{ ipv6 {{ import none; export {0}; }}; }}
"""
# BFD detects dead neighbours, so sessions can retry every second. The maximum `error wait` is 1 s too: otherwise BIRD
# doubles the wait for a neighbour that boots twice within 300 s (`error forget time`).
NEIGHBOR_TIMERS = "connect delay time 1; connect retry time 1; error wait time 1, 1;"


def transit_bird(sites: Sequence[EdgeSite]) -> str:
    """The transit router's bird.conf: one session per edge and address family, each exporting a default route."""
    text = BIRD_COMMON.format(router_id=sites[0].transit) + OPERATOR_KERNEL.format("all")
    text += "protocol static announced { ipv4; route 0.0.0.0/0 unreachable; }\n"
    text += "protocol static announced6 { ipv6; route ::/0 unreachable; }\n"
    for number, site in enumerate(sites, 1):
        sessions = (
            ("", site.transit, site.address, "ipv4", f"{addresses.AGGREGATE}{{24,32}}", "announced"),
            ("v6", site.transit_ipv6, site.address_ipv6, "ipv6", f"{addresses.AGGREGATE_IPV6}{{48,128}}", "announced6"),
        )
        for suffix, local, neighbor, channel, imported, exported in sessions:
            text += f"""\
protocol bgp customer{number}{suffix} {{
  local {local} as {addresses.TRANSIT_ASN};
  neighbor {neighbor} as {addresses.EDGE_ASN};
  bfd on;
  {NEIGHBOR_TIMERS}
  {channel} {{ import where net ~ [ {imported} ]; export where proto = "{exported}"; }};
}}
"""
    return text


def edge_bird(site: EdgeSite) -> str:
    """Return the bird.conf of an edge's transit-facing BIRD, which bgplb does not manage.

    It announces the aggregates and the more specific prefixes in `site.attracts`. The latter are not exported to the
    kernel, where their blackhole routes would be more specific than the pool's route.
    """
    text = BIRD_COMMON.format(router_id=site.address) + OPERATOR_KERNEL.format(
        'where proto != "part" && proto != "part6"'
    )
    text += f"protocol static aggregate4 {{ ipv4; route {addresses.AGGREGATE} blackhole; }}\n"
    text += f"protocol static aggregate6 {{ ipv6; route {addresses.AGGREGATE_IPV6} blackhole; }}\n"
    for prefix in site.more_specifics:
        name, channel = ("part6", "ipv6") if ":" in prefix else ("part", "ipv4")
        text += f"protocol static {name} {{ {channel}; route {prefix} blackhole; }}\n"
    text += "protocol static foreign_static { ipv4; route 198.18.7.0/24 blackhole; }\n"
    sessions = (
        ("transit4", site.address, site.transit, "ipv4", 'proto = "aggregate4" || proto = "part"'),
        ("transit6", site.address_ipv6, site.transit_ipv6, "ipv6", 'proto = "aggregate6" || proto = "part6"'),
    )
    for name, local, neighbor, channel, exported in sessions:
        text += f"""\
protocol bgp {name} {{
  local {local} as {addresses.EDGE_ASN};
  neighbor {neighbor} as {addresses.TRANSIT_ASN};
  bfd on;
  {NEIGHBOR_TIMERS}
  {channel} {{ import all; export where {exported}; }};
}}
"""
    return text


BIRD_LOCAL = f"""\
protocol static local_floor {{ ipv4; route {addresses.BASELINE_PREFIX} unreachable; }}
"""

BIRD_IMPORT_EXTRA = f"""\
if net = {addresses.BASELINE_PREFIX} then accept;
"""

FOLDER_SOURCE = {"manifests": "/etc/bgplb/manifests"}
EDGE_GATEWAY: dict[str, Any] = {
    "apiVersion": "networking.example.net/v1alpha1",
    "kind": "EdgeGateway",
    "metadata": {"name": "edge-gateway"},
    "spec": {
        "edges": [],
        "gateways": [],
        "gatewayASN": addresses.GATEWAY_ASN,
    },
}
POOL: dict[str, Any] = {
    "apiVersion": "networking.example.net/v1alpha1",
    "kind": "EIPPool",
    "metadata": {"name": addresses.POOL},
    "spec": {
        "aggregate": addresses.AGGREGATE,
        "aggregateIPv6": addresses.AGGREGATE_IPV6,
        "addresses": list(addresses.POOL_PREFIXES),
        "gatewayRef": "edge-gateway",
        "autoAssign": False,
        "advertiseWhenEmpty": True,
    },
}


def to_yaml(document: Mapping[str, object]) -> str:
    """Serialize a mapping as one YAML document, preserving its key order."""
    return yaml.safe_dump(dict(document), sort_keys=False)


def etcd(auth: Auth, user: str | None, stem: str = "etcd") -> dict[str, object]:
    """Return the `etcd` section of a bgplb configuration file, with the lab's endpoints and the user's credentials."""
    return credentials.section(auth, addresses.ETCD.values(), user or "", stem)


def edge(site: EdgeSite, auth: Auth) -> dict[str, str]:
    """Return an edge's files in /etc: relative path -> content."""
    section = etcd(auth, credentials.daemon_user(site.name, Role.EDGE))
    agent = {"name": site.name, "etcd": section, "bird": {"import_extra": "/etc/bgplb/bird-import-extra.conf"}}
    return {
        "bird/bird.conf": edge_bird(site),
        "bgplb/edge-agent.yaml": to_yaml(agent),
        "bgplb/bird-import-extra.conf": BIRD_IMPORT_EXTRA,
    }


def gateway(name: str, auth: Auth) -> dict[str, str]:
    """Return a gateway's files in /etc: relative path -> content.

    The agent checks its LAN by probing the worker host. gw-a also announces a prefix that bgplb does not manage, whose
    withdrawal shows BFD's detection time.
    """
    agent: dict[str, object] = {
        "name": name,
        "etcd": etcd(auth, credentials.daemon_user(name, Role.GATEWAY)),
        "lan": {"address": addresses.GATEWAYS[name], "targets": [addresses.WORKER]},
    }
    if name != next(iter(addresses.GATEWAYS)):
        return {"bgplb/node-agent.yaml": to_yaml(agent)}
    agent["bird"] = {"local_include": "/etc/bgplb/bird-local.conf"}
    return {"bgplb/node-agent.yaml": to_yaml(agent), "bgplb/bird-local.conf": BIRD_LOCAL}


def orchestrator(name: str, auth: Auth, source: Mapping[str, object] = FOLDER_SOURCE) -> dict[str, str]:
    """An orchestrator's daemon and CLI configuration files. `source`: the settings for its manifest source."""
    section = etcd(auth, credentials.daemon_user(name, Role.ORCHESTRATOR))
    return {
        "bgplb/orchestrator.yaml": to_yaml({"name": name, "etcd": section, **source}),
        "bgplb/cli.yaml": to_yaml({"etcd": etcd(auth, credentials.OPERATOR, "operator")}),
        "bgplb/root.yaml": to_yaml({"etcd": etcd(auth, credentials.ROOT, credentials.ROOT)}),
    }


def manifests(
    sites: Sequence[EdgeSite],
    gateways: Iterable[str],
    outside_ipv6: bool,
    profile: str,
    health_check: bool = False,
    per_edge: bool = False,
) -> dict[str, str]:
    """Return the manifests in the directory that all orchestrators share: file name -> content.

    `outside_ipv6`: whether the tunnels' own packets travel over IPv6. `health_check`: the pool checks the TCP service.
    `per_edge`: the pool has `failover: PerEdge`.
    """
    group = deepcopy(EDGE_GATEWAY)
    group["spec"]["failover"] = {"profile": profile}
    group["spec"]["gateways"] = list(gateways)
    group["spec"]["edges"] = [
        {
            "name": site.name,
            "endpoint": site.address_ipv6 if outside_ipv6 else site.address,
            "asn": addresses.EDGE_ASN,
        }
        for site in sites
    ]
    pool = deepcopy(POOL)
    if per_edge:
        pool["spec"]["failover"] = "PerEdge"
    if health_check:
        pool["spec"]["healthCheck"] = {"address": addresses.SERVICE, "port": addresses.TCP_PORT}
    return {"edge-gateway.yaml": to_yaml(group), f"{addresses.POOL}.yaml": to_yaml(pool)}
