"""The arithmetic and verdicts of the benchmarks under traffic, and their flow generator on loopback."""

import json
import socket
import subprocess
import threading
from contextlib import suppress
from dataclasses import replace
from itertools import count

import pytest
import typer
from bgplb_lab import addresses
from bgplb_lab.benchmarks import exposed, instructions, loaded, scale, sync_cost, throughput, traffic
from bgplb_lab.checks import Check
from bgplb_lab.egress import bench as egress_bench
from bgplb_lab.errors import MissingPrerequisite
from bgplb_lab.probes import ProbeRun
from bgplb_lab.topology import LOCAL_PROGRAMS

from orchestrator.manifests.list_files import parse_ranges

MS = 1_000_000


def failed(checks: list[Check]) -> list[str]:
    return [check.name for check in checks if not check.ok]


def test_missing_benchmark_program_is_reported_with_a_fix() -> None:
    with pytest.raises(MissingPrerequisite, match="missing: no-such-program; `make setup-traffic`"):
        traffic.require_programs("sh", "no-such-program")


def test_throughput_benchmark_cancels_host_speed_drift_but_detects_a_real_slowdown() -> None:
    speed = count(1000, -40)
    assert throughput.compare(lambda _: next(speed), 6)["ratio"] == pytest.approx(1, abs=0.01)
    slower = throughput.compare(lambda address: 80 if address == addresses.SERVICE else 100, 3)
    cases = [{"pools": 1, "figure": figure, **slower} for figure in (throughput.BULK, throughput.SYNCED)]
    assert failed(throughput.checks(cases, moves=0)) == ["bulk TCP (Mbit/s), 1 pool"]
    assert failed(throughput.sync_checks(cases)) == []
    assert failed(throughput.sync_checks([case | {"ratio": 0.7} for case in cases])) == [f"{throughput.SYNCED}, 1 pool"]


def test_load_benchmark_outage_ends_when_both_ip_families_answer_again() -> None:
    sent = [n * 10 * MS for n in range(8)]
    arrived = {"4": [1, None, 1, None, None, 1, 1, 1], "6": [1, 1, 1, None, None, None, 1, 1]}
    assert loaded.outage_ms(ProbeRun(0, 10, sent, arrived), 25 * MS) == 35
    assert loaded.rate_before([(0, 0), (500 * MS, 2000), (1000 * MS, 4000), (2000 * MS, 4100)], 1100 * MS) == 4000


@pytest.mark.parametrize(
    ("change", "check"),
    [
        ({"ratio": 1.21}, "outage"),
        ({"survived": 989}, "connections survive"),
        ({"established": 0, "survived": 0}, "connections survive"),
        ({"bulk_survived": False}, "iperf3 survives"),
        ({"false_moves": 1}, "false moves"),
        ({"flows_per_s": 4000}, "load was reached"),
    ],
)
def test_failover_under_load_benchmark_fails_each_missed_target(change: dict[str, float], check: str) -> None:
    good = loaded.LoadedCut(120, 125, 130, 1.08, 4990, 300, True, 1000, 990, 0)
    assert (failed(loaded.checks([good], 5000)), failed(loaded.checks([replace(good, **change)], 5000))) == (
        [],
        [check],
    )


def test_sync_cost_benchmark_fails_if_flows_are_skipped() -> None:
    cost = {"flows": "udp", "count": 1000, "ratio": {"sender": 0.5, "receiver": 1.6}}
    cost |= {"bgplb": {"replicas": 900}, "conntrackd": {"replicas": 1000}}
    resync = {"wanted": 1000, "entries": 1000, "replicas": 999, "seconds": 1.0}
    assert failed(sync_cost.checks([cost], resync)) == ["UDP receiver", "UDP replicas", "resync"]


@pytest.mark.parametrize("echoes", [1, 1000])
def test_traffic_generator_distinguishes_surviving_from_broken_connections(echoes: int) -> None:
    def echo(connection: socket.socket) -> None:
        with connection, suppress(OSError):
            for _ in range(echoes):
                connection.sendall(connection.recv(1))

    def serve() -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=echo, args=(server.accept()[0],), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        port = str(server.getsockname()[1])
        argv = LOCAL_PROGRAMS.script("flows", "tcp", "0", "1", "127.0.0.1", port, "5", port)
        result = json.loads(subprocess.run(argv, capture_output=True, check=True).stdout.splitlines()[-1])
        server.shutdown(socket.SHUT_RDWR)
    assert {survived for _, survived in result["kept"]} == {echoes > 1}


def test_throughput_benchmark_judges_rathole_only_if_it_took_part() -> None:
    paths = {"pool": "120", "plain": "50"}
    for peers, failures in (({}, 0), ({"rathole": "110"}, 1), ({"rathole": "90", "haproxy": "200"}, 0)):
        case = {"pools": 2, "figure": throughput.BULK, **throughput.compare(float, 2, paths | peers)}
        assert len(failed(throughput.rathole_checks([case]))) == failures


def test_throughput_benchmark_judges_new_connections_by_the_hand_written_setup() -> None:
    for by_hand, failures in (("100", []), ("120", ["connections/s, 2 pools, by hand"])):
        result = throughput.compare(float, 2, {"pool": "96", "plain": "200", "by_hand": by_hand})
        assert (result["ratio"], result["peers"]) == (0.48, {})
        cases = [{"pools": 2, "figure": figure, **result} for figure in (throughput.BULK, throughput.CONNECTIONS)]
        assert failed(throughput._by_hand_checks(cases)) == failures


def test_idle_benchmark_judges_the_largest_daemon_by_the_number_of_pools():
    rows = {"small": dict.fromkeys(scale.IDLE_LIMITS, 1), "large": dict(scale.IDLE_LIMITS)}
    assert failed(scale.idle_checks(rows, 1)) == []
    rows["large"]["rss_mb"] *= 1.5
    assert failed(scale.idle_checks(rows, scale.IDLE_POOLS)) == ["rss_mb"]
    assert failed(scale.idle_checks(rows, 2 * scale.IDLE_POOLS)) == []


@pytest.mark.parametrize(
    ("changes", "failures"),
    [
        ({}, []),
        ({"ratio": 1.3}, ["median outage"]),
        ({"alive": 29}, ["connections"]),
        ({"drain_alive": 29, "drain_lost": 1}, ["connections", "planned moves"]),
    ],
)
def test_egress_benchmark_judges_outage_connections_and_planned_moves(changes, failures):
    assert failed(egress_bench.checks([{"ratio": 1.0, "connections": 30, "alive": 30} | changes])) == failures


def test_instruction_benchmark_judges_each_figures_lowest_round() -> None:
    def rounds(*rows: tuple[int, int, int]) -> list[dict[str, int]]:
        return [dict(zip(instructions.FIGURES, row, strict=True)) for row in rows]

    counts = {"baseline": rounds((100, 1300, 50), (130, 1000, 50)), "bgplb": rounds((139, 1510, 99), (150, 1600, 99))}
    result = instructions.summarise("5.10", counts | {"variant": rounds((500, 5000, 500))})
    assert result["sites"]["bgplb"]["ratios"] == {"packet": 1.39, "connection": 1.51, "segment": 1.98}
    assert [(check["name"], check["ok"]) for check in result["checks"]] == [
        ("small UDP packet", True),
        ("TCP connection", False),
    ]


def test_instruction_benchmark_refuses_unusable_folders_before_it_starts(tmp_path) -> None:
    for options, message in (
        ({"save": tmp_path}, "must be a new folder"),
        ({"save": tmp_path / "no/parent"}, "must be a new folder"),
        ({"replay": tmp_path}, "has no site `baseline`"),
        ({"replay": tmp_path, "save": tmp_path / "new"}, "cannot be combined"),
    ):
        with pytest.raises(typer.BadParameter, match=message):
            instructions.command(**options)


def test_throughput_benchmarks_deny_list_keeps_its_length_and_needs_exposed_ports() -> None:
    assert parse_ranges("\n".join(exposed._denied(1000))).count(4) == 1000
    with pytest.raises(typer.BadParameter, match="needs --expose"):
        throughput.command(deny_ranges=1)


@pytest.mark.parametrize(("count", "ranks"), [(1, (1, 1)), (5, (1, 5)), (20, (6, 15)), (100, (40, 61))])
def test_confidence_interval_of_a_median_matches_the_sign_tests_table(count, ranks) -> None:
    assert throughput.median_interval(range(count, 0, -1)) == ranks
