"""The edge's fence rejects older commands for any prefix, and repeated commands are idempotent."""

from dataclasses import replace
from ipaddress import ip_network
from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fsm.fence import (
    MAX_EXECUTED_PLANS,
    AcceptedCommand,
    FenceState,
    Refusal,
    accept_all,
    execute_plans,
    overlapping,
    plan_chain,
    remove_pools,
    resolve_overlaps,
)
from fsm.overlap import PrefixIndex
from fsm.records import EdgePool, GatewayObservation, Plan
from tests.support.fsm.fencing import accept

WEB = EdgePool(("192.0.2.0/26",), "gw-a", 5)


def must_accept(state: FenceState, pool: str, command: EdgePool, revision: int) -> FenceState:
    after = accept(state, pool, command, revision)
    assert isinstance(after, FenceState), after
    return after


def must_refuse(state: FenceState, pool: str, command: EdgePool, revision: int) -> Refusal:
    after = accept(state, pool, command, revision)
    assert isinstance(after, Refusal), after
    return after


def execute(state: FenceState, pool: str) -> FenceState:
    """The fence after the edge has carried out the pool's next plan."""
    command = state.pools[pool].command
    number = next((plan.epoch for plan in plan_chain(command.plan, command.epoch)), 0)
    after, refusals = execute_plans(state, {pool: number})
    if pool in refusals:
        raise ValueError(refusals[pool])
    return after


FENCE = must_accept(FenceState(), "web", WEB, 100)


def test_fence_accepts_the_first_command_and_records_its_epoch() -> None:
    assert FENCE.highest_epoch == 5 and FENCE.floor == {"192.0.2.0/26": 5}
    assert FENCE.pools["web"].command is WEB


def test_empty_fence_state_has_epoch_0_and_schema_version_1() -> None:
    assert (FenceState().highest_epoch, FenceState().reserved_epoch, FenceState().schema) == (0, 0, 1)


@pytest.mark.parametrize("prefixes", [(), WEB.prefixes])
def test_fence_accepts_a_command_for_an_ownerless_pool_with_epoch_0(prefixes: tuple[str, ...]) -> None:
    assert must_accept(FenceState(), "web", EdgePool(prefixes, None, 0), 1).highest_epoch == 0


def test_repeated_command_leaves_the_fence_unchanged() -> None:
    assert accept(FENCE, "web", WEB, 100) == FENCE


@pytest.mark.parametrize(("epoch", "revision"), [(4, 100), (4, 101), (4, 999), (5, 99)])
def test_fence_refuses_an_older_command_as_stale(epoch: int, revision: int) -> None:
    """Commands order by (epoch, mod_revision): a lower epoch is not saved by a later revision."""
    refusal = must_refuse(FENCE, "web", replace(WEB, epoch=epoch), revision)
    assert refusal.stale and refusal.above == 0
    assert refusal.reason.startswith("pool web: ") and "is older than epoch 5 at revision 100" in refusal.reason


@pytest.mark.parametrize(("epoch", "revision"), [(5, 101), (6, 101), (6, 99)])
def test_fence_accepts_a_newer_command(epoch: int, revision: int) -> None:
    after = must_accept(FENCE, "web", replace(WEB, epoch=epoch, owner="gw-b"), revision)
    assert after.pools["web"].command.owner == "gw-b" and after.highest_epoch == epoch


@pytest.mark.parametrize("prefix", ["192.0.2.0/24", "192.0.2.0/26", "192.0.2.32/27", "192.0.2.7/32", "192.0.2.63/32"])
def test_fence_refuses_a_lower_epoch_for_an_overlapping_prefix_of_another_pool(prefix: str) -> None:
    refusal = must_refuse(FENCE, "other", EdgePool((prefix,), "gw-b", 4), 200)
    assert not refusal.stale and "below 5 for 192.0.2.0/26" in refusal.reason
    assert must_accept(FENCE, "other", EdgePool((prefix,), "gw-b", 6), 200).floor[prefix] == 6


@pytest.mark.parametrize("prefix", ["192.0.2.64/26", "198.51.100.0/24", "2001:db8::/64", "::/0"])
def test_fence_accepts_a_lower_epoch_for_an_unrelated_prefix(prefix: str) -> None:
    must_accept(FENCE, "other", EdgePool((prefix,), "gw-b", 1), 200)


def test_highest_epoch_of_a_prefix_outlives_its_pool() -> None:
    """A deleted pool's prefix cannot be claimed with an old epoch."""
    gone = remove_pools(FENCE, "web")
    assert gone.pools == {} and gone.highest_epoch == 5
    assert not must_refuse(gone, "web", replace(WEB, epoch=4), 300).stale
    must_accept(gone, "again", replace(WEB, epoch=6), 300)


def test_refused_command_leaves_the_fence_unchanged() -> None:
    before = replace(FENCE, floor=dict(FENCE.floor))
    must_refuse(FENCE, "web", replace(WEB, epoch=4, prefixes=("192.0.2.0/26", "198.51.100.0/26")), 500)
    assert before == FENCE


def no_overlap(state: FenceState) -> bool:
    """No prefix of a command in force overlaps one of another's."""
    held = [{ip_network(prefix) for prefix in known.command.prefixes} for known in state.pools.values()]
    return not any(a.overlaps(b) for one, other in combinations(held, 2) for a in one for b in other)


commands = st.lists(
    st.tuples(
        st.sampled_from(["web", "mail"]),
        st.sampled_from(["192.0.2.0/24", "192.0.2.0/26", "192.0.2.32/27", "198.51.100.0/26"]),
        st.integers(1, 6),
        st.integers(1, 20),
    ),
    max_size=20,
)


@given(commands)
def test_fenced_epoch_of_a_prefix_never_decreases(sent: list[tuple[str, str, int, int]]) -> None:
    """For any order of commands, fenced epochs only rise, and no accepted epoch is below an overlapping one."""
    state = FenceState()
    for pool, prefix, epoch, revision in sent:
        after = accept(state, pool, EdgePool((prefix,), "gw-a", epoch), revision)
        if isinstance(after, Refusal):
            continue
        assert all(after.floor[p] >= floor for p, floor in state.floor.items())
        assert epoch >= state.floor.get(prefix, 0)
        assert after.pools[pool].command.epoch == epoch
        assert no_overlap(after)
        state = after


# ---- executed plans ----------------------------------------------------------------------------------------------

CHAIN = (Plan("gw-b", 6, 5), Plan("gw-c", 7, 6))
ARMED = must_accept(FenceState(), "web", replace(WEB, plan=CHAIN), 100)


def test_executed_plan_becomes_the_current_command() -> None:
    after = execute(ARMED, "web")
    command = EdgePool(WEB.prefixes, "gw-b", 6, plan=CHAIN[1:])
    assert after.pools["web"] == AcceptedCommand(command, 100, executed=True, carried_out=CHAIN[:1])
    assert after.floor == {"192.0.2.0/26": 6} and after.highest_epoch == 6
    twice = execute(after, "web")
    assert twice.pools["web"].command == EdgePool(WEB.prefixes, "gw-c", 7)
    assert twice.pools["web"].carried_out == CHAIN
    with pytest.raises(ValueError, match="no failover plan is based on epoch 7"):
        execute(twice, "web")


def test_fence_keeps_a_bounded_list_of_executed_plans_across_commands() -> None:
    state = FenceState()
    done: list[Plan] = []
    for number in range(10, 10 + 2 * (MAX_EXECUTED_PLANS + 2), 2):
        plan = Plan("gw-b", number + 1, number)
        state = must_accept(state, "web", EdgePool(WEB.prefixes, "gw-a", number, plan=(plan,)), 100 + number)
        assert state.pools["web"].carried_out == tuple(done[-MAX_EXECUTED_PLANS:]) and not state.pools["web"].executed
        state = execute(state, "web")
        done.append(plan)
    assert state.pools["web"].carried_out == tuple(done[-4:]), "two chains of two"
    assert remove_pools(state, "web").pools == {}


@pytest.mark.parametrize("plan", [(), (Plan("gw-b", 6, 4),), (Plan("gw-c", 7, 6),)], ids=["none", "below", "above"])
def test_plan_based_on_another_epoch_is_not_executed(plan: tuple[Plan, ...]) -> None:
    with pytest.raises(ValueError, match="no failover plan is based on epoch 5"):
        execute(must_accept(FenceState(), "web", replace(WEB, plan=plan), 100), "web")


def test_executing_the_last_failover_plan_of_a_chain_records_all_its_plans_as_executed() -> None:
    web = execute_plans(ARMED, {"web": 7})[0].pools["web"]
    assert (web.command.owner, web.command.epoch, web.carried_out) == ("gw-c", 7, CHAIN)


def test_fence_keeps_the_failed_owners_health_report_across_later_commands() -> None:
    dead = GatewayObservation("down", "failing")
    after, _ = execute_plans(ARMED, {"web": 6}, {"gw-a": dead, "gw-b": GatewayObservation("up", "passing")})
    assert after.pools["web"].left == dead
    assert must_accept(after, "web", EdgePool(WEB.prefixes, "gw-b", 6), 150).pools["web"].left == dead


def test_plan_is_not_executed_after_another_pool_took_the_prefix() -> None:
    state = must_accept(ARMED, "mail", EdgePool(("192.0.2.0/24",), "gw-a", 9), 101)
    with pytest.raises(ValueError, match="another pool took its prefixes under epoch 9"):
        execute(state, "web")


# ---- one prefix, one command -------------------------------------------------------------------------------------

P, Q = "192.0.2.128/28", "192.0.2.144/28"


def test_higher_epoch_takes_a_prefix_from_the_pool_with_the_lower_one() -> None:
    state = must_accept(FenceState(), "old", EdgePool((P, Q), "gw-b", 2), 10)
    state = must_accept(state, "new", EdgePool((P,), "gw-a", 8), 20)
    assert state.pools["old"] == AcceptedCommand(EdgePool((Q,), "gw-b", 2), 10, outbid=8)
    assert must_refuse(state, "old", EdgePool((P, Q), "gw-b", 2), 10).above == 8, (
        "the same again does not bring it back"
    )
    state = must_accept(state, "old", EdgePool((P, Q), "gw-b", 9), 30)
    assert (
        state.pools["new"] == AcceptedCommand(EdgePool((), "gw-a", 8), 20, outbid=9) and not state.pools["old"].outbid
    )


def test_pool_deletion_passes_the_prefix_fence_and_leaves_other_pools_intact() -> None:
    state = must_accept(FenceState(), "old", EdgePool((P, Q), "gw-b", 2), 10)
    state = must_accept(state, "new", EdgePool((P,), "gw-a", 8), 20)
    for epoch in (3, 9):
        after = must_accept(state, "old", EdgePool((P, Q), None, epoch, deleted=True), 30)
        assert after.pools["old"].command.prefixes == (Q,) and after.pools["new"] == state.pools["new"]
        assert after.floor[P] == 8
    assert must_refuse(state, "old", EdgePool((P, Q), None, 1, deleted=True), 30).stale


def test_pool_deletion_fences_prefixes_that_the_edge_never_routed() -> None:
    after = must_accept(FenceState(), "old", EdgePool((P,), None, 3, deleted=True), 30)
    assert after.pools["old"].command.prefixes == (P,) and after.floor == {P: 3}


def test_fence_batch_hands_a_released_prefix_to_another_pool_without_a_conflict() -> None:
    state = must_accept(FenceState(), "old", EdgePool((P, Q), "gw-b", 2), 10)
    after, _ = accept_all(state, [("old", EdgePool((Q,), "gw-b", 3), 20), ("new", EdgePool((P,), "gw-a", 8), 21)])
    assert after.pools["old"] == AcceptedCommand(EdgePool((Q,), "gw-b", 3), 20)


def test_command_that_lists_a_prefix_twice_is_replaced_by_the_next_one() -> None:
    state = must_accept(FenceState(), "web", EdgePool((P, P), "gw-a", 2), 10)
    command = EdgePool((Q,), "gw-b", 3)
    assert must_accept(state, "web", command, 20) == FenceState({"web": AcceptedCommand(command, 20)}, {P: 2, Q: 3})


def test_pool_that_lost_a_prefix_to_a_higher_epoch_fails_over_with_the_rest() -> None:
    state = must_accept(FenceState(), "old", EdgePool((P, Q), "gw-b", 2, plan=(Plan("gw-c", 3, 2),)), 10)
    old = execute(must_accept(state, "new", EdgePool((P,), "gw-a", 8), 20), "old").pools["old"]
    assert (old.command, old.outbid) == (EdgePool((Q,), "gw-c", 3), 8)


def test_a_deletion_does_not_lower_the_highest_epoch_of_a_prefix() -> None:
    state = must_accept(FenceState(), "old", EdgePool((P,), "gw-b", 2), 10)
    state = remove_pools(must_accept(state, "new", EdgePool((P,), "gw-a", 8), 20), "new")
    state = must_accept(state, "old", EdgePool((P,), None, 3, deleted=True), 30)
    assert must_refuse(state, "new", EdgePool((P,), "gw-b", 7), 15).above == 8


def test_fence_counts_unexecuted_failover_plans_in_its_highest_reserved_epoch() -> None:
    state = must_accept(FENCE, "web", replace(WEB, plan=(Plan("gw-b", 9, 5),)), 101)
    assert (state.highest_epoch, state.reserved_epoch) == (5, 9)


def test_a_plan_below_the_highest_epoch_of_its_prefix_is_not_executed() -> None:
    state = FenceState({"web": AcceptedCommand(replace(WEB, plan=(Plan("gw-b", 6, 5),)), 100)}, {"192.0.2.0/24": 8})
    after, reasons = execute_plans(state, {"web": 6})
    assert after == state and "is below 8" in reasons["web"]


def test_overlapping_claims_in_an_old_fence_state_are_resolved_by_epoch() -> None:
    both = {
        "old": AcceptedCommand(EdgePool((P, Q), "gw-b", 2), 10),
        "new": AcceptedCommand(EdgePool((P,), "gw-a", 8), 20),
    }
    state = resolve_overlaps(FenceState(both, {P: 8, Q: 2}))
    assert state.pools == {**both, "old": AcceptedCommand(EdgePool((Q,), "gw-b", 2), 10, outbid=8)}
    assert resolve_overlaps(state) == state


@pytest.mark.parametrize("planned", [False, True])
def test_executed_plan_is_break_before_make(planned: bool) -> None:
    """This also holds after a planned move, because a dead tunnel needs no linger."""
    state = must_accept(FenceState(), "web", replace(WEB, plan=CHAIN, planned=planned), 100)
    assert execute(state, "web").pools["web"].command.planned is False


def test_commands_of_the_previous_epoch_are_stale_after_a_plan_is_executed() -> None:
    """That includes a replay of the command that armed the plan, and the command that revokes it."""
    after = execute(ARMED, "web")
    assert must_refuse(after, "web", replace(WEB, plan=CHAIN), 100).stale
    assert must_refuse(after, "web", WEB, 150).stale


def test_leader_command_with_the_plans_epoch_clears_the_executed_flag() -> None:
    """An adoption or a concurrent decision has the same epoch and target, and a later revision."""
    after = must_accept(execute(ARMED, "web"), "web", EdgePool(WEB.prefixes, "gw-b", 6), 150)
    assert after.pools["web"].executed is False and after.pools["web"].command.owner == "gw-b"
    with pytest.raises(ValueError, match="no failover plan is based on epoch 6"):
        execute(after, "web")


steps = st.lists(
    st.one_of(
        st.none(),
        st.tuples(st.integers(1, 8), st.integers(1, 20), st.lists(st.integers(1, 3), max_size=2)),
    ),
    max_size=20,
)


@given(steps)
def test_epochs_only_rise_for_any_mix_of_commands_and_executed_plans(
    sent: list[tuple[int, int, list[int]] | None],
) -> None:
    """Each accepted epoch exceeds the last, and only plans of the current command execute, each at most once."""
    state, done = FenceState(), []
    for step in sent:
        before = state.pools.get("web")
        if step is not None:
            epoch, revision, gaps = step
            plans: list[Plan] = []
            for gap in gaps:
                base = plans[-1].epoch if plans else epoch
                plans.append(Plan(f"gw-{base + gap}", base + gap, base))
            after = accept(state, "web", replace(WEB, epoch=epoch, plan=tuple(plans)), revision)
            state = state if isinstance(after, Refusal) else after
        elif before is not None and before.command.plan:
            state = execute(state, "web")
            done.append(state.pools["web"].command.epoch)
            assert done[-1] == before.command.plan[0].epoch
            assert state.pools["web"].command.owner == f"gw-{done[-1]}"
        now = state.pools.get("web")
        assert before is None or (now is not None and now.command.epoch >= before.command.epoch)
        assert now is None or state.floor[WEB.prefixes[0]] == now.command.epoch
        assert now is None or all(plan.epoch > now.command.epoch for plan in now.command.plan)
    assert done == sorted(set(done))


any_prefix = st.builds(
    lambda address, length: str(ip_network((0xC6120000 + address, length), strict=False)),
    st.integers(0, 2**17 - 1),
    st.sampled_from([15, 16, 20, 24, 26, 31, 32]),
) | st.builds(
    lambda address, length: str(ip_network((0x20010DB8 << 96 | address << 62, length), strict=False)),
    st.integers(0, 63),
    st.sampled_from([32, 62, 64, 65, 128]),
)
some_prefixes = st.lists(any_prefix, max_size=12)


@given(st.lists(any_prefix, max_size=20), any_prefix)
def test_prefix_index_finds_exactly_the_overlapping_pools(pool_prefixes: list[str], prefix: str) -> None:
    pools: dict[str, set[str]] = {}
    for number, other in enumerate(pool_prefixes):
        pools.setdefault(other, set()).add(f"pool-{number}")
    one = ip_network(prefix)
    expected: set[str] = set()
    for other, names in pools.items():
        two = ip_network(other)
        if one.version == two.version and one.overlaps(two):
            expected |= names
    assert PrefixIndex(pools).holders(prefix) == expected


@given(some_prefixes, some_prefixes)
def test_bulk_overlap_search_matches_pairwise_comparison(prefixes: list[str], others: list[str]) -> None:
    everything = set(prefixes) | set(others)
    found = overlapping(prefixes, others)
    assert set(found) == set(prefixes)
    for prefix, rivals in found.items():
        network = ip_network(prefix)
        same = {other for other in everything if ip_network(other).version == network.version}
        assert sorted(rivals) == sorted(other for other in same if network.overlaps(ip_network(other)))


@given(
    st.lists(st.tuples(some_prefixes.map(tuple), st.integers(1, 6), st.integers(1, 3)), max_size=8),
    st.lists(st.tuples(some_prefixes.map(tuple), st.integers(1, 6), st.integers(1, 3)), max_size=8),
)
def test_accepting_commands_in_a_batch_equals_accepting_them_one_by_one(
    earlier: list[tuple[tuple[str, ...], int, int]], later: list[tuple[tuple[str, ...], int, int]]
) -> None:
    state = FenceState()
    for number, (prefixes, epoch, revision) in enumerate(earlier):
        after = accept(state, f"pool-{number % 4}", EdgePool(prefixes, "gw-a", epoch), revision)
        state = state if isinstance(after, Refusal) else after
    commands = [(f"pool-{n}", EdgePool(p, "gw-b", epoch), revision) for n, (p, epoch, revision) in enumerate(later)]
    one_by_one, refusals = state, {}
    for pool, command, revision in commands:
        after = accept(one_by_one, pool, command, revision)
        if isinstance(after, Refusal):
            refusals[pool] = after
        else:
            one_by_one = after
    together, refused_ = accept_all(state, commands)
    assert together == one_by_one and resolve_overlaps(together) == together
    assert set(refused_) == set(refusals)
    assert {pool: r.stale for pool, r in refused_.items()} == {pool: r.stale for pool, r in refusals.items()}


def test_refused_plan_does_not_block_the_other_plans_of_its_batch() -> None:
    armed = [
        ("a", EdgePool(("192.0.2.0/26",), "gw-a", 1, plan=(Plan("gw-b", 4, 1), Plan("gw-c", 7, 4))), 1),
        ("b", EdgePool(("192.0.2.64/26",), "gw-a", 2, plan=(Plan("gw-b", 5, 2),)), 1),
        ("c", EdgePool(("192.0.2.128/26",), "gw-a", 3), 1),
        ("d", EdgePool(("192.0.2.64/27",), "gw-b", 9), 1),
    ]
    state, refused_ = accept_all(FenceState(), armed)
    assert not refused_
    after, reasons = execute_plans(state, {"b": 5, "c": 9, "a": 4})
    assert after.pools["a"].executed and after.pools["a"].command.owner == "gw-b"
    assert after.pools["a"].command.plan == (Plan("gw-c", 7, 4),), "the rest of the chain stays armed"
    assert "under epoch 9" in reasons["b"] and after.pools["b"] == state.pools["b"]
    assert "no failover plan is based on epoch 3" in reasons["c"] and after.pools["c"] == state.pools["c"]
