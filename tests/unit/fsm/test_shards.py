"""The fence and invariant S1 for the shards of active-active pools."""

from dataclasses import replace

import pytest

from fsm.fence import FenceState, accept_all, execute_plans, remove_pools, resolve_overlaps, spread_pools
from fsm.records import EdgePool, GatewayObservation, Plan
from fsm.shards import pool_name, shard_index
from tests.sim.invariants import (
    EdgeSnapshot,
    PrefixSnapshot,
    check_shards_even,
    check_shards_undisturbed,
    check_single_path,
)
from tests.support.fsm.fencing import accept

PREFIX, OTHER = "192.0.2.0/26", "192.0.2.64/26"
POOL = EdgePool((PREFIX,), "gw-a", 10, spread=3)
ONE, TWO = EdgePool((), "gw-b", 20, plan=(Plan("gw-a", 21, 20),), shard=1), EdgePool((), "gw-c", 30, shard=2)


def fenced(*commands):
    state = FenceState()
    for revision, command in enumerate(commands, 1):
        state = accept(state, f"web.{command.shard}" if command.shard else "web", command, revision)
    return state


def prefixes(state):
    return [state.pools[name].command.prefixes for name in ("web", "web.1", "web.2")]


@pytest.mark.parametrize("name", ["web", "7", "web.01", "web.16", "web.x"])
def test_only_a_valid_index_makes_a_name_that_of_a_shard(name):
    assert (pool_name(name), shard_index(name)) == (name, 0)
    assert (pool_name(f"{name}.15"), shard_index(f"{name}.15")) == (name, 15)


@pytest.mark.parametrize("order", [(POOL, ONE, TWO), (TWO, ONE, POOL)])
def test_shards_share_the_prefixes_whatever_their_order_and_epochs(order):
    state = fenced(*order)
    assert (prefixes(state), state.highest_epoch, spread_pools(state)) == ([(PREFIX,)] * 3, 30, {PREFIX: 3})
    assert resolve_overlaps(state) == state


def test_a_shard_never_returns_to_a_lower_epoch_even_after_its_removal():
    state = fenced(POOL, ONE, TWO)
    assert accept(state, "web.1", replace(ONE, epoch=19), 9).stale
    assert accept(state, "web.1", ONE, 1).stale
    assert accept(state, "web.1", ONE, 2) == state
    assert accept(remove_pools(state, "web.1"), "web.1", replace(ONE, epoch=19), 9).above == 20


def test_a_refused_shard_is_named_and_does_not_stop_the_other_commands():
    state, refused = accept_all(fenced(POOL, ONE), [("web.1", ONE, 1), ("web.2", replace(TWO, epoch=0), 9)])
    assert list(refused) == ["web.1"] and "web.1" in refused["web.1"].reason
    assert spread_pools(state) == {PREFIX: 3}


def test_a_shard_remembers_why_it_left_its_owner_across_commands():
    state, dead = fenced(POOL, ONE), GatewayObservation("down", "failing")
    state.pools["web.1"] = replace(state.pools["web.1"], left=dead)
    assert accept(state, "web.1", ONE, 9).pools["web.1"].left == dead


def test_a_plan_moves_and_fences_only_its_shard():
    before = fenced(POOL, ONE, TWO)
    after, errors = execute_plans(before, {"web.1": 21})
    assert (errors, after.pools["web.1"].command.owner, after.floor) == ({}, "gw-a", before.floor)
    assert all(after.pools[name] is before.pools[name] for name in ("web", "web.2"))
    assert accept(after, "web.1", ONE, 9).stale
    assert accept(after, "web.1", replace(ONE, epoch=22), 9).pools["web.1"].carried_out == ONE.plan


@pytest.mark.parametrize(
    ("name", "command", "expected"),
    [
        ("web", replace(POOL, spread=2), [(PREFIX,), (PREFIX,), ()]),
        ("web", replace(POOL, prefixes=(OTHER,)), [(OTHER,)] * 3),
        ("web", replace(POOL, owner=None, deleted=True), [(PREFIX,), (), ()]),
        ("mail", EdgePool(("192.0.2.0/25",), "gw-a", 11), [()] * 3),
        ("web.1", replace(ONE, prefixes=(OTHER,), epoch=99), [(PREFIX,)] * 3),
    ],
)
def test_shards_have_only_the_prefixes_that_their_pool_holds(name, command, expected):
    assert prefixes(accept(fenced(POOL, ONE, TWO), name, command, 9)) == expected


def test_a_new_shard_gets_no_clients_before_it_has_an_owner():
    assert [spread_pools(fenced(*commands)) for commands in ([POOL], [POOL, ONE], [ONE])] == [{}, {PREFIX: 2}, {}]


def edge(senders="ab", **fields):
    first, second = (PrefixSnapshot((owner,), tuple(senders), 1, owner) for owner in "ab")
    return EdgeSnapshot("edge-1", {PREFIX: first}, {1: {PREFIX: replace(second, **fields)}})


def test_s1_accepts_only_the_owners_of_shards_and_draining_predecessors():
    assert check_single_path(edge()) == check_single_path(edge("abc", predecessor="c", linger_left_ms=1)) == []
    assert "is accepted from c" in check_single_path(edge("abc", predecessor="c"))[0]
    assert check_single_path(edge(sends_to=("a",))) == [
        f"S1: edge-1: shard 1 of {PREFIX} (epoch 1, owner b) is sent to a"
    ]


def test_s1_forbids_taking_what_a_shard_needs():
    assert check_shards_undisturbed(edge(predecessor="c"), [(PREFIX, 2)], [(PREFIX, "c"), (OTHER, "a")]) == []
    draining = edge(predecessor="c", linger_left_ms=1)
    assert len(check_shards_undisturbed(draining, [(PREFIX, 1)], [(PREFIX, "a"), (PREFIX, "c")])) == 3


def test_s4_counts_gateways_without_a_shard():
    assert not check_shards_even("web", list("aab"), "ab")
    assert check_shards_even("web", list("aab"), "abc")
