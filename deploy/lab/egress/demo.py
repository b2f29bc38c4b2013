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
from bgplb_lab.egress.workload import CONNECTIONS, Work, summary, working
from bgplb_lab.errors import LabError
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab, Say
from bgplb_lab.options import write
from bgplb_lab.topology import FABRIC, OWN_PROGRAMS, Profile, Programs, Topology

from orchestrator.cli.verify import picture

SCHEMA = 1
SETTLE_S = 60.0
"""Time for the lab to settle."""
WITHIN_S = 2400.0
"""Wall-clock limit on the guest kernel, where a virtual second takes one to four real ones."""
FEW, LOST_S = 20, 1.0
"""Connections per tenant and address during a partial failure, and that failure's duration."""
IDLE = 2
"""Connections per tenant and address while nothing fails, and only another tenant's policy changes."""


def topology(programs: Programs = OWN_PROGRAMS, profile: Profile = Profile.FAST) -> Topology:
    """Build the egress topology: tenants on two compute nodes, three gateways, one etcd member, one orchestrator."""
    options = standard.Options(gateways=3, profile=profile)
    return minimal.alone(tenants.joined(standard.topology(options, programs), programs))


Loss = Callable[[str], AbstractContextManager[None]]
"""A context manager that injects a fault on the named host and heals it on exit."""


def fault(lab: Lab, name: str, value: str | None = None) -> Loss:
    """Return a context manager factory that injects the fault `name` on a given host and heals it on exit."""

    @contextmanager
    def lost(machine: str) -> Iterator[None]:
        faults.strike(lab, name, machine, value)
        yield
        faults.heal(lab, name, machine, value)

    return lost


def unplugged(lab: Lab) -> Loss:
    """Return a context manager factory that disconnects a gateway from the SRv6 fabric without loss of carrier."""

    @contextmanager
    def lost(machine: str) -> Iterator[None]:
        lab.batch(FABRIC, [f"link set {machine}.fab0 nomaster"])
        yield
        lab.batch(FABRIC, [f"link set {machine}.fab0 master {tenants.GATEWAYS_WIRE}"])

    return lost


class Play:
    """Runs the demo's faults and pool moves under tenant traffic. `done` collects the results by event name."""

    def __init__(self, lab: Lab, say: Say) -> None:
        self.lab, self.say, self.done = lab, say, dict[str, Work]()
        self.upstream = isolation.Upstream(lab)

    def note(self, work: Work) -> str:
        """Save and print the tenants' losses during one fault or move, and return the gateway active after it."""
        self.done[work.event] = work
        self.say(summary(work))
        return work.owner

    def during(self, event: str, happen: Callable[[], object], connections: int = CONNECTIONS) -> str:
        """Call `happen` under tenant traffic and record the losses as `event`. Returns the gateway then active."""
        few = connections < CONNECTIONS
        with working(self.lab, connections) as finish:
            time.sleep(LOST_S if few else BEFORE_S)
            happen()
            time.sleep(LOST_S if few else AFTER_S)
            return self.note(finish(event, ", ".join(observe.steering(self.lab).routes)))

    def rested(self) -> str:
        """Wait until all gateways are ready and a failover is prepared, and return the active gateway's name."""
        observe.wait_ready(self.lab, SETTLE_S)
        owner = str(observe.wait_settled(self.lab, SETTLE_S)["owner"])
        observe.wait_armed(self.lab, SETTLE_S, owner)
        return owner

    def cut_power(self, gateway: str) -> None:
        """Save a gateway's counts of upstream packets, which a power cut would erase, then cut its power."""
        self.upstream.take(gateway)
        faults.strike(self.lab, "power-cut", gateway)

    def give_power(self, *gateways: str) -> None:
        """Power these gateways on, and reinstall the nftables counters for their upstream packets."""
        for gateway in gateways:
            faults.heal(self.lab, "power-cut", gateway)
            self.upstream.watch(gateway)

    def lose(self, event: str, lost: Loss, moved: bool = False) -> None:
        """Apply the fault `lost` to the active gateway for LOST_S, and record the tenants' losses as `event`.

        With `moved`, a planned move of the pool to another gateway is requested during the fault.
        """
        server = self.rested()
        target = next(name for name in reversed(self.lab.topology.gateways) if name != server)

        def happen() -> None:
            with lost(server):
                if moved:
                    move(self.lab, target)
                time.sleep(LOST_S)

        self.during(event, happen, FEW)


def play(lab: Lab, say: Say) -> tuple[dict[str, Any], str]:
    """Run the egress demo. Returns its JSON result and an SVG chart of the first power cut."""
    lab.up()
    stage = Play(lab, say)
    first = stage.rested()
    states: list[dict[str, Any]] = []
    stage.during("nothing", lambda: states.extend(policies.lifecycle(lab)), IDLE)
    cut = power_cut.cut(lab, first, lambda: stage.upstream.take(first))
    second = stage.note(cut.work)
    observe.wait_armed(lab, SETTLE_S, second)
    states.append(policies.followed_failover(lab))
    third = stage.during("power cut of the next", lambda: stage.cut_power(second), FEW)
    stage.during("return of both", lambda: stage.give_power(first, second), FEW)
    stage.rested()
    stage.during("planned move", lambda: move(lab, first))
    stage.lose("upstream lost", fault(lab, "edge-link-cut", lab.topology.edges[0]))
    stage.lose("fabric lost", unplugged(lab))
    stage.lose("agent frozen", fault(lab, "agent-freeze"), moved=True)
    stage.lose("cut from etcd", fault(lab, "partition", "etcd"), moved=True)
    last = next(name for name in lab.topology.gateways if name != stage.rested())
    stage.during("planned move back", lambda: move(lab, last), FEW)
    stage.rested()
    intrusion, ways = isolation.intrude(lab), traced(lab)
    for name in (*lab.topology.orchestrators, *lab.topology.members):
        faults.strike(lab, "power-cut", name)
    left = stage.during("power cut without etcd", lambda: stage.cut_power(last))
    cut_off = partial(faults.strike, lab, "edge-link-cut", left, lab.topology.edges[0])
    stage.during("upstream lost without etcd", cut_off, FEW)
    for name in lab.topology.gateways:
        if name != last:
            stage.upstream.take(name)
    found = [*checks(stage.done, (first, second, third)), private(stage.upstream), isolated(intrusion), shown(ways)]
    works = [{**vars(work), "alive": work.alive, "seen": list(work.seen)} for work in stage.done.values()]
    measured = {"outage_ms": round(cut.outage_ms, 1), "floor_ms": round(cut.floor_ms, 1)}
    record = {
        "schema": SCHEMA,
        "scenario": "egress",
        "clock": usermode.clock(),
        **measured,
        "work": works,
        "checks": [*found, *states],
    }
    return record, picture.draw(power_cut.scene(cut))


def move(lab: Lab, target: str) -> None:
    """Request a planned move of the egress pool to the gateway `target`."""
    words = ("--to", target, "--reason", "the lab's tenants are to notice nothing")
    lab.inside(lab.topology.orchestrators[0], lab.programs.bgplb, "pool", "move", tenants.POOL, *words)


def elsewhere(
    say: Say, *words: str, picture: Path | None = None, within_s: float = WITHIN_S, real_time: bool = False
) -> dict[str, Any]:
    """Run `bgplb lab WORDS` under User-Mode Linux, return its JSON result, and save its chart to `picture`.

    The kernel runs on virtual time unless `real_time` is set.
    """
    say("this host's kernel has no SRv6: using the guest kernel")
    with tempfile.TemporaryDirectory(prefix="bgplb-egress-") as folder:
        record, drawing = Path(folder) / "egress.json", Path(folder) / "egress.svg"
        options = ("--json", str(record), *(("--picture", str(drawing)) if picture else ()))
        code = usermode.run((OWN_PROGRAMS.bgplb, "lab", *words, *options), Path(folder), say, within_s, real_time)
        if not record.exists():
            raise LabError(f"the lab on its own kernel ended with {code}, and without a record")
        if picture:
            write(picture, drawing.read_text())
        found: dict[str, Any] = json.loads(record.read_text())
        return found


def checks(done: Mapping[str, Work], served: Sequence[str]) -> list[dict[str, Any]]:
    """Return pass/fail checks of the tenant traffic measured during each of the demo's faults and moves (`done`).

    No TCP connection may break, UDP may be lost only when a gateway fails, and the server must see only the egress
    addresses. `served`, the active gateways before, between and after the two power cuts, must all differ.
    """
    addresses = {prefix.partition("/")[0] for prefix in PREFIXES}
    free = ("nothing", "return of both", "planned move", "agent frozen", "cut from etcd", "planned move back")
    lossy = [summary(done[event]) for event in free if done[event].lost]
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


def private(upstream: isolation.Upstream) -> dict[str, Any]:
    """Check that no tenant packet left a gateway without SNAT during the demo."""
    detail = f"{upstream.private} of {upstream.packets} packets"
    return _check("no private source upstream, under every fault", upstream.packets > 0 == upstream.private, detail)


def isolated(found: isolation.Intrusion) -> dict[str, Any]:
    """Check that only tenants with a policy reached the internet, and none reached another tenant or operator host."""
    due = 2 * isolation.LET_OUT * len(TENANTS)
    detail = f"{found.sent} datagrams sent, arrived: {dict(found.arrived) or 'none'}; "
    detail += f"{found.let_out} of {due} reached the internet"
    ok = found.sent > 0 and not found.arrived and found.let_out == due
    return _check("no tenant reaches another one, or the operator's networks", ok, detail)


def traced(lab: Lab) -> list[dict[str, Any]]:
    """Run traceroute and path MTU discovery from the first tenant to the internet; returns a result per IP version."""
    said = lab.inside(TENANTS[0].name, *lab.programs.script("traceroute", str(PORT), SERVER, SERVER_IPV6))
    return [json.loads(line) for line in said.splitlines()]


def shown(ways: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Check that a tenant's traceroute and path MTU discovery succeeded. `ways` holds the results of `traced`."""
    detail = "; ".join(
        f"{way['address']} by {', '.join(hop or '*' for hop in way['hops'])}, {way['mtu']} bytes" for way in ways
    )
    ok = all(way["echoed"] and way["mtu"] < FABRIC_MTU - 100 for way in ways)
    ok = ok and all(way["hops"][-1] == way["address"] and any(way["hops"][:-1]) for way in ways)
    return _check("traceroute and path MTU discovery work for tenants", ok and len(ways) == 2, detail)


def _check(name: str, ok: bool, detail: str) -> dict[str, Any]:
    return {"name": name, "ok": ok, "detail": detail}
