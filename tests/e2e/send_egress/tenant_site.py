"""The egress lab for scenarios that run in the guest kernel, with sockets in its hosts' namespaces.

A scenario is a function that asserts on a `TenantSite`. `play` runs some on one lab; `outcomes` starts it from a test.
"""

import json
import socket
import sys
import traceback
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import yaml
from bgplb_lab import configs, minimal, observe, standard, usermode
from bgplb_lab.demo import running_lab
from bgplb_lab.egress import demo, tenants
from bgplb_lab.errors import LabError
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Profile

from tests.support.internals import in_namespace, verdict
from tests.support.waiting import seconds_until

SERVERS = tenants.SERVER, tenants.SERVER_IPV6
PUBLIC = [prefix.partition("/")[0] for prefix in tenants.PREFIXES]
GATEWAYS, UDP = ("gw-a", "gw-b"), socket.SOCK_DGRAM
ONE, TWO, THREE, FOUR = (each.name for each in tenants.ALL_TENANTS)


def exchange(sock, data=b"who"):
    """Return the reply, which for `who` is the source address that the server sees; None if there is none."""
    with suppress(OSError):
        sock.send(data)
        return sock.recv(2048).decode()
    return None


def resource(kind, name, **spec):
    return {"apiVersion": configs.POOL["apiVersion"], "kind": kind, "metadata": {"name": name}, "spec": spec}


class TenantSite:
    def __init__(self, lab):
        self.lab, self.cleanup, self.figures = lab, ExitStack(), {}
        self.file = lab.disk_folder / "manifests/egress.yaml"
        self.original = self.file.read_text()
        self._pids = {}

    @contextmanager
    def inside(self, host):
        if not Path(f"/proc/{self._pids.get(host)}/ns/net").exists():
            self._pids = self.lab.pids()
        with in_namespace(f"/proc/{self._pids[host]}/ns/net"):
            yield

    def socket(self, host, address, kind=UDP, port=0):
        with self.inside(host):
            sock = self.cleanup.enter_context(
                socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
            )
        if ":" in address:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.settimeout(0.25)
        sock.bind(("", port))
        return sock

    def connect(self, host, address, port=tenants.PORT, kind=UDP):
        sock = self.socket(host, address, kind)
        with suppress(OSError):
            sock.connect((address, port))
        return sock

    def online(self, tenant, public=PUBLIC):
        """Whether new flows of both IP versions get a reply, and leave from the public addresses."""
        socks = [self.connect(tenant, address) for address in SERVERS]
        seen = list(map(exchange, socks))
        for sock in socks:
            sock.close()
        return seen == public

    def verdict(self):
        return verdict(observe.query_orchestrator(self.lab, {"cmd": "status"}))

    def policies(self):
        dump = observe.query_orchestrator(self.lab, {"cmd": "dump", "history": 0})
        return {each["vpc"]: each for each in dump["policies"]}

    def wait_state(self, tenant, state, timeout_s=30):
        return seconds_until(lambda: self.policies().get(tenant, {}).get("state") == state, timeout_s)

    def owner(self):
        return observe.pool(self.lab)["owner"]

    def standby(self):
        return next(name for name in GATEWAYS if name != self.owner())

    def move(self):
        demo.move(self.lab, target := self.standby())
        observe.wait_settled(self.lab, 30, target, with_standby=False)

    def write(self, owners=(ONE, TWO, THREE), more=(), pool=None, **gateway):
        """Give `owners` a policy, and change the specs of the pool and the NetworkGateway."""
        objects = list(yaml.safe_load_all(self.original))[:2]
        objects[0]["spec"] |= pool or {}
        objects[1]["spec"] |= gateway
        policies = [tenants.policy(each) for each in tenants.ALL_TENANTS if each.name in owners]
        self.file.write_text(yaml.safe_dump_all([*objects, *more, *policies]))

    def nft(self, host, rules):
        """Load a foreign table until the scenario ends, or until the returned function is called."""
        self.lab.run_on(host, "nft", "-f", "-", stdin=f"table inet foreign {{\n{rules}\n}}\n")

        def remove():
            self.lab.run_on(host, "nft", "add table inet foreign; delete table inet foreign")

        self.cleanup.callback(remove)
        return remove

    def ip(self, host, command):
        """Add an address, route or rule until the scenario ends."""
        self.lab.run_on(host, "ip", *command.split())
        self.cleanup.callback(self.lab.run_on, host, "ip", *command.replace(" add ", " delete ").split())

    def sysctl(self, host, name, value=None):
        """Return a sysctl, and set it until the scenario ends."""
        path = Path("/proc/sys", *name.split("."))

        def write(text):
            with self.inside(host):
                path.write_text(text)

        with self.inside(host):
            before = path.read_text().strip()
        if value is not None:
            self.cleanup.callback(write, before)
            write(str(value))
        return before

    def agent(self, host, verb):
        self.lab.command(host, {"cmd": verb, "name": "node-agent"})

    def entries(self, host, text):
        """Return the conntrack entries that contain `text`."""
        listed = (self.lab.run_on(host, "conntrack", "-L", "-f", family) for family in ("ipv4", "ipv6"))
        return [line for each in listed for line in each.splitlines() if text in line]

    def wait_healthy(self, timeout_s=120):
        def healthy():
            with suppress(LabError):
                ready = self.verdict()["word"] == "OK" and observe.pool(self.lab)["plan"]
                return (
                    ready and self.policies().keys() == {ONE, TWO, THREE} and all(map(self.online, (ONE, TWO, THREE)))
                )
            return False

        seconds_until(healthy, timeout_s, 1.0)

    def describe(self):
        found = self.verdict()
        return f"{found['word']} {found['reasons']} {found['notes']}; owner {self.owner()}"


def play(scenarios):
    """The guest's main function: RECORD.json [SCENARIO...]. A scenario that leaves the lab unhealthy fails too."""
    record, results = Path(sys.argv[1]), {}
    topology = tenants.with_tenants(standard.topology(standard.Options(profile=Profile.WAN)))
    with running_lab(lab := Lab("tenants", lambda text: print(text, flush=True), minimal.single_replica(topology))):
        site = TenantSite(lab)
        for scenario in (each for each in scenarios if each.__name__ in sys.argv[2:] or not sys.argv[2:]):
            error, site.figures = "", {}
            try:
                site.wait_healthy()
                with site.cleanup:
                    site.cleanup.callback(site.file.write_text, site.original)
                    try:
                        scenario(site)
                    except AssertionError, LabError, OSError:
                        error = f"{traceback.format_exc()}{site.describe()}"
                site.wait_healthy()
            except AssertionError, LabError:
                error += f"\nthe lab is not healthy: {site.describe()}"
            results[scenario.__name__] = error
            record.write_text(json.dumps(results))
            print(scenario.__name__, site.figures, error or "passed", flush=True)
            if "not healthy" in error:
                break


def outcomes(module, names, folder, timeout_s):
    """Play a module's scenarios in the guest kernel, and return each one's error by name, or ""."""
    record = folder / "outcomes.json"
    code = usermode.run((sys.executable, "-m", module.__name__, str(record), *names), folder, print, timeout_s)
    assert code == 0, (folder / "said").read_text()[-2000:]
    return json.loads(record.read_text())
