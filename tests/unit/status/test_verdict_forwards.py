"""What the status says of a forwarded service that is not checked, or that no longer sees its clients' addresses."""

from dataclasses import replace

import pytest

from fsm.problems import is_standing
from fsm.records import AgentRecord, NodePoolReport
from fsm.records.forwarding import Forward, digest
from orchestrator.status.records import Reader
from orchestrator.status.verdict import verdict
from tests.support.cli.fakes import KEYS, POOL
from tests.support.cli.stored_site import items, status
from tests.support.cli.verdicts import NO_TCP, change_spec, set_observations


def forward(on_stage, to, **settings):
    forwards = (Forward("192.0.2.10", "tcp", 80, 80, to, 80, **settings),)
    change_spec(on_stage, forwards=forwards, hiding_ports=(forwards[0].label,))
    for name, address in (("gw-a", "192.168.1.11"), ("gw-b", "192.168.1.12")):
        report = NodePoolReport(7, name == "gw-a", True, service="passing", forwarded=digest(forwards))
        on_stage.put(KEYS.observed("node", name, "pool", POOL), report)
        key = KEYS.agent("node", name)
        on_stage.put(key, replace(Reader(items(on_stage), KEYS).one(key, AgentRecord), lan_address=address))
    return verdict(status(on_stage))


def test_unchecked_service_gets_a_note_and_does_not_replace_the_tcp_probe(cli_site):
    found = forward(cli_site, "192.168.1.20", check="None")
    assert (found["word"], found["notes"]) == ("OK", [f"{POOL}: the service is not checked"])
    set_observations(cli_site, gw_a=NO_TCP, gw_b=NO_TCP)
    assert verdict(status(cli_site))["word"] == "UNKNOWN"


@pytest.mark.parametrize(("to", "noted"), [("192.168.1.12", True), ("192.168.1.11", False), ("192.168.1.20", False)])
def test_a_service_on_the_standby_is_noted_to_miss_client_addresses(cli_site, to, noted):
    found = forward(cli_site, to)
    assert found["word"] == "OK"
    assert [f"pool move {POOL} --to gw-b" in note for note in found["notes"]] == [True] * noted


def test_hidden_clients_that_nobody_chose_are_one_problem_that_stops_no_upgrade(cli_site):
    before = forward(cli_site, "192.168.1.20")
    assert before["word"] == "OK"
    change_spec(cli_site, hiding_ports=())
    found = verdict(status(cli_site))
    (problem,) = found["problems"]
    assert found["word"] == "DEGRADED" and "192.0.2.10:80/tcp take every client" in problem["text"]
    assert is_standing(problem["ids"][0].partition("/")[0])
    set_observations(cli_site, gw_b=NO_TCP)
    assert "take every client" not in verdict(status(cli_site))["cause"]
