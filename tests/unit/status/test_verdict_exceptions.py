"""Optional pools, acknowledgements and problem IDs in the verdict."""

import pytest

from fsm.problems import FaultKind
from fsm.records import Condition, PoolRecord
from fsm.records.host import HostWarning
from orchestrator.doctor.members import check_all_hosts
from orchestrator.leader.metrics import ReplicaSnapshot, replica_metrics
from orchestrator.notify.acknowledging import Request, apply
from orchestrator.status.host_warnings import add_host_warnings
from orchestrator.status.mute import Mute
from orchestrator.status.verdict import verdict, with_verdict
from tests.support.cli.documents import (
    BLOCKED_PROBE,
    DEAD_B,
    MAIL,
    TAKEOVER,
    V4,
    V6,
    condition,
    edge,
    fault,
    gateway,
    pool,
    site,
)
from tests.support.cli.incidents import OFF, known


def game(*conditions, **fields):
    return pool(*conditions, name="game", optional=True, prefixes=[V6], **fields)


def silent_host(prefix, certain=False):
    return gateway("gw-a", faults=[fault("return-route", certain) | {"prefixes": [prefix]}])


def test_an_optional_service_that_is_off_stays_visible():
    found = verdict(site(MAIL, game(OFF), a=silent_host(V6)))
    assert (found["word"], found["text"]) == ("OK", f"1 of 1 pools served. {TAKEOVER}. Off, but optional: game.")
    assert found["notes"] == ["game: its service is off, and it is optional"]
    assert verdict(site(MAIL, game()))["text"] == f"2 of 2 pools served. {TAKEOVER}."


@pytest.mark.parametrize(
    ("status", "word"),
    [
        (site(game(condition("ServiceDown", reason="FailingOnOwner"))), "OUTAGE"),
        (site(game(OFF, "PathBlocked")), "OUTAGE"),
        (site(game(OFF, state="Stranded")), "OUTAGE"),
        (site(game(OFF, owner_judgement="dead")), "OUTAGE"),
        (site(game(OFF), pool(OFF)), "OUTAGE"),
        (site(game(shards=[pool(OFF, name="game.0", target=None), pool(name="game.1", target=None)])), "OUTAGE"),
        (site(game(OFF, "AgentError")), "DEGRADED"),
        (site(game(OFF, "NoStandby", "FewStandbys", "ServiceDegraded", "Impaired", "DrainPending")), "OK"),
        (site(game(condition("NoLocalEndpoints", reason="NoEndpointOnAnyGateway"))), "OK"),
        (site(game("ServiceDegraded", health_check="doubtful"), edges=BLOCKED_PROBE), "OK"),
        (site(game(shards=[pool(OFF, name=f"game.{index}", target=None) for index in (0, 1)])), "OK"),
        (site(game(shards=[pool(OFF, "AgentError", name="game.0", target=None)])), "DEGRADED"),
        (site(game(OFF), pool("NoStandby")), "DEGRADED"),
        (site(game(OFF), b=DEAD_B), "DEGRADED"),
        (site(game(OFF), MAIL, a=silent_host(V4)), "DEGRADED"),
        (site(game(OFF), a=silent_host(V6, certain=True)), "DEGRADED"),
    ],
)
def test_optional_excuses_nothing_but_the_pools_own_service(status, word):
    assert verdict(status)["word"] == word


@pytest.mark.parametrize("kind", ["OnBackupBackend", "BackupBackendDown"])
def test_a_failed_backend_is_only_a_note_for_an_optional_pool(kind):
    optional, required = verdict(site(game(kind))), verdict(site(pool(kind)))
    assert (optional["word"], optional["notes"]) == ("OK", ["game: why"])
    assert (required["word"], required["notes"]) == ("DEGRADED", [])


def test_an_acknowledged_fault_and_its_consequences_stay_visible():
    status = site(pool("FewStandbys", standby=None), b=DEAD_B, acknowledged=known("GatewayDown/gw-b"))
    status = with_verdict(status | {"leader": {"name": "orch-1"}})
    found = status["verdict"]
    assert (found["word"], found["reasons"]) == ("OK", [])
    assert found["text"].endswith("The next failure of gw-a is an outage. Acknowledged: gateway gw-b is dead.")
    assert found["notes"] == ["acknowledged until 2027-02-01 10:00 UTC (in repair): gateway gw-b is dead"]
    assert found["problems"][0]["consequences"] == ["FewStandbys/web"]
    assert [each.text for each in check_all_hosts(status, 0)] == [found["text"], *found["notes"]]


@pytest.mark.parametrize(
    ("status", "word"),
    [
        (site(pool(OFF), acknowledged=known("ServiceDown/web")), "OUTAGE"),
        (site(leader=None, acknowledged=known("NoLeader")), "DEGRADED"),
        (site(age_ms=9000, acknowledged=known("StoreStale")), "UNKNOWN"),
        (site(pool("Damped"), pool("Damped", name="mail"), acknowledged=known("Damped/web")), "DEGRADED"),
    ],
)
def test_what_an_acknowledgement_does_not_excuse(status, word):
    found = verdict(status)
    assert (found["word"], len(found["reasons"])) == (word, 1)


def test_a_status_without_data_needs_no_list_of_gateways():
    found = verdict({"store": {"age_ms": -1}, "pools": []})
    assert [problem["ids"] for problem in found["problems"]] == [["StoreStale"]]


def test_an_acknowledged_note_is_shown_once():
    warnings = [HostWarning("disk", f"{path} is nearly full", "free space", subject=path) for path in ("/etc", "/var")]
    status = site(b=gateway("gw-b", faults=[fault(FaultKind.TOO_BIG) | {"fix": "lower the MTU"}]))
    status = add_host_warnings(status, [("gw-a", warnings)])
    first, _, third = (problem["ids"][0] for problem in verdict(status)["problems"])
    *acknowledged, other = verdict(status | {"acknowledged": known(first, third)})["notes"]
    assert [note.startswith("acknowledged") for note in acknowledged] == [True, True]
    assert other == "gw-a: /var is nearly full; free space"


def test_a_known_fault_that_costs_a_gateway_needs_another_acknowledgement():
    status = site(b=gateway("gw-b", "unfit", faults=[fault(certain=False)]), acknowledged=known("dropped/gw-b"))
    found = verdict(status)
    assert found["word"] == "DEGRADED"
    _, ids = apply(Request(("dropped",), 60), Mute(), found["problems"], 0)
    assert verdict(status | {"acknowledged": known(*ids)})["word"] == "OK"


def test_a_dead_servers_etcd_member_and_orchestrator_are_its_consequences():
    server = {"name": "edge-1", "state": "Down", "closed": [], "faults": [], "drained": False}
    status = site(
        edges=[edge(agent="expired", endpoint="2001:db8::1")],
        servers=[server],
        orchestrators=[{"name": "edge-1", "agent": "expired"}],
        etcd={"members": 5, "silent": ["https://[2001:db8::1]:2379", "https://192.0.2.9:2379"]},
    )
    dead, other = verdict(status)["problems"]
    assert (dead["ids"], len(dead["consequences"])) == (["ServerDown/edge-1"], 2)
    assert other["ids"] == ["EtcdMemberDown/192.0.2.9:2379"]


@pytest.mark.parametrize(
    ("status", "ids"),
    [
        (site(b=gateway("gw-b", "unfit")), ["GatewayDown/gw-b"]),
        (site(edges=[edge(faults=[fault() | {"subject": "IPv4 $(requests)"}])]), ["dropped/edge-1/IPv4-requests"]),
        (site(edges=[edge(problems=["nft: a", "nft: b"])]), ["EdgeProblem/edge-1/nft", "EdgeProblem/edge-1/nft/2"]),
        (site(pool(state="Held"), pool(name="mail", state="Held")), ["PoolHeld/mail", "PoolHeld/web"]),
        (site(edges=[edge(faults=[fault()])]), ["dropped/edge-1"]),
        (site(edges=[edge(faults=[fault() | {"mapping": "X/443"}])]), ["dropped/edge-1/X/443"]),
        (site(b=gateway("gw-b", faults=[fault(FaultKind.TOO_BIG) | {"fix": "f"}])), [f"{FaultKind.TOO_BIG}/gw-b"]),
        (site(problems=["gateway gw-a: bird: attempt 7: failed"]), ["Problem/gw-a/bird"]),
        (site(problems=[f"{'x' * 200}: failed"]), [f"Problem/{'x' * 152}"]),
        (site(problems=["failed"]), ["Problem"]),
        (site(orchestrators=[{"name": "orch-2", "agent": "expired"}]), ["OrchestratorNotReporting/orch-2"]),
        (site(edges=BLOCKED_PROBE), ["TcpProbeFailing/web"]),
        (site(pool(state="Stranded")), ["PoolUnserved/web"]),
        (site(pool(observed=False)), ["PoolUnobserved/web"]),
        (
            site(tenants={"unconfirmed": {"Pending": {"policies": ["shop/out"], "message": "why"}}}),
            ["EgressUnconfirmed/shop/out"],
        ),
    ],
)
def test_each_problem_has_an_id_and_a_fix(status, ids):
    problems = verdict(status)["problems"]
    assert [id_ for each in problems for id_ in each["ids"]] == ids
    assert all(each["fix"] for each in problems)


def test_only_an_optional_service_that_passes_nowhere_is_off_for_prometheus():
    reasons = {"game": "PassingNowhere", "web": "PassingNowhere", "held": "FailingOnOwner"}
    pools = {x: PoolRecord(x, "Held", conditions=(Condition("ServiceDown", why, ""),)) for x, why in reasons.items()}
    metrics = replica_metrics(ReplicaSnapshot(pools=pools, optional_pools=["game", "held", "new"]))
    assert [x.labels["pool"] for each in metrics for x in each.samples if x.name == "bgplb_pool_off"] == ["game"]


def test_a_hosts_name_selects_its_problems():
    problems = verdict(site(b=DEAD_B, problems=["gateway gw-a: bird: failed", "failed"]))["problems"]
    assert apply(Request(("gw-a",), 60), Mute(), problems, 0)[1] == ["Problem/gw-a/bird"]


def beside_dead_c(*pools, b=None, group="g"):
    gateways = [gateway("gw-a"), b or gateway("gw-b"), gateway("gw-c", "dead", group=group)]
    return site(*pools, gateways=gateways, acknowledged=known("GatewayDown/gw-c"))


DRAINED_B = gateway("gw-b", ready=False, drained=True)
BROKEN_B = gateway("gw-b", "unfit")


@pytest.mark.parametrize(
    ("status", "codes"),
    [
        (beside_dead_c(pool("ServiceDegraded", "FewStandbys")), []),
        (beside_dead_c(pool("ServiceDegraded", "NoStandby")), []),
        (beside_dead_c(pool("ServiceDegraded", "NoStandby"), b=DRAINED_B), ["NoStandby"]),
        (beside_dead_c(pool("FewStandbys"), b=DRAINED_B), ["FewStandbys"]),
        (beside_dead_c(pool("NoStandby"), b=DRAINED_B | {"group": "other"}), []),
        (beside_dead_c(pool("NoStandby", owner="gw-b"), b=DRAINED_B), []),
        (beside_dead_c(pool("ServiceDegraded", service_lost_on=["gw-b"]), b=BROKEN_B), ["GatewayNotReady"]),
        (beside_dead_c(pool("NoStandby"), group="other"), ["NoStandby"]),
        (beside_dead_c(pool("ServiceDegraded", service_lost_on=["gw-b"])), ["ServiceDegraded"]),
        (
            beside_dead_c(pool("ServiceDegraded", service_lost_on=["gw-b", "gw-d"]), b=BROKEN_B),
            ["GatewayNotReady", "ServiceDegraded"],
        ),
        (beside_dead_c(pool("FlowsUnprotected")), ["FlowsUnprotected"]),
    ],
)
def test_a_dead_gateway_explains_only_its_own_consequences(status, codes):
    assert [each["code"] for each in verdict(status)["incidents"]] == codes
