"""Tenants in the lab: two compute nodes behind a fabric that routes SRv6, and egress gateways.

```
tenant-1, tenant-2 - node-1 - router-1 - gw-a, gw-b, gw-c - edge-1 - transit - client (the internet)
tenant-3, tenant-4 - node-2 -/
```

All tenants have the same addresses. The last has no policy, and so no egress.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import yaml
from bgplb_lab import addresses, configs
from bgplb_lab.addresses import GATEWAYS
from bgplb_lab.standard import DISTRIBUTION_SYSCTLS, MEASUREMENT_NICE, OPERATOR_BIRD, ROUTER_SYSCTLS, agent, management
from bgplb_lab.topology import LOCAL_PROGRAMS, Auth, Host, Port, Profile, Programs, Role, Service, Topology

SEGMENTS = "fcbb:bb00::/32"
POOL, PREFIXES = "egress-1", ("192.0.2.200/32", "2001:db8:2:ff::1/128")
LOCATOR = "fcbb:bb00:a1::/48"
FABRIC_MTU = 1600
"""Tenants' largest packets are of 1500 bytes, and get 40 more."""
NODE_ASN, ROUTER_ASN = addresses.GATEWAY_ASN, 64520
TENANT_IP, TENANT_IPV6 = "10.0.0.2", "fd00::2"
"""The addresses that every tenant has."""
SERVER, SERVER_IPV6, PORT = addresses.CLIENT, "2001:db8:51::10", 9000
"""The echo server on the lab's internet."""


@dataclass(frozen=True)
class Tenant:
    """A lab tenant: its name, its compute node, and the number of its VRF on that node."""

    name: str
    node: str
    number: int


TENANTS = (Tenant("tenant-1", "node-1", 1), Tenant("tenant-2", "node-1", 2), Tenant("tenant-3", "node-2", 1))
ISOLATED_TENANT = Tenant("tenant-4", "node-2", 2)
"""The tenant without a policy."""
ALL_TENANTS = (*TENANTS, ISOLATED_TENANT)
NODES = ("node-1", "node-2")
ROUTER_NAME = "router-1"
GATEWAYS_BRIDGE, NODES_BRIDGE = "fabric-gw", "fabric-nodes"
"""Bridges on both sides of the router."""


def with_tenants(topology: Topology, programs: Programs = LOCAL_PROGRAMS) -> Topology:
    """Return the topology with tenants, their compute nodes and an SRv6 fabric that links those to the gateways."""
    hosts = {name: _gateway(host) if host.role is Role.GATEWAY else host for name, host in topology.machines.items()}
    client = hosts[topology.with_role(Role.CLIENT)[0]]
    listening = (SERVER, SERVER_IPV6)
    servers = tuple(
        Service(f"echo-{kind}", programs.script("echo", kind, str(PORT), *listening), nice=MEASUREMENT_NICE)
        for kind in ("udp", "tcp")
    )
    probe_echo = Service(
        "echo-probes", programs.script("echo", "udp", str(addresses.UDP_PORT), *listening), nice=MEASUREMENT_NICE
    )
    hosts[client.name] = replace(client, services=(*client.services, *servers, probe_echo))
    added = (
        _router(topology.gateways, topology.profile),
        *(_node(name, number, programs) for number, name in enumerate(NODES, 1)),
        *map(_tenant, ALL_TENANTS),
    )
    manifests = topology.manifests | {"egress.yaml": yaml.safe_dump_all(_manifests(), sort_keys=False)}
    all_hosts = hosts | {host.name: host for host in added}
    return replace(topology, machines=all_hosts, manifests=manifests, pool=POOL, prefixes=PREFIXES)


def _manifests() -> list[dict[str, Any]]:
    """Return the manifests of the egress pool, its NetworkGateway and the tenants' egress policies."""
    spec: dict[str, object] = {"aggregate": addresses.AGGREGATE, "aggregateIPv6": addresses.AGGREGATE_IPV6}
    spec |= {"addresses": list(PREFIXES), "gatewayRef": "edge-gateway"}
    gateway = {"poolRef": POOL, "egressSID": LOCATOR}
    return [
        _object("EIPPool", {"name": POOL}, spec),
        _object("NetworkGateway", {"name": POOL}, gateway),
        *map(policy, TENANTS),
    ]


def policy(tenant: Tenant) -> dict[str, Any]:
    """Return the NetworkEgressPolicy manifest of a tenant."""
    spec = {"vpcRef": tenant.name, "vpcAttachmentRef": "lan"}
    return _object("NetworkEgressPolicy", {"namespace": tenant.name, "name": "internet"}, spec)


def vrf_commands(tenant: Tenant) -> list[str]:
    """Return the `ip -batch` lines that create a tenant's VRF and put its interface into it."""
    vrf, interface = f"vrf{tenant.number}", f"tenant{tenant.number}"
    return [
        f"link add {vrf} type vrf table {1000 + tenant.number}",
        f"link set dev {vrf} up",
        f"link set dev {interface} master {vrf}",
        f"addr replace 10.0.0.1/24 dev {interface}",
        f"addr replace fd00::1/64 dev {interface} nodad",
    ]


def _object(kind: str, metadata: Mapping[str, str], spec: Mapping[str, object]) -> dict[str, Any]:
    return {"apiVersion": configs.POOL["apiVersion"], "kind": kind, "metadata": dict(metadata), "spec": dict(spec)}


def _fabric(host: int, node_side: bool = False) -> Port:
    """Define an SRv6 fabric interface on the gateways' subnet, or with `node_side` on the compute nodes' subnet."""
    return Port(
        "fab0",
        NODES_BRIDGE if node_side else GATEWAYS_BRIDGE,
        (f"2001:db8:f{int(node_side)}::{host:x}/64",),
        mtu=FABRIC_MTU,
    )


def _number(gateway: str) -> int:
    """Return the host part of a gateway's IPv6 address in the SRv6 fabric."""
    return 0xA + list(GATEWAYS).index(gateway)


def own_locator(gateway: str) -> str:
    """Return a gateway's own SRv6 locator, which no other gateway announces."""
    return f"fcbb:bb00:e{_number(gateway):x}::/48"


def _gateway(gateway: Host) -> Host:
    """Return a copy of a gateway host with an SRv6 fabric interface and an `egress` section in its agent's config."""
    host = _number(gateway.name)
    egress = {
        "interface": "fab0",
        "mtu": FABRIC_MTU,
        "router": "2001:db8:f0::1",
        "address": f"2001:db8:f0::{host:x}",
        "router_asn": ROUTER_ASN,
        "segments": SEGMENTS,
        "locator": own_locator(gateway.name),
    }
    return replace(gateway, ports=(*gateway.ports, _fabric(host)), files=_with_egress(gateway.files, egress))


def _with_egress(files: Mapping[str, str], egress: Mapping[str, object]) -> dict[str, str]:
    path = "bgplb/node-agent.yaml"
    return {**files, path: configs.to_yaml({**yaml.safe_load(files[path]), "egress": dict(egress)})}


def _router(gateways: Iterable[str], profile: Profile) -> Host:
    """Define the SRv6 fabric's router, which has static routes to compute nodes and BGP with BFD to the gateways."""
    sessions = "".join(
        f"protocol bgp {name.replace('-', '_')} {{ local 2001:db8:f0::1 as {ROUTER_ASN};"
        f" neighbor 2001:db8:f0::{_number(name):x} port 1179 as {NODE_ASN}; passive on; bfd on;"
        f" {configs.NEIGHBOR_TIMERS} ipv6 {{ import all; export none; }}; }}\n"
        for name in gateways
    )
    nodes = "".join(f" route fcbb:bb00:c{n}::/48 via 2001:db8:f1::{n:x}c;" for n in range(1, len(NODES) + 1))
    interval = profile.interval_ms
    text = (
        "log stderr all; router id 10.255.0.1; protocol device { scan time 1; }\n"
        f'protocol bfd {{ interface "fab*" {{ interval {interval} ms; multiplier 3; idle tx interval 300 ms; }}; }}\n'
        "protocol direct { ipv6; }\nprotocol kernel { ipv6 { export where source != RTS_DEVICE; }; }\n"
        f"protocol static nodes {{ ipv6;{nodes} }}\n{sessions}"
    )
    ports = (_fabric(1), replace(_fabric(1, node_side=True), name="fab1"))
    return Host(ROUTER_NAME, Role.ROUTER, ports, (), ROUTER_SYSCTLS, (OPERATOR_BIRD,), files={"bird/bird.conf": text})


def _node(name: str, number: int, programs: Programs) -> Host:
    """Define a compute node that runs the node agent and has one VRF per tenant."""
    local_tenants = [tenant for tenant in ALL_TENANTS if tenant.node == name]
    batch = "".join(f"{line}\n" for tenant in local_tenants for line in vrf_commands(tenant))
    tenants = [
        {
            "vpc": t.name,
            "name": "lan",
            "interface": f"tenant{t.number}",
            "vrf": f"vrf{t.number}",
            "table": 1000 + t.number,
        }
        for t in local_tenants
    ]
    address = f"10.99.0.{70 + number}"
    egress: dict[str, object] = {
        "interface": "fab0",
        "mtu": FABRIC_MTU,
        "router": "2001:db8:f1::1",
        "segments": SEGMENTS,
    }
    egress |= {"locator": f"fcbb:bb00:c{number}::/48", "tenants": tenants}
    config = {"name": name, "etcd": configs.etcd(Auth.NONE, None), "lan": {"address": address}}
    files = _with_egress({"bgplb/node-agent.yaml": configs.to_yaml(config)}, egress) | {"bgplb/tenants": batch}
    ports = (
        replace(_fabric(0, node_side=True), addresses=(f"2001:db8:f1::{number:x}c/64",)),
        management(address),
        *(Port(f"tenant{t.number}", f"lan-of-{t.name}", ()) for t in local_tenants),
    )
    networks = Service("tenant-networks", ("ip", "-batch", "/etc/bgplb/tenants"), restart_after_s=None)
    isolation = Service("isolation", (programs.bgplb, "node-agent", "isolate"), restart_after_s=None, blocking=True)
    services = (isolation, networks, agent("node-agent", programs))
    return Host(name, Role.COMPUTE, ports, (), DISTRIBUTION_SYSCTLS, services, files=files)


def _tenant(tenant: Tenant) -> Host:
    port = Port("eth0", f"lan-of-{tenant.name}", (f"{TENANT_IP}/24", f"{TENANT_IPV6}/64"))
    routes = ("default via 10.0.0.1", "default via fd00::1")
    return Host(tenant.name, Role.TENANT, (port,), routes, DISTRIBUTION_SYSCTLS)
