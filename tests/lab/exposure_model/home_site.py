"""The home lab with a second LAN host, IPv6 and several clients, and what its owner and its faults do to it."""

import json
import re
import subprocess
import sys
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

from bgplb_lab import control
from bgplb_lab.addresses import SITES
from bgplb_lab.demo import EDGE
from bgplb_lab.faults import catalog
from bgplb_lab.home import ROUTER, SERVICE_HOST

from tests.lab.exposure_model.model import CLIENTS, EXTRA, GATEWAYS, HOSTS, LIST_FILES, PEER_PORT, PUBLIC, SERVICE_PORTS
from tests.lab.exposure_model.traffic import Traffic
from tests.lab.home import home_lab
from tests.lab.missing_modules import set_missing

WORKERS = {f"worker-{index + 1}": {4: HOSTS[4][index], 6: HOSTS[6][index]} for index in range(2)}
LAN = GATEWAYS | WORKERS
DAEMONS = {EDGE: "edge-agent", "orch-1": "orchestrator", **dict.fromkeys(GATEWAYS, "node-agent")}
RELOAD = "cat >/run/nftables.conf && nft -f /run/nftables.conf"


def _extended(topology):
    hosts = dict(topology.machines)

    def add_routes(name, *routes):
        hosts[name] = replace(hosts[name], routes=(*hosts[name].routes, *routes))

    for name in WORKERS:
        hosts[name] = replace(hosts[SERVICE_HOST], name=name, services=())
    for name, addresses in LAN.items():
        port = replace(hosts[name].ports[0], addresses=(f"{addresses[4]}/24", f"{addresses[6]}/64"))
        hosts[name] = replace(hosts[name], ports=(port,))
        add_routes(name, "default via fd00::1")
    outer, inner = hosts[ROUTER].ports
    inner = replace(inner, addresses=(*inner.addresses, "fd00::1/64"))
    hosts[ROUTER] = replace(hosts[ROUTER], ports=(outer, inner))
    # The lab's home line leads through the server, whose conntrack table a real one would not touch.
    add_routes(ROUTER, "blackhole 198.51.100.0/24", "blackhole 2000::/3")
    add_routes(EDGE, f"default via {SITES[0].transit_ipv6}")
    add_routes("transit", f"{EXTRA[4]} via {PUBLIC[4]}", f"2001:db8:50::/44 via {CLIENTS[6][0]}")
    hosts["client"] = replace(hosts["client"], extra_addresses=(*CLIENTS[4][1:], *CLIENTS[6][1:]))
    return replace(topology, machines=hosts)


class Site:
    def __init__(self, lab, traffic, commands):
        self.lab = lab
        self.traffic = traffic
        self.powered_off = ""
        self.missing = set()
        """The modules that the edge's kernel lacks."""
        self._rulesets = {}
        self._commands = commands
        self._manifests = lab.disk_folder / "manifests"

    def bgplb(self, *words):
        print(json.dumps(words), file=self._commands.stdin, flush=True)
        return subprocess.CompletedProcess(words, *json.loads(self._commands.stdout.readline()))

    def expose(self, *words):
        return self.bgplb("expose", *words, "--manifests", str(self._manifests))

    def status(self):
        return json.loads(self.bgplb("status", "-o", "json").stdout)

    def listing(self):
        return json.loads(self.expose("list", "-o", "json").stdout)

    def saved(self):
        return {path: path.read_bytes() for path in self._manifests.rglob("[!.]*") if path.is_file()}

    def tracked(self, client, ports):
        """Count a client's open entries on the edge. After a reset with an inexact number, one stays for 300 s."""
        options = "--dump", "-p", "tcp", "--state", "ESTABLISHED", "-s", client, "-d", ports.public
        entries = self.lab.run(EDGE, "conntrack", *options).stdout.splitlines()
        return sum(ports.first <= int(re.search(r"dport=(\d+)", each)[1]) <= ports.last for each in entries)

    def run_script(self, address):
        """The lab's hosts have no systemd, so the unit stays in their /run."""
        host = next(name for name, addresses in WORKERS.items() if address in addresses.values())
        self.lab.run_on(
            host, "sh", stdin=self.expose("routes", address).stdout.replace("/etc/systemd/system/", "/run/")
        )

    def serve(self, host):
        # A gateway's daemons may have been given one of the high ports.
        ports = [port for port in SERVICE_PORTS if host in WORKERS or port < 32768]
        for address in LAN[host].values():
            self.traffic.attach(address, self.lab.pid(host), ports)

    def inject(self, fault, host, module=""):
        match fault:
            case "flush-ruleset":
                self.lab.run_on(host, "nft", "flush", "ruleset")
                control.wait_for("the rules", lambda: self.lab.run_on(host, "nft", "list", "tables") or None, 30)
            case "save-ruleset":
                self._rulesets[host] = self.lab.run_on(host, "nft", "--stateless", "list", "ruleset")
            case "reload-ruleset":
                if host not in self._rulesets:
                    self.inject("save-ruleset", host)
                self.lab.run_on(host, "sh", "-c", RELOAD, stdin=f"flush ruleset\n{self._rulesets[host]}")
            case "lose-module":  # as after a reboot into another kernel, the rules that need it are gone
                self.missing.add(module)
                set_missing(self.lab, host, self.missing)
                self.inject("flush-ruleset", host)
            case "gain-module":
                self.missing.discard(module)
                set_missing(self.lab, host, self.missing)
            case "flush-conntrack":
                self.lab.run_on(host, "conntrack", "--flush")
            case "restart":
                self._restart(host)
            case "power-off":
                catalog.inject(self.lab, "power-cut", host)
                self.powered_off = host
                for address in LAN[host].values():
                    self.traffic.detach(address)
            case "power-on":
                catalog.heal(self.lab, "power-cut", host)
                self.powered_off = ""
                self.serve(host)
            case _:
                raise ValueError(f"no such step: {fault}")

    def _restart(self, host):
        def is_noticed():
            return self.status()["verdict"]["reason_codes"] != before or None

        before = self.status()["verdict"]["reason_codes"]
        self.lab.command(host, {"cmd": "kill", "name": DAEMONS[host], "hold": True})
        control.wait_for("the status to miss the daemon", is_noticed, 30)
        self.lab.command(host, {"cmd": "start", "name": DAEMONS[host]})

    def save_kernel_state(self, label):
        """Put each host's conntrack entries and rules among its logs, which a failed test keeps."""
        script = "conntrack -L; nft list ruleset; for v in 4 6; do ip -$v rule; ip -$v route show table all; done; ip n"
        for host in {EDGE, *LAN} - {self.powered_off}:
            (self.lab.log_folder(host) / f"kernel-{label}.log").write_text(
                self.lab.run(host, "sh", "-c", script).stdout
            )

    def clear(self):
        """Return to a healthy site without exposures, from any state."""
        if self.powered_off:
            self.inject("power-on", self.powered_off)
        for module in list(self.missing):
            self.inject("gain-module", EDGE, module)
        self._rulesets.clear()
        listing = self.listing()
        for pool in {row["pool"] for row in listing["exposures"]}:
            self.expose("remove", pool, "--wait", "0").check_returncode()
        for row in listing["outbound"]:
            self.expose("outbound", row["source"], "--remove", "--wait", "0").check_returncode()
        for address in (*HOSTS[4], *HOSTS[6]):
            self.run_script(address)
        control.wait_for("the pools' deletion", lambda: not self.status()["pools"] or None, 120)
        self.lab.wait_until_ok(120)
        self.traffic.take_leaks()


@contextmanager
def running_site(lab_id):
    with home_lab(lab_id, _extended) as lab, closing(Traffic()) as traffic:
        program = (sys.executable, "-P", str(Path(__file__).with_name("command_server.py")))
        argv = control.nsenter(lab.pid(EDGE), program, all_namespaces=True)
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as commands:
            site = Site(lab, traffic, commands)
            for host in LAN:
                site.serve(host)
            for address in (*CLIENTS[4], *CLIENTS[6]):
                traffic.attach(address, lab.pid("client"), [PEER_PORT])
            traffic.tap(lab.pid(ROUTER), "in0")
            for path, ranges in LIST_FILES.items():
                lab.path_in(EDGE, path).write_text("\r\n".join(("# as downloaded", *ranges, "")))
            site.expose("range", "192.168.1.200-250", "fd00::c0-fd00::ff").check_returncode()
            yield site
