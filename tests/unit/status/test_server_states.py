"""The servers' states in the commands, and the leader's answers to `bgplb server drain`."""

import json
from dataclasses import replace

import pytest
from msgspec import to_builtins

from fsm.records import AgentRecord, Request
from fsm.records.forwarding import PortMapping
from fsm.records.servers import DRAIN_KIND, STATE_KIND, ServerMark, ServerRecord, ServerTransition
from orchestrator.client.errors import ExitCode
from orchestrator.leader.requests import decide
from orchestrator.status.host_warnings import add_host_warnings
from orchestrator.status.server_views import LocalView, ServerViews
from orchestrator.status.verdict import verdict
from orchestrator.status.view import cache_from_snapshots
from orchestrator.store.port import Delete
from tests.support.cli.documents import DEAD_A, ON_EDGE, edge, fault, pool, site
from tests.support.cli.fakes import KEYS, NOON_MS

FIRST = ServerRecord("edge-1", "edge-gateway", "Serving", NOON_MS, listed_in=("www.example.net",), ttl_s=60)
SECOND = replace(FIRST, name="edge-2")
OUT = replace(FIRST, state="Drained", drain="why", listed_in=())
DRAIN = "server", "drain", "edge-1", "--reason", "new kernel"


@pytest.fixture
def store(cli_site):
    def put(*records):
        leader = AgentRecord("orch-1", "orchestrator", "i", "1")
        cli_site.put(KEYS.agent("orchestrator", "orch-1"), leader)
        for record in records:
            cli_site.put(KEYS.spec(STATE_KIND, record.name), record)

    put(FIRST, SECOND)
    return put


@pytest.mark.parametrize(
    ("fields", "word", "text"),
    [
        ({"state": "Proving"}, "OK", "Proving"),
        ({"state": "Drained", "drain": "why"}, "OK", "bgplb server undrain edge-2"),
        ({"state": "Down"}, "DEGRADED", "server edge-2 is down: no gateway hears it; if it is gone for good"),
        ({"state": "Faulty", "cause": "it has no route"}, "DEGRADED", "server edge-2: it has no route"),
        ({"closed": ("443/tcp",)}, "DEGRADED", "443/tcp does not answer at the address of server edge-2"),
    ],
)
def test_status_follows_a_servers_state_while_a_leader_keeps_it(bgplb, cli_site, store, fields, word, text):
    store(replace(SECOND, **fields))
    shown = " ".join(bgplb("status").output.split())
    assert shown.startswith(word) and text in shown
    cli_site.server.commit([Delete(KEYS.leader)])
    assert "edge-2" not in bgplb("status").output


def test_the_dump_and_the_history_have_the_servers_transitions(bgplb, store):
    store(replace(SECOND, history=(ServerTransition(NOON_MS, "Serving", "Down", "Lost", "no gateway hears it"),)))
    assert "Serving -> Down (Lost): no gateway hears it" in bgplb("fsm", "dump", "--history", "1").output
    assert "server edge-2" in bgplb("history").output
    assert [each["history"] for each in json.loads(bgplb("fsm", "dump", "-o", "json").output)["servers"]] == [[], []]
    assert "`OwnFault`" in bgplb("fsm", "table", "--kind", "server").output


@pytest.mark.parametrize(
    ("other", "gateway", "down_services", "word"),
    [
        ("Down", None, {"gw-b": ["web"]}, "DEGRADED"),
        ("Down", None, {"gw-a": ["web"]}, "OUTAGE"),
        ("Down", DEAD_A, {}, "OUTAGE"),
        ("Unknown", DEAD_A, {}, "UNKNOWN"),
    ],
)
def test_without_etcd_a_servers_own_view_proves_an_outage_only_if_it_is_the_last(other, gateway, down_services, word):
    local = LocalView(site(a=gateway, machine=ON_EDGE), down_services)
    views = ServerViews(lambda: [FIRST, replace(SECOND, state=other)], lambda: local)
    stale = site(pool(label="Shop"), age_ms=9000, edges=[edge(endpoint="203.0.113.10")])
    status = views.completing(lambda: stale, is_stale=True)()
    assert status["edges"][0]["endpoint"] == "203.0.113.10"
    found = verdict(status)
    assert (found["word"], status["pools"][0]["label"]) == (word, "Shop")
    assert "the view of edge-1 alone" in str(found["reasons"])
    assert ("run on edge-1: bgplb server remove edge-2" in str(found["reasons"])) == (other == "Down")
    assert "StoreStale" in found["reason_codes"]
    assert ("edge-1 does not serve" in found["text"]) == (word == "UNKNOWN")


def mapped_at(address):
    return {"port_mappings": [to_builtins(PortMapping(address, "tcp", 443, 443, "192.0.2.1"))]}


@pytest.mark.parametrize(
    ("kind", "other", "fields", "is_note"),
    [
        ("no-family", {}, {}, True),
        ("kept-port", {}, mapped_at(""), True),
        ("kept-port", {"endpoint": "203.0.113.10"}, mapped_at("203.0.113.10"), True),
        ("kept-port", {"endpoint": "203.0.113.10"}, mapped_at("203.0.113.20"), False),
        ("in-use", {}, {}, False),
        ("no-family", {"agent": "expired"}, {}, False),
        ("no-family", {"group": "another"}, {}, False),
        ("no-family", {}, {"blocked_at": ["edge-1", "edge-2"]}, False),
    ],
)
def test_what_a_server_skips_is_a_note_only_while_another_serves_it(kind, other, fields, is_note):
    skipping = edge(name="edge-2", independent=True, faults=[fault(kind) | {"detail": "skipped"}])
    found = verdict(add_host_warnings(site(pool(**fields), edges=[edge(independent=True, **other), skipping]), ()))
    assert (found["word"] == "OK") is ("edge-2: skipped" in str(found["notes"])) is is_note
    assert ("skipped" in str(found["reasons"])) is not is_note


@pytest.mark.parametrize(
    ("host", "fields", "is_listed"),
    [
        ("edge-2", {}, False),
        ("edge-1", {}, True),
        ("edge-2", {"subject": "80/tcp"}, True),
        ("edge-2", {"certain": True}, True),
        ("edge-2", {"kind": "dropped"}, True),
    ],
    ids=["the same", "another server", "another port", "it was reached before", "another kind"],
)
def test_a_port_never_reached_is_not_listed_again_if_the_servers_state_has_it_as_closed(host, fields, is_listed):
    blocked = fault("blocked", certain=False) | {"subject": "443/tcp"} | fields
    edges = [edge(name=name, faults=[blocked]) if name == host else edge(name=name) for name in ("edge-1", "edge-2")]
    server = {"name": "edge-2", "state": "Serving", "closed": ["443/tcp"], "faults": [], "drained": False}
    codes = verdict(site(edges=edges, servers=[server]))["reason_codes"]
    assert sorted(codes) == (["PathFault", "ServerFaulty"] if is_listed else ["ServerFaulty"])


@pytest.mark.parametrize(
    ("changes", "exit_code", "took_s"),
    [
        ({3: OUT}, 0, 68),
        ({3: OUT, 20: FIRST, 30: OUT}, 0, 95),
        ({3: replace(FIRST, drain="why")}, ExitCode.TIMED_OUT, 60),
    ],
    ids=["removed", "put back meanwhile", "never removed"],
)
def test_drain_waits_out_the_ttl_from_the_last_removal(bgplb, cli_site, store, monkeypatch, changes, exit_code, took_s):
    clock, sleep, began_s = cli_site.clock, cli_site.clock.sleep, cli_site.clock.now()

    async def passing(seconds):
        await sleep(seconds)
        store(*(record for at_s, record in changes.items() if at_s <= clock.now() - began_s))

    monkeypatch.setattr(clock, "sleep", passing)
    done = bgplb(*DRAIN)
    assert done.exit_code == exit_code and took_s <= clock.now() - began_s < took_s + 3
    assert ("still in www.example.net" if exit_code else "safe to reboot") in done.output


def test_an_unknown_server_is_not_sent_to_the_leader(bgplb, cli_site):
    assert bgplb("server", "undrain", "x", "--reason", "r").exit_code == ExitCode.NOT_FOUND
    assert not cli_site.leader.requests


def answer(cli_site, verb="server-drain", subject="edge-1"):
    cache = cache_from_snapshots({}, cli_site.server.items, KEYS)
    decision = decide(Request("r", verb, subject, reason="r"), cache, {})
    assert decision.accepted == bool(decision.writes)
    return "" if decision.accepted else decision.answer


def test_the_leader_drains_a_server_only_if_another_can_take_all_its_clients(cli_site, store):
    assert not answer(cli_site) and "not drained" in answer(cli_site, "server-undrain")
    store(replace(SECOND, state="Proving"))
    assert "edge-2 is Proving" in answer(cli_site)
    store(replace(SECOND, closed=("443/tcp",)))
    assert "no other server serves 443/tcp" in answer(cli_site)
    assert "no port" in answer(cli_site, "server-accept") and not answer(cli_site, "server-accept", "edge-2")
    store(SECOND)
    cli_site.put(KEYS.spec(DRAIN_KIND, "edge-2"), ServerMark("a moment ago"))
    assert "edge-2 is Drained" in answer(cli_site) and not answer(cli_site, "server-undrain", "edge-2")


def test_warnings_need_no_list_of_edges():
    assert add_host_warnings({}, ()) == {}
