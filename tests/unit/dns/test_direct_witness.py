"""What an orchestrator's pod concludes from its own handshakes while it has no etcd."""

import asyncio
from types import SimpleNamespace

import pytest

from fsm.records.reports import EdgeView
from orchestrator.dns import evidence
from orchestrator.dns.evidence import Server

VOTER, LEARNER = "203.0.113.1", "203.0.113.2"
SERVERS = [Server("voter", "g", VOTER, (VOTER,)), Server("learner", "g", LEARNER, (LEARNER,))]
HOME_IS_DOWN = dict.fromkeys((VOTER, LEARNER), TimeoutError)


@pytest.mark.parametrize(
    ("story", "expected"),
    [
        ([(15, {VOTER: TimeoutError})], EdgeView(("learner",), ("voter",))),
        ([(30, {VOTER: ConnectionRefusedError})], EdgeView(("learner", "voter"), ())),
        ([(30, {LEARNER: TimeoutError})], EdgeView(("voter",), ())),
        ([(30, HOME_IS_DOWN)], EdgeView((), ())),
        ([(30, HOME_IS_DOWN), (8, {VOTER: TimeoutError})], EdgeView(("learner",), ())),
    ],
    ids=["power cut", "etcd stopped", "firewall", "home line down", "home line returning"],
)
async def test_only_a_silent_member_is_lost_and_only_while_another_server_answers(monkeypatch, story, expected):
    now_s, errors = 0.0, {}

    async def handshake(address, port, _timeout_s):
        assert port == 2379
        if address in errors:
            raise errors[address]

    monkeypatch.setattr(evidence, "handshake", handshake)
    witness = evidence.DirectWitness([f"https://{VOTER}:2379"], SimpleNamespace(now=lambda: now_s))
    for seconds, failing in story:
        errors = failing
        for _ in range(2 * seconds):
            now_s += 0.5
            view = witness.view(SERVERS)
            await asyncio.sleep(0)
    assert view == expected
