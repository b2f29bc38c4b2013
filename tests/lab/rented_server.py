"""A cluster of real nodes behind one NAT, and a Debian server with systemd that it reaches only by dialling out."""

import re
import shlex
from dataclasses import replace
from pathlib import Path

import yaml
from bgplb_lab import addresses, standard
from bgplb_lab.conditions import Conditions
from bgplb_lab.demo import EDGE
from bgplb_lab.lab import Lab
from bgplb_lab.pods import chart
from bgplb_lab.topology import MANAGEMENT, Auth, Port, ProxyMode, Role, Topology

from tests.packages.built import debian, packages
from tests.trust.systemd_machine import SystemdMachine

SITE = addresses.SITES[0]


def topology(mode: ProxyMode) -> Topology:
    """The lab with real nodes, without its etcd. The edge is a plain server with a routed prefix."""
    lab = standard.topology(standard.Options(pods=True, proxy_mode=mode, network=Conditions(shared_nat=True)))
    machines = {name: machine for name, machine in lab.machines.items() if machine.role is not Role.ETCD}
    edge, worker = machines[EDGE], machines["worker-1"]
    machines[EDGE] = replace(
        edge,
        ports=tuple(port for port in edge.ports if port.bridge != MANAGEMENT),
        routes=(*edge.routes, f"default via {SITE.transit}", f"default via {SITE.transit_ipv6}"),
        services=(),
    )
    routes = (f"{addresses.AGGREGATE} via {SITE.address}", f"{addresses.AGGREGATE_IPV6} via {SITE.address_ipv6}")
    machines["transit"] = replace(machines["transit"], routes=routes, services=())
    uplink = Port("und0", machines["gw-a"].ports[0].bridge, ("10.0.1.13/24",))
    machines["worker-1"] = replace(worker, ports=(*worker.ports, uplink), routes=("default via 10.0.1.1",))
    manifests = {name: text for name, text in lab.manifests.items() if name != "edge-gateway.yaml"}
    pool = yaml.safe_load(manifests[f"{lab.pool}.yaml"])
    pool["spec"]["gatewayRef"] = "default"
    return replace(
        lab, machines=machines, manifests=manifests | {f"{lab.pool}.yaml": yaml.safe_dump(pool)}, auth=Auth.NONE
    )


class RentedServerLab(Lab):
    """Installs bgplb in the manual's three steps."""

    def __init__(self, lab_id: str, folder: Path, mode: ProxyMode) -> None:
        super().__init__(lab_id, print, topology(mode))
        self.debs = sorted((packages()[0].parent / "server").glob("*.deb"))
        self.server = SystemdMachine(folder, EDGE, debian())
        self.server.run("ip", "link", "set", "lo", "up")

    def pids(self) -> dict[str, int]:
        return super().pids() | ({EDGE: self.server.pid} if self.run_folder.exists() else {})

    def launch(self, machine):
        return (machine, None) if machine.name == EDGE else super().launch(machine)

    def finish_launch(self, machine, process) -> None:
        if process is not None:
            super().finish_launch(machine, process)

    def install_chart(self) -> None:
        self.server.receive(self.debs, "/root/server")
        self.server.type("apt-get install ./server/*.deb")
        printed = self.server.run("bgplb", "init", "--kubernetes")
        print(printed)
        values = [
            word
            for value in re.findall(r"--set ((?:server|token)=\S+)", printed)
            for word in ("--set", *shlex.split(value))
        ]
        chart.helm(self, "install", "bgplb", str(chart.CHART), "--create-namespace", *values)
        chart.start_workloads(self)
