"""Each invariant accepts valid states and describes violations."""

from dataclasses import replace

import pytest

from fsm.invariants import check_epoch_owners, check_epochs_increase
from fsm.records import EdgePool, HistoryEntry, Plan
from fsm.types import PoolState
from tests.sim.invariants import (
    STATEMENTS,
    AppliedEpoch,
    Assignment,
    CommittedWrite,
    EdgeSnapshot,
    KubernetesWrite,
    PrefixSnapshot,
    check_applied_epochs,
    check_changes_recorded,
    check_converged,
    check_foreign_untouched,
    check_leader_writes,
    check_plan_chain,
    check_reserved_epochs,
    check_single_command,
    check_single_path,
    check_single_translator,
)
from tests.support.fsm.world import settled

S = PoolState
GOOD = PrefixSnapshot(("gw-a",), ("gw-a",), 5, "gw-a")


def s1(**changes: object) -> list[str]:
    return check_single_path(EdgeSnapshot("edge-1", {"192.0.2.0/26": replace(GOOD, **changes)}))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"sends_to": ()},
        {"sends_to": (), "accepts_from": (), "owner": None},
        {"accepts_from": ("gw-a", "gw-b"), "predecessor": "gw-b", "linger_left_ms": 20.0},
    ],
)
def test_invariant_check_accepts_a_single_path_per_prefix(changes: dict[str, object]) -> None:
    assert s1(**changes) == []


@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        ({"sends_to": ("gw-a", "gw-b")}, "is sent to gw-a, gw-b"),
        ({"sends_to": ("gw-b",)}, "is sent to gw-b"),
        ({"accepts_from": ("gw-a", "gw-b")}, "is accepted from gw-b"),
        (
            {"accepts_from": ("gw-a", "gw-b"), "predecessor": "gw-b", "linger_left_ms": 0.0},
            "is accepted from gw-b",
        ),
        (
            {"accepts_from": ("gw-a", "gw-c"), "predecessor": "gw-b", "linger_left_ms": 9.0},
            "is accepted from gw-c",
        ),
        ({"owner": None}, "is sent to gw-a"),
    ],
)
def test_invariant_check_reports_an_inconsistent_path_for_a_prefix(changes: dict[str, object], complaint: str) -> None:
    found = s1(**changes)
    assert found and all(f.startswith("S1: edge-1: 192.0.2.0/26") for f in found)
    assert any(complaint in f for f in found)


def test_invariant_check_reports_edge_commands_with_one_epoch_and_two_owners() -> None:
    a, b = EdgePool((), "gw-a", 5), EdgePool((), "gw-b", 5)
    assert check_single_command({"edge-1": a, "edge-2": a}) == []
    assert check_single_command({"edge-1": a, "edge-2": replace(b, epoch=6)}) == []
    assert check_single_command({"edge-1": a, "edge-2": b}) == ["S1: epoch 5 is commanded for gw-a and gw-b"]


def entry(seq: int, state: str, epoch: int, owner: str | None, target: str | None = None) -> HistoryEntry:
    return HistoryEntry(seq, "x", state, "e", "c", {}, epoch, owner, target, 0)


def test_invariant_check_reports_pool_histories_with_two_owners_for_one_epoch() -> None:
    real = settled()
    real.power_cut("gw-a")
    real.run(2)
    assert check_epoch_owners({"web": real.history}) == [] and check_epochs_increase("web", real.history) == []
    two = {
        "web": [entry(1, S.WITHDRAWN, 7, None, "gw-a"), entry(2, S.PEER_UPDATED, 7, "gw-b")],
        "mail": [entry(1, S.ACTIVE_HEALTHY, 8, "gw-a")],
        "dns": [entry(1, S.ACTIVE_HEALTHY, 8, "gw-a")],
    }
    assert check_epoch_owners(two) == [
        "S2: epoch 7 stands for gw-a of web and gw-b of web",
        "S2: epoch 8 stands for gw-a of dns and gw-a of mail",
    ]


@pytest.mark.parametrize(
    ("second", "complaint"),
    [
        (entry(1, S.ACTIVE_HEALTHY, 5, "gw-a"), "transition 1 follows 1"),
        (entry(2, S.ACTIVE_HEALTHY, 4, "gw-a"), "has epoch 4 after 5"),
        (entry(2, S.ACTIVE_HEALTHY, 5, "gw-b"), "gives epoch 5 to gw-b after gw-a"),
    ],
)
def test_invariant_check_reports_a_pool_history_whose_epochs_do_not_rise(second: HistoryEntry, complaint: str) -> None:
    found = check_epochs_increase("web", [entry(1, S.ACTIVE_HEALTHY, 5, "gw-a"), second])
    assert len(found) == 1 and complaint in found[0]


def test_invariant_check_reports_an_agent_that_applies_a_lower_epoch() -> None:
    a, b = AppliedEpoch("edge-1", "192.0.2.0/26", 5), AppliedEpoch("edge-1", "192.0.2.0/26", 4)
    assert check_applied_epochs([b, a, a, replace(b, agent="edge-2"), replace(b, prefix="192.0.2.64/26")]) == []
    assert check_applied_epochs([a, b]) == ["S2: edge-1 applied epoch 4 for 192.0.2.0/26 after 5"]


COMMAND = EdgePool((), "gw-a", 5)


@pytest.mark.parametrize(
    ("plan", "complaints"),
    [
        ((), []),
        ((Plan("gw-b", 6, 5), Plan("gw-c", 9, 6)), []),
        ((Plan("gw-b", 6, 4),), ["S2: plan 6 for gw-b stands on 4, the number before it is 5"]),
        ((Plan("gw-b", 6, 5), Plan("gw-c", 7, 5)), ["S2: plan 7 for gw-c stands on 5, the number before it is 6"]),
        ((Plan("gw-b", 5, 5),), ["S2: plan 5 for gw-b is not above 5"]),
        ((Plan("gw-a", 6, 5),), ["S2: plan 6 for gw-a names a gateway that had its turn"]),
        ((Plan("gw-b", 6, 5), Plan("gw-b", 7, 6)), ["S2: plan 7 for gw-b names a gateway that had its turn"]),
    ],
)
def test_invariant_check_reports_invalid_failover_plan_chains(plan: tuple[Plan, ...], complaints: list[str]) -> None:
    assert check_plan_chain(replace(COMMAND, plan=plan)) == complaints


@pytest.mark.parametrize(("targets", "is_valid"), [("ba", True), ("bca", True), ("a", False), ("bac", False)])
def test_only_the_last_of_several_fallback_plans_may_name_the_owner(targets: str, is_valid: bool) -> None:
    plans = tuple(Plan(f"gw-{target}", base + 1, base) for base, target in enumerate(targets, COMMAND.epoch))
    assert (check_plan_chain(replace(COMMAND, fallback=plans)) == []) == is_valid


def test_invariant_check_reports_a_reserved_epoch_used_for_another_gateway() -> None:
    plans = [Plan("gw-b", 6, 5), Plan("gw-c", 7, 6)]
    moved = entry(1, S.FAILURE_DETECTED, 6, "gw-a", "gw-b")
    gone = entry(2, S.TERMINATING, 7, "gw-a")
    assert check_reserved_epochs(plans, [entry(0, S.ACTIVE_HEALTHY, 5, "gw-a"), moved, gone]) == []
    assert check_reserved_epochs(plans, [replace(moved, target="gw-c")]) == [
        "S2: epoch 6 was reserved for gw-b, stands for gw-c"
    ]
    assert check_reserved_epochs([*plans, Plan("gw-d", 7, 5)], []) == ["S2: number 7 was reserved for gw-c and gw-d"]


def test_invariant_check_reports_changed_or_removed_foreign_kernel_objects() -> None:
    before = {"rule 100": "from all lookup 100", "table inet filter": "chain input"}
    assert check_foreign_untouched(before, {**before, "rule 10077": "ours"}) == []
    assert check_foreign_untouched(before, {"rule 100": "from all lookup 101"}) == [
        "S3: table inet filter is gone",
        "S3: rule 100 was 'from all lookup 100', is 'from all lookup 101'",
    ]


def test_invariant_check_reports_differences_from_the_desired_state() -> None:
    assert check_converged({"route": "gw-a"}, {"route": "gw-a"}) == []
    assert check_converged({"route": "gw-a", "rule": "x"}, {"route": "gw-b", "peer": "y"}) == [
        "S4: rule is missing",
        "S4: peer is left over",
        "S4: route is 'gw-b', shall be 'gw-a'",
    ]


def test_invariant_check_reports_writes_not_guarded_by_leadership() -> None:
    good = CommittedWrite(10, "/machines/web", "o-1", 3, 3)
    assert check_leader_writes([good], [KubernetesWrite("pool/web", "o-1", 9, 10, "77")]) == []
    assert len(check_leader_writes([replace(good, leader_term=8), replace(good, leader_term=None)])) == 2
    found = check_leader_writes([], [KubernetesWrite("pool/web", "o-1", 11, 10, "")])
    assert found == [
        "S5: o-1 wrote pool/web without a precondition",
        "S5: o-1 told pool/web of revision 11, which etcd does not hold",
    ]


def test_invariant_check_reports_unrecorded_egress_reassignments_and_double_nat() -> None:
    observed = [Assignment("p", "a"), Assignment("p", "a"), Assignment("p", "b"), Assignment("p", "a")]
    recorded = [("p", "a", "b"), ("p", "b", "a")]
    assert check_changes_recorded(observed, recorded) == []
    assert check_changes_recorded(observed, recorded[:1]) == ["S6: p went from b to a with no transition"]
    again = [*observed, Assignment("p", "b")]
    assert len(check_changes_recorded(again, recorded)) == 1, "one record does not excuse two changes"
    assert check_single_translator({"pair": ["a", "a"], "other": []}) == []
    assert check_single_translator({"pair": ["b", "a"]}) == ["S6: pair is translated on a, b"]


def test_all_six_safety_invariants_have_a_description() -> None:
    assert list(STATEMENTS) == [f"S{n}" for n in range(1, 7)]
