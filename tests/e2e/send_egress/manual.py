"""Follows docs/guides/egress.md on Debian hosts with systemd and default-deny firewalls. It needs a kernel with SRv6.

    tenant - node-1 - router - gw-a, gw-b - provider - server - provider - client (the internet)

python -m tests.e2e.send_egress.manual FOLDER, where FOLDER has a root file system for each set of packages.
"""

import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from bgplb_lab.errors import TimedOut

from tests.support.repository.pages import read_page
from tests.support.sites.quick_start import ASKING_JOIN, PRINTED_JOIN, join_command
from tests.support.sites.small_internet import NetworkNamespace, wire
from tests.support.sites.systemd_machine import SystemdMachine
from tests.support.waiting import until

PAGE = read_page("docs/guides/egress.md").section("Set it up")
ABUSE = read_page("docs/guides/abuse-reports.md")
SERVER, GATEWAYS, NODE = "server", ("gw-a", "gw-b"), "node-1"
UPLINKS = {SERVER: "203.0.113.10", "gw-a": "192.168.1.11", "gw-b": "192.168.1.12", NODE: "192.168.2.11"}
FABRIC = {"gw-a": "2001:db8:f0::a", "gw-b": "2001:db8:f0::b", NODE: "2001:db8:f1::c1"}
FABRIC_MTU = 1540
PUBLIC = {"198.51.100.2": "192.0.2.200", "2001:db8:51::2": "2001:db8:2:ff::1"}
"""The client's addresses, each with the source that it must see."""
DENY_ALL = """table inet filter {
  chain input { type filter hook input priority 0; policy drop; iifname "lo" accept; ct state established,related accept
    icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept; }
  chain forward { type filter hook forward priority 0; policy drop; }
}"""
FOOTPRINT = """find /etc/bgplb /etc/systemd/system /var/lib/bgplb* ! -type d 2>/dev/null | sort
    nft list ruleset; ip netns
    for version in -4 -6; do
        ip $version rule | grep -v l3mdev  # the kernel adds that rule with the first VRF
        (ip -brief link; ip $version route show table all) | grep -E 'bgplb|seg6|unreachable|5000::' || true
    done"""
ECHO = """
import socket, threading
def serve(connection, source):
    for line in connection.makefile("rb"):
        connection.sendall(f"{source[0].removeprefix('::ffff:')} {len(line)}\\n".encode())
server = socket.create_server(("", 443), family=socket.AF_INET6, dualstack_ipv6=True)
while True:
    threading.Thread(target=serve, args=server.accept()).start()
"""
AGE_BUILD = """python=$(readlink /proc/$(systemctl show --value --property=MainPID bgplb-node-agent)/exe)
old=/usr/lib/bgplb/builds/old/bin; mkdir -p $old; mv $python $old/python3; cp $old/python3 $python"""
METRICS = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:9179/metrics').read().decode())"
CALLER = """
import socket, sys
kept = {}
for line in sys.stdin:
    name, address = line.split()
    try:
        connection = kept[name] = kept.get(name) or socket.create_connection((address, 443), 3)
        connection.settimeout(30)
        connection.sendall(b"x" * 4999 + b"\\n")
        print(connection.recv(100).decode().strip(), flush=True)
    except OSError as error:
        print(error, flush=True)
"""


def commands(section: str, block: int = 0) -> list[tuple[str, str]]:
    """The pairs of host and command in a console block of the page."""
    text = PAGE.section(section).blocks("console")[block].replace("\\\n", "")
    return re.findall(r"(?m)^([\w-]+)# +(.*?)(?: +# .*)?$", text.replace(ASKING_JOIN, PRINTED_JOIN))


def ip(host: NetworkNamespace | SystemdMachine, *lines: str) -> None:
    host.run("sh", "-ec", "\n".join(f"ip {line}" for line in lines))


class EgressHosts(ExitStack):
    """The hosts with their addresses, as the page finds them."""

    def __init__(self, folder: Path, systems: Path) -> None:
        super().__init__()
        self.folder, self.systems, self.join, self.calls = folder, systems, "", 0
        self.hosts: dict[str, SystemdMachine] = {}

    def build(self) -> None:
        self.provider, self.router, self.client, self.tenant = (
            self.enter_context(closing(NetworkNamespace(name))) for name in ("provider", "router", "client", "tenant")
        )
        for router in (self.provider, self.router):
            router.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        for subnet in ("203.0.113", "192.168.1", "192.168.2"):
            self._bridge(self.provider, subnet, f"{subnet}.1/24")
        for subnet in ("f0", "f1"):
            self._bridge(self.router, subnet, f"2001:db8:{subnet}::1/64 nodad", FABRIC_MTU)
        wire(self.client, "eth0", self.provider, "client")
        ip(self.provider, "address add 198.51.100.1/24 dev client", "address add 2001:db8:51::1/64 dev client nodad")
        ip(self.provider, "address add 2001:db8:113::1/64 dev 203.0.113 nodad")
        ip(self.provider, "route add 192.0.2.0/24 via 203.0.113.10", "route add 2001:db8:2::/48 via 2001:db8:113::10")
        self._configure(self.client, "198.51.100.2/24", "2001:db8:51::2/64")
        self._start(self.client, sys.executable, "-I", "-S", "-c", ECHO)
        self.caller = self._start(self.tenant, sys.executable, "-I", "-S", "-c", CALLER)
        for name in UPLINKS:
            system = self.systems / (SERVER if name == SERVER else "gateway")
            self.hosts[name] = self.enter_context(closing(SystemdMachine(self.folder, name, str(system))))
            self.connect(name)

    def _bridge(self, router: NetworkNamespace, name: str, address: str, mtu: int = 1500) -> None:
        settings = f"up address 02:00:00:00:00:01 mtu {mtu} type bridge forward_delay 0 mcast_snooping 0"
        ip(router, f"link add {name} {settings}", f"address add {address} dev {name}", "link set lo up")

    def _configure(self, host: NetworkNamespace | SystemdMachine, *addresses: str) -> None:
        for address in addresses:
            router = re.sub(r"\d+/\d+$", "1", address)
            ip(host, f"address add {address} dev eth0{' nodad' * (':' in address)}", f"route add default via {router}")

    def _start(self, host: NetworkNamespace, *command: str) -> subprocess.Popen[str]:
        enter = ["nsenter", f"--target={host.pid}", "--net", *command]
        process = self.enter_context(subprocess.Popen(enter, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        self.callback(process.kill)
        return process

    def connect(self, name: str) -> None:
        """Give a host that has just booted its firewall and its links."""
        host = self.hosts[name]
        host.run("nft", DENY_ALL)
        wire(host, "eth0", self.provider, name)
        ip(self.provider, f"link set {name} master {UPLINKS[name].rpartition('.')[0]}")
        ip(host, "link set lo up")
        self._configure(host, f"{UPLINKS[name]}/24", *["2001:db8:113::10/64"] * (name == SERVER))
        if name in FABRIC:
            wire(host, "eth1", self.router, name)
            ip(self.router, f"link set {name} mtu {FABRIC_MTU} master {FABRIC[name].split(':')[2]}")
            ip(host, f"link set eth1 mtu {FABRIC_MTU}", f"address add {FABRIC[name]}/64 dev eth1 nodad")

    def start_router(self, configuration: str) -> None:
        (file := self.folder / "bird.conf").write_text(configuration)
        self.router.run("bird", "-p", "-c", str(file))
        self._start(self.router, "bird", "-f", "-c", str(file), "-s", str(self.folder / "bird.ctl"))

    def plug_in_tenant(self) -> None:
        wire(self.tenant, "eth0", self.hosts[NODE], "vm1")
        ip(self.hosts[NODE], "link set vm1 master tenant1")
        self._configure(self.tenant, "10.0.0.2/24", "fd00::2/64")

    def power_off(self, name: str) -> None:
        """Cut a host's power. Its links go first, so that peers see no connection close."""
        for router in (self.provider, self.router):
            ip(router, f"link delete {name}")
        self.hosts[name].power_off()

    def enter(self, name: str, command: str, exit_code: int = 0) -> str:
        """Run a command and return all its output. PRINTED_JOIN in it stands for the last one that was printed."""
        done = self.hosts[name].ask("sh", "-ec", f"exec 2>&1; cd; {command.replace(PRINTED_JOIN, self.join)}")
        print(f"{name}# {command}\n{done.stdout}", flush=True)
        assert done.returncode == exit_code, f"{name}# {command}: exit code {done.returncode}"
        if command.startswith(("bgplb init", "bgplb token create")):
            self.join = join_command(done.stdout)
        return done.stdout

    def play(self, section: str, block: int = 0) -> str:
        """Run a console block of the page, but for the installation of packages, and return its output."""
        return "".join(self.enter(*each) for each in commands(section, block) if not each[1].startswith("apt-get"))

    def call(self, connection: str = "") -> dict[str, str]:
        """Send full-size packets from the tenant, by default on new connections. Returns the sources that arrived."""
        self.calls += 1
        seen = {}
        for address in PUBLIC:
            print(f"{connection or self.calls}-{address} {address}", file=self.caller.stdin, flush=True)
            seen[address] = self.caller.stdout.readline().strip().removesuffix(" 5000")
        print(f"the tenant is seen as {seen}", flush=True)
        return seen

    def owner(self) -> str:
        (pool,) = json.loads(self.hosts[SERVER].ask("bgplb", "status", "-o", "json").stdout)["pools"]
        return pool["owner"]

    def wait(self, condition: Callable[[], object], what: str, within_s: float = 40) -> None:
        until(condition, what, within_s, 1)

    def diagnose(self) -> None:
        script = "exec 2>&1; bgplb status -o wide; systemctl --failed -q; journalctl -n 40 -o cat | cut -c -300"
        for host in (each for each in self.hosts.values() if each.pid):
            print(f"--- {host.name}\n{host.ask('sh', '-c', script).stdout}", flush=True)


def set_up(site: EgressHosts) -> str:
    """Follow the page. Returns the compute node's FOOTPRINT from before it joined."""
    node = site.hosts[NODE]
    site.enter(SERVER, "bgplb init --open-firewall")
    site.enter("gw-a", f"{PRINTED_JOIN} --open-firewall")
    site.start_router(*PAGE.section("1. The router").blocks("text"))
    repeated, new = commands("2. The gateways")
    site.enter(*repeated)
    site.enter(new[0], new[1].replace(f"bgplb join {UPLINKS[SERVER]}", PRINTED_JOIN))

    enable_translation_log(site)

    section = PAGE.section("3. The compute nodes")
    node.write("/etc/systemd/system/tenant-networks.service", *section.blocks("ini"))
    pristine = node.type(FOOTPRINT)
    site.play("3. The compute nodes")
    file, (tenants,) = "/etc/bgplb/node-agent.yaml", section.blocks("yaml")
    node.write(file, node.read(file).replace("\negress:\n", f"\negress:\n{tenants}"))
    site.play("3. The compute nodes", 1)
    site.plug_in_tenant()
    assert not set(site.call().values()) & set(PUBLIC.values()), "the tenant has no policy yet"

    (manifests,) = PAGE.section("4. The public address and the permission").blocks("yaml")
    site.hosts[SERVER].write("/etc/bgplb/manifests/egress.yaml", manifests)
    site.wait(lambda: site.call() == PUBLIC, "the tenant's internet access")
    checked = site.play("5. Check it")
    assert re.search(r"team-a/internet .* ActiveHealthy", checked)
    assert "has SRv6 and VRF" in checked
    return pristine


def check_compute_node(site: EgressHosts) -> None:
    node, certificate = site.hosts[NODE], f"/etc/bgplb/bgplb-node-{NODE}.pem"

    def probes() -> list[str]:
        return re.findall(r"(?m)^bgplb_egress_path_up.* (\S+)$", node.run("/usr/lib/bgplb/bin/python3", "-c", METRICS))

    site.wait(lambda: probes() == ["1.0"] * 6, "the probes to the egress SID and to both gateways, in both families")
    assert site.enter(NODE, "bgplb status").startswith("OK")
    assert node.property("bgplb-bird", "ActiveState") == "inactive"
    assert "wireguard" not in node.run("ip", "-details", "link")
    assert NODE not in site.hosts[SERVER].read("/etc/bgplb/manifests/gateways.yaml")
    before = node.read(certificate)
    site.enter(NODE, "systemctl is-active bgplb-renew.timer; bgplb renew --force")
    assert node.read(certificate) != before


def upgrade_compute_node(site: EgressHosts) -> None:
    """The agent counts as outdated once its program is not in the installed build's folder."""
    node = site.hosts[NODE]
    site.enter(NODE, AGE_BUILD)
    pid = node.main_pid("bgplb-node-agent")
    assert site.call("upgrade") == PUBLIC
    assert "the site is OK" in site.enter(NODE, "bgplb upgrade --timeout 40; test ! -e /usr/lib/bgplb/builds/old")
    assert node.main_pid("bgplb-node-agent") not in (0, pid)
    assert node.property("bgplb-bird", "ActiveState") == "inactive"
    assert site.call("upgrade") == site.call() == PUBLIC


def enable_translation_log(site: EgressHosts) -> None:
    file, (settings,) = "/etc/bgplb/node-agent.yaml", ABUSE.blocks("yaml")
    for name in GATEWAYS:
        site.hosts[name].write(file, site.hosts[name].read(file).replace("\negress:\n", f"\n{settings}"))
        site.enter(name, "systemctl restart bgplb-node-agent")


def answer_abuse_report(site: EgressHosts) -> None:
    """Ask the surviving gateway about every connection: those that began on the dead one, and its own."""

    def logged_ports() -> set[str]:
        found = site.enter(site.owner(), 'bgplb egress lookup 192.0.2.200 --at "$(date -Is)"')
        assert "icmp" not in found, "probes and spot checks are no tenant's connections"
        return set(re.findall(rf"team-a/internet +vpc-1/lan +{NODE} .* tcp +(\d+) ", found))

    peers = site.client.run("ss", "-Htn", "state", "established", "sport = :443")
    ports = set(re.findall(r"192\.0\.2\.200\]?:(\d+)", peers))
    assert len(ports) > 1, peers
    # The log is written once a second, so it may still lack the connection that followed the failover.
    site.wait(lambda: ports <= logged_ports(), f"the ports {sorted(ports)} in the translation log", within_s=10)


def tcp_states(site: EgressHosts, gateway: str) -> list[str]:
    """Return the states of the tenant's connections in a gateway's conntrack table."""
    command = [
        "nsenter",
        f"--target={site.hosts[gateway].pid}",
        "--net",
        "conntrack",
        "-L",
        "-ptcp",
        "--dport=443",
        "-f",
    ]
    listing = "".join(subprocess.check_output([*command, family], text=True) for family in ("ipv4", "ipv6"))
    states = sorted(line.split()[3] for line in listing.splitlines())
    print(f"{gateway} has {states}", flush=True)
    return states


def fail_over(site: EgressHosts) -> None:
    assert site.call("kept") == PUBLIC
    site.enter(SERVER, "bgplb status --wait 60")
    first = site.owner()
    (standby,) = set(GATEWAYS) - {first}
    # On virtual time those commands take less than the 5 ms for which conntrack sync collects a batch.
    site.wait(lambda: tcp_states(site, standby) == tcp_states(site, first), "the replicas on the standby")
    site.power_off(first)
    assert site.call("kept") == PUBLIC, "established connections must survive"
    assert site.call() == PUBLIC
    assert site.owner() == standby


def reboot_compute_node(site: EgressHosts) -> None:
    site.power_off(NODE)
    site.hosts[NODE].power_on()
    site.connect(NODE)
    site.enter(NODE, "systemctl start multi-user.target")
    site.wait(lambda: "eth0" not in site.tenant.run("ip", "link"), "the removal of the old boot's interfaces")
    site.plug_in_tenant()
    site.wait(lambda: site.call() == PUBLIC, "the tenant's internet access after a reboot of its node")


def remove_compute_node(site: EgressHosts, pristine: str) -> None:
    site.enter(NODE, "ip link set tenant1 down; systemctl disable tenant-networks")
    site.play("Remove a compute node")
    left = set(site.hosts[NODE].type(FOOTPRINT).splitlines()) ^ set(pristine.splitlines())
    assert not left, left


def main(systems: Path) -> None:
    if " cgroup2 " not in Path("/proc/self/mounts").read_text():  # as in the guest kernel
        subprocess.run(["mount", "-t", "cgroup2", "cgroup2", "/sys/fs/cgroup"], check=True)
    with tempfile.TemporaryDirectory() as folder, EgressHosts(Path(folder), systems) as site:
        try:
            site.build()
            pristine = set_up(site)
            check_compute_node(site)
            upgrade_compute_node(site)
            fail_over(site)
            answer_abuse_report(site)
            reboot_compute_node(site)
            remove_compute_node(site, pristine)
        except AssertionError, TimedOut, subprocess.TimeoutExpired:
            site.diagnose()
            raise


if __name__ == "__main__":
    main(Path(sys.argv[1]))
