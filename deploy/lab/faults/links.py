"""Link and packet faults. Those that keep the carrier up are nft filters on the bridge ports that connect hosts.

Frames from a host pass the `netdev` ingress hook of its bridge port; frames to it pass the egress hook (Linux 5.16 or
later). The host's own daemons therefore cannot see the rules.
"""

import time
from collections.abc import Iterable
from dataclasses import dataclass

from bgplb_lab import control, uplinks
from bgplb_lab.lab import Lab, port_name
from bgplb_lab.pods.nodes import VXLAN_PORT
from bgplb_lab.standard import OUTER_PORTS
from bgplb_lab.topology import FABRIC, LAN, MANAGEMENT, Host, Role

GROUPS = {"etcd": Role.ETCD, "orchestrators": Role.ORCHESTRATOR}
"""Host groups that `partition` accepts in place of a host name."""
NAT_PORTS = ("20000-29999", "40000-49999")
"""Source port ranges between which `nat-remap` alternates."""


def bridge_ports(lab: Lab, node: str) -> list[str]:
    """Return the bridge ports of a host's links, in the order in which they are cut."""
    return [port_name(node, port) for port in lab.host(node).ports]


def set_ports(lab: Lab, names: list[str], up: bool) -> int:
    """Set bridge ports up or down, and return the timestamp just before the first change."""
    return int(lab.command(FABRIC, {"cmd": "links", "up": up, "names": names})["stamp_ns"])


def cut_links(lab: Lab, node: str, value: str | None) -> int:
    """Disconnect a host, leaving its processes and kernel state intact.

    The links go down on the bridge side, because taking down the host's own interfaces would flush their routes.
    """
    return set_ports(lab, bridge_ports(lab, node), up=False)


def restore_links(lab: Lab, node: str, value: str | None) -> None:
    """Reconnect all of a host's links."""
    set_ports(lab, bridge_ports(lab, node), up=True)


def cut_lan(lab: Lab, node: str, value: str | None) -> int:
    """Drop everything on a host's cluster LAN link; carrier, tunnels, BFD and etcd stay up."""
    lan_ports = [port_name(node, port) for port in lab.host(node).ports if port.bridge == LAN]
    return add_filter(lab, filter_name("cluster-link-cut", node, value), filters(lan_ports, "drop"))


def restore_lan(lab: Lab, node: str, value: str | None) -> None:
    """Restore a host's cluster LAN link by removing the drop filter of `cut_lan`."""
    remove_filter(lab, filter_name("cluster-link-cut", node, value))


def cut_overlay(lab: Lab, node: str, value: str | None) -> int:
    """Drop a node's VXLAN packets, so that it reaches no pod of another node; its LAN stays up."""
    lan_ports = [port_name(node, port) for port in lab.host(node).ports if port.bridge == LAN]
    return add_filter(lab, filter_name("overlay-cut", node, value), filters(lan_ports, f"udp dport {VXLAN_PORT} drop"))


def restore_overlay(lab: Lab, node: str, value: str | None) -> None:
    """Remove the drop filter of `cut_overlay`."""
    remove_filter(lab, filter_name("overlay-cut", node, value))


def cut_uplink(lab: Lab, node: str, value: str | None) -> int:
    """Drop everything on a NAT box's uplink: the tunnels and the etcd traffic of all gateways behind it."""
    ports = [port_name(name, port) for name, port in uplinks.ports(lab.topology, node)]
    return add_filter(lab, filter_name("uplink-cut", node, value), filters(ports, "drop"))


def restore_uplink(lab: Lab, node: str, value: str | None) -> None:
    """Restore a NAT box's uplink by removing the drop filter of `cut_uplink`."""
    remove_filter(lab, filter_name("uplink-cut", node, value))


def cut_transit(lab: Lab, node: str, value: str | None) -> int:
    """Drop everything between an edge and its transit provider; carrier, tunnels and etcd stay up."""
    bridges = {port.bridge for name in lab.topology.with_role(Role.TRANSIT) for port in lab.host(name).ports}
    ports = [port_name(node, port) for port in lab.host(node).ports if port.bridge in bridges]
    return add_filter(lab, filter_name("transit-cut", node, value), filters(ports, "drop"))


def restore_transit(lab: Lab, node: str, value: str | None) -> None:
    """Restore an edge's transit link by removing the drop filter of `cut_transit`."""
    remove_filter(lab, filter_name("transit-cut", node, value))


def underlay_ports(host: Host) -> list[str]:
    """Return the bridge ports of a host's underlay links."""
    return [port_name(host.name, port) for port in host.ports if port.underlay]


@dataclass(frozen=True)
class Filter:
    """An nft rule on a host's bridge port. The ingress hook sees frames from the host, egress sees frames to it."""

    port: str
    hook: str
    rule: str


def filters(ports: Iterable[str], rule: str, hooks: Iterable[str] = ("ingress", "egress")) -> list[Filter]:
    """Return one filter with `rule` for each combination of port and hook."""
    return [Filter(port, hook, rule) for port in ports for hook in hooks]


def filter_name(name: str, node: str, value: str | None) -> str:
    """Return the name of the nftables table that holds one injected fault's filters."""
    return "_".join((name, node, value or "")).replace("-", "_").rstrip("_")


def filter_text(table: str, filters: Iterable[Filter]) -> str:
    """Render an nft netdev table with one chain per filter."""
    lines = [f"table netdev {table} {{"]
    for number, item in enumerate(filters):
        hook = f'  type filter hook {item.hook} device "{item.port}" priority 0;'
        lines += [f" chain c{number} {{", hook, f"  {item.rule}", " }"]
    return "\n".join([*lines, "}"]) + "\n"


def add_filter(lab: Lab, table: str, rules: Iterable[Filter]) -> int:
    """Load packet filters as an nftables table on bridge ports. Returns the time in ns just before loading."""
    argv = control.nsenter(lab.pid(FABRIC), ["nft", "-f", "-"], all_namespaces=False)
    text = filter_text(table, rules)
    stamp_ns = time.monotonic_ns()
    control.run(argv, text)
    return stamp_ns


def remove_filter(lab: Lab, table: str) -> None:
    """Delete a fault's nft table from the namespace that holds the lab's bridges."""
    control.run(control.nsenter(lab.pid(FABRIC), ["nft", "delete", "table", "netdev", table], all_namespaces=False))


def cut_one_way(lab: Lab, node: str, value: str | None) -> int:
    """Drop all underlay packets to the host (`in`) or from it (`out`)."""
    hook = "ingress" if value == "out" else "egress"
    rules = filters(underlay_ports(lab.host(node)), "drop", (hook,))
    return add_filter(lab, filter_name("one-way-cut", node, value), rules)


def restore_one_way(lab: Lab, node: str, value: str | None) -> None:
    """Stop dropping a host's underlay packets in the direction `value`."""
    remove_filter(lab, filter_name("one-way-cut", node, value))


def cut_edge_link(lab: Lab, node: str, value: str | None) -> int:
    """Drop all underlay packets between a gateway and the edge `value`; other edges are unaffected."""
    rules = [
        Filter(port, hook, f"{'ip6' if ':' in address else 'ip'} {field} {address} drop")
        for port in underlay_ports(lab.host(node))
        for address in lab.host(value or "").endpoints
        for hook, field in (("ingress", "daddr"), ("egress", "saddr"))
    ]
    return add_filter(lab, filter_name("edge-link-cut", node, value), rules)


def restore_edge_link(lab: Lab, node: str, value: str | None) -> None:
    """Stop dropping underlay packets between a gateway and the edge `value`."""
    remove_filter(lab, filter_name("edge-link-cut", node, value))


def start_loss(lab: Lab, node: str, value: str | None) -> int:
    """Randomly drop `value` percent of the host's underlay packets in each direction."""
    rules = filters(underlay_ports(lab.host(node)), f"numgen random mod 100 < {value} drop")
    return add_filter(lab, filter_name("loss", node, value), rules)


def stop_loss(lab: Lab, node: str, value: str | None) -> None:
    """End the random packet loss on a host's underlay links."""
    remove_filter(lab, filter_name("loss", node, value))


NARROW_BYTES = 1300
"""Length limit of `narrow-path`: less than a full tunnel packet (MTU 1280) after encapsulation."""


def drop_large_packets(lab: Lab, node: str, value: str | None) -> int:
    """Drop large underlay packets without an ICMP error, as an MTU black hole does."""
    ports = underlay_ports(lab.host(node))
    rules = [item for family in ("ip", "ip6") for item in filters(ports, f"{family} length > {NARROW_BYTES} drop")]
    return add_filter(lab, filter_name("narrow-path", node, value), rules)


def allow_large_packets(lab: Lab, node: str, value: str | None) -> None:
    """Stop dropping large packets on a host's underlay links."""
    remove_filter(lab, filter_name("narrow-path", node, value))


def partition(lab: Lab, node: str, value: str | None) -> int:
    """Drop management traffic between `node` and the host or group `value`."""
    others = lab.topology.with_role(GROUPS[value]) if value in GROUPS else (value or "",)
    peers = ", ".join(lab.host(name).management for name in others if name != node)
    (mgmt_port,) = (port_name(node, port) for port in lab.host(node).ports if port.bridge == MANAGEMENT)
    rules = [
        Filter(mgmt_port, "ingress", f"ip daddr {{ {peers} }} drop"),
        Filter(mgmt_port, "egress", f"ip saddr {{ {peers} }} drop"),
    ]
    return add_filter(lab, filter_name("partition", node, value), rules)


def heal_partition(lab: Lab, node: str, value: str | None) -> None:
    """Remove the partition created by `partition`."""
    remove_filter(lab, filter_name("partition", node, value))


def remap(lab: Lab, node: str, value: str | None) -> int:
    """Flush a NAT box's mappings and switch its source port range, as a reboot would."""
    now = lab.run_on(node, "nft", "list", "table", "ip", "nat")
    ports = next(choice for choice in NAT_PORTS if choice not in now)
    rules = f"""\
flush table ip nat
table ip nat {{
  chain out {{
    oifname "{OUTER_PORTS}" meta l4proto {{ tcp, udp }} masquerade to :{ports}
    oifname "{OUTER_PORTS}" masquerade
  }}
}}
"""
    stamp_ns = time.monotonic_ns()
    lab.run_on(node, "nft", "-f", "-", stdin=rules)
    lab.run_on(node, "conntrack", "--flush")
    return stamp_ns
