"""What the status, `expose` and `verify` make of the edges' outside checks."""

import pytest
from msgspec import to_builtins

from fsm.health.public_ports import blocked_faults
from fsm.records.forwarding import PortMapping
from fsm.records.public_ports import Standing
from orchestrator.expose.progress import outcome
from orchestrator.status.outside import UNPROVEN_NOTE
from orchestrator.status.verdict import verdict, with_verdict
from orchestrator.verify import outside
from tests.support.cli.documents import edge, pool, pool_spec, site
from tests.support.cli.stored_site import status

WEB = PortMapping("", "tcp", 443, 443, "192.0.2.1")
ACKNOWLEDGED = [{"ids": ["blocked/edge-1/443/tcp"], "urgent": True, "until": "2031-01-01T00:00:00Z", "reason": "CDN"}]


def blocked(standing=Standing.UNREACHED):
    return to_builtins(list(blocked_faults({WEB: {443: standing}}, lambda mapping: "203.0.113.10")))


def test_a_port_that_nothing_has_reached_is_not_served_until_that_is_acknowledged():
    raw = site(edges=[edge(faults=blocked())])
    found = verdict(raw)
    assert found["word"] == "UNKNOWN" and "provider's firewall" in found["cause"]
    assert "cannot confirm that clients can connect to web" in found["text"]
    assert verdict(raw | {"acknowledged": ACKNOWLEDGED})["word"] == "OK"


def test_a_port_that_another_server_serves_is_one_problem():
    edges = [edge(faults=blocked(), independent=True), edge(name="edge-2", independent=True)]
    assert verdict(site(edges=edges))["word"] == "DEGRADED"
    server = {"name": "edge-1", "state": "Proving", "closed": ["443/tcp"], "drained": False, "faults": []}
    assert verdict(site(edges=edges, servers=[server]))["reason_codes"] == ["ServerFaulty"]


@pytest.mark.parametrize(
    ("result", "faults", "acknowledged", "state"),
    [
        ("untried", [], [], "pending"),
        ("blocked", [], [], "pending"),
        ("blocked", blocked(), [], "down"),
        ("blocked", blocked(), ACKNOWLEDGED, "served"),
        ("blocked", blocked(Standing.CLOSED), ACKNOWLEDGED, "down"),
        ("retesting", [], [], "served"),
        ("unproven", [], [], "served"),
    ],
)
def test_expose_waits_for_the_first_result_and_fails_for_a_blocked_port(cli_site, result, faults, acknowledged, state):
    raw = status(cli_site) | {"acknowledged": acknowledged}
    raw["pools"][0]["outside"], raw["edges"][0]["faults"] = {"edge-1": result}, faults
    found = outcome(with_verdict(raw), pool_spec(cli_site))
    assert (found.state, UNPROVEN_NOTE in found.notes) == (state, result == "unproven")


def test_verify_names_a_blocked_port_and_an_unproven_one():
    raw = site(pool(outside={"edge-1": "blocked"}), edges=[edge(faults=blocked())])
    (text,) = outside.failures(raw, raw["pools"][0])
    assert "provider's firewall" in text and not outside.is_inconclusive(raw, raw["pools"][0])
    raw = site(pool(outside={"edge-1": "unproven"}))
    assert outside.is_inconclusive(raw, raw["pools"][0]) and verdict(raw)["notes"] == [f"web: {UNPROVEN_NOTE}"]
    assert not outside.is_inconclusive(site(), pool())
