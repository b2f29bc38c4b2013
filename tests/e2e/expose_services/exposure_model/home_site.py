"""The home lab with a second LAN host, a printer, IPv6 and several clients, and what its owner and its faults do to it.

It can have a second house with the same range, router address and host addresses, and gw-c at the address of gw-a.
"""

import json
import re
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial

import yaml
from bgplb_lab import configs, control
from bgplb_lab.addresses import SITES
from bgplb_lab.demo import EDGE
from bgplb_lab.faults import catalog
from bgplb_lab.home import ROUTER, SERVICE_HOST
from bgplb_lab.topology import Port, Service

from tests.e2e.expose_services.exposure_model.model import (
    CLIENTS,
    EXTRA,
    GATEWAYS,
    HOSTS,
    HOUSES,
    LIST_FILES,
    NAME,
    PEER_PORT,
    PUBLIC,
    SERVICE_PORTS,
)
from tests.e2e.expose_services.exposure_model.traffic import Traffic
from tests.e2e.expose_services.missing_modules import set_missing
from tests.support.lab.home import home_lab
from tests.support.repository.sources import REPOSITORY

WORKERS = {f"worker-{index + 1}": {4: HOSTS[4][index % 2], 6: HOSTS[6][index % 2]} for index in range(4)}
LAN = GATEWAYS | WORKERS
HOUSE_OF = HOUSES | {name: 1 + index // 2 for index, name in enumerate(WORKERS)}
ROUTERS = (ROUTER, "nat-b")
FAILBACK_DELAY_S = 3
PRINTER, PRINTER_MAC = "printer", "00:00:5e:00:53:30"
"""A device in the first house that nobody has exposed. Its manufacturer has chosen its MAC address."""
TAKEN_FOR_S = 4
UNPLUG = """table netdev unplugged {
  chain in { type filter hook ingress device lan0 priority 0; policy drop; }
  chain out { type filter hook egress device lan0 priority 0; policy drop; }
}"""
DAEMONS = {EDGE: "edge-agent", "orch-1": "orchestrator", **dict.fromkeys(GATEWAYS, "node-agent")}
RELOAD = "cat >/run/nftables.conf && nft -f /run/nftables.conf"
UNLIMITED_ICMP = {"net.ipv4.icmp_ratelimit": "0", "net.ipv6.icmp.ratelimit": "0"}
"""reference/checks.md: the default check misses a closed UDP port whose host spends its errors on other ports."""
OWN_HOSTS_FILE = Service("hosts", ("ln", "-sfn", "/etc/bgplb/hosts", "/etc/hosts"), None, blocking=True)
"""A lab host's /etc is a private folder of links."""
RECORD_VISITS = """table inet visits {{
  set seen4 {{ typeof ip daddr . meta l4proto . th dport; flags dynamic; }}
  set seen6 {{ typeof ip6 daddr . meta l4proto . th dport; flags dynamic; }}
  chain in {{
    type filter hook prerouting priority -400
    meta l4proto {{ tcp, udp }} th dport {{ {0} }} add @seen4 {{ ip daddr . meta l4proto . th dport }}
    meta l4proto {{ tcp, udp }} th dport {{ {0} }} add @seen6 {{ ip6 daddr . meta l4proto . th dport }}
  }}
}}""".format(", ".join(map(str, SERVICE_PORTS)))


def _hosts_file(index):
    return "".join(
        f"{x} {name}\n" for x, name in (("127.0.0.1", "localhost"), *((y[index], NAME) for y in HOSTS.values()))
    )


def _extended(topology, houses):
    hosts = dict(topology.machines)
    lan = {name: addresses for name, addresses in LAN.items() if HOUSE_OF[name] <= houses}

    def add_routes(name, *routes):
        hosts[name] = replace(hosts[name], routes=(*hosts[name].routes, *routes))

    sysctls = hosts[SERVICE_HOST].sysctls | UNLIMITED_ICMP
    for name in filter(lan.__contains__, WORKERS):
        hosts[name] = replace(hosts[SERVICE_HOST], name=name, services=(), nft=RECORD_VISITS, sysctls=sysctls)
    for name in topology.gateways:
        config = yaml.safe_load(hosts[name].files["bgplb/node-agent.yaml"])
        config["lan"]["address"] = GATEWAYS[name][4]
        files = {"bgplb/node-agent.yaml": configs.to_yaml(config), "bgplb/hosts": _hosts_file(0)}
        hosts[name] = replace(hosts[name], files=files, services=(OWN_HOSTS_FILE, *hosts[name].services))
    for name, addresses in lan.items():
        port = replace(hosts[name].ports[0], addresses=(f"{addresses[4]}/24", f"{addresses[6]}/64"))
        hosts[name] = replace(hosts[name], ports=(port,))
        add_routes(name, "default via fd00::1")
    unaddressed = replace(hosts[SERVICE_HOST].ports[0], addresses=())
    hosts[PRINTER] = replace(hosts[SERVICE_HOST], name=PRINTER, ports=(unaddressed,), routes=(), nft="")
    outer, inner = hosts[ROUTER].ports
    inner = replace(inner, addresses=(*inner.addresses, "fd00::1/64"))
    hosts[ROUTER] = replace(hosts[ROUTER], ports=(outer, inner))
    # The lab's home line leads through the server, whose conntrack table a real one would not touch.
    add_routes(ROUTER, "blackhole 198.51.100.0/24", "blackhole 2000::/3")
    add_routes(EDGE, f"default via {SITES[0].transit_ipv6}")
    add_routes("transit", f"{EXTRA[4]} via {PUBLIC[4]}", f"2001:db8:50::/44 via {CLIENTS[6][0]}")
    hosts["client"] = replace(hosts["client"], extra_addresses=(*CLIENTS[4][1:], *CLIENTS[6][1:]))
    if houses > 1:
        hosts |= _second_house(hosts)
    group = yaml.safe_load(topology.manifests["edge-gateway.yaml"])
    group["spec"]["failover"]["failbackDelaySeconds"] = FAILBACK_DELAY_S
    return replace(topology, machines=hosts, manifests={"edge-gateway.yaml": configs.to_yaml(group)})


def _second_house(hosts):
    """Return a second router with a line of its own, and the hosts that this changes."""
    first, edge = hosts[ROUTER], hosts[EDGE]
    outer = Port("out0", "edge-nat-b", ("100.64.1.2/24",), underlay=True)
    inner = replace(first.ports[1], bridge="second-lan")
    routes = ("default via 100.64.1.1", *first.routes[1:])
    line = Port("nat-b0", outer.bridge, ("100.64.1.1/25",), underlay=True)
    changed = {
        ROUTERS[1]: replace(first, name=ROUTERS[1], ports=(outer, inner), routes=routes),
        EDGE: replace(
            edge, ports=(line, *edge.ports), routes=(*edge.routes, f"100.64.1.0/26 dev nat-b0 src {PUBLIC[4]}")
        ),
    }
    for name in (name for name, house in HOUSE_OF.items() if house == 2):
        changed[name] = replace(hosts[name], ports=(replace(hosts[name].ports[0], bridge=inner.bridge),))
    return changed


class ExposedSite:
    def __init__(self, lab, traffic, commands, houses):
        self.houses = houses
        self.hosts = [name for name in LAN if HOUSE_OF[name] <= houses]
        self.lab = lab
        self.traffic = traffic
        self.powered_off = ""
        self.missing = set()
        """The modules that the edge's kernel lacks."""
        self._stopped = set()
        self._rulesets = {}
        self._commands = commands
        self._manifests = lab.disk_folder / "manifests"

    def bgplb(self, *words):
        print(json.dumps(words), file=self._commands.stdin, flush=True)
        return subprocess.CompletedProcess(words, *json.loads(self._commands.stdout.readline()))

    def expose(self, *words):
        return self.bgplb("expose", *words, "--manifests", str(self._manifests))

    def mark_backup(self, gateway, is_backup):
        option = "--backup" if is_backup else "--no-backup"
        return self.bgplb("gateway", "backup", gateway, option, "--manifests", str(self._manifests))

    def status(self):
        return json.loads(self.bgplb("status", "-o", "json").stdout)

    def knows_its_lans(self):
        gateways = self.lab.topology.gateways
        houses = [[name for name in gateways if HOUSES[name] == house] for house in range(1, self.houses + 1)]
        return sorted(lan["gateways"] for lan in self.status().get("lans", ())) == houses or None

    def listing(self):
        return json.loads(self.expose("list", "-o", "json").stdout)

    def saved(self):
        return {path: path.read_bytes() for path in self._manifests.rglob("[!.]*") if path.is_file()}

    def tracked(self, client, ports):
        """Count a client's open entries on the edge. After a reset with an inexact number, one stays for 300 s."""
        options = "--dump", "-p", "tcp", "--state", "ESTABLISHED", "-s", client, "-d", ports.public
        entries = self.lab.run(EDGE, "conntrack", *options).stdout.splitlines()
        return sum(ports.first <= int(re.search(r"dport=(\d+)", each)[1]) <= ports.last for each in entries)

    def take_visits(self):
        """Return (house, address, protocol, port) for each service port that got a packet since the last call."""
        found = set()
        script = "nft -j list table inet visits && nft 'flush set inet visits seen4; flush set inet visits seen6'"
        for host in filter(self.hosts.__contains__, WORKERS):
            listing = json.loads(self.lab.run_on(host, "sh", "-c", script))["nftables"]
            elements = (each for item in listing for each in item.get("set", {}).get("elem", ()))
            found |= {(HOUSE_OF[host], *each["concat"]) for each in elements}
        return found

    def run_script(self, address):
        """Run it in the first house. The lab's hosts have no systemd, so the unit stays in their /run."""
        host = next(name for name, addresses in WORKERS.items() if address in addresses.values())
        printed = self.expose("routes", address, *(("--lan", "gw-a") if self.houses > 1 else ()))
        printed.check_returncode()
        self.lab.run_on(host, "sh", stdin=printed.stdout.replace("/etc/systemd/system/", "/run/"))

    def serve(self, host):
        # A gateway's daemons may have been given one of the high ports.
        ports = [port for port in SERVICE_PORTS if host in WORKERS or port < 32768]
        for address in LAN[host].values():
            self.traffic.attach(address, self.lab.pid(host), ports, HOUSE_OF[host])

    def _stop_serving(self, host):
        for address in LAN[host].values():
            self.traffic.detach(address, SERVICE_PORTS, HOUSE_OF[host])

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
                self._stop_serving(host)
            case "power-on":
                catalog.heal(self.lab, "power-cut", host)
                self.powered_off = ""
                self.serve(host)
            case "stop-service":
                self._stopped.add(host)
                self._stop_serving(host)
            case "start-service":
                self._stopped.remove(host)
                self.serve(host)
            case "take-address":
                self._lend_addresses(host)
            case "give-name":
                for gateway in self.lab.topology.gateways:
                    path = self.lab.disk_folder / gateway / "etc/bgplb/hosts"
                    path.with_suffix(".new").write_text(_hosts_file(list(WORKERS).index(host)))
                    path.with_suffix(".new").replace(path)
            case _:
                raise ValueError(f"no such step: {fault}")

    def _lend_addresses(self, host):
        """Unplug a backend while the printer has its addresses. The gateways ask for them anew at both changes."""
        addresses = f"{WORKERS[host][4]}/24", f"{WORKERS[host][6]}/64 nodad"
        self.lab.run_on(host, "nft", UNPLUG)
        self.lab.ip_batch(PRINTER, [f"address add {each} dev lan0" for each in addresses])
        self._forget_neighbour(host)
        time.sleep(TAKEN_FOR_S)  # no event shows that a packet was dropped
        self.lab.ip_batch(PRINTER, ["address flush dev lan0 scope global"])
        self.lab.run_on(host, "nft", "delete table netdev unplugged")
        self._forget_neighbour(host)

    def _forget_neighbour(self, host):
        for gateway in {"gw-a", "gw-b"} - {self.powered_off}:
            self.lab.ip_batch(gateway, [f"neighbour flush to {each}" for each in WORKERS[host].values()])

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
        for host in {EDGE, *self.hosts} - {self.powered_off}:
            (self.lab.log_folder(host) / f"kernel-{label}.log").write_text(
                self.lab.run(host, "sh", "-c", script).stdout
            )

    def clear(self):
        """Return to a healthy site without exposures, from any state."""
        if self.powered_off:
            self.inject("power-on", self.powered_off)
        for module in list(self.missing):
            self.inject("gain-module", EDGE, module)
        for host in list(self._stopped):
            self.inject("start-service", host)
        for gateway in (each["name"] for each in self.status()["gateways"] if each.get("backup")):
            self.mark_backup(gateway, False).check_returncode()
        self.inject("give-name", SERVICE_HOST)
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
        self.traffic.take_strays()
        time.sleep(1)  # a pool's record goes before the gateways have stopped its checks
        self.take_visits()


@contextmanager
def running_site(lab_id, houses=1):
    with home_lab(lab_id, partial(_extended, houses=houses), gateways=1 + houses) as lab, closing(Traffic()) as traffic:
        program = (sys.executable, "-P", str(REPOSITORY / "tests/support/lab/command_server.py"))
        argv = control.nsenter(lab.pid(EDGE), program, all_namespaces=True)
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as commands:
            site = ExposedSite(lab, traffic, commands, houses)
            for host in site.hosts:
                site.serve(host)
            for address in (*CLIENTS[4], *CLIENTS[6]):
                traffic.attach(address, lab.pid("client"), [PEER_PORT])
            for router in ROUTERS[:houses]:
                traffic.tap(lab.pid(router), "in0")
            lab.ip_batch(PRINTER, [f"link set lan0 address {PRINTER_MAC}"])
            traffic.tap_strays(lab.pid(PRINTER), "lan0")
            for path, ranges in LIST_FILES.items():
                lab.path_in(EDGE, path).write_text("\r\n".join(("# as downloaded", *ranges, "")))
            site.expose("range", "192.168.1.200-250", "fd00::c0-fd00::ff").check_returncode()
            control.wait_for("the LANs", site.knows_its_lans, 60)
            yield site
