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
from bgplb_lab.standard import MEASURING, OPERATOR_BIRD, QUIET, ROUTER, agent, management
from bgplb_lab.topology import OWN_PROGRAMS, Auth, Machine, Port, Profile, Programs, Role, Service, Topology

SEGMENTS = "fcbb:bb00::/32"
POOL, PREFIXES = "egress-1", ("192.0.2.200/32", "2001:db8:2:ff::1/128")
LOCATOR = "fcbb:bb00:a1::/48"
FABRIC_MTU = 1600
"""Tenants' largest packets are of 1500 bytes, and get 40 more."""
NODE_ASN, ROUTER_ASN = addresses.GATEWAY_ASN, 64520
OWN, OWN_IPV6 = "10.0.0.2", "fd00::2"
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
SHUT_IN = Tenant("tenant-4", "node-2", 2)
"""The tenant without a policy."""
EVERY_TENANT = (*TENANTS, SHUT_IN)
NODES = ("node-1", "node-2")
ROUTER_NAME = "router-1"
GATEWAYS_WIRE, NODES_WIRE = "fabric-gw", "fabric-nodes"
"""Bridges on both sides of the router."""


def joined(lab: Topology, programs: Programs = OWN_PROGRAMS) -> Topology:
    """Return the topology with tenants, their compute nodes and an SRv6 fabric that links those to the gateways."""
    machines = {
        name: _gateway(machine) if machine.role is Role.GATEWAY else machine for name, machine in lab.machines.items()
    }
    client = machines[lab.having(Role.CLIENT)[0]]
    listening = (SERVER, SERVER_IPV6)
    servers = tuple(
        Service(f"echo-{kind}", programs.script("echo", kind, str(PORT), *listening), nice=MEASURING)
        for kind in ("udp", "tcp")
    )
    asked = Service("echo-probes", programs.script("echo", "udp", str(addresses.UDP_PORT), *listening), nice=MEASURING)
    machines[client.name] = replace(client, services=(*client.services, *servers, asked))
    added = (
        _router(lab.gateways, lab.profile),
        *(_node(name, number, programs) for number, name in enumerate(NODES, 1)),
        *map(_tenant, EVERY_TENANT),
    )
    manifests = lab.manifests | {"egress.yaml": yaml.safe_dump_all(_manifests(), sort_keys=False)}
    every = machines | {machine.name: machine for machine in added}
    return replace(lab, machines=every, manifests=manifests, pool=POOL, prefixes=PREFIXES)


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


def _fabric(host: int, wide: bool = False) -> Port:
    """Define an SRv6 fabric interface on the gateways' subnet, or with `wide` on the compute nodes' subnet."""
    return Port("fab0", NODES_WIRE if wide else GATEWAYS_WIRE, (f"2001:db8:f{int(wide)}::{host:x}/64",), mtu=FABRIC_MTU)


def _number(gateway: str) -> int:
    """Return the host part of a gateway's IPv6 address in the SRv6 fabric."""
    return 0xA + list(GATEWAYS).index(gateway)


def own_locator(gateway: str) -> str:
    """Return a gateway's own SRv6 locator, which no other gateway announces."""
    return f"fcbb:bb00:e{_number(gateway):x}::/48"


def _gateway(machine: Machine) -> Machine:
    """Return a copy of a gateway host with an SRv6 fabric interface and an `egress` section in its agent's config."""
    host = _number(machine.name)
    egress = {
        "interface": "fab0",
        "mtu": FABRIC_MTU,
        "router": "2001:db8:f0::1",
        "address": f"2001:db8:f0::{host:x}",
        "router_asn": ROUTER_ASN,
        "segments": SEGMENTS,
        "locator": own_locator(machine.name),
    }
    return replace(machine, ports=(*machine.ports, _fabric(host)), files=_with_egress(machine.files, egress))


def _with_egress(files: Mapping[str, str], egress: Mapping[str, object]) -> dict[str, str]:
    path = "bgplb/node-agent.yaml"
    return {**files, path: configs.to_yaml({**yaml.safe_load(files[path]), "egress": dict(egress)})}


def _router(gateways: Iterable[str], profile: Profile) -> Machine:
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
    ports = (_fabric(1), replace(_fabric(1, wide=True), name="fab1"))
    return Machine(ROUTER_NAME, Role.ROUTER, ports, (), ROUTER, (OPERATOR_BIRD,), files={"bird/bird.conf": text})


def _node(name: str, number: int, programs: Programs) -> Machine:
    """Define a compute node that runs the node agent and has one VRF per tenant."""
    here = [tenant for tenant in EVERY_TENANT if tenant.node == name]
    batch = "".join(f"{line}\n" for tenant in here for line in vrf_commands(tenant))
    tenants = [
        {
            "vpc": t.name,
            "name": "lan",
            "interface": f"tenant{t.number}",
            "vrf": f"vrf{t.number}",
            "table": 1000 + t.number,
        }
        for t in here
    ]
    address = f"10.99.0.{70 + number}"
    egress: dict[str, object] = {
        "interface": "fab0",
        "mtu": FABRIC_MTU,
        "router": "2001:db8:f1::1",
        "segments": SEGMENTS,
    }
    egress |= {"locator": f"fcbb:bb00:c{number}::/48", "tenants": tenants}
    own = {"name": name, "etcd": configs.etcd(Auth.NONE, None), "lan": {"address": address}}
    files = _with_egress({"bgplb/node-agent.yaml": configs.to_yaml(own)}, egress) | {"bgplb/tenants": batch}
    ports = (
        replace(_fabric(0, wide=True), addresses=(f"2001:db8:f1::{number:x}c/64",)),
        management(address),
        *(Port(f"tenant{t.number}", f"lan-of-{t.name}", ()) for t in here),
    )
    networks = Service("tenant-networks", ("ip", "-batch", "/etc/bgplb/tenants"), restart_after_s=None)
    return Machine(name, Role.COMPUTE, ports, (), ROUTER, (networks, agent("node-agent", programs)), files=files)


def _tenant(tenant: Tenant) -> Machine:
    port = Port("eth0", f"lan-of-{tenant.name}", (f"{OWN}/24", f"{OWN_IPV6}/64"))
    return Machine(tenant.name, Role.TENANT, (port,), ("default via 10.0.0.1", "default via fd00::1"), QUIET)
