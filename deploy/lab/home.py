"""Reshapes the standard topology into the site that `bgplb init` and `bgplb join` set up. Does no I/O.

```
client - transit - edge-1 - nat-a (the home router) - LAN: gw-a .11, gw-b .12, worker-1 .20
                     \\- etcd-1, orch-1
```

A gateway has one interface, and reaches etcd through the router and the edge. There is no pool until one is exposed.
"""

from dataclasses import replace

import yaml
from bgplb_lab import configs, minimal
from bgplb_lab.addresses import SITES, TCP_PORT, UDP_PORT
from bgplb_lab.topology import LAN, MANAGEMENT, Machine, Port, Programs, Role, Topology

ROUTER, SERVICE_HOST = "nat-a", "worker-1"
NETWORK = "192.168.1"
ROUTER_ADDRESS = f"{NETWORK}.1"
ADDRESSES = {"gw-a": f"{NETWORK}.11", "gw-b": f"{NETWORK}.12", "gw-c": f"{NETWORK}.14", SERVICE_HOST: f"{NETWORK}.20"}
PUBLIC = SITES[0].address
ISP = "100.64.0"
"""The /24 between the router and the edge. The router's outer address ends in .2."""

ROUTER_NFT = f"""\
table ip filter {{
  chain forward {{
    type filter hook forward priority 0;
    iifname "out0" ct state new drop
    iifname "in0" ip saddr != {NETWORK}.0/24 drop
  }}
}}
table ip nat {{
  chain out {{
    type nat hook postrouting priority 100;
    oifname "out0" masquerade
  }}
}}
"""
"""No new flow enters, and only the LAN's own source addresses leave."""


def reshape(lab: Topology, programs: Programs) -> Topology:
    """Put the gateways and the worker of a standard lab with one edge on one LAN behind one router."""
    lab = minimal.alone(lab)
    spare_routers = set(lab.having(Role.NAT_BOX)) - {ROUTER}
    machines = {name: machine for name, machine in lab.machines.items() if name not in spare_routers}
    machines |= {name: _gateway(machines[name]) for name in lab.gateways}
    machines |= {name: _server(machines[name]) for name in lab.edges}
    machines |= {name: replace(machines[name], services=()) for name in lab.having(Role.TRANSIT)}
    machines |= {name: replace(machines[name], routes=(f"default via {SITES[0].management}",)) for name in lab.members}
    machines[SERVICE_HOST] = _service_host(machines[SERVICE_HOST], programs)
    machines[ROUTER] = _router(machines[ROUTER])
    manifests = {"edge-gateway.yaml": lab.manifests["edge-gateway.yaml"]}
    return replace(lab, machines=machines, manifests=manifests, services={}, pool="", prefixes=(), unmanaged="")


def _on_lan(machine: Machine) -> Machine:
    port = Port("lan0", LAN, (f"{ADDRESSES[machine.name]}/24",), underlay=True)
    return replace(machine, ports=(port,), routes=(f"default via {ROUTER_ADDRESS}",), nft="", extra_addresses=())


def _gateway(machine: Machine) -> Machine:
    config = yaml.safe_load(machine.files["bgplb/node-agent.yaml"])
    config.pop("bird", None)
    config["lan"] = {"address": ADDRESSES[machine.name], "targets": [ROUTER_ADDRESS]}
    return replace(_on_lan(machine), files={"bgplb/node-agent.yaml": configs.to_yaml(config)})


def _service_host(machine: Machine, programs: Programs) -> Machine:
    echo = (
        replace(service, argv=programs.script("echo", protocol, str(port), ADDRESSES[machine.name]))
        for service, (protocol, port) in zip(machine.services, (("udp", UDP_PORT), ("tcp", TCP_PORT)), strict=True)
    )
    return replace(_on_lan(machine), services=tuple(echo))


def _router(machine: Machine) -> Machine:
    outer = Port("out0", "edge-nat-a", (f"{ISP}.2/24",), underlay=True)
    inner = Port("in0", LAN, (f"{ROUTER_ADDRESS}/24",), underlay=True)
    return replace(machine, ports=(outer, inner), routes=(f"default via {ISP}.1",), nft=ROUTER_NFT)


def _server(edge: Machine) -> Machine:
    """Give the edge a default route in place of its transit session."""
    uplink = Port("nat-a0", "edge-nat-a", (f"{ISP}.1/25",), underlay=True)
    kept = (port for port in edge.ports if port.name == "up0" or port.bridge == MANAGEMENT)
    # Debian 13's wireguard-go replies from the route's source address; NAT passes only the endpoint address.
    routes = (f"default via {SITES[0].transit}", f"{ISP}.0/26 dev nat-a0 src {PUBLIC}")
    services = tuple(service for service in edge.services if service.daemon_of_ours)
    return replace(edge, ports=(uplink, *kept), routes=routes, services=services)
