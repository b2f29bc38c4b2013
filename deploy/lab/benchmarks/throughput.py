"""`bgplb lab bench throughput`: bulk TCP and new connections through a pool, beside plain WireGuard."""

import json
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from itertools import accumulate, cycle
from math import comb
from statistics import median
from typing import Annotated, Any

import typer
from bgplb_lab import addresses, demo, home, report
from bgplb_lab.benchmarks import by_hand as hand_written
from bgplb_lab.benchmarks import exposed, plain_tunnel, proxies, scale, traffic
from bgplb_lab.benchmarks.traffic import Json
from bgplb_lab.checks import Check
from bgplb_lab.errors import LabError
from bgplb_lab.lab import Lab, new_lab_id
from bgplb_lab.probes import PROBE_HOST
from bgplb_lab.recorders import OwnerRecorder
from rich.table import Table

from orchestrator.cli.verify.reports import JsonOption, KeepOption, NewIdOption, print_progress

TARGET, SYNC_TARGET, RATHOLE_TARGET = 0.83, 0.78, 1.15
"""The ratios that bgplb has reached, less the variation between runs."""
_BY_HAND = "by_hand"
ROUND_S, CONCURRENCY = 1, 32
BULK, CONNECTIONS, SYNCED = "bulk TCP (Mbit/s)", "connections/s", "connections/s with sync"
TURNS, TURN_S = 4, 0.18
"""A round of new connections has several short turns, between which the machine's speed changes less.

wrk takes only whole seconds, so it is interrupted. It then stops at its next tick of 100 ms.
"""
PATHS = {"pool": addresses.SERVICE, "plain": plain_tunnel.SERVICE}


class Case(StrEnum):
    """What the benchmark can measure."""

    BULK = "bulk"
    CONNECTIONS = "connections"
    SYNC = "sync"


FIGURES = {Case.BULK: BULK, Case.CONNECTIONS: CONNECTIONS, Case.SYNC: SYNCED}


class LoadClient:
    """Runs one round of a load generator on the client, and returns the rate that it reached."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._iperf_ports = cycle(traffic.IPERF_PORTS)
        self._http_ports: dict[str, cycle[int]] = {}
        self._reversed: dict[str, cycle[bool]] = {}

    def _run(self, *argv: object) -> str:
        # Not niced: the host would apply that to the session at a random moment of the round.
        return self._lab.run_on(PROBE_HOST, "setsid", "--wait", *map(str, argv))

    def bulk(self, address: str) -> float:
        """Return the Mbit/s that iperf3 receives. Each address gets two uploads, then two downloads, and so on."""
        # Not --bidir: it tells its streams apart by their order of arrival, which a proxy does not keep.
        reverse = next(self._reversed.setdefault(address, cycle((False, False, True, True))))
        options = ("-p", next(self._iperf_ports), "-t", ROUND_S, "--json", *(["--reverse"] if reverse else []))
        result = json.loads(self._run("iperf3", "-c", address, *options))
        if "error" in result or not (rate := result["end"]["sum_received"]["bits_per_second"]):
            raise LabError(f"iperf3 to {address} failed: {result.get('error', 'no data arrived')}")
        return float(rate) / 1e6

    def connections(self, address: str) -> float:
        """Return the HTTP requests per second that wrk completes, each on a new connection."""
        url = f"http://{address}:{next(self._http_ports.setdefault(address, cycle(traffic.FLOW_PORTS)))}/"
        wrk = ("wrk", "-t", 1, "-c", CONCURRENCY, "-d", ROUND_S, "-H", "Connection: close", url)
        with suppress(LabError):  # a pause of the machine can outlast a short turn
            return self._request_rate("timeout", "--foreground", "--preserve-status", "--signal=INT", TURN_S, *wrk)
        return self._request_rate(*wrk)

    def _request_rate(self, *argv: object) -> float:
        text = self._run(*argv)
        match = re.search(r"^Requests/sec:\s+([\d.]+)", text, re.MULTILINE)
        if match is None or not float(match[1]):
            raise LabError(f"wrk completed no request to {argv[-1]}: {' '.join(text.split())}")
        return float(match[1])


def compare(measure: Callable[[str], float], rounds: int, paths: Mapping[str, str] = PATHS) -> Json:
    """Measure the paths' addresses in turn, and return their rates and the medians of the rounds' ratios.

    The order is reversed after each round, so that a drift in the machine's speed favours none.
    """
    order = list(paths)
    rates: dict[str, list[float]] = {name: [] for name in order}
    for _ in range(rounds):
        for name in order:
            rates[name].append(round(measure(paths[name]), 1))
        order.reverse()
    pool, plain = rates.pop("pool"), rates.pop("plain")
    peers = {name: {"rates": theirs, **_ratios(pool, theirs)} for name, theirs in rates.items()}
    by_hand = {_BY_HAND: peers.pop(_BY_HAND)} if _BY_HAND in peers else {}
    return {"pool": pool, "plain": plain, **_ratios(pool, plain), **by_hand, "peers": peers}


def _ratios(pool: Sequence[float], other: Sequence[float]) -> Json:
    ratios = [round(ours / theirs, 4) for ours, theirs in zip(pool, other, strict=True)]
    return {"ratios": ratios, "ratio": round(median(ratios), 4)}


def median_interval(values: Sequence[float]) -> tuple[float, float]:
    """Return the median's 95 % confidence interval by the sign test, or the range of fewer than six values."""
    ordered, count = sorted(values), len(values)
    tails = accumulate(comb(count, below) / 2**count for below in range(count))
    rank = max(1, sum(tail <= 0.025 for tail in tails))
    return ordered[rank - 1], ordered[-rank]


def bench(
    lab: Lab, pools: int, rounds: int, keep: bool = False, selected: Collection[Case] = tuple(Case), peers: bool = True
) -> Json:
    """Compare the paths with one pool and with `pools`, and return the JSON result."""
    traffic.require_programs("iperf3", "nginx", "wrk")
    with demo.running_lab(lab, keep):
        demo.settle_at_owner(lab, "benchmark: traffic goes through this gateway")
        series = _Series(lab, rounds, selected, addresses.SERVICE)
        series.connect(addresses.POD, peers)
        owners = OwnerRecorder(lab)
        for count in sorted({1, pools}):
            if count > 1:
                traffic.set_session_addresses(lab, False)
                scale.create_pools(lab, count - 1, scattered=True)
            series.measure((Case.BULK, Case.CONNECTIONS), count, with_peers=count == 1)
            if Case.SYNC in selected:
                traffic.set_session_addresses(lab, True)
                series.measure((Case.SYNC,), count, with_peers=False)
        moves = len(owners.route_changes())
    return series.document([*sync_checks(series.cases), *checks(series.cases, moves)])


def bench_exposed(
    lab: Lab, rounds: int, keep: bool, selected: Collection[Case], peers: bool, deny_ranges: int = 0
) -> Json:
    """Compare exposed ports with the other paths in the lab of `exposed.topology`, and return the JSON result."""
    traffic.require_programs("iperf3", "nginx", "wrk")
    with demo.running_lab(lab, keep):
        exposed.expose_servers(lab, deny_ranges)
        series = _Series(lab, rounds, selected, home.PUBLIC)
        series.add_by_hand()
        series.connect(exposed.SERVER, peers)
        series.measure((Case.BULK, Case.CONNECTIONS), 2, with_peers=True)
    return series.document([*_by_hand_checks(series.cases), *rathole_checks(series.cases)]) | {
        "deny_ranges": deny_ranges
    }


class _Series:
    """Measures the selected cases in a running lab, where bgplb serves `address`."""

    def __init__(self, lab: Lab, rounds: int, selected: Collection[Case], address: str) -> None:
        self._lab, self._rounds, self._selected = lab, rounds, selected
        self._client = LoadClient(lab)
        self._paths = PATHS | {"pool": address}
        self._peers: dict[str, str] = {}
        self._setup: Json = {}
        self.cases: list[Json] = []

    def add_by_hand(self) -> None:
        """Also measure the hand-written setup."""
        hand_written.PATH.connect(self._lab)
        self._paths[_BY_HAND] = hand_written.PATH.endpoint

    def connect(self, server: str, with_peers: bool) -> None:
        """Set up the other paths to `server`, and warm all up."""
        tunnel = plain_tunnel.connect(self._lab)
        programs = proxies.installed() if with_peers else {}
        versions = {name: proxies.start(self._lab, name, path, server) for name, path in programs.items()}
        skipped = [name for name in proxies.ADDRESSES if with_peers and name not in programs]
        self._peers = {name: proxies.ADDRESSES[name] for name in programs}
        self._setup = {**tunnel, "peers": versions, "skipped": skipped}
        for address in (self._paths | self._peers).values():
            self._client.bulk(address)  # for the handshake and path MTU discovery

    def measure(self, cases: Sequence[Case], pools: int, with_peers: bool) -> None:
        paths = self._paths | (self._peers if with_peers else {})
        for case in (each for each in cases if each in self._selected):
            load, turns = (self._client.bulk, 1) if case is Case.BULK else (self._client.connections, TURNS)
            result = {"pools": pools, "figure": FIGURES[case], **compare(load, self._rounds * turns, paths)}
            self.cases.append(result)
            self._lab.log(f"{_title(result)}: {result['ratio']:.3f} x plain WireGuard")

    def document(self, results: Sequence[Check]) -> Json:
        return traffic.document("throughput", {**self._setup, "rounds": self._rounds, "cases": self.cases}, results)


def _by_hand_checks(cases: list[Json]) -> list[Check]:
    ratios = {_title(case): case[_BY_HAND]["ratio"] for case in cases if case["figure"] == CONNECTIONS}
    return [
        Check(f"{title}, by hand", ratio >= TARGET, f"{ratio:.3f} x the hand-written setup, target {TARGET}")
        for title, ratio in ratios.items()
    ]


def rathole_checks(cases: list[Json]) -> list[Check]:
    """Judge the ratios to rathole, if it took part."""
    return [
        Check(_title(case), peer["ratio"] >= RATHOLE_TARGET, f"{peer['ratio']:.3f} x rathole, target {RATHOLE_TARGET}")
        for case in cases
        if (peer := case["peers"].get(proxies.RATHOLE))
    ]


def checks(cases: list[Json], moves: int) -> list[Check]:
    """Judge the ratios without conntrack sync, and the number of moves."""
    results = [_ratio_check(case, TARGET) for case in cases if case["figure"] != SYNCED]
    return [*results, Check("changes of owner", moves == 0, f"{moves} under this load, target 0")]


def sync_checks(cases: list[Json]) -> list[Check]:
    """Judge the ratios with conntrack sync. Their target is lower, since the baseline replicates nothing."""
    return [_ratio_check(case, SYNC_TARGET) for case in cases if case["figure"] == SYNCED]


def _ratio_check(case: Json, target: float) -> Check:
    return Check(_title(case), case["ratio"] >= target, f"{case['ratio']:.3f} x plain WireGuard, target {target}")


def _title(case: Mapping[str, Any]) -> str:
    return f"{case['figure']}, {case['pools']} pool{'s' * (case['pools'] > 1)}"


def table(result: Mapping[str, Any]) -> Table:
    """Render the result of `bench`."""
    title = f"{result.get('backend', result['wireguard'])}, MTU {result['mtu']}, medians of {result['rounds']} rounds"
    if result.get("deny_ranges"):
        title += f", {result['deny_ranges']:,} denied ranges"
    result_table = report.numeric_table(title, "figure", "beside", "bgplb", "other", "ratio", "95 % interval")
    for case in result["cases"]:
        by_hand = {"by hand": case[_BY_HAND]} if _BY_HAND in case else {}
        for name, other in {"plain": {**case, "rates": case["plain"]}, **by_hand, **case.get("peers", {})}.items():
            rates = (f"{median(each):.0f}" for each in (case["pool"], other["rates"]))
            low, high = median_interval(other["ratios"])
            result_table.add_row(_title(case), name, *rates, f"{other['ratio']:.3f}", f"{low:.2f} to {high:.2f}")
    notes = [f"{name} {version}" for name, version in result.get("peers", {}).items()]
    result_table.caption = "; ".join([*notes, *(f"{name} skipped: not on PATH" for name in result.get("skipped", ()))])
    return result_table


def command(
    pools: Annotated[int, typer.Option("--pools", min=1, max=10_000, help="Pools in the second half.")] = 1000,
    rounds: Annotated[int, typer.Option("--runs", min=1, max=100, help="Rounds per figure.")] = 20,
    json_file: JsonOption = None,
    lab_id: NewIdOption = None,
    keep: KeepOption = False,
    cases: Annotated[list[Case] | None, typer.Option("--case", help="Measure only this; repeatable.")] = None,
    expose: Annotated[bool, typer.Option("--expose", help="Measure exposed ports of a home network instead.")] = False,
    peers: Annotated[bool, typer.Option("--peers/--no-peers", help="Include rathole and HAProxy.")] = True,
    deny_ranges: Annotated[
        int, typer.Option("--deny-ranges", min=0, max=100_000, help="With --expose: length of the ports' deny list.")
    ] = 0,
) -> None:
    """Compare bulk TCP and new connections through a pool with plain WireGuard and the same DNAT.

    The paths take short turns, with one pool and then with --pools, whose addresses cannot be aggregated.
    Exits with 1 if a median ratio is below 0.83, or below 0.78 with conntrack sync.

    rathole with its noise transport, and HAProxy over plain WireGuard, take part if they are on PATH. With --expose,
    --pools has no effect, and WireGuard with a hand-written DNAT on both the server and the gateway takes part too.
    The targets are then 0.83 times its new connections, and 1.15 times rathole.

    \b
    Examples:
      bgplb lab bench throughput --pools 1000 --json throughput.json
      bgplb lab bench throughput --pools 1 --case connections --no-peers
      bgplb lab bench throughput --expose --deny-ranges 50000
    """
    if expose and Case.SYNC in (cases or ()):
        raise typer.BadParameter("sync cannot be combined with --expose", param_hint="--case")
    if deny_ranges and not expose:
        raise typer.BadParameter("needs --expose", param_hint="--deny-ranges")
    selected = cases or tuple(Case)
    topology = exposed.topology() if expose else plain_tunnel.with_plain_path(traffic.topology())
    lab = Lab(lab_id or new_lab_id(), print_progress, topology)
    if expose:
        traffic.run_and_report(lambda: bench_exposed(lab, rounds, keep, selected, peers, deny_ranges), table, json_file)
    else:
        traffic.run_and_report(lambda: bench(lab, pools, rounds, keep, selected, peers), table, json_file)
