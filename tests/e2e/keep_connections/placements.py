"""The standard lab with a backend in every place where a cluster can have one. Each has its own service port."""

import shlex
from dataclasses import replace
from typing import NamedTuple

from bgplb_lab import standard
from bgplb_lab.addresses import POD, POD_IPV6, SERVICE, SERVICE_IPV6
from bgplb_lab.topology import Service, Topology

from tests.support.lab import flows
from tests.support.lab.lifecycle import lab_options

NODES = {"gw-a": 11, "gw-b": 12, "worker-1": 13}
"""The last part of each node's LAN address, which also numbers its pod network."""
BACKEND_PORT = 9000


class Placement(NamedTuple):
    node: str
    kind: str
    addresses: tuple[str, str]


def _pod(node: str) -> Placement:
    return Placement(node, "pod behind VXLAN", (f"10.245.{NODES[node]}.2", f"fd45:{NODES[node]}::2"))


def _host(node: str) -> Placement:
    return Placement(node, "host network", (f"10.10.0.{NODES[node]}", f"fd10::{NODES[node]}"))


OVERLAY, ROUTED = 9003, 9006
PLACEMENTS = {
    9001: _pod("gw-a"),
    9002: _pod("gw-b"),
    OVERLAY: _pod("worker-1"),
    9004: _host("gw-a"),
    9005: _host("gw-b"),
    ROUTED: Placement("worker-1", "routed pod", (POD, POD_IPV6)),
}

_DNAT = "\n".join(
    f"{family} daddr {service} meta l4proto {{ tcp, udp }} th dport {port} dnat {family} to {to}:{BACKEND_PORT}"
    for port, (_, _, (ipv4, ipv6)) in PLACEMENTS.items()
    for family, service, to in (("ip", SERVICE, ipv4), ("ip6", SERVICE_IPV6, f"[{ipv6}]"))
)
CLUSTER_NFT = f"""
table inet cluster {{
  chain services {{
    type nat hook prerouting priority -100;
    {_DNAT}
  }}
  chain forward {{
    type filter hook forward priority 0;
    ct state invalid drop
  }}
  chain out {{
    type nat hook postrouting priority 100;
    ct status dnat meta l4proto {{ tcp, udp }} th dport {BACKEND_PORT} masquerade fully-random
    iifname cni0 oifname lan0 masquerade fully-random
  }}
}}
"""
"""A stand-in for kube-proxy's rules, and for a CNI's masquerading of what pods send to the outside."""


def _overlay(node: str) -> str:
    """A script that joins the node to the overlay and runs its pod."""
    n = NODES[node]
    peers = "".join(
        f"""
        bridge fdb append 00:00:00:00:00:00 dev vx0 dst 10.10.0.{peer}
        ip route add 10.245.{peer}.0/24 via 10.245.0.{peer}
        ip route add fd45:{peer}::/64 via fd45::{peer}"""
        for peer in NODES.values()
        if peer != n
    )
    return f"""
        ip link add vx0 address 02:45:00:00:00:{n} up type vxlan id 1 dev lan0 local 10.10.0.{n} dstport 8472
        ip address add 10.245.0.{n}/24 dev vx0
        ip address add fd45::{n}/64 dev vx0 nodad {peers}
        ip netns add pod
        ip link add cni0 up type veth peer name eth0 netns pod
        ip address add 10.245.{n}.1/24 dev cni0
        ip address add fd45:{n}::1/64 dev cni0 nodad
        ip -n pod link set eth0 up
        ip -n pod address add 10.245.{n}.2/24 dev eth0
        ip -n pod address add fd45:{n}::2/64 dev eth0 nodad
        ip -n pod route add default via 10.245.{n}.1
        ip -n pod route add default via fd45:{n}::1
        exec nsenter --net=/run/netns/pod {shlex.join(flows.command("serve", BACKEND_PORT, *_pod(node).addresses))}
    """


def topology() -> Topology:
    plain = standard.topology(lab_options())
    machines = dict(plain.machines)
    for node in NODES:
        machine, on_host = machines[node], PLACEMENTS[ROUTED] if node == "worker-1" else _host(node)
        backends = (
            Service("pod", ("sh", "-ec", _overlay(node)), None),
            Service("backend", flows.command("serve", BACKEND_PORT, *on_host.addresses)),
        )
        machines[node] = replace(
            machine,
            services=(*backends, *machine.services),
            nft=machine.nft + CLUSTER_NFT,
            sysctls=machine.sysctls | standard.FORWARDING_SYSCTLS,  # for the pods
        )
    return replace(plain, machines=machines)
