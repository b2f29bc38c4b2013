"""Faults in which an administrator or another program changes routes, policy rules or nftables."""

import time

from bgplb_lab import control
from bgplb_lab.addresses import SECOND_SERVICES, SERVICES
from bgplb_lab.cluster import PROXY
from bgplb_lab.errors import LabError
from bgplb_lab.faults.services import InjectFn
from bgplb_lab.lab import Lab
from bgplb_lab.standard import SERVICE_NFT


def command_fault(*commands: tuple[str, ...]) -> InjectFn:
    """Return a fault injector that runs `commands` in order on the target host and returns its start time in ns."""

    def inject(lab: Lab, node: str, value: str | None) -> int:
        stamp_ns = time.monotonic_ns()
        for command in commands:
            lab.run_on(node, *command)
        return stamp_ns

    return inject


FLUSH_ROUTES = command_fault(("ip", "route", "flush", "proto", "77"), ("ip", "-6", "route", "flush", "proto", "77"))
FLUSH_RULES = command_fault(("ip", "rule", "flush"), ("ip", "-6", "rule", "flush"))
FLUSH_NFTABLES = command_fault(("nft", "flush", "ruleset"))


def restore_nftables(lab: Lab, node: str, value: str | None) -> None:
    """Restore a host's non-bgplb nftables rules after a flush: reload the lab's rules and restart any kube-proxy."""
    control.run(control.nsenter(lab.pid(node), ["nft", "-f", "-"], all_namespaces=False), lab.host(node).nft)
    if any(service.name == PROXY for service in lab.host(node).services):
        lab.command(node, {"cmd": "kill", "name": PROXY, "hold": False})


FIREWALL = """\
table inet firewall {
  chain forward {
    type filter hook forward priority 0; policy drop;
    ct state established,related accept
    meta l4proto { icmp, ipv6-icmp } accept
  }
}
"""
"""A typical stateful firewall: forwards established flows and ICMP, and drops new connections."""


def add_firewall(lab: Lab, node: str, value: str | None) -> int:
    """Load a firewall that drops new forwarded connections on the host. Returns the time in ns just before loading."""
    stamp_ns = time.monotonic_ns()
    lab.run_on(node, "nft", "-f", "-", stdin=FIREWALL)
    return stamp_ns


def remove_firewall(lab: Lab, node: str, value: str | None) -> None:
    """Delete the table loaded by `add_firewall`."""
    lab.run_on(node, "nft", "delete", "table", "inet", "firewall")


DROP_FORWARDED = command_fault(
    ("nft", "table inet forward_drop { chain forward { type filter hook forward priority 0; policy drop; }; }")
)


def allow_forwarded(lab: Lab, node: str, value: str | None) -> None:
    """Let the host forward packets again by deleting the injected nftables table `forward_drop`."""
    lab.run_on(node, "nft", "delete", "table", "inet", "forward_drop")


VPN_RULE = "priority 5000 lookup 5000"


def start_vpn(lab: Lab, node: str, value: str | None) -> int:
    """Route IPv4 into a dummy VPN by a policy rule ahead of bgplb's, except 10.0.0.0/8, link-local and the edges.

    Tunnels and probes keep working, while replies to clients leave by the wrong interface.
    """
    exempt = ("10.0.0.0/8", "169.254.0.0/16", *(lab.host(edge).endpoints[0] for edge in lab.topology.edges))
    lines = ["link add vpn0 type veth peer name vpn-peer", "link set vpn0 arp off up", "link set vpn-peer up"]
    lines += [f"route replace throw {prefix} table 5000" for prefix in exempt]
    stamp_ns = time.monotonic_ns()
    lab.ip_batch(node, [*lines, "route add default dev vpn0 table 5000", f"rule add {VPN_RULE}"])
    return stamp_ns


def stop_vpn(lab: Lab, node: str, value: str | None) -> None:
    """Remove the VPN's rule, routes and interface."""
    lab.ip_batch(node, [f"rule del {VPN_RULE}", "route flush table 5000", "link del vpn0"])


def remove_dnat(lab: Lab, node: str, value: str | None) -> int:
    """Remove the service's DNAT rules from a gateway, for established flows too."""
    stamp_ns = time.monotonic_ns()
    lab.run_on(node, "nft", "delete table ip service; delete table ip6 service")
    flush_service_flows(lab, node)
    return stamp_ns


def restore_dnat(lab: Lab, node: str, value: str | None) -> None:
    """Load the service's DNAT rules again."""
    lab.run_on(node, "nft", "-f", "-", stdin=SERVICE_NFT)
    flush_service_flows(lab, node)


def flush_service_flows(lab: Lab, node: str) -> None:
    """Delete the service's conntrack entries: NAT rules see only the first packet of a flow."""
    for address in (*SERVICES, *SECOND_SERVICES):
        try:
            lab.run_on(node, "conntrack", "--delete", "--orig-dst", address)
        except LabError as error:
            if " 0 flow entries" not in str(error):
                raise
