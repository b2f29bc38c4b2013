"""The verdict when pings pass through a pool's owner but the edge's TCP probe does not."""

from dataclasses import replace

import pytest

from fsm.records import GatewayObservation, HealthCheck, NodePoolReport
from orchestrator.status.verdict import verdict
from tests.support.cli.fakes import KEYS, POOL, FakeSite
from tests.support.cli.fixtures import Run
from tests.support.cli.stored_site import status
from tests.support.cli.verdicts import NO_TCP, UP, change_spec, lines, set_observations


@pytest.mark.parametrize("result", ["failing", "unknown"], ids=["stopped passing", "never passed"])
def test_a_pool_is_not_counted_as_served_when_the_tcp_probe_fails_everywhere(
    bgplb: Run, cli_site: FakeSite, result: str
) -> None:
    blocked = replace(UP, new_connections=result)
    set_observations(cli_site, gw_a=blocked, gw_b=blocked)
    own = "the TCP probe (port 443) does not pass through gw-a"
    cause = "new connections from edge-1 are blocked on the way to all gateways" if result == "failing" else own
    summary, *rest = lines(bgplb)
    assert summary == f"UNKNOWN: {cause}; 1 of 1 pools unconfirmed, cannot confirm that clients can connect to {POOL}."
    assert f"{POOL}: {own}, and no healthCheck is known to pass" in [line.lstrip(" -") for line in rest]


@pytest.mark.parametrize(("check", "word"), [("passing", "DEGRADED"), ("unknown", "UNKNOWN"), ("failing", "OUTAGE")])
def test_status_verdict_follows_the_service_health_check_when_the_tcp_probe_fails(
    cli_site: FakeSite, check: str, word: str
) -> None:
    set_observations(cli_site, gw_a=NO_TCP, gw_b=NO_TCP)
    change_spec(cli_site, health_check=HealthCheck("192.0.2.10", 80))
    cli_site.put(KEYS.observed("node", "gw-a", "pool", POOL), NodePoolReport(7, True, True, service=check))
    assert verdict(status(cli_site))["word"] == word


@pytest.mark.parametrize(
    ("owner", "standby", "served"),
    [
        pytest.param(NO_TCP, UP, 0, id="owner only"),
        pytest.param(UP, NO_TCP, 1, id="standby only"),
        pytest.param(replace(NO_TCP, ipv4=UP, ipv6=NO_TCP), UP, 1, id="other family"),
        pytest.param(GatewayObservation("up", "passing"), UP, 1, id="not settled"),
    ],
)
def test_pool_counts_as_served_by_the_tcp_probe_of_its_own_gateway_and_ip_family_only(
    cli_site: FakeSite, owner: GatewayObservation, standby: GatewayObservation, served: int
) -> None:
    change_spec(cli_site, addresses=("192.0.2.0/26",))
    set_observations(cli_site, gw_a=owner, gw_b=standby)
    assert f"1 of 1 pools {'served' if served else 'unconfirmed'}" in verdict(status(cli_site))["text"]
