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
from bgplb_lab.topology import LAN, MANAGEMENT, Host, Port, Programs, Role, Topology

from fsm.health.path_mtu import NEW_SITE_MAX_MTU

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


def reshape(topology: Topology, programs: Programs) -> Topology:
    """Put the gateways and the worker of a standard lab with one edge on one LAN behind one router."""
    topology = minimal.single_replica(topology)
    spare_routers = set(topology.with_role(Role.NAT_BOX)) - {ROUTER}
    hosts = {name: host for name, host in topology.machines.items() if name not in spare_routers}
    hosts |= {name: _gateway(hosts[name]) for name in topology.gateways}
    hosts |= {name: _server(hosts[name]) for name in topology.edges}
    hosts |= {name: replace(hosts[name], services=()) for name in topology.with_role(Role.TRANSIT)}
    hosts |= {name: replace(hosts[name], routes=(f"default via {SITES[0].management}",)) for name in topology.members}
    hosts[SERVICE_HOST] = _service_host(hosts[SERVICE_HOST], programs)
    hosts[ROUTER] = _router(hosts[ROUTER])
    group = yaml.safe_load(topology.manifests["edge-gateway.yaml"])
    group["spec"].setdefault("tunnel", {})["maxMtu"] = NEW_SITE_MAX_MTU
    manifests = {"edge-gateway.yaml": configs.to_yaml(group)}
    return replace(topology, machines=hosts, manifests=manifests, services={}, pool="", prefixes=(), unmanaged="")


def _on_lan(host: Host) -> Host:
    port = Port("lan0", LAN, (f"{ADDRESSES[host.name]}/24",), underlay=True)
    return replace(host, ports=(port,), routes=(f"default via {ROUTER_ADDRESS}",), nft="", extra_addresses=())


def _gateway(host: Host) -> Host:
    config = yaml.safe_load(host.files["bgplb/node-agent.yaml"])
    config.pop("bird", None)
    config["lan"] = {"address": ADDRESSES[host.name], "targets": [ROUTER_ADDRESS]}
    return replace(_on_lan(host), files={"bgplb/node-agent.yaml": configs.to_yaml(config)})


def _service_host(host: Host, programs: Programs) -> Host:
    echo = (
        replace(service, argv=programs.script("echo", protocol, str(port), ADDRESSES[host.name]))
        for service, (protocol, port) in zip(host.services, (("udp", UDP_PORT), ("tcp", TCP_PORT)), strict=True)
    )
    return replace(_on_lan(host), services=tuple(echo))


def _router(host: Host) -> Host:
    outer = Port("out0", "edge-nat-a", (f"{ISP}.2/24",), underlay=True)
    inner = Port("in0", LAN, (f"{ROUTER_ADDRESS}/24",), underlay=True)
    return replace(host, ports=(outer, inner), routes=(f"default via {ISP}.1",), nft=ROUTER_NFT)


def _server(edge: Host) -> Host:
    """Give the edge a default route in place of its transit session."""
    uplink = Port("nat-a0", "edge-nat-a", (f"{ISP}.1/25",), underlay=True)
    retained = (port for port in edge.ports if port.name == "up0" or port.bridge == MANAGEMENT)
    # Debian 13's wireguard-go replies from the route's source address; NAT passes only the endpoint address.
    routes = (f"default via {SITES[0].transit}", f"{ISP}.0/26 dev nat-a0 src {PUBLIC}")
    services = tuple(service for service in edge.services if service.daemon_of_ours)
    sysctls = {**edge.sysctls, "net.ipv4.ip_forward": "1"}  # it also routes the home line, to etcd and the client
    return replace(edge, ports=(uplink, *retained), routes=routes, services=services, sysctls=sysctls)
