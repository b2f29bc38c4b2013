"""Builds the standard topology: one or two edges, and gateways behind NAT boxes.

```
client - transit (another AS) - edge-1 - nat-a - gw-a - cluster LAN - worker-1 (the pod)
                                       - nat-b - gw-b -/
management network: etcd-1..3, orch-1..3, edge-1, gw-a, gw-b
```

The optional edge-2 has its own links to the same transit router and NAT boxes. Both edges announce the aggregate.
edge-2 also announces the pool's upper half and so receives that traffic while it is up; the rest enters through
edge-1. The optional third gateway, gw-c, is connected like the other two.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

from bgplb_lab import addresses, cluster, configs, home, uplinks
from bgplb_lab.addresses import ETCD, NAT_BOXES, OUTSIDE_IPV6, SITES, TCP_PORT, UDP_PORT, EdgeSite
from bgplb_lab.conditions import IDEAL, Conditions
from bgplb_lab.pods import nodes, plugins
from bgplb_lab.topology import (
    BGPLB_BIRD_FOLDER,
    BGPLB_BIRD_SOCKET,
    FABRIC,
    LAN,
    LOCAL_PROGRAMS,
    MANAGEMENT,
    OPERATOR_BIRD_SOCKET,
    Auth,
    Cni,
    Host,
    Port,
    Profile,
    Programs,
    ProxyMode,
    Role,
    Service,
    Topology,
)


class Family(StrEnum):
    """IP versions of the probes or of the tunnel underlay."""

    IPV4 = "4"
    IPV6 = "6"
    BOTH = "both"

    def services(self, edges: int = 1) -> dict[str, str]:
        """Return the service addresses to probe, by IP version. With two edges, add those that enter via edge-2."""
        first = {"4": addresses.SERVICE, "6": addresses.SERVICE_IPV6}
        second = {"4": addresses.SECOND_SERVICE, "6": addresses.SECOND_SERVICE_IPV6}
        selected = {version: address for version, address in first.items() if self in (Family.BOTH, version)}
        return selected if edges == 1 else selected | {f"{v} by {SITES[1].name}": second[v] for v in selected}


@dataclass(frozen=True)
class Options:
    """Options of the standard lab. `family`: IP versions of the probes. `outside`: IP version of the underlay.

    `pods`: a cluster of real nodes that runs the chart. It implies `kubernetes` and certificate authentication.
    `home`: one server, and gateways on a home network (`bgplb_lab.home`).
    """

    edges: int = 1
    auth: Auth = Auth.NONE
    family: Family = Family.BOTH
    outside: Family = Family.IPV4
    profile: Profile = Profile.FAST
    kubernetes: bool = False
    gateways: int = 2
    network: Conditions = IDEAL
    health_check: bool = False
    pods: bool = False
    proxy_mode: ProxyMode = ProxyMode.NFTABLES
    per_edge: bool = False
    home: bool = False
    cni: Cni = Cni.FLANNEL


DEFAULT_OPTIONS = Options()
HOME = Options(home=True, profile=Profile.WAN)
"""The site of `bgplb init`, with its timers."""


HOST_SYSCTLS = {
    "net.ipv4.conf.all.rp_filter": "0",
    "net.ipv4.conf.default.rp_filter": "0",
    "net.ipv6.conf.default.accept_dad": "0",
    "net.ipv6.conf.default.accept_ra": "0",
}
"""For hosts that only stand around a site. They filter nothing, so that a test sees every packet that leaks to them."""
FORWARDING_SYSCTLS = {"net.ipv4.ip_forward": "1", "net.ipv6.conf.all.forwarding": "1"}
ROUTER_SYSCTLS = HOST_SYSCTLS | FORWARDING_SYSCTLS
DISTRIBUTION_SYSCTLS = {
    "net.ipv4.ip_forward": "0",
    **{
        f"net.ipv4.conf.{device}.{name}": "0" if device == "all" else value
        for name, value in (("rp_filter", "2"), ("accept_source_route", "0"), ("promote_secondaries", "1"))
        for device in ("all", "default", "lo")
    },
    "net.ipv4.ping_group_range": "0 2147483647",
}
"""For hosts that run bgplb or use it: Debian 13 after boot (50-default.conf of linux-sysctl-defaults 4.12.1).

The kernel's own values for forwarding and `all` are listed because a new namespace inherits them from this machine.
"""

OPERATOR_BIRD = Service("operator-bird", ("bird", "-f", "-c", "/etc/bird/bird.conf", "-s", OPERATOR_BIRD_SOCKET))
FAILOVER_NICE = -15
"""Nice value of the processes on the failover path: bgplb's BIRD, the agents and their tunnels."""
MEASUREMENT_NICE = -10
"""Nice value of the echo server, equal to the prober's: scheduling delay would look like network delay."""
BGPLB_BIRD = Service(
    "bird",
    ("bird", "-f", "-c", f"{BGPLB_BIRD_FOLDER}/bird.conf", "-s", BGPLB_BIRD_SOCKET),
    daemon_of_ours=True,
    nice=FAILOVER_NICE,
)

OUTER_PORTS = "out*"
"""Name pattern of a NAT box's edge-facing interfaces, one per edge."""

MASQUERADE = f"""\
table ip nat {{
  chain out {{
    type nat hook postrouting priority 100;
    oifname "{OUTER_PORTS}" masquerade
  }}
}}
"""
"""Source NAT as on a home router or carrier-grade NAT."""

SOURCE_FILTER = f"""\
table inet sources {{
  chain forward {{
    type filter hook forward priority 0;
    iifname "in0" ip saddr != 10.0.0.0/8 drop
    iifname "in0" ip6 saddr != {{ {", ".join(f"{OUTSIDE_IPV6.format(n)}::/64" for n in NAT_BOXES.values())} }} drop
  }}
}}
"""
"""A provider's ingress filter (RFC 2827). A reply from a pool address that bypasses the tunnel is lost."""

SERVICE_NFT = f"""\
table ip service {{
  chain in {{
    type nat hook prerouting priority -100;
    ip daddr {{ {addresses.SERVICE}, {addresses.SECOND_SERVICE} }} \\
      udp dport {UDP_PORT} dnat to {addresses.POD}:{UDP_PORT}
    ip daddr {addresses.SERVICE} tcp dport {TCP_PORT} dnat to {addresses.POD}:{TCP_PORT}
  }}
  chain out {{
    type nat hook postrouting priority 100;
    ip daddr {addresses.POD} udp dport {UDP_PORT} masquerade fully-random
    ip daddr {addresses.POD} masquerade
  }}
}}
table ip6 service {{
  chain in {{
    type nat hook prerouting priority -100;
    ip6 daddr {{ {addresses.SERVICE_IPV6}, {addresses.SECOND_SERVICE_IPV6} }} \\
      udp dport {UDP_PORT} dnat to [{addresses.POD_IPV6}]:{UDP_PORT}
    ip6 daddr {addresses.SERVICE_IPV6} tcp dport {TCP_PORT} dnat to [{addresses.POD_IPV6}]:{TCP_PORT}
  }}
  chain out {{
    type nat hook postrouting priority 100;
    ip6 daddr {addresses.POD_IPV6} udp dport {UDP_PORT} masquerade fully-random
    ip6 daddr {addresses.POD_IPV6} masquerade
  }}
}}
"""
"""Stands in for kube-proxy, which also picks source ports at random.

The prober sends from one port through both edges. If two CPUs gave its new flows the same port at once, the kernel
would drop one packet (`insert_failed` in `conntrack -S`). Both flows need `fully-random`: without it, a flow takes the
port that another flow from its source has just been given.
"""


def agent(name: str, programs: Programs) -> Service:
    """Return the service definition of a bgplb agent."""
    return Service(name, (programs.bgplb, name), daemon_of_ours=True, nice=FAILOVER_NICE)


def management(address: str) -> Port:
    """Return a host's management interface."""
    return Port("mgmt0", MANAGEMENT, (f"{address}/24",))


def gateway(letter: str, auth: Auth, programs: Programs) -> Host:
    """Return a gateway behind its own NAT box, with the service's DNAT as kube-proxy would write it."""
    name, network = f"gw-{letter}", NAT_BOXES[letter]
    host, outside = addresses.GATEWAYS[name].rpartition(".")[2], OUTSIDE_IPV6.format(network)
    under = (f"10.0.{network}.{host}/24", f"{outside}::{host}/64")
    return Host(
        name,
        Role.GATEWAY,
        (
            Port("under0", f"nat-{letter}-gw-{letter}", under, underlay=True),
            Port("lan0", LAN, (f"{addresses.GATEWAYS[name]}/24", f"fd10::{host}/64")),
            management(f"10.99.0.{40 + network}"),
        ),
        (
            f"default via 10.0.{network}.1",
            f"default via {outside}::1",
            f"10.244.1.0/24 via {addresses.WORKER}",
            "fd10:244:1::/64 via fd10::13",
        ),
        DISTRIBUTION_SYSCTLS,
        (BGPLB_BIRD, agent("node-agent", programs)),
        SERVICE_NFT,
        files=configs.gateway(name, auth),
    )


def nat_box(letter: str, sites: Sequence[EdgeSite]) -> Host:
    """Return a NAT box between the edges and one gateway. It masquerades IPv4 and routes IPv6.

    Its default route points to the first edge.
    """
    network = NAT_BOXES[letter]
    outer, routes = [], []
    for number, site in enumerate(sites):
        (edge_side, own_side), ipv6 = site.underlay[letter], site.underlay_ipv6.format(network)
        bridge = f"{site.tag}-nat-{letter}"
        outer.append(Port(f"out{number}", bridge, (f"{own_side}/30", f"{ipv6}::2/64"), underlay=True))
        targets = ("default", "default") if number == 0 else (f"{site.address}/32", f"{site.address_ipv6}/128")
        routes += [f"{targets[0]} via {edge_side}", f"{targets[1]} via {ipv6}::1"]
    inner = (f"10.0.{network}.1/24", f"{OUTSIDE_IPV6.format(network)}::1/64")
    ports = (*outer, Port("in0", f"nat-{letter}-gw-{letter}", inner, underlay=True))
    return Host(f"nat-{letter}", Role.NAT_BOX, ports, tuple(routes), ROUTER_SYSCTLS, (), MASQUERADE + SOURCE_FILTER)


def etcd_tls(auth: Auth) -> tuple[str, ...]:
    """etcd's TLS arguments. The client CA is set only for certificate auth, as etcd then requires certificates."""
    if auth is Auth.NONE:
        return ()
    key_pair = ("/etc/bgplb/member.pem", "/etc/bgplb/member.key")
    client_auth = ("--trusted-ca-file", "/etc/bgplb/ca.pem", "--client-cert-auth") if auth is Auth.CERTIFICATE else ()
    return (
        *("--cert-file", key_pair[0], "--key-file", key_pair[1], *client_auth),
        *("--peer-cert-file", key_pair[0], "--peer-key-file", key_pair[1]),
        *("--peer-trusted-ca-file", "/etc/bgplb/ca.pem", "--peer-client-cert-auth"),
    )


def etcd_member(name: str, auth: Auth) -> Host:
    """Define a lab host that runs one of three etcd members. Its data is on the lab's disk, with fsync enabled."""
    peers = {member: auth.url(address, 2380) for member, address in ETCD.items()}
    client = auth.url(ETCD[name], 2379)
    cluster = ",".join(f"{member}={peer}" for member, peer in peers.items())
    argv = (
        "etcd",
        *("--name", name, "--data-dir", "/var/lib/bgplb/etcd", "--log-level", "warn"),
        *("--listen-peer-urls", peers[name], "--initial-advertise-peer-urls", peers[name]),
        *("--listen-client-urls", client, "--advertise-client-urls", client),
        *("--initial-cluster", cluster, "--initial-cluster-state", "new", "--initial-cluster-token", "lab"),
        *etcd_tls(auth),
    )
    return Host(name, Role.ETCD, (management(ETCD[name]),), (), HOST_SYSCTLS, (Service("etcd", argv),))


def orchestrator(name: str, auth: Auth, programs: Programs) -> Host:
    """Define a lab host that runs one orchestrator replica."""
    service = Service("orchestrator", (programs.bgplb, "orchestrator"), daemon_of_ours=True, nice=-5)
    ports = (management(addresses.ORCHESTRATORS[name]),)
    files = configs.orchestrator(name, auth)
    return Host(name, Role.ORCHESTRATOR, ports, (), DISTRIBUTION_SYSCTLS, (service,), files=files)


def edge(site: EdgeSite, nat_boxes: Mapping[str, int], auth: Auth, programs: Programs) -> Host:
    """Return an edge host: the operator's BIRD for the transit session, bgplb's BIRD and the edge agent."""
    links = tuple(
        Port(
            f"nat-{letter}0",
            f"{site.tag}-nat-{letter}",
            (f"{site.underlay[letter][0]}/30", f"{site.underlay_ipv6.format(number)}::1/64"),
            underlay=True,
        )
        for letter, number in nat_boxes.items()
    )
    return Host(
        site.name,
        Role.EDGE,
        (
            *links,
            Port("up0", f"transit-{site.tag}", (f"{site.address}/30", f"{site.address_ipv6}/64")),
            management(site.management),
        ),
        (
            *(f"{OUTSIDE_IPV6.format(n)}::/64 via {site.underlay_ipv6.format(n)}::2" for n in nat_boxes.values()),
            # Debian 13's wireguard-go replies from the route's source address; NAT passes only the endpoint address.
            *(f"{site.underlay[letter][1]}/32 dev nat-{letter}0 src {site.address}" for letter in nat_boxes),
        ),
        DISTRIBUTION_SYSCTLS,
        (OPERATOR_BIRD, BGPLB_BIRD, agent("edge-agent", programs)),
        files=configs.edge(site, auth),
        endpoints=(site.address, site.address_ipv6),
    )


def transit(sites: Sequence[EdgeSite]) -> Host:
    """Return the transit router: a separate AS that connects the client to each edge."""
    links = (
        Port(f"edge{number}", f"transit-{site.tag}", (f"{site.transit}/30", f"{site.transit_ipv6}/64"))
        for number, site in enumerate(sites)
    )
    client = Port("client0", "client-tr", ("198.51.100.1/24", "2001:db8:51::1/64"))
    files = {"bird/bird.conf": configs.transit_bird(sites)}
    return Host("transit", Role.TRANSIT, (client, *links), (), ROUTER_SYSCTLS, (OPERATOR_BIRD,), files=files)


def worker(programs: Programs) -> Host:
    """Return the worker host, which runs the service's echo servers."""
    pod = (addresses.POD, addresses.POD_IPV6)
    return Host(
        "worker-1",
        Role.WORKER,
        (Port("lan0", LAN, (f"{addresses.WORKER}/24", "fd10::13/64")),),
        (),
        DISTRIBUTION_SYSCTLS,
        (
            Service("echo-udp", programs.script("echo", "udp", str(UDP_PORT), *pod), nice=MEASUREMENT_NICE),
            Service("echo-tcp", programs.script("echo", "tcp", str(TCP_PORT), *pod)),
        ),
        extra_addresses=(f"{addresses.POD}/32", f"{addresses.POD_IPV6}/128"),
    )


def topology(options: Options = DEFAULT_OPTIONS, programs: Programs = LOCAL_PROGRAMS) -> Topology:
    """Build the standard topology for these options."""
    auth, sites = Auth.CERTIFICATE if options.pods else options.auth, SITES[: options.edges]
    nat_boxes = dict(list(NAT_BOXES.items())[: options.gateways])
    gateways = [gateway(letter, auth, programs) for letter in nat_boxes]
    client = Host(
        "client",
        Role.CLIENT,
        (Port("eth0", "client-tr", (f"{addresses.CLIENT}/24", "2001:db8:51::10/64")),),
        ("default via 198.51.100.1", "default via 2001:db8:51::1"),
        HOST_SYSCTLS,
    )
    hosts = (
        Host(FABRIC, Role.FABRIC),
        *(etcd_member(name, auth) for name in ETCD),
        client,
        transit(sites),
        *(nat_box(letter, sites) for letter in nat_boxes),
        worker(programs),
        *(edge(site, nat_boxes, auth, programs) for site in sites),
        *gateways,
        *(orchestrator(name, auth, programs) for name in addresses.ORCHESTRATORS),
    )
    result = Topology(
        {host.name: host for host in hosts},
        auth,
        options.profile,
        manifests=configs.manifests(
            sites,
            [gateway.name for gateway in gateways],
            options.outside is Family.IPV6,
            options.profile.value,
            options.health_check,
            options.per_edge,
        ),
        services=options.family.services(options.edges),
        pool=addresses.POOL,
        prefixes=addresses.POOL_PREFIXES,
        unmanaged=addresses.BASELINE_PREFIX,
        probed={gateway.name: addresses.PROBE_PREFIXES[gateway.name] for gateway in gateways},
        proxy_mode=options.proxy_mode,
    )
    if options.home:
        result = home.reshape(result, programs)
    if options.kubernetes or options.pods:
        result = cluster.with_cluster(result)
    if options.pods:
        result = plugins.with_plugin(nodes.with_kubelets(result, programs), options.cni, programs)
    return uplinks.apply(result, options.network, programs)
