"""The baseline of the throughput benchmark: a second path to the same server, through plain WireGuard.

```
client - transit -+- edge-1 - nat-a - gw-a -+- worker-1
                  +- edge-p - nat-p - gw-p -+
```

It has the same hops, WireGuard implementation, MTU, priority and DNAT, and nothing of bgplb. The gateway routes all
clients into the tunnel, and the endpoints rely on path MTU discovery.
"""

import json
from dataclasses import replace

from bgplb_lab import addresses, control, demo, observe, recorders, standard
from bgplb_lab.lab import Lab
from bgplb_lab.topology import LAN, Host, Port, Role, Topology

from dataplane.wireguard.keys import PrivateKey

EDGE, NAT_BOX, GATEWAY = "edge-p", "nat-p", "gw-p"
SERVICE = "192.0.2.138"
"""Outside the pool."""
ENDPOINT, PORT, DEVICE = "203.0.113.65", 51820, "wg0"
TRANSIT = "203.0.113.66"


def with_plain_path(topology: Topology) -> Topology:
    """Return the topology with the plain path's hosts. `connect` sets up its tunnel once the lab runs."""
    edge = Host(
        EDGE,
        Role.ROUTER,
        (Port("up0", "transit-p", (f"{ENDPOINT}/30",)), Port("nat0", "edge-nat-p", ("203.0.113.69/30",))),
        (f"default via {TRANSIT}", f"203.0.113.70/32 dev nat0 src {ENDPOINT}"),
        standard.ROUTER_SYSCTLS,
    )
    nat_box = Host(
        NAT_BOX,
        Role.ROUTER,
        (Port("out0", "edge-nat-p", ("203.0.113.70/30",)), Port("in0", "nat-p-gw-p", ("10.0.9.1/24",))),
        ("default via 203.0.113.69",),
        standard.ROUTER_SYSCTLS,
        nft=standard.MASQUERADE,
    )
    gateway = Host(
        GATEWAY,
        Role.ROUTER,
        (Port("under0", "nat-p-gw-p", ("10.0.9.19/24",)), Port("lan0", LAN, ("10.10.0.19/24",))),
        (f"{ENDPOINT}/32 via 10.0.9.1", f"{addresses.POD}/32 via {addresses.WORKER}"),
        standard.ROUTER_SYSCTLS,
        nft=topology.machines[demo.OWNER].nft.replace(addresses.SERVICE, SERVICE),
    )
    (transit,) = (topology.machines[name] for name in topology.with_role(Role.TRANSIT))
    transit = replace(
        transit,
        ports=(*transit.ports, Port("plain0", "transit-p", (f"{TRANSIT}/30",))),
        routes=(*transit.routes, f"{SERVICE}/32 via {ENDPOINT}"),
    )
    return replace(
        topology, machines=topology.machines | {each.name: each for each in (transit, edge, nat_box, gateway)}
    )


def connect(lab: Lab) -> dict[str, object]:
    """Create the tunnel in the image of the one that bgplb has made, and return their implementation and MTU."""
    device = next(iter(observe.gateway_devices(lab, demo.EDGE)))
    (link,) = json.loads(lab.run_on(demo.EDGE, "ip", "-j", "-d", "link", "show", device))
    in_kernel = link["linkinfo"]["info_kind"] == "wireguard"
    keys = {EDGE: PrivateKey.generate(), GATEWAY: PrivateKey.generate()}
    ends = (
        (EDGE, GATEWAY, "10.76.0.0/31", f"{SERVICE}/32", ()),
        (GATEWAY, EDGE, "10.76.0.1/31", "0.0.0.0/0", ("endpoint", f"{ENDPOINT}:{PORT}", "persistent-keepalive", "25")),
    )
    for host, peer, address, routed, endpoint_args in ends:
        if in_kernel:
            lab.run_on(host, "ip", "link", "add", DEVICE, "type", "wireguard")
        else:
            _start_wireguard_go(lab, host)
        interface_args = ("listen-port", str(PORT), "private-key", "/dev/stdin")
        peer_args = ("peer", keys[peer].public, "allowed-ips", f"{routed},10.76.0.0/31", *endpoint_args)
        lab.run_on(host, "wg", "set", DEVICE, *interface_args, *peer_args, stdin=keys[host].secret_base64())
        lines = [f"link set {DEVICE} mtu {link['mtu']} up", f"address add {address} dev {DEVICE}"]
        lab.ip_batch(host, [*lines, f"route add {routed} dev {DEVICE}"])
    return {
        "wireguard": "kernel" if in_kernel else "wireguard-go",
        "backend": demo.tunnel_backend(lab),
        "mtu": link["mtu"],
    }


def _start_wireguard_go(lab: Lab, host: str) -> None:
    """Run it as a service: like bgplb's, it needs a session of its own for its priority to count."""
    argv = ("nice", "-n", str(standard.FAILOVER_NICE), "wireguard-go", "--foreground", DEVICE)
    recorders.start_service(lab, host, "wireguard-go", argv)
    listening = lab.path_in(host, f"/run/wireguard/{DEVICE}.sock")
    control.wait_for(f"wireguard-go on {host} to start", lambda: listening.exists() or None, demo.MOVE_TIMEOUT_S)
