"""The verdict for hand-written status documents. test_verdict.py derives them from a store."""

import pytest

from fsm.problems import FaultKind
from orchestrator.status.verdict import displayed_states, pools_before_step, unconfirmed_pools, verdict, with_verdict
from tests.support.cli.documents import (
    BLOCKED_PROBE,
    DEAD_A,
    DEAD_B,
    MAIL,
    ON_EDGE,
    ON_GATEWAY,
    STALE_EDGE,
    STRANDED,
    TAKEOVER,
    V4,
    V6,
    condition,
    edge,
    fault,
    faulty_a,
    gateway,
    pool,
    probe,
    ranked_reasons,
    site,
)


@pytest.mark.parametrize(
    ("status", "word", "text"),
    [
        (site(), "OK", f"1 of 1 pools served. {TAKEOVER}."),
        (site(age_ms=5000), "OK", f"1 of 1 pools served. {TAKEOVER}."),
        (site(age_ms=5001), "UNKNOWN", f"As of 5 s ago: etcd does not answer; 1 of 1 pools served. {TAKEOVER}."),
        (
            site(pool(observed=False), age_ms=999_999),
            "UNKNOWN",
            f"As of 16 min 39 s ago: etcd does not answer; 1 of 1 pools served. {TAKEOVER}.",
        ),
        (
            site(pool(owner=None), age_ms=9000),
            "OUTAGE",
            "As of 9 s ago: etcd does not answer; 0 of 1 pools served, nobody serves web.",
        ),
        (site(pool(state="Terminating"), MAIL), "OK", f"1 of 1 pools served. {TAKEOVER}."),
        (
            site(pool(state="Stranded", observed=False)),
            "OUTAGE",
            "web: Stranded: no gateway carries the pool: gw-a has failed; 0 of 1 pools served, nobody serves web.",
        ),
        (
            site(pool(owner_judgement="dead")),
            "OUTAGE",
            f"web: OwnerDown: gw-a has failed; 0 of 1 pools served, nobody serves web. {TAKEOVER}.",
        ),
        (
            site(pool(observed=False)),
            "UNKNOWN",
            "no agent reports on web; 1 of 1 pools unconfirmed, neither an edge nor the owner reports on web.",
        ),
        (
            site(unreadable_pools=["x"]),
            "UNKNOWN",
            f"the record of x is unreadable; 1 of 2 pools served, this version can't read x. {TAKEOVER}.",
        ),
        (site(pool(standby=None)), "OK", "1 of 1 pools served. The next failure of gw-a is an outage."),
        (site(pool(standby="gw-c"), MAIL), "OK", "2 of 2 pools served."),
        (site(pool(owner="gw-c"), MAIL), "OK", "2 of 2 pools served."),
        (site(machine=ON_EDGE, leader=None), "OK", "1 of 1 pools served."),
        (
            site(pool(standby=None), machine=ON_EDGE),
            "OK",
            "1 of 1 pools served. Without a leader the next failure of gw-a is an outage.",
        ),
        (site(pool(owner=None), MAIL, machine=ON_GATEWAY), "OK", "gw-a announces 1 of 2 pools."),
        (site(machine=ON_GATEWAY), "OK", "gw-a announces 1 of 1 pool."),
        (
            site(pool("ManualFailover", standby=None), MAIL),
            "OK",
            "2 of 2 pools served. No failover of web except by 'bgplb pool move'.",
        ),
        (
            site(pool(state="Held")),
            "DEGRADED",
            "web is held; 1 of 1 pools served. No failover of web until 'bgplb pool release'.",
        ),
        (
            site(pool("ServiceDown")),
            "OUTAGE",
            "the service of web is down; 0 of 1 pools served, nobody serves web.",
        ),
        (
            site(edges=BLOCKED_PROBE),
            "UNKNOWN",
            "the TCP probe (port 443) does not pass through gw-a; 1 of 1 pools unconfirmed, "
            "cannot confirm that clients can connect to web.",
        ),
    ],
)
def test_status_summary_states_how_many_pools_are_served_and_which_gateway_would_take_over(status, word, text):
    found = verdict(status)
    assert (found["word"], found["text"]) == (word, text)


def test_verdict_is_unknown_and_lists_only_problems_before_etcd_is_read():
    status = site(age_ms=-1, problems=["no etcd"], b=DEAD_B, notes=["full"])
    found = with_verdict(status)
    assert [each["text"] for each in found["verdict"].pop("problems")] == ["no etcd"]
    assert found == status | {
        "verdict": {
            "word": "UNKNOWN",
            "text": "No data yet: etcd has not been read since startup.",
            "cause": "no etcd",
            "incidents": [{"code": "Problem", "text": "no etcd", "consequences": []}],
            "reasons": ["no etcd"],
            "reason_codes": ["Problem"],
            "notes": [],
        }
    }


def test_status_verdict_is_outage_when_the_pools_owner_is_dead():
    assert verdict(site(a=DEAD_A))["word"] == "OUTAGE"
    assert verdict(site())["cause"] == ""


def test_status_verdict_is_outage_when_an_unlisted_owner_is_recorded_as_down():
    assert verdict(site(pool("OwnerDown", owner="gw-c")))["word"] == "OUTAGE"


@pytest.mark.parametrize(
    ("problem", "cause"),
    [
        ("x" * 100, "x" * 100),
        ("a " + "x" * 94 + " tail", "a " + "x" * 94 + "..."),
        ("a " + "x" * 95 + " end", "a..."),
    ],
    ids=["fits", "a word ends just in time", "a word ends too late"],
)
def test_status_verdict_cause_is_truncated_to_100_characters_at_a_word_boundary(problem, cause):
    assert verdict(site(problems=[problem]))["cause"] == cause


EVIDENCE = {
    "session": "down",
    "probe_family": "IPv6",
    "edge": "e",
    "a": "up",
    "b": "passing",
    "c": "fresh",
    "d": "unseen",
}
POLICIES = {"unconfirmed": {"Orphaned": {"policies": ["ns/a"], "message": "why"}}}
DRAINED_B = gateway("gw-b", ready=False, drained=True)


@pytest.mark.parametrize(
    ("status", "code", "text", "cause", "host"),
    [
        (site(problems=["bad"], problem_codes=["Code"]), "Code", "bad", "", ""),
        (site(edges=[edge(agent="stale")]), "EdgeNotReporting", "edge edge-1: its agent is stale", "", "edge-1"),
        (site(edges=[edge(problems=["bad"])]), "EdgeProblem", "edge edge-1: bad", "", "edge-1"),
        (site(edges=[edge(faults=[fault()])]), "PathFault", "edge edge-1: it drops", "", "edge-1"),
        (site(a=gateway("gw-a", faults=[fault()])), "PathFault", "gateway gw-a: it drops", "", "gw-a"),
        (site(a=gateway("gw-a", unproven=["no reply"])), "PathUnproven", "gateway gw-a: no reply", "", "gw-a"),
        (
            site(pool("NoStandby"), b=gateway("gw-b", "dead", evidence=EVIDENCE)),
            "GatewayDead",
            "gateway gw-b is dead: session down, probe family IPv6",
            "gateway gw-b is dead",
            "gw-b",
        ),
        (
            site(b=gateway("gw-b", "unfit")),
            "GatewayNotReady",
            "gateway gw-b is not ready: unfit",
            "gateway gw-b is not ready",
            "gw-b",
        ),
        (site(etcd={"silent": ["m"]}), "EtcdMemberDown", "etcd m does not answer", "", ""),
        (
            site(orchestrators=[{"name": "a", "agent": "fresh"}, {"name": "b", "agent": "expired"}]),
            "OrchestratorNotReporting",
            "orchestrator b is not reporting",
            "",
            "",
        ),
        (site(leader=None), "NoLeader", "no leader: edges", "no leader", ""),
        (
            site(edges=BLOCKED_PROBE),
            "TcpProbeFailing",
            "web: the TCP probe",
            "the TCP probe (port 443) does not pass through gw-a",
            "",
        ),
        (site(tenants=POLICIES), "EgressUnconfirmed", "policy ns/a is Orphaned: why", "", ""),
        (
            site(tenants={"unconfirmed": {"Pending": {"policies": ["ns/a"], "message": "no gateway"}}}),
            "EgressUnconfirmed",
            "policy ns/a is Pending: no gateway",
            "",
            "",
        ),
        (site(pool(state="Held")), "PoolHeld", "web: held: work", "web is held", ""),
        (site(pool("Other"), pool("Other", name="mail")), "Other", "mail, web: Other: why", "", ""),
        (
            site(pool(condition("PathBlocked", "", "PortsNotMapped"))),
            "PathBlocked",
            "web: PathBlocked: PortsNotMapped",
            "",
            "",
        ),
        (site(pool("NoStandby")), "NoStandby", "web: NoStandby: why", "there is no standby for web", ""),
        (site(pool("NoStandby"), b=DRAINED_B), "NoStandby", "web: NoStandby: why", "gateway gw-b is drained", ""),
        (
            site(pool("FlowsUnprotected")),
            "FlowsUnprotected",
            "web: ",
            "a failover of web would break its connections",
            "",
        ),
        (
            site(pool("ServiceDegraded")),
            "ServiceDegraded",
            "web: ",
            "the health check of web does not pass on every gateway",
            "",
        ),
    ],
)
def test_each_fault_adds_one_reason_and_its_code_to_the_status_verdict(status, code, text, cause, host):
    found = verdict(status)
    (reason,) = found["reasons"]
    assert found["word"] != "OK" and reason.startswith(text)
    assert (found["reason_codes"], found["cause"], ranked_reasons(status)[0].host) == ([code], cause or reason, host)


def test_status_verdict_lists_only_the_failing_health_signals_of_a_dead_gateway():
    (reason,) = verdict(site(b=gateway("gw-b", "dead", evidence=EVIDENCE)))["reasons"]
    assert reason == "gateway gw-b is dead: session down, probe family IPv6"


@pytest.mark.parametrize(
    "status",
    [
        site(b=DRAINED_B),
        site(b=gateway("gw-b", ready=False, leaving=True)),
    ],
    ids=["drained", "shutting down"],
)
def test_harmless_situations_add_no_reason_to_the_verdict(status):
    assert verdict(status)["reasons"] == []


def test_blocked_path_is_listed_only_under_its_host():
    assert verdict(site(pool("PathBlocked"), a=faulty_a()))["reason_codes"] == ["PathFault"]


def test_stale_heartbeats_blame_no_host():
    assert verdict(site(b=DEAD_B, leader=None, age_ms=9000))["reason_codes"] == ["StoreStale"]


def test_status_verdict_lists_root_causes_before_their_consequences():
    status = site(
        pool("Damped", "Other"),
        problems=["bad"],
        edges=[edge(faults=[fault()], unproven=["no reply"], problems=["bad"])],
        orchestrators=[{"name": "b", "agent": "expired"}],
        gateways=[gateway("gw-d", "unfit"), gateway("gw-c", faults=[fault()]), DEAD_B],
        etcd={"silent": ["m"]},
        leader=None,
        tenants=POLICIES,
    )
    assert [(reason.code, reason.host) for reason in ranked_reasons(status)] == [
        ("Problem", ""),
        ("EdgeProblem", "edge-1"),
        ("PathFault", "edge-1"),
        ("GatewayDead", "gw-b"),
        ("PathFault", "gw-c"),
        ("GatewayNotReady", "gw-d"),
        ("EtcdMemberDown", ""),
        ("OrchestratorNotReporting", ""),
        ("NoLeader", ""),
        ("PathUnproven", "edge-1"),
        ("Other", ""),
        ("EgressUnconfirmed", ""),
        ("Damped", ""),
    ]


@pytest.mark.parametrize(
    "kind", ["NoStandby", "FewStandbys", "Makeshift", "Damped", "EdgeUnreachable", "Suspect", "Impaired"]
)
def test_verdict_lists_secondary_conditions_after_the_others(kind):
    assert verdict(site(pool(kind, "Other")))["reason_codes"] == ["Other", kind]


@pytest.mark.parametrize(
    ("status", "code", "first"),
    [
        (site(a=DEAD_A), "GatewayDead", True),
        (site(b=DEAD_B), "GatewayDead", False),
        (site(a=DEAD_A, machine=ON_GATEWAY), "GatewayDead", False),
        (site(STRANDED, b=DEAD_B), "GatewayDead", True),
        (site(pool(owner=None), b=DEAD_B), "GatewayDead", True),
        (site(pool(state="Withdrawn"), b=DEAD_B), "GatewayDead", False),
        (site(pool(state="Stranded", group="other"), b=DEAD_B), "GatewayDead", False),
        (site(pool("ServiceDown"), a=DEAD_A), "GatewayDead", True),
        (site(pool("ServiceDown"), a=gateway("gw-a", "suspect")), "GatewayNotReady", False),
        (site(pool("ServiceDown"), b=DEAD_B), "GatewayDead", False),
        (site(pool("ServiceDown", service_expected_on=["gw-b"]), b=DEAD_B), "GatewayDead", True),
        (site(pool("ServiceDown", service_expected_on=["gw-a", "gw-b"]), b=DEAD_B), "GatewayDead", False),
        (site(pool("EdgeDown"), edges=STALE_EDGE), "EdgeNotReporting", True),
        (site(pool("EdgeDown", group="other"), edges=STALE_EDGE), "EdgeNotReporting", False),
        (site(STRANDED, edges=STALE_EDGE), "EdgeNotReporting", True),
        (site(STRANDED, a=DEAD_A, edges=STALE_EDGE), "EdgeNotReporting", False),
        (site(pool("PathBlocked"), a=faulty_a()), "PathFault", True),
        (site(pool("PathBlocked"), a=faulty_a("dropped", False)), "PathFault", False),
        (site(pool("PathBlocked", owner="gw-b"), a=faulty_a()), "PathFault", False),
        (site(pool("PathBlocked"), edges=[edge(faults=[fault()])]), "PathFault", True),
        (site(pool("PathBlocked", group="other"), edges=[edge(faults=[fault()])]), "PathFault", False),
        (site(STRANDED, a=faulty_a()), "PathFault", False),
        (site(STRANDED, a=faulty_a("closed")), "PathFault", True),
        (site(pool("ServiceDown"), a=faulty_a("closed")), "PathFault", False),
        (site(etcd={"silent": ["m"]}, age_ms=9000), "EtcdMemberDown", True),
        (site(edges=BLOCKED_PROBE), "TcpProbeFailing", True),
        (site(MAIL, STRANDED, edges=BLOCKED_PROBE), "TcpProbeFailing", False),
        *((site(pool(kind)), kind, True) for kind in ("ServiceDown", "OwnerUnfit", "OwnerDown", "OrderAwaited")),
    ],
)
def test_status_verdict_ranks_the_cause_of_an_outage_above_a_configuration_error(status, code, first):
    codes = verdict(status | {"problems": ["bad"]})["reason_codes"]
    assert (codes.index(code) < codes.index("Problem")) == first


@pytest.mark.parametrize(
    ("fields", "seen", "unconfirmed"),
    [
        ({}, [probe("failing", settled=False)], True),
        ({}, [probe("unknown")], True),
        ({}, [probe("unknown", settled=False)], False),
        ({}, [{"settled": True}], False),
        ({}, [probe("failing"), probe("passing")], False),
        ({"health_check": "passing"}, [probe("failing")], False),
        ({"state": "Terminating"}, [probe("failing")], False),
        ({"state": "Stranded"}, [probe("failing")], False),
        ({}, [probe("failing", ipv4=probe("passing"))], False),
        ({"prefixes": [V6]}, [probe("failing", ipv6=probe("passing"))], False),
        ({"prefixes": [V4, V6]}, [probe("failing", ipv6=probe("passing"))], True),
    ],
)
def test_pool_is_unconfirmed_when_neither_tcp_probe_nor_health_check_passes(fields, seen, unconfirmed):
    edges = [edge(agent="stale", gateways={"gw-a": probe("passing")}), *(edge(gateways={"gw-a": x}) for x in seen)]
    status = site(pool(name="lost", owner=None), pool(**fields), edges=edges)
    assert unconfirmed_pools(status) == ({"web": "gw-a"} if unconfirmed else {})


def test_status_displays_service_down_instead_of_a_pools_healthy_state():
    pools = pool("ServiceDown"), pool("ServiceDown", name="held", state="Held"), MAIL
    assert displayed_states(site(*pools)) == {"web": "ServiceDown", "held": "Held", "mail": "ActiveHealthy"}
    assert displayed_states(site(*pools, machine=ON_GATEWAY))["web"] == "ActiveHealthy"


BOTH = [pool(condition("SingleGateway", "only one"), "ServiceAbsent", name=name) for name in ("web", "mail")]


@pytest.mark.parametrize(
    ("status", "notes"),
    [
        (site(*BOTH, notes=["disk"]), ["disk", "only one", "mail, web: why"]),
        (site(pool("ManualFailover")), []),
        (site(pool(health_check="unchecked")), ["web: the service is not checked"]),
        (site(pool(client_address_needs="gw-b")), ["bgplb pool move web --to gw-b"]),
        (site(pool(service_lost_on=["gw-b"])), ["bgplb pool accept web"]),
        (site(machine=ON_GATEWAY), ["does not know the standby"]),
        (site(pool(outside={"edge-1": "unproven"})), ["web: not proven from outside"]),
        (
            site(pool(former_owners=[{"gateway": "gw-b", "connections": 2, "until": "2031-01-01T00:00:00Z"}])),
            ["gw-b still answers 2 open connections of web"],
        ),
    ],
)
def test_each_kind_of_informational_note_leaves_the_status_verdict_ok(status, notes):
    found = verdict(status)
    assert found["word"] == "OK" and all(part in note for part, note in zip(notes, found["notes"], strict=True))


@pytest.mark.parametrize("result", ["pending", "failing"])
def test_a_pool_whose_services_have_not_answered_is_unconfirmed(result):
    status = site(pool(service_probe=result), problems=["a typo"])
    assert unconfirmed_pools(status) == {"web": "gw-a"}
    assert (verdict(status)["word"], verdict(status)["reason_codes"]) == ("UNKNOWN", ["PathUnproven", "Problem"])


def test_a_service_that_answers_outranks_a_blocked_tcp_probe():
    assert verdict(site(pool(service_probe="passing"), edges=BLOCKED_PROBE))["word"] == "OK"


def test_an_unobserved_pool_is_not_shown_as_healthy_and_outranks_other_problems():
    status = site(pool(observed=False), MAIL, problems=["a typo"])
    assert displayed_states(status) == {"web": "Unconfirmed", "mail": "ActiveHealthy"}
    assert verdict(status)["reason_codes"] == ["PoolUnobserved", "Problem"]


def test_a_refusal_by_etcd_is_listed_once_and_explains_the_missing_renewals():
    status = site(store={"age_ms": 0, "refusal": "denied"}, problems=["a typo", "denied"], unrenewed=["gw-a"])
    assert verdict(status)["reason_codes"] == ["StoreStale", "Problem"]


def test_missing_renewals_name_their_hosts():
    (reason,) = ranked_reasons(site(unrenewed=["gw-a"]))
    assert reason.decisive and "gw-a" in reason.text


def test_an_unread_store_is_the_reason_if_there_is_no_other():
    found = verdict(site(age_ms=-1))
    assert (found["reason_codes"], found["reasons"]) == (["StoreStale"], ["etcd has not been read since startup"])


def test_an_unreadable_pool_is_not_listed_again_beside_its_problem():
    assert verdict(site(unreadable_pools=["x"], problems=["x is too new"]))["reasons"] == ["x is too new"]


def test_a_compute_node_does_not_count_pools():
    assert verdict(site(machine={"role": "node", "kind": "compute", "name": "c-1"}))["text"] == "c-1 is a compute node."


def lacking_step(*prefixes, kind=FaultKind.HOST_STEP):
    return gateway("gw-a", faults=[fault(kind, certain=False) | {"prefixes": list(prefixes)}])


NEW = pool(name="new", prefixes=[V6], standby=None)


@pytest.mark.parametrize(
    ("status", "waiting"),
    [
        (site(MAIL, NEW, a=lacking_step(V6)), {"new"}),
        (site(MAIL, NEW, a=lacking_step(V4, V6)), {"mail", "new"}),
        (site(MAIL, NEW | {"group": "other"}, a=lacking_step(V6)), set()),
        (site(MAIL, NEW, a=lacking_step(V6, kind=FaultKind.HOST_STEP_DUE)), set()),
    ],
    ids=["one pool", "both pools", "another group", "the port is served"],
)
def test_a_pool_waits_only_if_one_of_its_ports_is_closed_until_the_hosts_step(status, waiting):
    assert pools_before_step(status) == waiting


@pytest.mark.parametrize(
    ("pools", "word", "summary"),
    [
        ([MAIL, NEW], "DEGRADED", f"1 of 2 pools served, waiting for the host of new. {TAKEOVER}."),
        ([NEW], "DEGRADED", "0 of 1 pools served, waiting for the host of new."),
        ([NEW | {"state": "Stranded"}], "OUTAGE", "0 of 1 pools served, nobody serves new."),
    ],
)
def test_a_pool_that_waits_for_its_hosts_step_is_not_served_but_no_outage(pools, word, summary):
    found = verdict(site(*pools, a=lacking_step(V6)))
    assert (found["word"], found["text"]) == (word, f"{found['cause']}; {summary}")


def test_a_summary_of_egress_policies_need_not_list_unconfirmed_ones():
    assert verdict(site(tenants={"policies": 1, "no_way_out": [], "no_node": []}))["word"] == "OK"
