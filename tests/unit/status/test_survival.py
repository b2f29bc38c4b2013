"""What `bgplb status` and `bgplb expose` say about a site with several servers."""

import pytest

from fsm.records import EdgeGatewaySpec, EdgeSpec
from orchestrator.client.status import fetch_status
from orchestrator.expose.server import mapping_address
from orchestrator.status.exposures import public_addresses
from orchestrator.status.verdict import verdict


@pytest.fixture
def site(cli_site):
    """Return a function that builds the status of servers that are named by letters."""

    def build(servers, voters, dead="", silent=()):
        status = fetch_status(cli_site.environment, None, None, None)
        assert "survival" not in status["verdict"]
        agents = [{"name": name, "agent": "expired" if name in dead else "fresh"} for name in servers]
        edges = [status["edges"][0] | x | {"independent": True, "dead": x["name"] in dead} for x in agents]
        etcd = {"members": len(voters), "silent": list(silent), "voters": [f"etcd-{name}" for name in voters]}
        return status | {"edges": edges, "orchestrators": agents, "etcd": etcd}

    return build


@pytest.mark.parametrize(
    ("servers", "voters", "dead", "silent", "survives", "needed"),
    [
        ("ab", "a", "", "", "traffic", "a"),
        ("ab", "1", "", "", "traffic", ["etcd-1"]),
        ("ab", "a", "b", "", "nothing", "a"),
        ("abc", "abc", "", "", "everything", ""),
        ("abc", "a", "", "", "traffic", "a"),
        ("abc", "ab", "", "", "traffic", "ab"),
        ("abc", "", "", "", "traffic", ""),
        ("abc", "abc", "a", "", "traffic", "bc"),
        ("abc", "abc", "", "a", "traffic", "abc"),
        ("abcd", "abc", "d", "", "everything", ""),
    ],
)
def test_survival_follows_the_voters_and_the_live_servers(site, servers, voters, dead, silent, survives, needed):
    found = verdict(site(servers, voters, dead, silent))
    assert (found["survival"]["survives"], found["survival"]["needed_for_changes"]) == (survives, list(needed))
    assert found["word"] == ("DEGRADED" if dead or silent else "OK")


def test_a_server_that_cannot_serve_a_pool_is_no_spare(site):
    blocked, cut_off = site("ab", "a"), site("ab", "a")
    blocked["pools"][0]["blocked_at"], cut_off["edges"][1]["gateways"] = ["b"], {}
    for status in (blocked, cut_off):
        assert "the loss of a is an outage" in verdict(status)["survival"]["text"]


def test_an_exposure_on_one_address_is_named_as_the_exception(site):
    status = site("abc", "abc")
    status["pools"][0]["port_mappings"] = [{"address": "203.0.113.1"}]
    assert "what uses 203.0.113.1 is lost" in verdict(status)["survival"]["text"]


def test_stale_data_promises_nothing(site):
    status = site("abc", "abc")
    status["store"]["age_ms"] = 60_000
    assert verdict(status)["survival"]["survives"] == "unknown"


def test_only_an_exposure_without_an_address_is_on_every_server():
    endpoints = own, other = ["203.0.113.1", "203.0.113.2"]
    group = EdgeGatewaySpec("g", (EdgeSpec("a", own, 1), EdgeSpec("b", other, 1)), (), 2, decided_by="edges")
    assert public_addresses("", endpoints, ipv6=False) == endpoints
    assert public_addresses(mapping_address(other, group, {own}), endpoints, ipv6=False) == [other]
