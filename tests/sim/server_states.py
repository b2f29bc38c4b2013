"""The server state machines on virtual time: `python -m tests.sim.server_states FOLDER SERVERS SEED [STORY...]`.

Each server has an edge agent and an orchestrator with its notifier. With two, the first also has etcd's only voter. The
name server, the receiver and an edge's finding of its own faults are models. The seed orders the stories, and chooses
their victims. It patches its whole process.
"""

import os
import sys
import traceback
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from dataplane.edge_views import ViewChannel
from fsm.keys import SpecKey
from fsm.records import PathFault
from fsm.records.forwarding import Forward, PortMapping
from fsm.records.servers import PROBES_KIND, STATE_KIND, ServerRecord
from orchestrator.agent.controller import Controller
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.daemons import edge_agent, orchestrator, server_watch
from orchestrator.dns import rfc2136
from orchestrator.dns.evidence import LocalEdge
from orchestrator.dns.settings import DnsName, Key, as_text
from orchestrator.notify.jobs import Result
from orchestrator.status.edge_snapshot import snapshot_file
from orchestrator.store.schema.records import decode
from tests.sim.checker import KEYS, InvariantChecker
from tests.sim.hosts import OrchestratorHost
from tests.sim.installation import Installation, pool
from tests.sim.patches import install_patches
from tests.sim.virtual_time import current_host
from tests.support.name_server import NAME, SECRET

POOL_ADDRESS = "192.0.2.1"
WEB = pool(
    "web",
    f"{POOL_ADDRESS}/32",
    port_mappings=(PortMapping("", "tcp", 443, 443, POOL_ADDRESS),),
    forwards=(Forward(POOL_ADDRESS, "tcp", 443, 443, "10.10.0.20", 443),),
    hiding_ports=(f"{POOL_ADDRESS}:443/tcp",),
)
DROP = PathFault("dropped", "requests are dropped")
FILES = {
    "dns.yaml": as_text([DnsName(name=NAME, server="192.0.2.53", key=Key(name="bgplb", secret=SECRET))]),
    "notifications.yaml": "receivers: [{name: mail, url: 'mailto://192.0.2.25?to=me@example.net'}]",
}


class ServerOrchestrator(OrchestratorHost):
    """The orchestrator beside an edge."""

    def __init__(self, world, edge):
        super().__init__(world, edge.name)
        self.clock, self.line, self.folder = edge.clock, edge.line, edge.folder / "orchestrator"
        self.folder.mkdir(parents=True)
        for name, text in FILES.items():
            (self.folder / name).touch(0o600)
            (self.folder / name).write_text(text)

    async def main(self):
        config = OrchestratorConfig.model_validate(self.settings() | {"manifests": str(self.folder / "manifests")})
        return await orchestrator.main(config, self.folder)


class Checker(InvariantChecker):
    def on_commit(self, writer, guards, revision, changes):
        """Leave out the keys that any orchestrator may write. No pool depends on them."""
        shared = KEYS.notifications, KEYS.prefix_of(SpecKey, STATE_KIND), KEYS.prefix_of(SpecKey, PROBES_KIND)
        super().on_commit(writer, guards, revision, [each for each in changes if not each.key.startswith(shared)])


class ServerSite(Installation):
    CHECKER = Checker

    def __init__(self, seed, folder, servers):
        super().__init__(seed, folder, edges=servers, pools=0, profile="wan", decided_by="edges")
        self.orchestrators = {name: ServerOrchestrator(self, edge) for name, edge in self.edges.items()}
        self.addresses = {edge.endpoint: edge.name for edge in self.every_edge}
        self.all = set(self.edges)
        self.zone, self.dns_changes, self.messages, self.failed_sends = set(), 0, [], 0
        self.faults, self.closed, self.isolated, self.listeners = {}, set(), set(), {}
        self.boots = dict.fromkeys(self.edges, 0)
        self.change({"web": WEB})
        for edge in self.edges.values():
            (edge.folder / "run").mkdir()

    @property
    def hosts(self):
        return {**self.gateways, **self.edges, **{f"orchestrator {name}": x for name, x in self.orchestrators.items()}}

    def any_server(self):
        return self.random.choice(sorted(self.all))

    def is_only_voter(self, name):
        return len(self.all) == 2 and name == "edge-1"

    def listed(self):
        return {self.addresses[each] for each in self.zone}

    def until(self, condition, within_s):
        end_s = self.loop.now + within_s
        while not condition():
            assert self.loop.now < end_s, (self.listed(), self.verdicts())
            self.run(0.5)

    def until_listed(self, names, within_s):
        self.until(lambda: self.listed() == names, within_s)

    def stored(self, name):
        return decode(self.etcd.items[KEYS.spec(STATE_KIND, name)].value, ServerRecord)

    def verdicts(self):
        return [each["event"]["verdict"] for each in self.messages]

    def settle(self):
        """Wait until all is well, and then forget the messages, so that they do not count as flapping."""
        self.until_listed(self.all, 90)
        self.until(lambda: all(self.stored(name).state == "Serving" for name in self.all), 45)
        self.until(lambda: self.verdicts()[-1:] in ([], ["OK"]), 120)
        self.run(5)
        self.wall_offset_ms += 3_600_000
        self.messages.clear()

    @contextmanager
    def no_dns_change(self):
        before = self.dns_changes
        yield
        assert self.dns_changes == before

    @contextmanager
    def switched_off(self, *names):
        self._power(names, on=False)
        yield
        self._power(names, on=True)

    def _power(self, names, on):
        for name in names:
            self.hosts[name].power_on() if on else self.hosts[name].cut_power()
            if name in self.all:
                self.boots[name] += 1
                self.orchestrators[name].start() if on else self.orchestrators[name].kill()
            if self.is_only_voter(name):
                self.etcd.up = on

    def isolate(self, servers):
        self.isolated = servers
        for name, edge in self.edges.items():
            edge.line.cut = name in servers
        self.cut_tunnels(servers)

    def cut_tunnels(self, servers):
        self.wires.cut = {pair for a in servers for b in self.gateways for pair in ((a, b), (b, a))}
        self.wires.changed()


class Forwarding(Controller):
    """An edge's port mappings and path checks."""

    def __init__(self, _config, pools, _lists):
        self.pools, self.host, self.found = pools, current_host(), ()

    def observe(self):
        found = self.host.world.faults.get(self.host.name, ())
        mapped = {name: each.command.mapped for name, each in self.pools.state.fence.pools.items()}
        self.pools.runtime.reconcile_soon |= (found, mapped) != (self.found, self.pools.reporter.mapped)
        self.found, self.pools.reporter.mapped = found, mapped

    async def prepare(self):
        self.observe()

    def faults(self):
        return self.found


class NameServer:
    seen_ttls_s = frozenset()

    def __init__(self, _settings):
        self.host = current_host()

    async def check(self):
        pass

    async def converge(self, decide, _own):
        world = self.host.world
        if self.host.name in world.isolated:
            raise rfc2136.DnsError("no name server answers")
        before, world.zone = world.zone, decide(world.zone)
        world.dns_changes += before != world.zone
        if before and not world.zone:
            world.report_violation("the last record was removed")
        return before, world.zone


def send_view(channel, datagrams):
    host = current_host()
    world, (_, local, remote) = host.world, channel.ends
    if host.name in world.all:
        world.listeners[local, remote] = host.name, channel
    elif listener := world.listeners.get((remote, local)):
        server, receiver = listener
        if world.wires.can_receive(world.edges[server], host.public_key):
            receiver._receive(*datagrams)


async def deliver(jobs, _timeout_s):
    host = current_host()
    for job in jobs:
        error = "timed out" if job.action == "send" and host.name in host.world.isolated else ""
        host.world.failed_sends += bool(error)
        if job.action == "send" and not error:
            host.world.messages.append(job.message)
        yield Result(job.receiver, error, recipient=job.recipient, recipients=1)


async def knock(address, _port):
    world = current_host().world
    return world.addresses[address] not in world.closed


def patch():
    install_patches(capture_logs=True)
    edge_agent.PortMappings, rfc2136.NameServer, ViewChannel._send = Forwarding, NameServer, send_view
    orchestrator.run_jobs, server_watch.knock = deliver, knock
    orchestrator.wall_ms = server_watch.wall_ms = lambda: current_host().world.wall_ms()
    server_watch.boot_id = lambda: str(current_host().world.boots[current_host().name])
    server_watch._local_edge = lambda file, name: LocalEdge(
        name, "bgplb-", snapshot_file(file.parents[1] / "run", name)
    )


def own_fault(site):
    victim = site.any_server()
    site.faults[victim] = (DROP,)
    site.until_listed(site.all - {victim}, 10)
    site.run(20)
    assert site.verdicts() == ["DEGRADED"] and site.stored(victim).state == "Faulty"
    site.faults.clear()
    with site.no_dns_change():
        site.run(29)


def own_fault_without_etcd(site):
    """The server takes itself out, and the others do not put it back."""
    victim, site.etcd.up = site.any_server(), False
    site.run(8)
    site.faults[victim] = (DROP,)
    site.until_listed(site.all - {victim}, 10)
    with site.no_dns_change():
        site.run(40)
    site.faults.clear()
    site.until_listed(site.all, 40)
    site.etcd.up = True
    site.run(10)
    assert "Faulty" in [each.to_state for each in site.stored(victim).history[-5:]]


def shared_fault(site):
    with site.no_dns_change():
        for faults, state in (((DROP,), "Blocked"), ((), "Serving")):
            for name in sorted(site.all):
                site.faults[name] = faults
                site.run(1)
            site.run(20)
            assert {site.stored(name).state for name in site.all} == {state}


def home_line_fails(site):
    """A drained server's tunnels return first."""
    first = site.any_server()
    site.submit("server-drain", first)
    site.until_listed(site.all - {first}, 2)
    with site.no_dns_change():
        for cut, seconds in ((site.all, 30), (site.all - {first}, 5), ((), 25)):
            site.cut_tunnels(cut)
            for gateway in site.gateways.values():
                gateway.line.cut = cut == site.all
            site.run(seconds)
    site.submit("server-undrain", first)


def first_server_and_then_the_gateways_die(site):
    """Later the service fails too, behind gateways that have booted without that server."""
    with site.switched_off("edge-1"):
        site.until_listed(site.all - {"edge-1"}, 10)
        site.run(20)
        assert site.verdicts() == ["DEGRADED"] and "bgplb server remove edge-1" in site.messages[0]["message"]
        with site.no_dns_change(), site.switched_off(*site.gateways):
            site.run(30)
            assert site.verdicts() == ["DEGRADED", "OUTAGE"]
        site.run(40)
        for failing in ({POOL_ADDRESS}, set()):
            for gateway in site.gateways.values():
                gateway.failing_services = failing
            site.run(35)
    site.until_listed(site.all, 60)
    assert site.verdicts() == ["DEGRADED", "OUTAGE", "DEGRADED", "OUTAGE", "DEGRADED", "OK"]
    assert "Down" in [each.to_state for each in site.stored("edge-1").history[-4:]]


def first_server_dies_with_the_gateways(site):
    with site.no_dns_change(), site.switched_off("edge-1", *site.gateways):
        site.run(30)
        assert site.verdicts() in (["UNKNOWN"], ["OUTAGE"])
    site.run(10)


def a_follower_is_cut_off(site):
    """What it has concluded in isolation reaches nobody, unless it retries in the moment before etcd answers."""
    victim = max(site.all - {site.leader.name})
    if site.is_only_voter(victim):
        return
    site.failed_sends = 0
    site.isolate({victim})
    site.run(50)
    if failed_sends := site.failed_sends:
        site.until(lambda: site.failed_sends > failed_sends, 90)
    site.isolate(set())
    site.run(50)
    assert site.verdicts() == ["DEGRADED", "OK"]


def returns_behind_a_closed_firewall(site):
    victim = site.any_server()
    with site.switched_off(victim):
        site.run(15)
        site.closed = {victim}
    site.run(70)
    assert victim not in site.listed() and site.stored(victim).closed == ("443/tcp",)
    site.closed = set()


def drain_and_reboot(site):
    victim = site.any_server()
    site.submit("server-drain", victim)
    site.until(lambda: not site.stored(victim).listed_in, 3)
    with site.no_dns_change():
        with site.switched_off(victim):
            site.run(15)
        site.run(50)
    assert victim not in site.listed() and site.stored(victim).state == "Drained"
    site.submit("server-undrain", victim)


def a_port_is_exposed_while_an_agent_is_dead(site):
    victim = site.any_server()
    with site.no_dns_change():
        site.edges[victim].kill()
        site.run(15)
    added = PortMapping("", "tcp", 80, 80, POOL_ADDRESS)
    site.change({"web": replace(WEB, port_mappings=(*WEB.port_mappings, added))})
    site.until_listed(site.all - {victim}, 30)
    site.change({"web": WEB})
    site.edges[victim].start()


def daemons_restart(site):
    before = [site.stored(name).history for name in site.edges]
    with site.no_dns_change():
        for host in site.hosts.values():
            host.kill_and_start()
            site.run(8)
    assert [site.stored(name).history for name in site.edges] == before
    site.run(40)


STORIES = (
    own_fault,
    own_fault_without_etcd,
    shared_fault,
    home_line_fails,
    first_server_and_then_the_gateways_die,
    first_server_dies_with_the_gateways,
    a_follower_is_cut_off,
    returns_behind_a_closed_firewall,
    drain_and_reboot,
    a_port_is_exposed_while_an_agent_is_dead,
    daemons_restart,
)
SHOWN = ("server state changed", "status changed", "DNS records changed", "internal error")


def main(folder, servers, seed, *names):
    patch()
    site = ServerSite(seed, Path(folder), int(servers))
    try:
        site.start()
        site.run(45)
        for story in [globals()[name] for name in names] or site.random.sample(STORIES, len(STORIES)):
            site.settle()
            site.logged.clear()
            story(site)
            site.settle()
            errors = [each for each in site.logged if each[2]["event"] == "internal error"]
            assert not (wrong := [*errors, *site.checker.findings, *site.loop.errors]), (story, wrong)
    except Exception:  # noqa: BLE001
        print(*(each for each in site.logged if each[2]["event"] in SHOWN), site.verdicts(), sep="\n", file=sys.stderr)
        traceback.print_exc()
        os._exit(1)
    os._exit(0)  # the daemons' coroutines cannot be finalised


if __name__ == "__main__":
    main(*sys.argv[1:])
