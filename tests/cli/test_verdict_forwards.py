"""What the status says of a forwarded service that is not checked, or that no longer sees its clients' addresses."""

from dataclasses import replace

import pytest

from fsm.records import AgentRecord, NodePoolReport
from fsm.records.forwarding import Forward, digest
from orchestrator.status.records import Reader
from orchestrator.status.verdict import verdict
from tests.cli.stand_ins import KEYS, POOL
from tests.cli.test_verdict import seen
from tests.cli.test_verdict_tcp_probe import NO_TCP, change_spec
from tests.cli.test_view import items, status


def forward(on_stage, to, **settings):
    forwards = (Forward("192.0.2.10", "tcp", 80, 80, to, 80, **settings),)
    change_spec(on_stage, forwards=forwards)
    for name, address in (("gw-a", "192.168.1.11"), ("gw-b", "192.168.1.12")):
        report = NodePoolReport(7, name == "gw-a", True, service="passing", forwarded=digest(forwards))
        on_stage.put(KEYS.observed("node", name, "pool", POOL), report)
        key = KEYS.agent("node", name)
        on_stage.put(key, replace(Reader(items(on_stage), KEYS).one(key, AgentRecord), lan_address=address))
    return verdict(status(on_stage))


def test_an_unchecked_service_is_ok_with_a_note_and_proves_nothing(on_stage):
    found = forward(on_stage, "192.168.1.20", check="None")
    assert (found["word"], found["notes"]) == ("OK", [f"{POOL}: the service is not checked"])
    seen(on_stage, gw_a=NO_TCP, gw_b=NO_TCP)
    assert verdict(status(on_stage))["word"] == "UNKNOWN"


@pytest.mark.parametrize(("to", "noted"), [("192.168.1.12", True), ("192.168.1.11", False), ("192.168.1.20", False)])
def test_a_service_on_the_standby_is_noted_to_miss_client_addresses(on_stage, to, noted):
    found = forward(on_stage, to)
    assert found["word"] == "OK"
    assert [f"pool move {POOL} --to gw-b" in note for note in found["notes"]] == [True] * noted
