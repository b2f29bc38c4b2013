"""Optional peers of the throughput benchmark, on the hosts of the plain path and at the priority of bgplb's tunnels."""

import os
import secrets
import shutil

from bgplb_lab import control, demo, recorders, standard
from bgplb_lab.benchmarks import traffic
from bgplb_lab.benchmarks.plain_tunnel import EDGE, ENDPOINT, GATEWAY, SERVICE
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Role

from dataplane.wireguard.keys import PrivateKey

RATHOLE, HAPROXY = "rathole", "haproxy"
ADDRESSES = {RATHOLE: "192.0.2.139", HAPROXY: "192.0.2.140"}
PORTS = (*traffic.IPERF_PORTS, *traffic.FLOW_PORTS)
RATHOLE_PORT = 2333


def installed() -> dict[str, str]:
    """Return the path of each peer that is on PATH or in a system directory."""
    search_path = f"{os.environ.get('PATH', os.defpath)}:{control.SERVICE_PATH}"
    return {name: path for name in ADDRESSES if (path := shutil.which(name, path=search_path))}


def start(lab: Lab, name: str, program: str, server: str) -> str:
    """Forward the ports of the peer's address to `server`, and return the peer's version."""
    address = ADDRESSES[name]
    (transit,) = lab.topology.with_role(Role.TRANSIT)
    lab.ip_batch(transit, [f"route add {address}/32 via {ENDPOINT}"])
    lab.ip_batch(EDGE, [f"address add {address}/32 dev lo"])
    configs, options = (_rathole_configs(server), ()) if name == RATHOLE else ({EDGE: _haproxy_config()}, ("-f",))
    for host, text in configs.items():
        # A proxy opens a connection for each client, and must not run out of ports.
        lab.run_on(host, "sysctl", "-w", "net.ipv4.tcp_tw_reuse=1", "net.ipv4.ip_local_port_range=10000 65000")
        path = f"/etc/bgplb/{name}.conf"
        lab.path_in(host, path).write_text(text, encoding="utf-8")
        argv = ("env", "RUST_LOG=error", "nice", "-n", str(standard.FAILOVER_NICE), program, *options, path)
        recorders.start_service(lab, host, name, argv)

    def listening() -> bool | None:
        return len(lab.run_on(EDGE, "ss", "-Hltn", "src", address).splitlines()) >= len(PORTS) or None

    control.wait_for(f"{name} to listen", listening, demo.MOVE_TIMEOUT_S)
    words = control.run([program, "-V" if name == RATHOLE else "-v"]).split()
    return next((word for word in words if word[0].isdigit()), "of unknown version")


def _haproxy_config() -> str:
    """A TCP proxy on the edge, whose server is behind the plain WireGuard tunnel."""
    lines = ["global", "maxconn 400", "listen all", "mode tcp"]
    lines += [f"timeout {kind} 30s" for kind in ("connect", "client", "server")]
    lines += [f"bind {ADDRESSES[HAPROXY]}:{port}" for port in PORTS]
    return "\n".join([*lines, f"server home {SERVICE}", ""])


def _rathole_configs(server: str) -> dict[str, str]:
    """Both ends of a tunnel with the noise transport, which takes the same kind of key as WireGuard."""
    key, token = PrivateKey.generate(), secrets.token_hex()

    def table(name: str, settings: dict[str, str]) -> str:
        settings |= {"default_token": token, "transport.type": "noise"}
        return f"[{name}]\n" + "".join(f'{setting} = "{value}"\n' for setting, value in settings.items())

    edge = {"bind_addr": f"{ENDPOINT}:{RATHOLE_PORT}", "transport.noise.local_private_key": key.secret_base64()}
    gateway = {"remote_addr": f"{ENDPOINT}:{RATHOLE_PORT}", "transport.noise.remote_public_key": key.public}
    for port in PORTS:
        edge[f"services.p{port}.bind_addr"] = f"{ADDRESSES[RATHOLE]}:{port}"
        gateway[f"services.p{port}.local_addr"] = f"{server}:{port}"
    return {EDGE: table("server", edge), GATEWAY: table("client", gateway)}
