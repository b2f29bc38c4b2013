"""A rented server, and two gateways at home, as Debian hosts with systemd and ufw.

    client -- internet -- server
                 |  40 ms RTT
               router (NAT) -- LAN: gw-a, gw-b, service

Each host has one interface. There is no management network.
"""

import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from bgplb_lab.guest import link_emulator

from tests.support.daemons.box import need
from tests.support.pinned import BUILD_TIMEOUT_S, outside_time_limit
from tests.support.sites.built import debian
from tests.support.sites.small_internet import MASQUERADE, NetworkNamespace, wire
from tests.support.sites.systemd_machine import SystemdMachine
from tests.support.waiting import until

SERVER, GATEWAYS = "server", ("gw-a", "gw-b")
PUBLIC, PRIVATE, CLIENT, SERVICE = "203.0.113.10", "10.0.0.4", "198.51.100.2", "192.168.1.20"
ONE_TO_ONE_NAT = f"""table ip nat {{
  chain in {{ type nat hook prerouting priority -100; ip daddr {PUBLIC} dnat to {PRIVATE}; }}
  chain out {{ type nat hook postrouting priority 100; oifname != "cloud" ip saddr {PRIVATE} snat to {PUBLIC}; }}
}}"""
GREET = """
import contextlib, socket, sys
server = socket.create_server(("", int(sys.argv[2])), backlog=1024)
while True:
    with contextlib.suppress(OSError):
        connection, (source, _) = server.accept()
        with connection:
            connection.sendall(f"{sys.argv[1]} {source}".encode())
"""
OWN_FILES = """
mount -t tmpfs own /run; mkdir /run/machine; mount --rbind /etc /run/machine; mount -t tmpfs own /etc
for entry in /run/machine/*; do [ $entry = /run/machine/systemd ] || ln -s $entry /etc; done
mkdir -p /etc/systemd/system; echo ready; read -r _
"""
"""Keeps a mount namespace alive in which /etc and /run can be written without touching this machine."""
FETCH = """
import contextlib, socket, sys
with contextlib.suppress(OSError):
    print(socket.create_connection((sys.argv[1], int(sys.argv[2])), 2).recv(100).decode())
"""


class Line(NamedTuple):
    """The settings of `link_emulator`. A rate of 0 is unlimited."""

    rtt_ms: float = 40
    jitter_percent: float = 0
    rate_mbit: float = 0
    queue_ms: float = 0


def download(system: str, folder: Path, *names: str) -> list[Path]:
    """Download Debian packages, with the dependencies that the root file system `system` lacks."""
    apt_get(system, folder, "install", "--download-only", *names)
    return sorted(folder.glob("*.deb"))


def apt_get(system: str, folder: Path, *arguments: str) -> None:
    """Run apt-get in `folder`, with the package lists of the root file system `system`, which stays unchanged."""
    (folder / "partial").mkdir(parents=True)
    settings = {
        "Dir": system,
        "Dir::State::status": f"{system}/var/lib/dpkg/status",
        "Dir::Cache": folder,
        "Dir::Cache::archives": folder,
        "Debug::NoLocking": 1,
        "APT::Install-Recommends": 0,
        "APT::Sandbox::User": "root",
    }
    options = [f"-o{key}={value}" for key, value in settings.items()]
    with outside_time_limit():
        subprocess.run(["apt-get", *options, "-qq", *arguments], cwd=folder, timeout=BUILD_TIMEOUT_S, check=True)


def install_tools(host: SystemdMachine, names: Iterable[str], archives: Iterable[Path]) -> None:
    """Install Debian packages from the files that `download` has returned."""
    host.receive(archives, "/var/cache/apt/archives")
    host.run("env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "install", "--no-install-recommends", *names)


class HomeSite(ExitStack):
    """The hosts, without bgplb. ufw admits only port 22, and the service listens on TCP port 443.

    `system`: a Debian root file system. `behind_nat`: the server has the address PRIVATE, behind 1:1 NAT.
    `tools`: more Debian packages for each host.
    """

    on_disk: tuple[str, ...] = ()
    """The hosts whose files are on a real disk."""
    firewall: tuple[str, ...] = ("ufw",)
    """The packages of the hosts' firewall."""
    public = PUBLIC
    """The first server's public address."""
    line = Line()

    def __init__(self, folder: Path, system: str = "", behind_nat: bool = False, tools: Iterable[str] = ()) -> None:
        super().__init__()
        need("nft", "sysctl", "apt-get")
        self.folder, self.system, self.tools = folder, system or debian(), (*self.firewall, *tools)
        self.hosts: dict[str, SystemdMachine] = {}
        self.addresses: dict[str, str] = {}
        self._connected: dict[str, NetworkNamespace | SystemdMachine] = {}
        self._shells: dict[str, int] = {}
        self._archives = download(self.system, folder / "archives", *self.tools)
        try:
            self._build_network(behind_nat)
            server = PRIVATE if behind_nat else PUBLIC
            self.add_hosts({SERVER: server, "gw-a": "192.168.1.11", "gw-b": "192.168.1.12"})
        except BaseException:
            self.close()
            raise

    def __getitem__(self, name: str) -> SystemdMachine:
        return self.hosts[name]

    def _build_network(self, behind_nat: bool) -> None:
        self.internet, self.router, self.client, self.service = (
            self.enter_context(closing(NetworkNamespace(name))) for name in ("internet", "router", "client", "service")
        )
        for router, bridge, address in (
            (self.internet, "cloud", PRIVATE if behind_nat else PUBLIC),
            (self.internet, "clients", CLIENT),
            (self.router, "lan", SERVICE),
        ):
            router.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
            # Without an address of its own, a bridge changes it as ports come and go.
            ip(router, f"link add {bridge} up address 02:00:00:00:00:01 type bridge forward_delay 0")
            ip(router, f"address add {first_hop(address)}/24 dev {bridge}", "link set lo up")
        self.emulator = self._add_long_link("home", self.router, self.line)
        for router, device, address in ((self.internet, "home", "100.64.0.1"), (self.router, "out", "100.64.0.2")):
            ip(router, f"address add {address}/30 dev {device}")
        ip(self.router, "route add default via 100.64.0.1")
        self.router.run("nft", MASQUERADE)
        if behind_nat:
            self.internet.run("nft", ONE_TO_ONE_NAT)
        self._connect(self.client, CLIENT)
        self._connect(self.service, SERVICE)
        self.listen(self.service, 443)

    def _add_long_link(self, name: str, router: NetworkNamespace, line: Line) -> subprocess.Popen:
        """Connect the internet's new interface `name` to `out` on `router`."""
        emulator = self._start(self.internet, link_emulator.__file__, *map(str, line), name, "far")
        until(lambda: "far:" in self.internet.run("ip", "link"), "the link emulator", 20)
        ip(self.internet, f"link set far netns {router.pid} name out")
        for host, device in ((self.internet, name), (router, "out")):
            ip(host, f"link set {device} addrgenmode none", f"link set {device} up")
        return emulator

    def _switch(self, address: str) -> tuple[NetworkNamespace, str]:
        if first_hop(address) == first_hop(SERVICE):
            return self.router, "lan"
        return self.internet, "clients" if address == CLIENT else "cloud"

    def _switch_of(self, name: str, address: str) -> tuple[NetworkNamespace, str]:
        return self._switch(address)

    def _connect(self, host: NetworkNamespace | SystemdMachine, address: str) -> None:
        router, bridge = self._switch_of(host.name, address)
        self._connected.setdefault(address, host)
        wire(host, "eth0", router, host.name)
        ip(router, f"link set {host.name} master {bridge}")
        mac = "02:00:" + ":".join(f"{int(part):02x}" for part in address.split("."))
        ip(host, "link set lo up", f"link set eth0 address {mac}", f"address add {address}/24 dev eth0")
        ip(host, f"route add default via {first_hop(address)}")

    def spawn(self, host: NetworkNamespace | SystemdMachine, *command: str, **options) -> subprocess.Popen:
        """Start a program of this machine in a host's network. It is killed when the site closes."""
        process = subprocess.Popen(["nsenter", f"--target={host.pid}", "--net", *command], **options)
        self.callback(self.enter_context(process).kill)
        return process

    def _start(self, host: NetworkNamespace | SystemdMachine, *arguments: str, **options) -> subprocess.Popen:
        return self.spawn(host, sys.executable, "-I", "-S", *arguments, **options)

    def type_on(self, address: str, line: str) -> None:
        """Run a line as root on the host with this address. One that is only a network gets files and processes."""
        host = self._connected[address]
        if isinstance(host, SystemdMachine):
            host.type(line)
            return
        if address not in self._shells:
            isolated = "unshare", "--mount-proc", "--pid", "--kill-child", "sh", "-ec", OWN_FILES
            shell = self.spawn(host, *isolated, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            assert shell.stdout and shell.stdout.readline() == b"ready\n"
            self._shells[address] = shell.pid
        own = f"/proc/{self._shells[address]}/ns"
        host.run("nsenter", f"--mount={own}/mnt", f"--pid={own}/pid_for_children", "sh", stdin=line)

    def add_hosts(self, addresses: dict[str, str]) -> None:
        """Boot hosts, each on the home LAN or in the server's subnet."""
        self.addresses |= addresses
        for name, address in addresses.items():
            machine = SystemdMachine(self.folder, name, self.system_of(name), name in self.on_disk)
            self.hosts[name] = self.enter_context(closing(machine))
            self._connect(self[name], address)
        self.in_parallel(self._prepare, addresses)

    def system_of(self, name: str) -> str:
        return self.system

    def _prepare(self, host: SystemdMachine) -> None:
        install_tools(host, self.tools, self._archives)
        if "ufw" in self.firewall:
            host.type("ufw allow 22/tcp; ufw --force enable")

    def in_parallel(self, action: Callable[[SystemdMachine], object], names: Iterable[str] = ()) -> None:
        """Apply `action` to the named hosts, or to all."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(action, [self[name] for name in names or self.hosts]))

    def power_off(self, name: str) -> None:
        """Cut a host's power. Its link goes first, so that peers see no connection close."""
        router, _ = self._switch_of(name, self.addresses[name])
        ip(router, f"link delete {name}")
        self[name].power_off()

    def set_plugged(self, name: str, is_plugged: bool) -> None:
        """Connect a host to its switch, or disconnect it. Unlike a pulled cable, this shows on neither side."""
        router, bridge = self._switch_of(name, self.addresses[name])
        ip(router, f"link set {name} " + (f"master {bridge}" if is_plugged else "nomaster"))

    def power_on(self, name: str, *, before_network: str = "") -> None:
        """Boot a host with its files, a new network stack and its enabled services.

        The unit `before_network` has started when the host gets its address, as network-pre.target would ensure.
        """
        self[name].power_on()
        if before_network:
            self[name].run("systemctl", "start", before_network)
        self._connect(self[name], self.addresses[name])
        self[name].run("systemctl", "start", "--no-block", "multi-user.target")

    def listen(self, host: NetworkNamespace | SystemdMachine, port: int) -> None:
        """Start a TCP service that answers with its host's name and the client's address."""
        self._start(host, "-c", GREET, host.name, str(port))
        until(lambda: host.run("ss", "-Hltn", f"sport = {port}"), f"port {port}", 20)

    def fetch(self, port: int = 443) -> list[str]:
        """Connect from the client to the public address. Returns [answering host, source that it saw], or []."""
        return fetch_from(self.client, self.public, port)

    def wait(self, condition: Callable[[], object], what: str, within_s: float = 60, interval_s: float = 0.2) -> float:
        """Poll until `condition` holds, and return the seconds that took. A timeout reports each host's state."""
        began = time.monotonic()
        until(condition, what, within_s, interval_s, explain=self.diagnosis)
        return time.monotonic() - began

    def diagnosis(self) -> str:
        """The status and the recent journal of each running host."""
        script = "exec 2>&1; bgplb status -o wide; systemctl --failed -q; journalctl -n 30 -o cat | cut -c -300"
        running = (host for host in self.hosts.values() if host.pid)
        return "\n".join(f"--- {host.name}\n{host.ask('sh', '-c', script).stdout}" for host in running)


def fetch_from(client: NetworkNamespace | SystemdMachine, address: str, port: int) -> list[str]:
    return client.run(sys.executable, "-I", "-S", "-c", FETCH, address, str(port)).split()


def first_hop(address: str) -> str:
    return address.rpartition(".")[0] + ".1"


def ip(host: NetworkNamespace | SystemdMachine, *commands: str) -> None:
    for command in commands:
        host.run("ip", *command.split())
