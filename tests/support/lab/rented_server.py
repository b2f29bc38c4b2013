"""A cluster of real nodes behind one NAT, and a Debian server with systemd that it reaches only by dialling out.

The server has ufw, and by default is 100 ms away. The gateway nodes deny all that neither the cluster nor the manual
asks for. With `firewalls` in the network conditions, so does the worker.
"""

import os
import re
import shlex
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Self

import yaml
from bgplb_lab import addresses, firewalls, standard
from bgplb_lab.conditions import Conditions
from bgplb_lab.demo import EDGE
from bgplb_lab.lab import Lab
from bgplb_lab.pods import cgroups, chart
from bgplb_lab.topology import MANAGEMENT, Auth, Host, Port, ProxyMode, Role, Service, Topology

from tests.support.lab.lifecycle import need_machine, or_skip, running_lab
from tests.support.repository.pages import read_page
from tests.support.sites.built import debian, packages
from tests.support.sites.home_site import download
from tests.support.sites.systemd_machine import SystemdMachine

SITE = addresses.SITES[0]
NETWORK = Conditions(rtt_ms=100, shared_nat=True)
CLUSTER_FIREWALL = firewalls.render(firewalls.CLUSTER_RULES).replace("host_firewall", "filter")
TOOLS = "ufw nftables wireguard-tools"
"""The firewall, and what the lab inspects the server with."""
FOOTPRINT = """find /etc /var/lib /run -path '*bgplb*' | sort; cat /etc/ufw/user.rules /etc/ufw/user6.rules
systemctl list-units --all --quiet 'bgplb*' etcd.service --state=active,failed; ss -Hlntu; nft list tables
ip -o link | grep bgplb || true; for v in 4 6; do ip -$v rule; ip -$v route show table all proto 77; done"""
CONNECT = """\
import socket, sys, time
began = time.monotonic()
socket.create_connection((sys.argv[1], int(sys.argv[2])), 2)
print(1000 * (time.monotonic() - began))
"""


def gateway_node(machine: Host) -> Host:
    """Add the firewall, and take the API server's network off the delayed uplink."""
    (commands,) = read_page("docs/guides/firewall.md").section("Kubernetes gateway nodes").blocks("sh")
    openings = "".join(f"{shlex.split(line)[1]}\n" for line in commands.splitlines())
    ports = tuple(replace(port, segment="") if port.bridge == MANAGEMENT else port for port in machine.ports)
    return replace(machine, ports=ports, nft=CLUSTER_FIREWALL + openings)


def topology(mode: ProxyMode, network: Conditions = NETWORK, servers: int = 1, gateways: int = 2) -> Topology:
    """The lab with real nodes, without its etcd. The edges are plain servers, and the first has a routed prefix."""
    options = standard.Options(servers, pods=True, profile=standard.HOME.profile, proxy_mode=mode, network=network)
    lab = standard.topology(replace(options, gateways=gateways))
    machines = {name: machine for name, machine in lab.machines.items() if machine.role is not Role.ETCD}
    machines |= {name: gateway_node(machines[name]) for name in lab.gateways}
    worker = machines["worker-1"]
    for site in addresses.SITES[:servers]:
        edge = machines[site.name]
        machines[site.name] = replace(
            edge,
            ports=tuple(port for port in edge.ports if port.bridge != MANAGEMENT),
            routes=(*edge.routes, f"default via {site.transit}", f"default via {site.transit_ipv6}"),
            services=(),
            nft="",
        )
    routes = (f"{addresses.AGGREGATE} via {SITE.address}", f"{addresses.AGGREGATE_IPV6} via {SITE.address_ipv6}")
    machines["transit"] = replace(machines["transit"], routes=routes, services=())
    uplink = Port("und0", machines["gw-a"].ports[0].bridge, ("10.0.1.13/24",))
    firewall = CLUSTER_FIREWALL if network.firewalls else worker.nft
    machines["worker-1"] = replace(
        worker, ports=(*worker.ports, uplink), routes=("default via 10.0.1.1",), nft=firewall
    )
    manifests = {name: text for name, text in lab.manifests.items() if name != "edge-gateway.yaml"}
    pool = yaml.safe_load(manifests[f"{lab.pool}.yaml"])
    pool["spec"]["gatewayRef"] = "default"
    return replace(
        lab, machines=machines, manifests=manifests | {f"{lab.pool}.yaml": yaml.safe_dump(pool)}, auth=Auth.NONE
    )


class Server(SystemdMachine):
    """Has the CPU weight of a node, and its units' priorities apply within that.

    With the default weight, nodes that start pods stall its wireguard-go for seconds, and socket buffers overflow.
    """

    @property
    def cpu_group(self) -> Path:
        version_1 = cgroups.ROOT / "cpu"
        return version_1 / self.group.name if (version_1 / "cpu.shares").exists() else self.group

    def _join(self) -> None:
        self.cpu_group.mkdir(exist_ok=True)
        for file, weight in cgroups.WEIGHTS.items():
            if (self.cpu_group / file).exists():
                (self.cpu_group / file).write_text(weight)
        (self.cpu_group / "cgroup.procs").write_text(str(os.getpid()))
        super()._join()

    def power_off(self) -> None:
        super().power_off()
        if self.cpu_group.exists():
            self._remove(self.cpu_group)


class RentedServerLab(Lab):
    """Installs bgplb as the manual does from a clone. Further servers get only the packages."""

    init_options: tuple[str, ...] = ()

    def __init__(
        self, lab_id: str, folder: Path, mode: ProxyMode, network: Conditions = NETWORK, servers: int = 1
    ) -> None:
        super().__init__(lab_id, print, topology(mode, network, servers))
        self.debs = sorted(self.server_packages().glob("*.deb"))
        self.tools = download(debian(), folder / "archives", *TOOLS.split())
        self.servers = {name: Server(folder, name, debian()) for name in self.topology.edges}
        self.server = self.servers[EDGE]
        for server in self.servers.values():
            server.run("ip", "link", "set", "lo", "up")

    def server_packages(self) -> Path:
        return packages()[0].parent / "server"

    def pids(self) -> dict[str, int]:
        running = {name: server.pid for name, server in self.servers.items() if server.pid}
        return super().pids() | (running if self.run_folder.exists() else {})

    def cut_server(self, name: str) -> None:
        """Cut a server's power. Its links go first, so that peers see no connection close."""
        self.remove_ports(self.host(name))
        self.servers[name].power_off()

    def boot_server(self, name: str) -> None:
        self.servers[name].power_on()
        self.configure_network(self.host(name))
        self.servers[name].type("ip link set lo up; systemctl start --no-block multi-user.target")

    def launch(self, host):
        return (host, None) if host.name in self.servers else super().launch(host)

    def finish_launch(self, host, process) -> None:
        if process is not None:
            super().finish_launch(host, process)

    def prepare_server(self, server: Server) -> None:
        """Turn its firewall on, and copy the packages to it."""
        server.receive(self.debs, "/root/server")
        server.receive(self.tools, "/var/cache/apt/archives")
        server.type(f"DEBIAN_FRONTEND=noninteractive apt-get install --no-install-recommends {TOOLS}")
        server.type("ufw allow 22/tcp; ufw --force enable")

    def install_chart(self) -> None:
        for server in self.servers.values():
            self.prepare_server(server)
            server.type("apt-get install ./server/*.deb")
        self.before_init = self.server.type(FOOTPRINT)
        self.install_as_printed(self.server.run("bgplb", "init", "--kubernetes", "--open-firewall", *self.init_options))
        chart.start_workloads(self)

    def install_as_printed(self, printed: str) -> None:
        print(printed)
        self.values = [f"--set={shlex.split(each)[0]}" for each in re.findall(r"--set ((?:server|token)=\S+)", printed)]
        self.helm_install()

    def helm_install(self, *options: str) -> None:
        chart.helm(self, "install", "bgplb", str(chart.CHART), "--create-namespace", *self.values, *options)

    def start_host_agent(self, node: str) -> None:
        """Configure a node as the manual says, and start the programs of the package's two units."""
        address = addresses.GATEWAYS[node]
        (config,) = read_page("docs/guides/agents-on-hosts.md").blocks("yaml")
        config = config.replace("gw-a", node).replace("10.10.0.11", address)
        self.path_in(node, "/etc/bgplb/node-agent.yaml").write_text(config.replace("203.0.113.10", SITE.address))
        for service in (standard.BGPLB_BIRD, standard.agent("node-agent", self.programs)):
            self.start(node, service)

    def start(self, node: str, service: Service) -> None:
        self.command(
            node, {"cmd": "add", "service": {"name": service.name, "argv": service.command, "restart_after_s": 1}}
        )

    def wait_ok(self, seconds: int = 90) -> None:
        self.server.run("bgplb", "status", "--wait", str(seconds))

    @classmethod
    @contextmanager
    def running(cls, name: str, folder: Path, *arguments: object) -> Iterator[Self]:
        """Start a lab that is named after `name` and this process, and remove it when the block ends."""
        need_machine()
        lab = cls(f"{name}{os.getpid()}", folder, *arguments)
        with closing(lab.server), or_skip(), running_lab(lab):
            yield lab


def connect_ms(lab: Lab, machine: str, address: str, port: int) -> float:
    return float(lab.run_on(machine, lab.programs.python, "-c", CONNECT, address, str(port)))
