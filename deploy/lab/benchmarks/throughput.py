"""`bgplb lab bench throughput`: bulk TCP and new connections through a pool, beside plain WireGuard."""

import json
import re
from collections.abc import Callable, Mapping
from itertools import cycle
from statistics import median
from typing import Annotated, Any

import typer
from bgplb_lab import addresses, demo, report
from bgplb_lab.benchmarks import plain_tunnel, scale, traffic
from bgplb_lab.benchmarks.traffic import Json
from bgplb_lab.checks import Check
from bgplb_lab.errors import LabError
from bgplb_lab.lab import Lab, new_lab_id
from bgplb_lab.options import JsonOption, KeepOption, NewIdOption, print_progress
from bgplb_lab.probes import PROBE_HOST
from bgplb_lab.recorders import OwnerRecorder
from rich.table import Table

TARGET = 0.95
ROUND_S, CONCURRENCY = 1, 32
BULK, CONNECTIONS, SYNCED = "bulk TCP (Mbit/s)", "connections/s", "connections/s with sync"


class LoadClient:
    """Runs one round of a load generator on the client, and returns the rate that it reached."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._iperf_ports = cycle(traffic.IPERF_PORTS)
        self._http_ports: dict[str, cycle[int]] = {}

    def _run(self, *argv: object) -> str:
        # Not niced: the host would apply that to the session at a random moment of the round.
        return self._lab.run_on(PROBE_HOST, "setsid", "--wait", *map(str, argv))

    def bulk(self, address: str) -> float:
        """Return the Mbit/s that iperf3 receives, in both directions together."""
        port = next(self._iperf_ports)
        result = json.loads(self._run("iperf3", "-c", address, "-p", port, "-t", ROUND_S, "--bidir", "--json"))
        if "error" in result:
            raise LabError(f"iperf3 to {address} failed: {result['error']}")
        received = (result["end"][key]["bits_per_second"] for key in ("sum_received", "sum_received_bidir_reverse"))
        return float(sum(received)) / 1e6

    def connections(self, address: str) -> float:
        """Return the HTTP requests per second that wrk completes, each on a new connection."""
        url = f"http://{address}:{next(self._http_ports.setdefault(address, cycle(traffic.FLOW_PORTS)))}/"
        text = self._run("wrk", "-t", 1, "-c", CONCURRENCY, "-d", ROUND_S, "-H", "Connection: close", url)
        match = re.search(r"^Requests/sec:\s+([\d.]+)", text, re.MULTILINE)
        if match is None or not float(match[1]):
            raise LabError(f"wrk completed no request to {url}: {' '.join(text.split())}")
        return float(match[1])


def compare(measure: Callable[[str], float], rounds: int) -> Json:
    """Measure both paths in turn, and return their rates and the median of the rounds' ratios.

    Each path goes first in every other round, so that a drift in the machine's speed favours neither.
    """
    paths = [addresses.SERVICE, plain_tunnel.SERVICE]
    rates: dict[str, list[float]] = {address: [] for address in paths}
    for _ in range(rounds):
        for address in paths:
            rates[address].append(round(measure(address), 1))
        paths.reverse()
    pool, plain = rates.values()
    ratios = [round(ours / theirs, 4) for ours, theirs in zip(pool, plain, strict=True)]
    return {"pool": pool, "plain": plain, "ratios": ratios, "ratio": round(median(ratios), 4)}


def bench(lab: Lab, pools: int, rounds: int, keep: bool = False) -> Json:
    """Compare the paths with one pool and with `pools`, and return the JSON result."""
    traffic.require_programs("iperf3", "nginx", "wrk")
    client, cases = LoadClient(lab), []

    def case(count: int, name: str, measure: Callable[[str], float]) -> None:
        cases.append({"pools": count, "figure": name, **compare(measure, rounds)})
        lab.log(f"{_title(cases[-1])}: {cases[-1]['ratio']:.3f} x plain WireGuard")

    with demo.running_lab(lab, keep):
        demo.settle_at_owner(lab, "benchmark: traffic goes through this gateway")
        tunnel = plain_tunnel.connect(lab)
        for address in (addresses.SERVICE, plain_tunnel.SERVICE):
            client.bulk(address)  # for the handshake and path MTU discovery
        owners = OwnerRecorder(lab)
        for count in sorted({1, pools}):
            if count > 1:
                traffic.set_session_addresses(lab, False)
                scale.create_pools(lab, count - 1, scattered=True)
            case(count, BULK, client.bulk)
            case(count, CONNECTIONS, client.connections)
            traffic.set_session_addresses(lab, True)
            case(count, SYNCED, client.connections)
        moves = len(owners.route_changes())
    return traffic.document("throughput", {**tunnel, "rounds": rounds, "cases": cases}, checks(cases, moves))


def checks(cases: list[Json], moves: int) -> list[Check]:
    """Judge the ratios. Conntrack sync has no target here, since the baseline replicates nothing."""
    results = [
        Check(_title(case), case["ratio"] >= TARGET, f"{case['ratio']:.3f} x plain WireGuard, target {TARGET}")
        for case in cases
        if case["figure"] != SYNCED
    ]
    return [*results, Check("changes of owner", moves == 0, f"{moves} under this load, target 0")]


def _title(case: Mapping[str, Any]) -> str:
    return f"{case['figure']}, {case['pools']} pool{'s' * (case['pools'] > 1)}"


def table(result: Mapping[str, Any]) -> Table:
    """Render the result of `bench`."""
    title = f"{result.get('backend', result['wireguard'])}, MTU {result['mtu']}, medians of {result['rounds']} rounds"
    result_table = report.numeric_table(title, "figure", "pool", "plain", "ratio", "range")
    for case in result["cases"]:
        rates = (f"{median(case[path]):.0f}" for path in ("pool", "plain"))
        spread = f"{min(case['ratios']):.2f} to {max(case['ratios']):.2f}"
        result_table.add_row(_title(case), *rates, f"{case['ratio']:.3f}", spread)
    return result_table


def command(
    pools: Annotated[int, typer.Option("--pools", min=1, max=10_000, help="Pools in the second half.")] = 1000,
    rounds: Annotated[int, typer.Option("--runs", min=1, max=100, help="Rounds per figure.")] = 20,
    json_file: JsonOption = None,
    lab_id: NewIdOption = None,
    keep: KeepOption = False,
) -> None:
    """Compare bulk TCP and new connections through a pool with plain WireGuard and the same DNAT.

    Both paths take turns of one second, with one pool and then with --pools, whose addresses cannot be aggregated.
    Exits with 1 if a median ratio is below 0.95. New connections with conntrack sync are shown without a target.

    \b
    Example:
      bgplb lab bench throughput --pools 1000 --json throughput.json
    """
    lab = Lab(lab_id or new_lab_id(), print_progress, plain_tunnel.with_plain_path(traffic.topology()))
    traffic.run_and_report(lambda: bench(lab, pools, rounds, keep), table, json_file)
