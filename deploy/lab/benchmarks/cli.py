"""The `bgplb lab bench` commands."""

import json
import os
from collections.abc import Callable
from dataclasses import replace
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer
from bgplb_lab import demo, report, usermode
from bgplb_lab.benchmarks import (
    instructions,
    leadership,
    loaded,
    pods,
    rivals_bench,
    scale,
    soak,
    stability,
    sync_cost,
    throughput,
)
from bgplb_lab.conditions import WAN, Preset
from bgplb_lab.egress import bench as egress_bench
from bgplb_lab.egress import demo as egress_demo
from bgplb_lab.faults.control_plane import Component
from bgplb_lab.lab import Lab, new_lab_id
from bgplb_lab.options import (
    AuthOption,
    EdgesOption,
    FamilyOption,
    FirewallsOption,
    JitterOption,
    NetworkOption,
    PerEdgeOption,
    PodsOption,
    ProxyModeOption,
    QueueOption,
    RateOption,
    RttOption,
    SharedNatOption,
    conditions_of,
    lab_errors,
    new_lab,
)
from bgplb_lab.report import out
from bgplb_lab.standard import Family, Options
from bgplb_lab.topology import Auth, Profile, ProxyMode
from rich.console import RenderableType

from orchestrator.cli.verify.reports import JsonOption, KeepOption, NewIdOption, check_writable, print_progress, write

app = typer.Typer(no_args_is_help=True, rich_markup_mode=None, help="Run benchmarks in a temporary lab.")

PoolsOption = Annotated[
    int,
    typer.Option("--pools", min=0, max=scale.MAX_POOLS, help="Extra dual-stack pools, all owned by one gateway."),
]

ProfileOption = Annotated[
    Profile, typer.Option("--profile", help="Failure detection timers: BFD 3 x 50, 3 x 10 or 3 x 300 ms.")
]


@app.command()
def failover(
    runs: Annotated[int, typer.Option("--runs", min=1, help="Number of power cuts.")] = 30,
    without: Annotated[
        Component | None,
        typer.Option("--without", help="Control-plane component that is down at each cut."),
    ] = None,
    json_file: JsonOption = None,
    lab_id: NewIdOption = None,
    keep: KeepOption = False,
    family: FamilyOption = Family.BOTH,
    pools: PoolsOption = 0,
    auth: AuthOption = Auth.NONE,
    edges: EdgesOption = 1,
    profile: ProfileOption = Profile.FAST,
    network: NetworkOption = Preset.IDEAL,
    rtt: RttOption = None,
    jitter: JitterOption = None,
    rate: RateOption = None,
    queue: QueueOption = None,
    shared_nat: SharedNatOption = None,
    firewalls: FirewallsOption = None,
    in_pods: PodsOption = False,
    proxy_mode: ProxyModeOption = ProxyMode.NFTABLES,
    per_edge: PerEdgeOption = False,
) -> None:
    """Measure the outage of repeated power cuts against the BFD baseline.

    Each run also restores power and moves the pool back, and takes about 15 s. A failed run ends the benchmark, except
    that with --profile lan it is repeated if the hypervisor paused this machine. --without stops etcd or all
    orchestrators before each cut, or kills the leader at the cut. The edge must then fail over by itself, and the
    restarted control plane must record that move exactly once. Exits with 1 if the median misses its target.

    \b
    Examples:
      bgplb lab bench failover --runs 30 --json bench.json
      bgplb lab bench failover --runs 30 --without etcd
      bgplb lab bench failover --runs 10 --profile lan   BFD 3 x 10 ms instead of 3 x 50 ms
      bgplb lab bench failover --runs 10 --rtt 160 --jitter 10
      bgplb lab bench failover --runs 10 --family 6
      bgplb lab bench failover --runs 10 --auth certificate
      bgplb lab bench failover --runs 10 --edges 2       the leader decides; baseline of the slower edge
      bgplb lab bench failover --runs 10 --edges 2 --without etcd   implies --per-edge
      bgplb lab bench failover --runs 3 --pools 1000     time until the edge has rerouted the last pool
    """
    check_writable(json_file)
    conditions = conditions_of(network, rtt, jitter, rate, queue, shared_nat, firewalls)
    if pools and conditions.emulated:
        raise typer.BadParameter("--pools cannot be combined with a delay or a rate limit")
    if in_pods and (without or pools):
        raise typer.BadParameter("--pods cannot be combined with --without or --pools")
    if edges > 1 and pools:
        raise typer.BadParameter("--edges 2 cannot be combined with --pools, which needs a single edge")
    with lab_errors():
        options = Options(edges, auth, family, profile=profile, network=conditions, pods=in_pods, proxy_mode=proxy_mode)
        lab = new_lab(lab_id, replace(options, per_edge=per_edge or (edges > 1 and without is not None)))
        if pools:
            document = scale.bench_failover(lab, pools, runs, keep)
        else:
            document = demo.bench_failover(lab, runs, keep, without)
    table = scale.failover_table(document) if pools else report.bench_table(document)
    conclude(document, json_file, table, report.check_table(document["checks"]))


def conclude(document: stability.Json, json_file: Path | None, *tables: RenderableType) -> None:
    """Save and print a result, and exit with 1 if one of its checks has failed."""
    write(json_file, json.dumps(document, indent=2) + "\n")
    for table in tables:
        out.print(table)
    if not all(check["ok"] for check in document["checks"]):
        raise typer.Exit(1)


SecondsOption = Annotated[int, typer.Option("--seconds", min=1, max=3000, help="How long to observe.")]


class Direction(StrEnum):
    """Direction of an uplink, as seen from the gateway."""

    UP = "up"
    DOWN = "down"


def run_against_targets(measure: Callable[[], stability.Json], json_file: Path | None) -> None:
    """Run the stability benchmark `measure`, print and save its result, and exit with 1 if a check fails."""
    check_writable(json_file)
    with lab_errors():
        document = measure()
    conclude(document, json_file, stability.tables(document))


@app.command()
def steady(
    seconds: SecondsOption = 300,
    network: NetworkOption = Preset.IDEAL,
    rtt: RttOption = None,
    jitter: JitterOption = None,
    rate: RateOption = None,
    queue: QueueOption = None,
    shared_nat: SharedNatOption = None,
    firewalls: FirewallsOption = None,
    json_file: JsonOption = None,
    lab_id: NewIdOption = None,
    keep: KeepOption = False,
    profile: ProfileOption = Profile.FAST,
) -> None:
    """Sample status on an idle path, then count packets across a planned move.

    Exits with 1 unless status is always OK, the pool stays, and the planned move loses no packet.

    \b
    Example:
      bgplb lab bench steady --rtt 300 --jitter 10 --json steady.json
    """
    conditions = conditions_of(network, rtt, jitter, rate, queue, shared_nat, firewalls)
    lab = new_lab(lab_id, Options(profile=profile, network=conditions))
    run_against_targets(lambda: stability.steady(lab, seconds, keep), json_file)


@app.command()
def saturated(
    direction: Annotated[
        Direction, typer.Option("--direction", help="up: clients download; down: they upload.")
    ] = Direction.UP,
    seconds: SecondsOption = 300,
    network: NetworkOption = Preset.IDEAL,
    rtt: RttOption = None,
    jitter: JitterOption = None,
    rate: RateOption = None,
    queue: QueueOption = None,
    shared_nat: SharedNatOption = None,
    firewalls: FirewallsOption = None,
    json_file: JsonOption = None,
    lab_id: NewIdOption = None,
    keep: KeepOption = False,
) -> None:
    """Fill the owner's uplink with TCP transfers, then cut its power under that load.

    The default rate is 10 Mbit/s. Exits with 1 unless the pool stays, no transfer breaks, and the power cut fails over
    within 1.5 s.

    \b
    Example:
      bgplb lab bench saturated --direction down --queue 1000 --json saturated.json
    """
    conditions = conditions_of(network, rtt, jitter, rate or WAN.rate_mbit, queue, shared_nat, firewalls)
    lab = new_lab(lab_id, Options(network=conditions))
    run_against_targets(lambda: stability.saturated(lab, direction.value, seconds, keep), json_file)


@app.command()
def blips(
    runs: Annotated[int, typer.Option("--runs", min=1, help="Number of blips.")] = 30,
    length: Annotated[int, typer.Option("--length", min=200, max=60_000, help="Length of a blip in ms.")] = 1000,
    network: NetworkOption = Preset.IDEAL,
    rtt: RttOption = None,
    jitter: JitterOption = None,
    rate: RateOption = None,
    queue: QueueOption = None,
    firewalls: FirewallsOption = None,
    json_file: JsonOption = None,
    lab_id: NewIdOption = None,
    keep: KeepOption = False,
) -> None:
    """Interrupt the uplink that all gateways share, and count changes of owner.

    Exits with 1 if the edge's routes or the history show one.

    \b
    Example:
      bgplb lab bench blips --runs 30 --json blips.json
    """
    conditions = conditions_of(network, rtt, jitter, rate, queue, True, firewalls)
    lab = new_lab(lab_id, Options(network=conditions))
    run_against_targets(lambda: stability.blips(lab, runs, length, keep), json_file)


@app.command()
def leader(
    runs: Annotated[int, typer.Option("--runs", min=1, help="Number of handovers per signal.")] = 20,
    json_file: JsonOption = None,
    lab_id: NewIdOption = None,
    keep: KeepOption = False,
    auth: AuthOption = Auth.NONE,
) -> None:
    """Measure leader handover after SIGTERM and SIGKILL, up to the new leader's first etcd write.

    A run covers both signals and takes about 15 s. A failed run ends the benchmark, so none is left out.
    Exits with 1 if a median exceeds the limit that it prints.

    \b
    Examples:
      bgplb lab bench leader --runs 20 --json leader.json
    """
    check_writable(json_file)
    with lab_errors():
        document = leadership.bench(new_lab(lab_id, Options(auth=auth)), runs, keep)
    conclude(document, json_file, leadership.table(document), report.check_table(document["checks"]))


@app.command()
def idle(
    pools: PoolsOption = 1000,
    seconds: Annotated[float, typer.Option("--seconds", min=1, help="How long to measure.")] = scale.IDLE_S,
    json_file: JsonOption = None,
    lab_id: NewIdOption = None,
    keep: KeepOption = False,
) -> None:
    """Measure each daemon's idle CPU and memory use with many pools.

    Exits with 1 if a daemon exceeds a limit that it prints.

    \b
    Examples:
      bgplb lab bench idle --pools 1000
      bgplb lab bench idle --pools 1000 --seconds 60 --json idle.json
    """
    check_writable(json_file)
    with lab_errors():
        document = scale.bench_idle(new_lab(lab_id), pools, seconds, keep)
    conclude(document, json_file, scale.idle_table(document), report.check_table(document["checks"]))


@app.command()
def tenants(
    runs: Annotated[int, typer.Option("--runs", min=1, help="Number of power cuts and planned moves.")] = 20,
    json_file: JsonOption = None,
    lab_id: NewIdOption = None,
    real_time: Annotated[
        bool, typer.Option("--real-time", help="Run the guest kernel on the wall clock, with a lighter workload.")
    ] = False,
    profile: Annotated[Profile, typer.Option("--profile", help="Failover profile (BFD timers).")] = Profile.FAST,
) -> None:
    """Measure power cuts and planned moves of the egress gateway, under 1,002 connections.

    A run takes about two minutes. If this host has no SRv6, it uses the guest kernel on virtual time, which hides
    processing delays; --real-time includes them. A failed run ends the benchmark, so none is left out.
    Exits with 1 if the median outage exceeds its limit, a connection breaks, or a planned move loses a probe.

    \b
    Example:
      bgplb lab bench tenants --runs 20 --json tenants.json
    """
    check_writable(json_file)
    with lab_errors():
        if usermode.has_srv6():
            topology = egress_bench.light_topology(profile) if real_time else egress_demo.topology(profile=profile)
            lab = Lab(lab_id or new_lab_id(), print_progress, topology)
            try:
                document = egress_bench.bench(lab, print_progress, runs, light=real_time)
            finally:
                lab.down()
        else:
            words = ("bench", "tenants", "--runs", str(runs), "--profile", profile, *["--real-time"] * real_time)
            document = egress_demo.run_in_guest(
                print_progress, *words, timeout_s=(runs + 1) * egress_bench.RUN_TIMEOUT_S, real_time=real_time
            )  # one for the boot
        document["host_load"] = [round(each, 2) for each in os.getloadavg()]
    conclude(document, json_file, egress_bench.table(document), report.check_table(document["checks"]))


@app.command()
def rivals(
    rounds: Annotated[int, typer.Option("--runs", min=1, help="Number of runs per system.")] = 10,
    json_file: JsonOption = None,
    lab_id: NewIdOption = None,
    profile: ProfileOption = Profile.FAST,
) -> None:
    """Compare bgplb, keepalived and plain BIRD: power cut, LAN failure and planned move on the same network.

    A run covers all three systems and takes about 55 s. A failed run ends the benchmark, except that with --profile lan
    it is repeated if the hypervisor paused this machine. Exits with 1 if bgplb's median outage misses its target.

    \b
    Example:
      bgplb lab bench rivals --runs 10 --json rivals.json
    """
    check_writable(json_file)
    with lab_errors():
        document = rivals_bench.bench(lab_id or new_lab_id(), print_progress, rounds, profile)
    conclude(document, json_file, rivals_bench.table(document), report.check_table(document["checks"]))


app.command("soak")(lab_errors()(soak.command))
app.command("throughput")(throughput.command)
app.command("instructions")(instructions.command)
app.command("loaded")(loaded.command)
app.command("conntrack")(sync_cost.command)


@app.command("pods")
def on_real_nodes(
    runs: Annotated[int, typer.Option("--runs", min=1, help="Number of drains and of rolling updates.")] = 10,
    proxy_mode: ProxyModeOption = ProxyMode.NFTABLES,
    profile: ProfileOption = Profile.FAST,
    json_file: JsonOption = None,
    lab_id: NewIdOption = None,
    keep: KeepOption = False,
) -> None:
    """Count what clients lose on real Kubernetes nodes, with bgplb installed from its chart.

    The events are a broken overlay, `kubectl drain`, a rolling update of the gateways, and the replacement of the pod
    of a Service with `externalTrafficPolicy: Local`. The run ends with an uninstall. Exits with 1 if a check fails.

    \b
    Example:
      bgplb lab bench pods --runs 3 --kube-proxy iptables
    """
    check_writable(json_file)
    with lab_errors():
        document = pods.bench(new_lab(lab_id, Options(profile=profile, pods=True, proxy_mode=proxy_mode)), runs, keep)
    conclude(document, json_file, pods.table(document))
