"""Network conditions: the emulator's timing, the topology, and figures on a path with delay."""

from dataclasses import replace
from statistics import mean

import pytest
from bgplb_lab import checks, report, standard, uplinks
from bgplb_lab.conditions import IDEAL, WAN, Conditions
from bgplb_lab.guest.link_emulator import Direction
from bgplb_lab.lab import TOPOLOGY_ADAPTER
from bgplb_lab.pods.nodes import VXLAN_PORT
from bgplb_lab.probes import ProbeRun
from bgplb_lab.topology import FABRIC, LOCAL_PROGRAMS, Role

from tests.unit.lab.measurements import GOOD

LONG = Conditions(rtt_ms=300, jitter_percent=10)


def test_jitter_keeps_order_bounds_and_mean_at_a_high_packet_rate() -> None:
    link, sent = Direction(0.150, 0.015, 0, 0), [n / 1000 for n in range(60_000)]
    arrivals = [link.arrival(at, 1250) for at in sent]
    delays = [arrival - at for arrival, at in zip(arrivals, sent, strict=True)]
    assert arrivals == sorted(arrivals)
    assert 0.135 <= min(delays) < 0.140 and 0.160 < max(delays) <= 0.165
    assert mean(delays) == pytest.approx(0.150, abs=0.002)


def test_link_emulator_paces_a_burst_at_its_rate_and_drops_what_overflows_the_queue() -> None:
    link = Direction(0.04, 0, 10e6, 0.4005)
    arrivals = [link.arrival(0, 1250) for _ in range(500)]
    assert arrivals[:400] == pytest.approx([0.04 + n / 1000 for n in range(1, 401)])
    assert set(arrivals[400:]) == {None}
    assert link.arrival(1, 1250) == pytest.approx(1.041)


def test_ideal_network_conditions_leave_the_topology_unchanged() -> None:
    lab = standard.topology()
    assert uplinks.apply(lab, IDEAL, LOCAL_PROGRAMS) == lab
    assert not lab.taps and not lab.machines[FABRIC].services


@pytest.mark.parametrize("shared", [False, True])
def test_tunnels_and_etcd_traffic_cross_the_same_emulator(shared: bool) -> None:
    lab = standard.topology(standard.Options(edges=2, gateways=3, network=replace(WAN, shared_nat=shared)))
    assert len(lab.with_role(Role.NAT_BOX)) == (1 if shared else 3)
    for nat_box, emulator in zip(lab.with_role(Role.NAT_BOX), lab.machines[FABRIC].services, strict=True):
        inner = [lab.taps[word] for word in emulator.argv if word in lab.taps][::2]
        ports = [port for _, port in uplinks.ports(lab, nat_box)]
        assert [port.name for port in ports] == ["out0", "out1", *["mgmt0"] * (3 if shared else 1)]
        assert {port.segment for port in ports} == set(inner)
    assert max(map(len, (*lab.taps, *lab.bridges))) <= 15
    assert TOPOLOGY_ADAPTER.validate_json(TOPOLOGY_ADAPTER.dump_json(lab)) == lab


def test_probe_reply_counts_as_late_only_beyond_the_emulated_path_delay() -> None:
    run = ProbeRun(0, 2.0, [0, 0, 0], {"4": [349_000_000, 351_000_000, None]}, LONG.late_after_ms())
    assert (run.subrange(0, 3).counts.late, run.counts.lost) == (1, 1)


@pytest.mark.parametrize(("floor_ms", "ok"), [(153, False), (280, True), (400, False)])
def test_baseline_includes_the_one_way_delay(floor_ms: int, ok: bool) -> None:
    assert checks.floor_is_bfd(replace(GOOD, network=LONG, baseline_ms=floor_ms))[0] is ok


@pytest.mark.parametrize(("network", "floor_ms", "limit_ms"), [(IDEAL, 100, 60), (LONG, 250, 415)])
def test_benchmark_outage_limit_includes_the_network_delay_only_once(
    network: Conditions, floor_ms: int, limit_ms: int
) -> None:
    cuts = [report.CutResult(floor_ms, limit_ms + extra, 0, 0, 0, 0, 0, 0, 0, {}) for extra in (-1, 1)]
    assert [report.outage_target([cut], network).ok for cut in cuts] == [True, False]


def test_firewalls_of_real_nodes_admit_the_overlay_and_clients_of_any_pod() -> None:
    lab = standard.topology(standard.Options(pods=True, network=Conditions(firewalls=True)))
    for name in ("gw-a", "gw-b", "worker-1"):
        rules = lab.machines[name].nft
        assert rules.count("policy drop") == 2
        assert f"udp dport {VXLAN_PORT} accept" in rules
        assert ('iifname "bgplb-*" accept' in rules) == (name in lab.gateways)
