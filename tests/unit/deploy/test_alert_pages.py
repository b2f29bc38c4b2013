"""Each fault pages once, whether Prometheus scrapes only the orchestrators or the agents too."""

import re
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.support.monitoring_files import ALERTS, RULES
from tests.support.pinned import pinned

pytestmark = [pytest.mark.slow, pytest.mark.servers]

ORCH, EDGE = 'job="bgplb-orchestrator",instance="orch-1"', 'job="bgplb-edge",instance="edge-1"'
ON, OFF, FALLS, RISES = "1x30", "0x30", "1x5 0x24", "0x5 1x24"
APPEARS, VANISHES = "_x6 1x24", "1x5 stale"
"""Values ten seconds apart. The fault begins after a minute."""

UP, HEARD, REFUSED = f"up{{{ORCH}}}", f"bgplb_edges_heard{{{ORCH}}}", f"bgplb_store_refused{{{ORCH}}}"
UNREACHABLE = f'bgplb_pool_unreachable{{{ORCH},pool="web",edge="edge-1",gateway="gw-a"}}'
AGENT_REFUSES = f'bgplb_agent_refuses_store{{{ORCH},role="edge",agent="edge-1"}}'
EDGE_UP, EDGE_REFUSED = f"up{{{EDGE}}}", f"bgplb_store_refused{{{EDGE}}}"
OWNER = f'bgplb_edge_pool_owner{{{EDGE},pool="web",gateway="gw-a"}}'
FAILING = f'bgplb_probe{{{EDGE},gateway="gw-a",word="failing"}}'
HEALTHY = {UP: ON, HEARD: ON, REFUSED: OFF, EDGE_UP: ON, EDGE_REFUSED: OFF, OWNER: ON, FAILING: OFF}
EDGE_GONE = {EDGE_UP: FALLS, OWNER: VANISHES}


def unserved(cause):
    return f'bgplb_pool_unserved{{{ORCH},pool="web",type="{cause}"}}'


FAULTS = {
    # The series that differ from HEALTHY; the pages with the orchestrators' job alone; those with the edge's too.
    "none": ({}, "", ""),
    "only Prometheus cannot reach the edge": (EDGE_GONE, "", ""),
    "the edge dies with etcd": (EDGE_GONE | {HEARD: FALLS}, "NoEdge", "NoEdge"),
    "the edge dies with the orchestrator": (EDGE_GONE | {UP: FALLS, HEARD: VANISHES}, "NoEdge", "NoEdge"),
    "the edge dies, and the pods are gone": (EDGE_GONE | {UP: VANISHES, HEARD: VANISHES}, "NoEdge", "NoEdge"),
    "the edge dies, and etcd lives": (
        EDGE_GONE | {HEARD: FALLS, unserved("EdgeDown"): APPEARS},
        "PoolUnserved",
        "NoEdge PoolUnserved",
    ),
    "etcd dies": ({HEARD: FALLS}, "NoEdge", ""),
    "etcd restarts": ({HEARD: "1x5 0 0 1x22"}, "", ""),
    "one orchestrator of two loses etcd": ({HEARD.replace("orch-1", "orch-2"): FALLS}, "", ""),
    "the owner dies without a leader": ({UNREACHABLE: APPEARS, FAILING: RISES}, "Outage", "Outage"),
    "the owner of a held pool dies": (
        {UNREACHABLE: APPEARS, FAILING: RISES, unserved("OwnerUnfit"): APPEARS},
        "PoolUnserved",
        "Outage PoolUnserved",
    ),
    "the owner dies, and the pool moves": ({UNREACHABLE: "_x6 1 stale", FAILING: RISES, OWNER: VANISHES}, "", ""),
    "a scrape catches the leader's move": ({unserved("FailureDetected"): "_x6 1 stale"}, "", ""),
    "the leader's move is stuck": ({unserved("FailureDetected"): APPEARS}, "PoolUnserved", "PoolUnserved"),
    "the edge refuses etcd": (
        {AGENT_REFUSES: APPEARS, EDGE_REFUSED: RISES, HEARD: FALLS},
        "StoreRefused",
        "StoreRefused",
    ),
    "the orchestrator refuses etcd": ({REFUSED: RISES, HEARD: FALLS}, "StoreRefused", "StoreRefused"),
    "Prometheus has not found the pods yet": (dict.fromkeys(HEALTHY, "_"), "", ""),
}
ALL_PAGES = 'count by (alertname, bgplb_site) (max_over_time(ALERTS{severity="page",alertstate="firing"}[5m]))'


def series_of(fault, scrapes_edge, site):
    series = HEALTHY | FAULTS[fault][0]
    return [
        {"series": name.replace("{", f'{{bgplb_site="{site}",') if site else name, "values": values}
        for name, values in series.items()
        if scrapes_edge or EDGE not in name
    ]


def pages_of(fault, scrapes_edge, site):
    label = f',bgplb_site="{site}"' if site else ""
    names = FAULTS[fault][1 + scrapes_edge].split()
    return [{"labels": f'{{alertname="Bgplb{name}"{label}}}', "value": 1} for name in names]


def assert_alerts(folder: Path, series, expected, query=ALL_PAGES):
    test = {
        "interval": "10s",
        "input_series": series,
        "promql_expr_test": [{"expr": query, "eval_time": "4m", "exp_samples": expected}],
    }
    file = folder / "tests.yaml"
    file.write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "evaluation_interval": "1s", "tests": [test]}))
    done = subprocess.run([pinned("promtool"), "test", "rules", file], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_each_fault_raises_its_pages_once_and_only_for_its_site(tmp_path: Path):
    """Each case is a site with the same names as all others. One has no label, like the only site of a Prometheus."""
    sites = [(fault, edge, f"{fault}{', agents too' * edge}") for fault in FAULTS for edge in (False, True)]
    sites.append(("the edge dies with the orchestrator", False, ""))
    series, pages = ([each for site in sites for each in of(*site)] for of in (series_of, pages_of))
    assert_alerts(tmp_path, series, pages)


def test_another_sites_leader_does_not_count(tmp_path: Path):
    series = {
        f'bgplb_leader{{{ORCH},bgplb_site="led"}}': ON,
        f'bgplb_leader{{{ORCH},bgplb_site="leaderless"}}': FALLS,
        f'bgplb_leader{{{ORCH},bgplb_site="dead"}}': VANISHES,
        f'up{{{ORCH},bgplb_site="dead"}}': FALLS,
    }
    assert_alerts(
        tmp_path,
        [{"series": name, "values": values} for name, values in series.items()],
        [{"labels": f'{{bgplb_site="{site}"}}', "value": 1} for site in ("leaderless", "dead")],
        'count by (bgplb_site) (ALERTS{alertname="BgplbNoLeader",alertstate="firing"})',
    )


@pytest.mark.quick
def test_every_rule_keeps_the_sites_apart():
    for name, rule in RULES.items():
        assert not re.search(r"\b(max|min|sum|count)\(|\b(by|on) \((?!bgplb_site\b)", rule["expr"]), name
