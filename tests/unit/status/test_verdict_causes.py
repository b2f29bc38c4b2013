"""Which reason of a verdict explains which, and how reasons are worded for special cases and shards."""

import pytest

from orchestrator.migrations.releases import OLDEST_SUPPORTED, WAYS_OUT
from orchestrator.status.host_reasons import gateway_problem, gateway_problems, unused_ports
from orchestrator.status.verdict import UNPROVEN, displayed_states, incidents, verdict
from tests.support.cli.documents import (
    BLOCKED_PROBE,
    DEAD_A,
    DEAD_B,
    STALE_EDGE,
    STRANDED,
    V6,
    condition,
    edge,
    fault,
    faulty_a,
    gateway,
    pool,
    ranked_reasons,
    site,
)
from tests.support.cli.incidents import CLOSED_PORT, SILENT, UP, both

SILENT_ORCHESTRATOR = [{"name": "edge-1", "agent": "expired"}]
DEAD_SERVER = [edge(agent="expired", dead=True)]
REFUSING = {"age_ms": 0, "refusal": "full"}
CLOSED = fault("closed")


def unready(*codes, judgement="none", **fields):
    return gateway("gw-b", judgement, not_ready_codes=codes, **{"agent": "fresh", **fields})


def faulty_b(*arguments):
    return gateway("gw-b", faults=[fault(*arguments)])


def spread(first, second, **fields):
    shards = [first | {"name": "web.0"}, second | {"name": "web.1", "owner": "gw-b"}]
    conditions = {x["type"]: x for x in (*second["conditions"], *first["conditions"])}.values()
    return pool(*conditions, shards=[each | {"target": None} for each in shards], spread=2, **fields)


def folded(status):
    return "; ".join(" > ".join(each.code for each in (cause, *rest)) for cause, rest in incidents(status))


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        (site(pool("Suspect"), a=gateway("gw-a", "suspect")), "GatewayNotReady > Suspect"),
        (site(pool("Suspect"), b=unready()), "GatewayNotReady; Suspect"),
        (site(pool("FewStandbys"), b=unready()), "GatewayNotReady > FewStandbys"),
        (site(pool("FewStandbys", group="other"), b=unready()), "GatewayNotReady; FewStandbys"),
        (site(pool("FlowsUnprotected"), b=unready()), "GatewayNotReady; FlowsUnprotected"),
        (site(pool("FlowsUnprotected"), b=unready(agent="stale")), "GatewayNotReady > FlowsUnprotected"),
        (site(pool("FlowsUnprotected"), b=unready(judgement="unfit")), "GatewayNotReady > FlowsUnprotected"),
        (site(pool("FlowsUnprotected"), b=unready(shutdown="starting")), "GatewayNotReady > FlowsUnprotected"),
        (site(b=unready("NoEdge"), edges=STALE_EDGE), "EdgeNotReporting > GatewayNotReady"),
        (site(b=unready("NoEdge", "PreconditionsUnmet"), edges=STALE_EDGE), "EdgeNotReporting; GatewayNotReady"),
        (site(b=unready("SessionDown"), edges=[edge(faults=[CLOSED])]), "PathFault > GatewayNotReady"),
        (site(b=unready("SessionDown", agent="stale"), edges=[edge(faults=[CLOSED])]), "PathFault; GatewayNotReady"),
        (
            site(b=unready("SessionDown"), edges=[edge(faults=[CLOSED | {"mapping": "80"}])]),
            "PathFault; GatewayNotReady",
        ),
        (site(b=unready("LanLost", faults=[fault("lan-route")])), "PathFault > GatewayNotReady"),
        (site(b=unready(judgement="impaired", faults=[fault()])), "PathFault > GatewayNotReady"),
        (site(b=unready(faults=[fault()])), "PathFault; GatewayNotReady"),
        (site(a=faulty_a(), b=unready(judgement="dead", shutdown="starting")), "GatewayNotReady; PathFault"),
        (site(b=faulty_b() | {"unproven": ["no reply"]}), "PathFault > PathUnproven"),
        (site(a=faulty_a(), edges=BLOCKED_PROBE), "PathFault > TcpProbeFailing"),
        (site(pool("NoStandby"), b=faulty_b("dropped", False)), "PathFault > NoStandby"),
        (site(pool("NoStandby"), b=faulty_b("of-a-later-version")), "PathFault > NoStandby"),
        (site(pool("NoStandby"), b=faulty_b("misrouted", False)), "PathFault; NoStandby"),
        (site(pool("NoStandby"), b=faulty_b("closed")), "PathFault; NoStandby"),
        (site(pool("NoStandby"), a=faulty_a()), "PathFault; NoStandby"),
        (site(pool("ServiceDown"), a=faulty_a()), "PathFault > ServiceDown"),
        (site(pool("ServiceDown"), b=faulty_b()), "ServiceDown; PathFault"),
        (site(pool("ServiceDegraded", service_lost_on=["gw-b"]), b=faulty_b()), "PathFault > ServiceDegraded"),
        (site(pool("ServiceDegraded", health_check="unknown"), a=DEAD_A), "GatewayDead > ServiceDegraded"),
        (site(pool(observed=False), edges=STALE_EDGE), "EdgeNotReporting > PoolUnobserved"),
        (site(pool("EdgeDown"), edges=STALE_EDGE), "EdgeNotReporting > EdgeDown"),
        (site(edges=[edge(agent="stale", problems=["bad"])]), "EdgeNotReporting > EdgeProblem"),
        (both(SILENT, "dead", bird="up", problems=["bad"]), "SharedFault > GatewayDead > GatewayDead; EdgeProblem"),
        (site(STRANDED, leader=None), "NoLeader > PoolUnserved"),
        (site(orchestrators=SILENT_ORCHESTRATOR, leader=None), "OrchestratorNotReporting > NoLeader"),
        (site(orchestrators=SILENT_ORCHESTRATOR, edges=DEAD_SERVER), "EdgeNotReporting > OrchestratorNotReporting"),
        (site(orchestrators=SILENT_ORCHESTRATOR, edges=STALE_EDGE), "EdgeNotReporting; OrchestratorNotReporting"),
        (site(orchestrators=SILENT_ORCHESTRATOR, store=REFUSING), "StoreStale > OrchestratorNotReporting"),
        (site(etcd={"silent": ["m"]}, store=REFUSING), "EtcdMemberDown"),
        (site(problems=["bad"], age_ms=9000, unrenewed=["gw-a"]), "StoreStale; Problem"),
        (site(unrenewed=["gw-a"], problems=["bad"]), "Problem; NotRenewed"),
        (site(pool(name="mail", health_check="passing"), pool(), edges=BLOCKED_PROBE), "TcpProbeFailing"),
        (site(unreadable_pools=["x"]), "Problem"),
    ],
)
def test_a_reason_is_folded_only_under_a_fault_that_explains_it(status, expected):
    assert folded(status) == expected


@pytest.mark.parametrize(
    ("status", "cause"),
    [
        (site(edges=DEAD_SERVER), "server edge-1 is down: no gateway hears it"),
        (site(pool("NoStandby"), b=unready(leaving=True)), "gateway gw-b is shutting down"),
        (site(pool(state="Held"), b=unready(drained=True)), "web is held"),
        (site(pool(owner=None), b=unready(drained=True)), "gateway gw-b is drained"),
        (
            site(pool("Damped", condition("ServiceDegraded", reason="AnswersOnlyClients"))),
            "web answers clients, but not its health check",
        ),
    ],
)
def test_a_special_case_of_a_problem_has_its_own_wording(status, cause):
    assert verdict(status)["cause"] == cause


def test_each_silent_edge_counts_as_a_cause_of_the_outage():
    status = site(pool("EdgeDown"), edges=[*STALE_EDGE, edge(name="edge-2", agent="stale")], problems=["bad"])
    assert [each.cause.host for each in incidents(status)] == ["edge-1", "edge-2", ""]


def test_conditions_of_one_type_keep_their_own_messages():
    status = site(pool(*(condition("AgentError", text) for text in "ab")))
    assert verdict(status)["reasons"] == ["web: AgentError: a", "web: AgentError: b"]


def test_the_result_for_a_silent_udp_port_keeps_its_released_json_value():
    assert UNPROVEN == "unproven"


def test_a_failing_tcp_probe_says_what_would_outrank_it():
    assert verdict(site(edges=BLOCKED_PROBE))["reasons"][0].endswith("no healthCheck is known to pass")


@pytest.mark.parametrize(("found", "fix"), [(CLOSED_PORT, "ufw allow 80"), (fault(), "see docs/guides/firewall.md")])
def test_a_hosts_own_fix_replaces_that_of_the_catalogue(found, fix):
    assert [each.fix for each in ranked_reasons(site(edges=[edge(faults=[found])]))] == [fix]


def test_only_a_gateway_that_fails_alone_is_called_dead():
    dead = DEAD_B | {"evidence": {"bfd": "down"}}
    assert gateway_problems(site(b=dead)) == {"gw-b": gateway_problem(dead)} == {"gw-b": "dead: bfd down"}
    assert gateway_problems(both(SILENT, "dead"))["gw-b"].startswith("unreachable")


@pytest.mark.parametrize(
    ("judgement", "carries", "listed"), [("dead", ["web"], True), ("dead", [], False), ("healthy", ["web"], False)]
)
def test_a_drained_gateway_is_a_problem_only_if_it_fails_a_pool(judgement, carries, listed):
    assert bool(gateway_problem(unready(judgement=judgement, drained=True, carries=carries))) == listed


def test_a_drained_gateway_does_not_hide_the_faults_of_the_others():
    assert verdict(site(gateways=[unready(drained=True), DEAD_A]))["reason_codes"] == ["GatewayDead"]


@pytest.mark.parametrize(
    ("fields", "unused"),
    [
        ({}, True),
        ({"faults": [fault("no-route")]}, True),
        ({"faults": [CLOSED]}, False),
        ({"faults": [CLOSED_PORT | {"prefixes": [V6]}]}, False),
        ({"unproven": ["no reply"]}, False),
        ({"judgement": "impaired"}, False),
    ],
)
def test_a_closed_port_counts_as_unused_only_on_an_otherwise_healthy_gateway(fields, unused):
    assert bool(unused_ports(site(pool("ServiceAbsent"), b=faulty_b() | fields))) == unused


def test_a_status_without_gateways_has_no_unused_ports():
    assert unused_ports({"pools": []}) == []


def test_a_fault_of_all_shards_is_listed_once_unless_it_concerns_their_owners():
    def reasons(kind):
        return verdict(site(spread(*(pool(condition(kind, text)) for text in "ab"))))["reasons"]

    assert reasons("ServiceDown") == ["web: ServiceDown: a"]
    assert reasons("Suspect") == ["web.0: Suspect: a", "web.1: Suspect: b"]


def test_one_unserved_shard_is_an_outage_of_its_pool():
    status = site(spread(pool("ServiceDown"), pool()))
    assert "0 of 1 pools served, nobody serves web.0." in verdict(status)["text"]
    assert displayed_states(status) == {"web": "ServiceDown", "web.0": "ServiceDown", "web.1": "ActiveHealthy"}


def test_an_active_active_pool_gets_no_advice_to_move():
    status = site(spread(pool(client_address_needs="gw-b"), pool()))
    assert verdict(status)["notes"] == []


@pytest.mark.parametrize(("age_ms", "survives"), [(0, "nothing"), (9000, "unknown")])
def test_the_verdict_says_what_the_servers_survive_only_from_current_data(age_ms, survives):
    status = site(edges=[edge(independent=True, gateways={"gw-a": UP})], age_ms=age_ms)
    assert verdict(status)["survival"]["survives"] == survives


def too_old(role, name, *pools, **fields):
    return site(*pools, agents=[{"role": role, "name": name, "version": "0.6.0"}], **fields)


def test_a_daemon_that_is_too_old_is_named_with_its_version_and_the_ways_out():
    status = too_old("node", "gw-b")
    status["agents"].append({"role": "node", "name": "gw-a", "version": OLDEST_SUPPORTED})
    (reason,) = ranked_reasons(status)
    assert reason.text == f"node gw-b is too old (0.6.0) to run beside this version; {WAYS_OUT}"
    assert (reason.ids, reason.fix) == (("UnsupportedRelease/gw-b/node",), WAYS_OUT)


OTHER_EDGE = edge(name="edge-2", group="other")


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        (too_old("node", "gw-b", b=DEAD_B), "UnsupportedRelease > GatewayDead"),
        (too_old("node", "gw-a", b=DEAD_B), "UnsupportedRelease; GatewayDead"),
        (too_old("orchestrator", "gw-b", b=DEAD_B), "UnsupportedRelease; GatewayDead"),
        (too_old("edge", "edge-1", pool("EdgeDown"), edges=STALE_EDGE), "UnsupportedRelease > EdgeDown"),
        (too_old("edge", "edge-2", pool("EdgeDown"), edges=[edge(), OTHER_EDGE]), "EdgeDown; UnsupportedRelease"),
        (too_old("orchestrator", "edge-1", pool("EdgeDown")), "EdgeDown; UnsupportedRelease"),
        (too_old("orchestrator", "edge-1", edges=STALE_EDGE), "UnsupportedRelease; EdgeNotReporting"),
        (too_old("orchestrator", "edge-1", orchestrators=SILENT_ORCHESTRATOR), "UnsupportedRelease"),
        (too_old("node", "edge-1", orchestrators=SILENT_ORCHESTRATOR), "UnsupportedRelease; OrchestratorNotReporting"),
    ],
)
def test_an_old_release_explains_only_the_symptoms_of_that_daemon(status, expected):
    assert folded(status) == expected
