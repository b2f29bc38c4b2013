"""Adds network conditions, such as delay, rate limits and firewalls, to a topology. Does no I/O.

An uplink carries a NAT box's outer ports and the management ports of the gateways behind it. Its emulator runs in the
namespace of the lab's bridges, so it outlives a power cut of any host.
"""

from dataclasses import replace

from bgplb_lab import firewalls
from bgplb_lab.addresses import BULK_PORT, POD, SERVICE
from bgplb_lab.conditions import Conditions
from bgplb_lab.topology import FABRIC, MANAGEMENT, Machine, Port, Programs, Role, Service, Topology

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


def apply(lab: Topology, network: Conditions, programs: Programs) -> Topology:
    """Return the topology with the shared NAT, link emulators and firewalls that `network` requires."""
    lab = replace(lab, network=network)
    if network.shared_nat:
        first, *others = lab.having(Role.NAT_BOX)
        for other in others:
            lab = merge_nat_boxes(lab, lab.machines[first], lab.machines[other])
    if network.emulated:
        for name in lab.having(Role.NAT_BOX):
            lab = emulate(lab, name, programs)
    if network.rate_mbit:
        lab = with_bulk_service(lab, programs)
    return firewalls.install(lab) if network.firewalls else lab


def gateways_behind(lab: Topology, nat_box: str) -> tuple[str, ...]:
    """Return the names of the gateways connected to a NAT box's inside interface, the last of its ports."""
    inner = lab.machines[nat_box].ports[-1].bridge
    return tuple(name for name in lab.gateways if any(port.bridge == inner for port in lab.machines[name].ports))


def ports(lab: Topology, nat_box: str) -> list[tuple[str, Port]]:
    """Return (host name, interface) for each interface whose traffic crosses a NAT box's uplink."""
    found = [(nat_box, port) for port in lab.machines[nat_box].ports[:-1]]
    for name in gateways_behind(lab, nat_box):
        found += [(name, port) for port in lab.machines[name].ports if port.bridge == MANAGEMENT]
    return found


def with_port(machine: Machine, port: Port) -> Machine:
    """Copy a host, replacing its port of the same name."""
    return replace(machine, ports=tuple(port if old.name == port.name else old for old in machine.ports))


def merge_nat_boxes(lab: Topology, kept: Machine, removed: Machine) -> Topology:
    """Move the gateways of one NAT box behind another, with unchanged addresses."""
    machines = {name: machine for name, machine in lab.machines.items() if name != removed.name}
    inner = kept.ports[-1]
    machines[kept.name] = with_port(kept, replace(inner, addresses=inner.addresses + removed.ports[-1].addresses))
    for name in gateways_behind(lab, removed.name):
        machines[name] = with_port(machines[name], replace(machines[name].ports[0], bridge=inner.bridge))
    for name, old, new in zip(lab.edges, removed.ports[:-1], kept.ports[:-1], strict=True):
        old_hop, new_hop = (f"via {port.addresses[-1].partition('/')[0]}" for port in (old, new))
        (unplugged,) = (port.name for port in machines[name].ports if port.bridge == old.bridge)
        routes = (route for route in machines[name].routes if unplugged not in route.split())
        machines[name] = replace(
            machines[name],
            ports=tuple(port for port in machines[name].ports if port.bridge != old.bridge),
            routes=tuple(route.replace(old_hop, new_hop) for route in routes),
        )
    return replace(lab, machines=machines)


def emulate(lab: Topology, nat_box: str, programs: Programs) -> Topology:
    """Put a link emulator on a NAT box's uplink."""
    machines, network = dict(lab.machines), lab.network
    taps: dict[str, str] = {}
    for name, port in ports(lab, nat_box):
        segment = f"{port.bridge}.{nat_box.removeprefix('nat-')}"
        machines[name] = with_port(machines[name], replace(port, segment=segment))
        taps |= {f"{segment}i": segment, f"{segment}o": port.bridge}
    settings = map(str, (network.rtt_ms, network.jitter_percent, network.rate_mbit, network.queue_ms))
    service = Service(f"uplink-{nat_box}", programs.script("link_emulator", *settings, *taps), nice=-20)
    machines[FABRIC] = replace(machines[FABRIC], services=(*machines[FABRIC].services, service))
    return replace(lab, machines=machines, taps=lab.taps | taps)


def with_bulk_service(lab: Topology, programs: Programs) -> Topology:
    """Return the topology with a bulk TCP server on the worker and its DNAT rules, used to saturate an uplink."""
    machines = dict(lab.machines)
    server = Service("bulk", programs.script("tcp_traffic", "serve", str(BULK_PORT), POD))
    for name in lab.having(Role.WORKER):
        machines[name] = replace(machines[name], services=(*machines[name].services, server))
    for name in lab.gateways:
        machines[name] = replace(machines[name], nft=machines[name].nft + BULK_NFT)
    return replace(lab, machines=machines)
