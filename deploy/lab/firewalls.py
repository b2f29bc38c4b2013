"""Default-deny host firewalls that open only the documented ports, the lab's service and the transit session."""

from dataclasses import replace

from bgplb_lab.addresses import POD, POD_IPV6
from bgplb_lab.topology import Role, Topology

TEMPLATE = """\
table inet host_firewall {{
  chain input {{
    type filter hook input priority 0; policy drop;
    ct state established,related accept
    iifname "lo" accept
    icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
    {input}
  }}
  chain forward {{
    type filter hook forward priority 0; policy drop;
    ct state established,related accept
    {forward}
  }}
}}
"""
RULES: dict[Role, dict[str, tuple[str, ...]]] = {
    Role.EDGE: {
        "input": (
            "udp dport 51820-51822",
            'iifname "bgplb-*" tcp dport 1179',
            'iifname "bgplb-*" udp dport 3784',
            'iifname "up0" tcp dport 179',
            'iifname "up0" udp dport 3784',
        ),
        "forward": ('iifname "up0" oifname "bgplb-*"',),
    },
    Role.GATEWAY: {
        "input": (
            'iifname "bgplb-*" udp dport 3784',
            'iifname "lan0" icmp type echo-request',
            'iifname "lan0" tcp dport 3780',
        ),
        "forward": (
            'iifname "bgplb-*" oifname "bgplb-p0" icmp type echo-request',
            'iifname "bgplb-*" oifname "bgplb-p0" icmpv6 type echo-request',
            'iifname "bgplb-*" oifname "bgplb-p0" tcp dport 443',
            f'iifname "bgplb-*" ip daddr {POD}',
            f'iifname "bgplb-*" ip6 daddr {POD_IPV6}',
        ),
    },
}


def ruleset(role: Role) -> str:
    """Return the default-deny nftables ruleset for an edge or a gateway."""
    chains = {chain: "\n    ".join(f"{rule} accept" for rule in rules) for chain, rules in RULES[role].items()}
    return TEMPLATE.format(**chains)


def install(topology: Topology) -> Topology:
    """Give edges and gateways a firewall, which they load at every boot."""
    hosts = (topology.machines[name] for name in topology.with_role(*RULES))
    changed = {host.name: replace(host, nft=host.nft + ruleset(host.role)) for host in hosts}
    return replace(topology, machines=topology.machines | changed)
