"""A cluster with tenants, from docs/start/kubernetes.md and docs/guides/egress.md, behind default-deny firewalls.

```
tenant-1, tenant-2 - node-1 - router-1 - gw-a, gw-b - NAT - the server - transit - client
```

All nodes get their pods from real kubelets. node-1 and the gateways then reboot into guest kernels, for SRv6, where
runc runs the agents' containers. The orchestrator stays on worker-1. Both tenants have the same addresses.
"""

import json
import shlex
from dataclasses import replace
from pathlib import Path

import yaml
from bgplb_lab import kubectl, observe, standard
from bgplb_lab.conditions import Conditions
from bgplb_lab.egress import tenants
from bgplb_lab.topology import Host, Port, ProxyMode, Role, Service, Topology

from tests.support.lab import rented_server
from tests.support.repository.pages import read_page
from tests.support.vm import node_containers, node_machine
from tests.support.vm.machine import LEASE

MANUAL = read_page("docs/guides/egress.md")
IN_PODS = read_page("docs/guides/egress-kubernetes.md").section("Gateways and compute nodes in pods")
NODE, TENANTS = "node-1", tenants.TENANTS[:2]
GUESTS = {"gw-a": ("bird", "agent"), "gw-b": ("bird", "agent"), NODE: ("agent",)}
"""The containers of each virtual node."""
NETWORK = Conditions(shared_nat=True)
GATEWAY_OPENINGS = """
add rule inet filter input iifname "eth2" ip6 daddr 2001:db8:5000::/36 accept
add rule inet filter input ip6 saddr 2001:db8:f0::1 udp dport 3784 accept
"""
"""What docs/guides/firewall.md asks for in prose: SRv6, and the router's BFD."""


def values() -> dict:
    """The manual's values with a second tenant, and with long leases for slow guests."""
    found = yaml.safe_load(IN_PODS.blocks("yaml")[0])
    second = {"vpc": "vpc-2", "name": "lan", "interface": "tenant2", "vrf": "vrf2", "table": 1002}
    found["compute"]["perNode"][NODE]["egress"]["tenants"].append(second)
    for role in ("gateways", "compute"):
        found[role]["config"]["lease"] = LEASE
    return node_machine.VALUES | found


def _gateway(host: Host) -> Host:
    fabric = Port("eth2", tenants.GATEWAYS_BRIDGE, (f"2001:db8:f0::{host.name[-1]}/64",), mtu=tenants.FABRIC_MTU)
    return replace(host, ports=(*host.ports, fabric), nft=host.nft + node_machine.IPVS_OPENINGS + GATEWAY_OPENINGS)


def _compute_node(spare: Host) -> Host:
    """Turn a third gateway's host into the compute node."""
    fabric = Port("eth1", tenants.NODES_BRIDGE, ("2001:db8:f1::c1/64",), mtu=tenants.FABRIC_MTU)
    lans = (Port(f"tenant{each.number}", f"lan-of-{each.name}", ()) for each in TENANTS)
    (openings,) = read_page("docs/guides/firewall.md").section("Egress").blocks("sh")
    return replace(
        spare,
        name=NODE,
        role=Role.WORKER,
        ports=(*spare.ports, fabric, *lans),
        files={path: text.replace(spare.name, NODE) for path, text in spare.files.items()},
        nft=rented_server.CLUSTER_FIREWALL + "".join(f"{shlex.split(line)[1]}\n" for line in openings.splitlines()),
    )


def _tenant_networks() -> str:
    """The script with which a platform would create the VRFs at boot."""
    isolation = [line.strip() for line in IN_PODS.text.splitlines() if "route add unreachable" in line]
    script = [line.replace("1001", str(1000 + each.number)) for each in TENANTS for line in isolation]
    script += [f"ip {line}" for each in TENANTS for line in tenants.vrf_commands(each)]
    return "\n".join(script)


def _keep_nodes(service: Service) -> Service:
    """Keep Nodes Ready, although their guests have no kubelet."""
    more = ("--node-monitor-grace-period=1h",) if service.name == "kube-controller-manager" else ()
    return replace(service, argv=(*service.argv, *more))


def topology() -> Topology:
    site = rented_server.topology(ProxyMode.IPTABLES, NETWORK, gateways=3)
    hosts, egress = dict(site.machines), tenants.with_tenants(standard.topology()).machines
    hosts[NODE] = _compute_node(hosts.pop("gw-c"))
    hosts |= {name: _gateway(hosts[name]) for name in ("gw-a", "gw-b")}
    hosts |= {name: egress[name] for name in ("client", *(each.name for each in TENANTS))}
    (bird,) = MANUAL.section("1. The router").blocks("text")
    hosts[tenants.ROUTER_NAME] = replace(egress[tenants.ROUTER_NAME], files={"bird/bird.conf": bird})
    for name in (kubectl.CONTROL_PLANE, tenants.ROUTER_NAME):  # booting guests would starve them
        services = tuple(replace(_keep_nodes(each), nice=standard.FAILOVER_NICE) for each in hosts[name].services)
        hosts[name] = replace(hosts[name], services=services)
    return replace(site, machines=hosts, kubelets=(*GUESTS, "worker-1"))


class EgressLab(node_machine.LabWithGuests):
    def __init__(self, lab_id: str, folder: Path) -> None:
        super().__init__(lab_id, folder, ProxyMode.IPTABLES)
        self.topology = topology()

    def helm_install(self, *options: str) -> None:
        super().helm_install(f"--set-json={json.dumps(values())}", *options)
        kubectl.kubectl(self, "wait", "--for=create", "--timeout=55s", f"node/{NODE}")
        kubectl.kubectl(self, "label", "node", NODE, "networking.example.net/compute=true")

    def install_chart(self) -> None:
        super().install_chart()
        for name, containers in GUESTS.items():
            node_containers.convert(self, name, containers, _tenant_networks() if name == NODE else "")
        self.log("booting the virtual nodes")
        for name in GUESTS:
            self.power_on(name)
        observe.wait_ready(self, node_machine.START_TIMEOUT_S, poll_s=node_machine.POLL_S)
