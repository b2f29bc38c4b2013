"""Adds network conditions, such as delay, rate limits and firewalls, to a topology. Does no I/O.

An uplink carries a NAT box's outer ports and the management ports of the gateways behind it. Its emulator runs in the
namespace of the lab's bridges, so it outlives a power cut of any host.
"""

from dataclasses import replace

from bgplb_lab import firewalls
from bgplb_lab.addresses import BULK_PORT, POD, SERVICE
from bgplb_lab.conditions import Conditions
from bgplb_lab.topology import FABRIC, MANAGEMENT, Host, Port, Programs, Role, Service, Topology

BULK_NFT = f"""\
table ip bulk {{
  chain in {{
    type nat hook prerouting priority -100;
    ip daddr {SERVICE} tcp dport {BULK_PORT} dnat to {POD}
  }}
  chain out {{
    type nat hook postrouting priority 100;
    ip daddr {POD} tcp dport {BULK_PORT} masquerade
  }}
}}
"""


def apply(topology: Topology, network: Conditions, programs: Programs) -> Topology:
    """Return the topology with the shared NAT, link emulators and firewalls that `network` requires."""
    topology = replace(topology, network=network)
    if network.shared_nat:
        first, *others = topology.with_role(Role.NAT_BOX)
        for other in others:
            topology = merge_nat_boxes(topology, topology.machines[first], topology.machines[other])
    if network.emulated:
        for name in topology.with_role(Role.NAT_BOX):
            topology = emulate(topology, name, programs)
    if network.rate_mbit:
        topology = with_bulk_service(topology, programs)
    return firewalls.install(topology) if network.firewalls else topology


def gateways_behind(topology: Topology, nat_box: str) -> tuple[str, ...]:
    """Return the names of the gateways connected to a NAT box's inside interface, the last of its ports."""
    inner = topology.machines[nat_box].ports[-1].bridge
    return tuple(
        name for name in topology.gateways if any(port.bridge == inner for port in topology.machines[name].ports)
    )


def ports(topology: Topology, nat_box: str) -> list[tuple[str, Port]]:
    """Return (host name, interface) for each interface whose traffic crosses a NAT box's uplink."""
    result = [(nat_box, port) for port in topology.machines[nat_box].ports[:-1]]
    for name in gateways_behind(topology, nat_box):
        result += [(name, port) for port in topology.machines[name].ports if port.bridge == MANAGEMENT]
    return result


def with_port(host: Host, port: Port) -> Host:
    """Copy a host, replacing its port of the same name."""
    return replace(host, ports=tuple(port if old.name == port.name else old for old in host.ports))


def merge_nat_boxes(topology: Topology, target: Host, removed: Host) -> Topology:
    """Move the gateways of one NAT box behind another, with unchanged addresses."""
    hosts = {name: host for name, host in topology.machines.items() if name != removed.name}
    inner = target.ports[-1]
    hosts[target.name] = with_port(target, replace(inner, addresses=inner.addresses + removed.ports[-1].addresses))
    for name in gateways_behind(topology, removed.name):
        hosts[name] = with_port(hosts[name], replace(hosts[name].ports[0], bridge=inner.bridge))
    for name, old, new in zip(topology.edges, removed.ports[:-1], target.ports[:-1], strict=True):
        old_hop, new_hop = (f"via {port.addresses[-1].partition('/')[0]}" for port in (old, new))
        (unplugged,) = (port.name for port in hosts[name].ports if port.bridge == old.bridge)
        routes = (route for route in hosts[name].routes if unplugged not in route.split())
        hosts[name] = replace(
            hosts[name],
            ports=tuple(port for port in hosts[name].ports if port.bridge != old.bridge),
            routes=tuple(route.replace(old_hop, new_hop) for route in routes),
        )
    return replace(topology, machines=hosts)


def emulate(topology: Topology, nat_box: str, programs: Programs) -> Topology:
    """Put a link emulator on a NAT box's uplink."""
    hosts, network = dict(topology.machines), topology.network
    taps: dict[str, str] = {}
    for name, port in ports(topology, nat_box):
        segment = f"{port.bridge}.{nat_box.removeprefix('nat-')}"
        hosts[name] = with_port(hosts[name], replace(port, segment=segment))
        taps |= {f"{segment}i": segment, f"{segment}o": port.bridge}
    settings = map(str, (network.rtt_ms, network.jitter_percent, network.rate_mbit, network.queue_ms))
    service = Service(f"uplink-{nat_box}", programs.script("link_emulator", *settings, *taps), nice=-20)
    hosts[FABRIC] = replace(hosts[FABRIC], services=(*hosts[FABRIC].services, service))
    return replace(topology, machines=hosts, taps=topology.taps | taps)


def with_bulk_service(topology: Topology, programs: Programs) -> Topology:
    """Return the topology with a bulk TCP server on the worker and its DNAT rules, used to saturate an uplink."""
    hosts = dict(topology.machines)
    server = Service("bulk", programs.script("tcp_traffic", "serve", str(BULK_PORT), POD))
    for name in topology.with_role(Role.WORKER):
        hosts[name] = replace(hosts[name], services=(*hosts[name].services, server))
    for name in topology.gateways:
        hosts[name] = replace(hosts[name], nft=hosts[name].nft + BULK_NFT)
    return replace(topology, machines=hosts)
