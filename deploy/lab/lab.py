"""Creates and removes a lab's directories, hosts and links, and powers single hosts on."""

import fcntl
import hashlib
import json
import os
import secrets
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from bgplb_lab import control, credentials, etcd_program, kubectl, programs, standard, wireguard_go
from bgplb_lab.cluster import ClusterIssuer
from bgplb_lab.conditions import IDEAL
from bgplb_lab.errors import InvalidState, LabError, MissingPrerequisite, NotFound
from bgplb_lab.pods import cgroups, chart, images, nodes
from bgplb_lab.topology import FABRIC, LOCAL_PROGRAMS, Auth, Host, Port, Role, Topology
from pydantic import TypeAdapter

RUN_ROOT = Path("/run/bgplb-lab")
DISK_ROOT = Path("/var/lib/bgplb-lab")
REQUIRED_PROGRAMS = ("ip", "nft", "nsenter", "bird", "birdc", "etcd", "wireguard-go", "wg")
PRIVATE_ETC_FOLDERS = ["bgplb", "bird", "keepalived", "kubernetes", "systemd"]
"""Directories in /etc that are private to each host."""
BOOT_TIMEOUT_S = 60.0
BOOTSTRAP_TIMEOUT_S = 60.0
"""Time to create etcd's users and roles; includes an election and slow password hashing."""
LOGS_VARIABLE = "BGPLB_LAB_LOGS"
"""Names a folder to which a lab's logs, status and history are copied before the lab is removed."""

LogFn = Callable[[str], None]
TOPOLOGY_ADAPTER = TypeAdapter(Topology)
"""Serializes the topology of a running lab."""


def check_prerequisites() -> None:
    """Raise MissingPrerequisite unless root, all required programs and /dev/net/tun are available."""
    if os.geteuid() != 0:
        raise MissingPrerequisite("the lab creates network namespaces and needs root: run it with sudo")
    missing = [name for name in REQUIRED_PROGRAMS if shutil.which(name, path=control.SERVICE_PATH) is None]
    if missing:
        raise MissingPrerequisite(f"programs are missing: {', '.join(missing)}; `make setup` installs them")
    if not Path("/dev/net/tun").exists():
        raise MissingPrerequisite("/dev/net/tun is missing: user-space WireGuard needs it (modprobe tun)")


def port_name(host: str, port: Port) -> str:
    """Return the name of a host interface's veth peer, which is a bridge port. It must fit in 15 characters."""
    return f"{host}.{port.name}"


class Lab:
    """A handle to a lab. Any process can use it, not only the one that started the lab.

    `topology` is what `up` builds. It defaults to that of the existing lab with this id, then to the standard one.
    """

    def __init__(self, lab_id: str, log: LogFn, topology: Topology | None = None) -> None:
        self.lab_id = lab_id
        self.log = log
        self.run_folder = RUN_ROOT / lab_id
        self.disk_folder = DISK_ROOT / lab_id
        self.specs_folder = self.run_folder / "nodes"
        self.programs = LOCAL_PROGRAMS
        self.programs_folder = self.disk_folder / "bin"
        self.topology_file = self.run_folder / "topology.json"
        self.topology = topology or self.saved_topology() or standard.topology()

    @property
    def machines(self) -> dict[str, Host]:
        """Host definitions by name."""
        return self.topology.machines

    # Queries and commands

    def saved_topology(self) -> Topology | None:
        """Load the saved topology, or return None if the lab does not exist."""
        return TOPOLOGY_ADAPTER.validate_json(self.topology_file.read_bytes()) if self.topology_file.exists() else None

    def exists(self) -> bool:
        """Return whether this lab still has a directory or a running host."""
        return self.run_folder.exists() or self.disk_folder.exists() or bool(self.pids())

    def pids(self) -> dict[str, int]:
        """Return the PID of each running host's init process, by host name."""
        return control.host_pids(self.specs_folder)

    def host(self, name: str) -> Host:
        """Look up a host's definition; raises NotFound listing the valid names."""
        if name not in self.machines:
            raise NotFound(f"no host {name} in the lab; available: {', '.join(self.machines)}")
        return self.machines[name]

    def pid(self, name: str) -> int:
        """Return the PID of a running host's init; raises NotFound or RefusedByState."""
        self.host(name)
        pid = self.pids().get(name)
        if pid is None:
            hint = "heal its power cut" if self.run_folder.exists() else f"`bgplb lab up --id {self.lab_id}` first"
            raise InvalidState(f"host {name} of lab {self.lab_id} is not running: {hint}")
        return pid

    def command(self, name: str, request: dict[str, Any]) -> dict[str, Any]:
        """Send a command to a host's init."""
        return control.command(self.pid(name), request)

    def run_on(
        self,
        name: str,
        *argv: str,
        stdin: str = "",
        timeout_s: float = control.COMMAND_TIMEOUT_S,
        environment: Mapping[str, str] | None = None,
    ) -> str:
        """Run a program on a host and return its stdout; raises LabError if it fails."""
        return control.run(control.nsenter(self.pid(name), argv, all_namespaces=True), stdin, timeout_s, environment)

    def path_in(self, name: str, path: str) -> Path:
        """Translate a path on a running host to one that is valid outside the lab."""
        return Path(f"/proc/{self.pid(name)}/root{path}")

    def socket_in(self, name: str, path: str) -> str | None:
        """Find a Unix socket on a host or in one of its pods, and return a path that is valid outside the lab."""
        pids = cgroups.processes(self.disk_folder / name) if name in self.topology.kubelets else [self.pid(name)]
        return next((candidate for pid in pids if os.path.exists(candidate := f"/proc/{pid}/root{path}")), None)  # noqa: PTH110

    def log_folder(self, name: str) -> Path:
        """The directory of a host's service logs, which survives power cuts."""
        return self.disk_folder / name / "log"

    @property
    def environment(self) -> dict[str, str]:
        """Environment variables of all lab processes, including the cluster's admin kubeconfig."""
        return {
            "PATH": f"{control.SERVICE_PATH}:{self.programs_folder}",
            "BGPLB_LAB": self.lab_id,
            "KUBECONFIG": "/etc/kubernetes/admin.yaml",
            "KUBECACHEDIR": "/run/lab/kubectl",
        }

    # State that outlives one command

    @contextmanager
    def state(self) -> Iterator[dict[str, Any]]:
        """Lock and yield the lab's saved state, such as active faults. Changes are written when the block ends."""
        path = self.run_folder / "state.json"
        if not self.run_folder.exists():
            raise NotFound(f"no lab {self.lab_id}; `bgplb lab up --id {self.lab_id}` starts it")
        with (self.run_folder / "lock").open("w", encoding="utf-8") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            state = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {"schema": 1, "faults": []}
            yield state
            fresh = path.with_suffix(".new")
            fresh.write_text(json.dumps(state), encoding="utf-8")
            fresh.replace(path)

    # Up and down

    def up(self, daemons: bool = True) -> None:
        """Create and start the lab; raises RefusedByState if it already exists.

        Without `daemons`, the orchestrators, the agents and their BIRD are not started.
        """
        check_prerequisites()
        if self.exists():
            raise InvalidState(f"lab {self.lab_id} already exists: `bgplb lab down --id {self.lab_id}` removes it")
        pinned = programs.find(self.topology.pinned, self.log) | wireguard_go.select()
        pinned |= etcd_program.select(self.topology.auth)
        members = len(self.topology.members)
        self.log(f"starting '{self.lab_id}': {len(self.machines) - 1} hosts, {members} of them for etcd")
        if self.topology.network != IDEAL:
            self.log(f"network: {self.topology.network}")
        try:
            self.build(daemons, pinned)
        except BaseException:
            self.log(f"lab {self.lab_id} failed to start; cleaning up")
            self.down()
            raise

    def build(self, daemons: bool, pinned: Mapping[str, Path]) -> None:
        """Create directories, hosts and links, and start services. On failure the caller must call `down`."""
        for folder in (self.specs_folder, self.disk_folder):
            folder.mkdir(parents=True, mode=0o750)
        with self.state() as state:
            state["daemons"] = daemons
        self.topology_file.write_bytes(TOPOLOGY_ADAPTER.dump_json(self.topology))
        self.write_manifests()
        self.programs_folder.mkdir()
        for name, path in pinned.items():
            (self.programs_folder / name).symlink_to(path)
        if self.topology.kubelets:
            images.prepare(self)
        issuer, cluster_issuer = credentials.Issuer(self.topology), ClusterIssuer()
        for host in self.machines.values():
            self.make_disk(host, issuer, cluster_issuer)
        started = time.monotonic()
        launched = [self.launch(host) for host in self.machines.values()]
        for host, process in launched:
            self.finish_launch(host, process)
        self.make_bridges()
        for host in self.machines.values():
            self.configure_network(host)
        self.log(f"namespaces and links ready after {time.monotonic() - started:.1f} s; starting services")
        servers = [host for host in self.machines.values() if host.role in (Role.ETCD, Role.CONTROL_PLANE)]
        for host in servers:
            self.start_services(host, daemons)
        if self.topology.auth is not Auth.NONE:
            args = credentials.bootstrap_args(self.topology)
            self.run_on(self.topology.orchestrators[0], self.programs.bgplb, *args, timeout_s=BOOTSTRAP_TIMEOUT_S)
            self.log(f"etcd now requires {self.topology.auth} authentication")
        cluster = bool(self.topology.with_role(Role.CONTROL_PLANE))
        if cluster:
            kubectl.install(self)
        for host in self.machines.values():
            if host not in servers:
                self.start_services(host, daemons)
        if cluster and daemons:
            self.install_chart() if self.topology.kubelets else None
            kubectl.apply_services(self)

    def install_chart(self) -> None:
        """Start the orchestrators, the gateways and the echo server as pods."""
        chart.install(self)

    def down(self) -> None:
        """Kill the lab's hosts and delete its directories, in any state; raises NotFound if the lab does not exist."""
        if not self.exists():
            raise NotFound(f"no lab {self.lab_id}")
        try:
            if folder := os.environ.get(LOGS_VARIABLE):
                from bgplb_lab import evidence

                evidence.save(self, Path(folder))
        finally:
            self.__remove()

    def __remove(self) -> None:
        # Repeat until none is left: a killed `up` may have left hosts that are still starting.
        while processes := control.processes_of(self.specs_folder):
            for pid, name in processes.items():
                control.kill_host(name, pid)
        for name in self.topology.kubelets:
            cgroups.remove(self.disk_folder / name)
        for folder in (self.run_folder, self.disk_folder):
            shutil.rmtree(folder, ignore_errors=False) if folder.exists() else None
        for root in (RUN_ROOT, DISK_ROOT):
            with suppress(OSError):  # still used, or just removed, by another lab
                root.rmdir()

    def write_manifests(self) -> None:
        """Write the manifest directory that the orchestrators share."""
        folder = self.disk_folder / "manifests"
        folder.mkdir()
        for name, text in self.topology.manifests.items():
            (folder / name).write_text(text, encoding="utf-8")

    # Single hosts

    def power_on(self, name: str) -> None:
        """Boot a powered-off host with its old disk and an empty /run, connect it and start its services."""
        host = self.host(name)
        if name in self.pids():
            raise InvalidState(f"host {name} is already running")
        with self.state() as state:
            daemons = bool(state["daemons"])
        self.remove_ports(host)
        self.finish_launch(*self.launch(host))
        self.configure_network(host)
        self.start_services(host, daemons)

    def launch(self, host: Host) -> tuple[Host, subprocess.Popen[str]]:
        """Start a host's init; `finish_launch` waits for it."""
        spec = self.specs_folder / f"{host.name}.json"
        spec.write_text(json.dumps(self.host_spec(host)), encoding="utf-8")
        argv = [*self.programs.script("machine"), str(spec)]
        return host, subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)

    def finish_launch(self, host: Host, process: subprocess.Popen[str]) -> None:
        """Wait until the host has booted; raises LabError naming its log if it failed."""
        try:
            process.communicate(timeout=BOOT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
        if process.returncode != 0:
            log = self.log_folder(host.name) / "machine.log"
            tail = log.read_text(encoding="utf-8").strip().splitlines()[-1:] if log.exists() else []
            raise LabError(f"host {host.name} failed to start: {' '.join(tail) or 'no output'} (log: {log})")
        if host.name in self.topology.kubelets:
            group = f"bgplb-lab-{self.lab_id}-{host.name}"
            cgroups.create(self.disk_folder / host.name, group, self.pid(host.name))

    def make_disk(self, host: Host, issuer: credentials.Issuer, cluster_issuer: ClusterIssuer) -> None:
        """Create a host's persistent directories, configuration files and credentials."""
        disk = self.disk_folder / host.name
        # A LAN host's step installs a unit, which must not end up on the real machine.
        for folder in ("lib", "log", *(f"etc/{name}" for name in PRIVATE_ETC_FOLDERS), "etc/systemd/system"):
            (disk / folder).mkdir(parents=True)
        for relative, text in host.files.items():
            (disk / "etc" / relative).write_text(text, encoding="utf-8")
        for relative, text in issuer.files(host):
            credentials.write(disk / "etc/bgplb", relative, text)
        for relative, text in cluster_issuer.files(host):
            credentials.write(disk / "etc/kubernetes", relative, text)

    def host_spec(self, host: Host) -> dict[str, Any]:
        """Build the spec that the host's init reads, see `guest/machine.py`."""
        disk = self.disk_folder / host.name
        binds = [
            [str(disk / "lib"), "/var/lib/bgplb"],
            *([str(disk / f"etc/{n}"), f"/etc/{n}"] for n in PRIVATE_ETC_FOLDERS),
            *wireguard_go.binds(self.programs_folder),
        ]
        if host.role is Role.ETCD:
            binds += etcd_program.binds(self.programs_folder)
        if host.role in (Role.ORCHESTRATOR, Role.CONTROL_PLANE):
            binds.append([str(self.disk_folder / "manifests"), "/etc/bgplb/manifests"])
        private = ["bgplb"]
        if host.name in self.topology.kubelets:
            private += nodes.PRIVATE
            for target in nodes.ON_DISK:
                source = disk / target.strip("/").replace("/", "-")
                source.mkdir(exist_ok=True)
                binds.append([str(source), target])
            binds.append([str(self.disk_folder / images.FOLDER), nodes.IMAGES])
        return {
            "name": host.name,
            "log_folder": str(self.log_folder(host.name)),
            "environment": {
                **self.environment,
                "LC_ALL": "C.UTF-8",
                "HOME": "/root",
                "PYTHONUNBUFFERED": "1",
            },
            "private_folders": {"/etc": PRIVATE_ETC_FOLDERS, "/var/lib": private},
            "binds": binds,
            "run_folders": ["/run/bird", "/run/lock", "/run/lab"],
            "sysctls": host.sysctls,
            "services": [
                {"name": service.name, "argv": service.command, "restart_after_s": service.restart_after_s}
                for service in host.services
            ],
        }

    def ip_batch(self, name: str, lines: list[str]) -> None:
        """Run commands with `ip -batch` in a host's network namespace."""
        if lines:
            argv = control.nsenter(self.pid(name), ["ip", "-batch", "-"], all_namespaces=False)
            control.run(argv, "".join(f"{line}\n" for line in lines))

    def make_bridges(self) -> None:
        """Create one bridge per link, so that a cut leaves the peer's carrier up, as in a switched network."""
        lines = []
        for bridge in self.topology.bridges:
            lines.append(f"link add {bridge} type bridge forward_delay 0 mcast_snooping 0")
            lines.append(f"link set {bridge} up")
        for tap, bridge in self.topology.taps.items():
            lines += [f"tuntap add {tap} mode tap", f"link set {tap} master {bridge} up"]
        self.ip_batch(FABRIC, lines)

    def configure_network(self, host: Host) -> None:
        """Configure a running host's interfaces, addresses, routes and nftables rules."""
        pid = self.pid(host.name)
        fabric, inside = [], []
        for port in host.ports:
            end = port_name(host.name, port)
            peer = f"name {port.name} address {_mac(end)} mtu {port.mtu} netns {pid}"
            fabric.append(f"link add {end} mtu {port.mtu} type veth peer {peer}")
            fabric.append(f"link set {end} master {port.segment or port.bridge} up")
            inside.append(f"link set {port.name} up")
            inside += [_add_address(address, port.name) for address in port.addresses]
        inside += [_add_address(address, "lo") for address in host.extra_addresses]
        inside += [f"route add {route}" for route in host.routes]
        self.ip_batch(FABRIC, fabric)
        # A real host's services wait for its link-local addresses. Interfaces that come later keep the host's default.
        if files := [f"/proc/sys/net/ipv6/conf/{port.name}/accept_dad" for port in host.ports]:
            control.run(control.nsenter(pid, ["tee", *files], all_namespaces=False), "0")
        self.ip_batch(host.name, inside)
        if host.nft:
            control.run(control.nsenter(pid, ["nft", "-f", "-"], all_namespaces=False), host.nft)

    def remove_ports(self, host: Host) -> None:
        """Delete a host's bridge-side veth ends; the kernel removes those of a dead host only asynchronously."""
        names = {port_name(host.name, port) for port in host.ports}
        argv = control.nsenter(self.pid(FABRIC), ["ip", "-j", "link"], all_namespaces=False)
        present = {link["ifname"] for link in json.loads(control.run(argv))}
        self.ip_batch(FABRIC, [f"link del {name}" for name in sorted(names & present)])

    def start_services(self, host: Host, daemons: bool) -> None:
        """Start a host's services; bgplb's own only if `daemons` is set."""
        for service in host.services:
            if daemons or not service.daemon_of_ours:
                self.command(host.name, {"cmd": "start", "name": service.name})
                if service.blocking:
                    self._wait_for_exit(host.name, service.name)

    def _wait_for_exit(self, host: str, service: str) -> None:
        def has_ended() -> bool | None:
            states = self.command(host, {"cmd": "status"})["services"]
            return all(state["pid"] is None for state in states if state["name"] == service) or None

        control.wait_for(f"{service} on {host} to end", has_ended, BOOT_TIMEOUT_S)


def _add_address(address: str, device: str) -> str:
    """Return the batch line. Without `nodad`, an IPv6 address is tentative at first, even with `accept_dad=0`."""
    return f"addr add {address} dev {device}{' nodad' if ':' in address else ''}"


def _mac(port: str) -> str:
    """A port's MAC address. It survives a reboot, as a real one does, so the neighbours' caches stay valid."""
    return "02:" + hashlib.sha256(port.encode()).digest()[:5].hex(":")


def new_lab_id() -> str:
    """Return a short random id, so that several labs can run at once."""
    return secrets.token_hex(2)


def existing_labs() -> list[str]:
    """Ids of all labs that have a directory, running or not."""
    return sorted({entry.name for root in (RUN_ROOT, DISK_ROOT) if root.exists() for entry in root.iterdir()})
