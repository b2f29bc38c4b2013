"""The egress demo: policy states, and tenants' connections during gateway failures and planned moves.

A pool's owner is the gateway that serves its addresses. A plan is a failover that the leader prepares in advance, for
the edge to carry out on its own.
"""

import json
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from bgplb_lab import minimal, observe, standard, usermode
from bgplb_lab.egress import isolation, policies, power_cut, tenants
from bgplb_lab.egress.power_cut import AFTER_S, BEFORE_S
from bgplb_lab.egress.tenants import FABRIC_MTU, PORT, PREFIXES, SERVER, SERVER_IPV6, TENANTS
from bgplb_lab.egress.workload import CONNECTIONS, WorkloadStats, run_workload, summary
from bgplb_lab.errors import LabError
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab, LogFn
from bgplb_lab.topology import FABRIC, LOCAL_PROGRAMS, Profile, Programs, Topology

from orchestrator.cli.verify.reports import write
from orchestrator.verify import picture

SCHEMA = 1
SETTLE_TIMEOUT_S = 60.0
"""Time for the lab to settle."""
GUEST_TIMEOUT_S = 2400.0
"""Wall-clock limit on the guest kernel, where a virtual second takes one to four real ones."""
FEW_CONNECTIONS, FAULT_DURATION_S = 20, 1.0
"""Connections per tenant and address during a partial failure, and that failure's duration."""
IDLE_CONNECTIONS = 2
"""Connections per tenant and address while nothing fails, and only another tenant's policy changes."""


def topology(programs: Programs = LOCAL_PROGRAMS, profile: Profile = Profile.FAST) -> Topology:
    """Build the egress topology: tenants on two compute nodes, three gateways, one etcd member, one orchestrator."""
    options = standard.Options(gateways=3, profile=profile)
    return minimal.single_replica(tenants.with_tenants(standard.topology(options, programs), programs))


FaultContext = Callable[[str], AbstractContextManager[None]]
"""A context manager that injects a fault on the named host and heals it on exit."""


def fault(lab: Lab, name: str, value: str | None = None) -> FaultContext:
    """Return a context manager factory that injects the fault `name` on a given host and heals it on exit."""

    @contextmanager
    def injected(host: str) -> Iterator[None]:
        faults.inject(lab, name, host, value)
        yield
        faults.heal(lab, name, host, value)

    return injected


def fabric_unplugged(lab: Lab) -> FaultContext:
    """Return a context manager factory that disconnects a gateway from the SRv6 fabric without loss of carrier."""

    @contextmanager
    def injected(host: str) -> Iterator[None]:
        lab.ip_batch(FABRIC, [f"link set {host}.fab0 nomaster"])
        yield
        lab.ip_batch(FABRIC, [f"link set {host}.fab0 master {tenants.GATEWAYS_BRIDGE}"])

    return injected


class DemoRunner:
    """Runs the demo's faults and pool moves under tenant traffic. `results` collects the results by event name."""

    def __init__(self, lab: Lab, log: LogFn) -> None:
        self.lab, self.say, self.results = lab, log, dict[str, WorkloadStats]()
        self.upstream = isolation.UpstreamCounters(lab)

    def record(self, work: WorkloadStats) -> str:
        """Save and print the tenants' losses during one fault or move, and return the gateway active after it."""
        self.results[work.event] = work
        self.say(summary(work))
        return work.owner

    def measure(self, event: str, action: Callable[[], object], connections: int = CONNECTIONS) -> str:
        """Call `action` under tenant traffic and record the losses as `event`. Returns the gateway then active."""
        few = connections < CONNECTIONS
        with run_workload(self.lab, connections) as finish:
            time.sleep(FAULT_DURATION_S if few else BEFORE_S)
            action()
            time.sleep(FAULT_DURATION_S if few else AFTER_S)
            return self.record(finish(event, ", ".join(observe.steering(self.lab).routes)))

    def wait_settled(self) -> str:
        """Wait until all gateways are ready and a failover is prepared, and return the active gateway's name."""
        observe.wait_ready(self.lab, SETTLE_TIMEOUT_S)
        owner = str(observe.wait_settled(self.lab, SETTLE_TIMEOUT_S)["owner"])
        observe.wait_armed(self.lab, SETTLE_TIMEOUT_S, owner)
        return owner

    def cut_power(self, gateway: str) -> None:
        """Save a gateway's counts of upstream packets, which a power cut would erase, then cut its power."""
        self.upstream.collect(gateway)
        faults.inject(self.lab, "power-cut", gateway)

    def restore_power(self, *gateways: str) -> None:
        """Power these gateways on, and reinstall the nftables counters for their upstream packets."""
        for gateway in gateways:
            faults.heal(self.lab, "power-cut", gateway)
            self.upstream.watch(gateway)

    def inject(self, event: str, fault_context: FaultContext, moved: bool = False) -> None:
        """Apply a fault to the active gateway for FAULT_DURATION_S, and record the tenants' losses as `event`.

        With `moved`, a planned move of the pool to another gateway is requested during the fault.
        """
        server = self.wait_settled()
        target = next(name for name in reversed(self.lab.topology.gateways) if name != server)

        def action() -> None:
            with fault_context(server):
                if moved:
                    move(self.lab, target)
                time.sleep(FAULT_DURATION_S)

        self.measure(event, action, FEW_CONNECTIONS)


def run_demo(lab: Lab, log: LogFn) -> tuple[dict[str, Any], str]:
    """Run the egress demo. Returns its JSON result and an SVG chart of the first power cut."""
    lab.up()
    runner = DemoRunner(lab, log)
    first = runner.wait_settled()
    states: list[dict[str, Any]] = []
    runner.measure("nothing", lambda: states.extend(policies.lifecycle(lab)), IDLE_CONNECTIONS)
    cut = power_cut.cut(lab, first, lambda: runner.upstream.collect(first))
    second = runner.record(cut.work)
    observe.wait_armed(lab, SETTLE_TIMEOUT_S, second)
    states.append(policies.check_failover_states(lab))
    third = runner.measure("power cut of the next", lambda: runner.cut_power(second), FEW_CONNECTIONS)
    runner.measure("return of both", lambda: runner.restore_power(first, second), FEW_CONNECTIONS)
    runner.wait_settled()
    runner.measure("planned move", lambda: move(lab, first))
    runner.inject("upstream lost", fault(lab, "edge-link-cut", lab.topology.edges[0]))
    runner.inject("fabric lost", fabric_unplugged(lab))
    runner.inject("agent frozen", fault(lab, "agent-freeze"), moved=True)
    runner.inject("cut from etcd", fault(lab, "partition", "etcd"), moved=True)
    last = next(name for name in lab.topology.gateways if name != runner.wait_settled())
    runner.measure("planned move back", lambda: move(lab, last), FEW_CONNECTIONS)
    runner.wait_settled()
    intrusion, traces = isolation.probe_isolation(lab), run_traceroute(lab)
    for name in (*lab.topology.orchestrators, *lab.topology.members):
        faults.inject(lab, "power-cut", name)
    left = runner.measure("power cut without etcd", lambda: runner.cut_power(last))
    cut_off = partial(faults.inject, lab, "edge-link-cut", left, lab.topology.edges[0])
    runner.measure("upstream lost without etcd", cut_off, FEW_CONNECTIONS)
    for name in lab.topology.gateways:
        if name != last:
            runner.upstream.collect(name)
    found = [
        *checks(runner.results, (first, second, third)),
        check_snat(runner.upstream),
        check_isolation(intrusion),
        check_traceroute(traces),
    ]
    works = [{**vars(work), "alive": work.alive, "seen": list(work.seen)} for work in runner.results.values()]
    measured = {"outage_ms": round(cut.outage_ms, 1), "floor_ms": round(cut.baseline_ms, 1)}
    record = {
        "schema": SCHEMA,
        "scenario": "egress",
        "clock": usermode.clock(),
        **measured,
        "work": works,
        "checks": [*found, *states],
    }
    return record, picture.draw(power_cut.chart(cut))


def move(lab: Lab, target: str) -> None:
    """Request a planned move of the egress pool to the gateway `target`."""
    args = ("--to", target, "--reason", "the lab's tenants are to notice nothing")
    lab.run_on(lab.topology.orchestrators[0], lab.programs.bgplb, "pool", "move", tenants.POOL, *args)


def run_in_guest(
    log: LogFn, *args: str, picture: Path | None = None, timeout_s: float = GUEST_TIMEOUT_S, real_time: bool = False
) -> dict[str, Any]:
    """Run `bgplb lab WORDS` under User-Mode Linux, return its JSON result, and save its chart to `picture`.

    The kernel runs on virtual time unless `real_time` is set.
    """
    log("this host's kernel has no SRv6: using the guest kernel")
    with tempfile.TemporaryDirectory(prefix="bgplb-egress-") as folder:
        record, chart_file = Path(folder) / "egress.json", Path(folder) / "egress.svg"
        options = ("--json", str(record), *(("--picture", str(chart_file)) if picture else ()))
        code = usermode.run((LOCAL_PROGRAMS.bgplb, "lab", *args, *options), Path(folder), log, timeout_s, real_time)
        if not record.exists():
            raise LabError(f"the lab on its own kernel ended with {code}, and without a record")
        if picture:
            write(picture, chart_file.read_text())
        result: dict[str, Any] = json.loads(record.read_text())
        return result


def checks(done: Mapping[str, WorkloadStats], served: Sequence[str]) -> list[dict[str, Any]]:
    """Return pass/fail checks of the tenant traffic measured during each of the demo's faults and moves (`done`).

    No TCP connection may break, UDP may be lost only when a gateway fails, and the server must see only the egress
    addresses. `served`, the active gateways before, between and after the two power cuts, must all differ.
    """
    addresses = {prefix.partition("/")[0] for prefix in PREFIXES}
    lossless = ("nothing", "return of both", "planned move", "agent frozen", "cut from etcd", "planned move back")
    lossy = [summary(done[event]) for event in lossless if done[event].lost]
    return [
        *(
            _check(f"no connection is lost: {event}", work.alive == work.connections > 0, summary(work))
            for event, work in done.items()
        ),
        _check("a gateway is followed by the next, and that by the third", len({*served}) == 3, ", ".join(served)),
        _check("where nobody fails, or a move is planned, no datagram is lost", not lossy, "; ".join(lossy) or "none"),
        _check(
            "the server sees only the egress addresses",
            all({*work.seen} == addresses for work in done.values()),
            f"seen {sorted({each for work in done.values() for each in work.seen})}",
        ),
    ]


def check_snat(upstream: isolation.UpstreamCounters) -> dict[str, Any]:
    """Check that no tenant packet left a gateway without SNAT during the demo."""
    detail = f"{upstream.private} of {upstream.packets} packets"
    return _check("no private source upstream, under every fault", upstream.packets > 0 == upstream.private, detail)


def check_isolation(result: isolation.IsolationResult) -> dict[str, Any]:
    """Check that only tenants with a policy reached the internet, and none reached another tenant or operator host."""
    expected = 2 * isolation.CONTROL_DATAGRAMS * len(TENANTS)
    detail = f"{result.sent} datagrams sent, arrived: {dict(result.arrived) or 'none'}; "
    detail += f"{result.reached_internet} of {expected} reached the internet"
    ok = result.sent > 0 and not result.arrived and result.reached_internet == expected
    return _check("no tenant reaches another one, or the operator's networks", ok, detail)


def run_traceroute(lab: Lab) -> list[dict[str, Any]]:
    """Run traceroute and path MTU discovery from the first tenant to the internet; returns a result per IP version."""
    output = lab.run_on(TENANTS[0].name, *lab.programs.script("traceroute", str(PORT), SERVER, SERVER_IPV6))
    return [json.loads(line) for line in output.splitlines()]


def check_traceroute(traces: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Check in the results of `run_traceroute` that a tenant's traceroute and path MTU discovery succeeded."""
    detail = "; ".join(
        f"{trace['address']} by {', '.join(hop or '*' for hop in trace['hops'])}, {trace['mtu']} bytes"
        for trace in traces
    )
    ok = all(trace["echoed"] and trace["mtu"] < FABRIC_MTU - 100 for trace in traces)
    ok = ok and all(trace["hops"][-1] == trace["address"] and any(trace["hops"][:-1]) for trace in traces)
    return _check("traceroute and path MTU discovery work for tenants", ok and len(traces) == 2, detail)


def _check(name: str, ok: bool, detail: str) -> dict[str, Any]:
    return {"name": name, "ok": ok, "detail": detail}
