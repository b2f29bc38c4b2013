"""How holders share a conntrack table."""

import random
from collections import Counter

import pytest

from fsm.budgets import FACTOR, OTHERS, SMALL, Entries, Holder, Plan, plan, reserve, table_size

SIZE = 65_536
FLOOD, PROXY, REST = (Holder("web", each) for each in ("198.51.100.1", "198.51.100.2", OTHERS))


@pytest.mark.parametrize(("megabytes", "size"), [(470, 32_768), (960, SIZE), (1024, SIZE), (64_000, 262_144)])
def test_the_table_grows_with_the_memory(megabytes, size):
    assert table_size(megabytes << 20) == size


@pytest.mark.parametrize("seed", range(20))
def test_holders_that_take_all_they_may_leave_the_reserve_and_lose_nothing(seed):
    rng = random.Random(seed)
    foreign = rng.choice([0, 30_000, SIZE - 8000])
    room = SIZE - reserve(SIZE) - foreign
    count = rng.randint(1, 20)
    held = Counter({Holder("web", f"198.51.100.{n}"): rng.randint(SMALL, room // count // 2) for n in range(count)})
    current = Plan(dict(held))
    for _ in range(30):
        current = plan(SIZE, foreign, {each: Entries(n) for each, n in held.items()}, SIZE, current)
        assert not current.evictions
        held.update(current.allowances)
    assert 0.99 * room * FACTOR / (FACTOR + 1) < held.total() < room


def test_a_client_whose_connections_are_closed_is_named_and_may_fill_the_table_again():
    found = plan(SIZE, 100, {PROXY: Entries(50, 0, 53_000), REST: Entries(500)}, 2000, Plan())
    assert found.heavy == (PROXY,) and found.allowances.keys() == {PROXY} and found.allowances[PROXY] > 53_000


def test_forged_syns_restrain_nobody_and_cost_their_supposed_source_no_connection():
    forged = plan(SIZE, 100, {REST: Entries(3000, 60_000), PROXY: Entries(2000)}, 0, Plan())
    assert not forged.allowances and not forged.heavy
    one = plan(SIZE, 100, {PROXY: Entries(2000, 63_000)}, 0, Plan())
    assert one.heavy == (PROXY,) and not one.evictions and one.allowances[PROXY] > 50_000


def test_an_exposure_with_many_clients_has_a_budget_too():
    found = plan(SIZE, 100, {REST: Entries(59_000), Holder("ssh", OTHERS): Entries(200)}, 500, Plan())
    assert found.allowances == {REST: 0}


def test_only_the_client_that_outran_the_agent_loses_connections():
    entries = {PROXY: Entries(40_000), FLOOD: Entries(25_400), REST: Entries(100)}
    found = plan(SIZE, 36, entries, 0, Plan({PROXY: 39_900}))
    assert found.evictions.keys() == {FLOOD} and found.evictions[FLOOD] > reserve(SIZE)
    assert REST not in found.allowances


def test_a_table_that_another_program_filled_costs_small_holders_nothing():
    found = plan(SIZE, SIZE, {REST: Entries(SMALL - 1), PROXY: Entries(500)}, 0, Plan())
    assert REST not in found.allowances and not found.evictions


@pytest.mark.parametrize(("held", "lost"), [(SIZE - 1100, 0), (SIZE, 2048)])
def test_an_agent_that_has_just_started_ends_connections_only_for_the_reserve(held, lost):
    found = plan(SIZE, 0, {PROXY: Entries(held)}, 0, None)
    assert found.evictions.get(PROXY, 0) == lost and found.allowances == {PROXY: 0}
    assert not plan(SIZE, 0, {PROXY: Entries(held - lost)}, 0, found).evictions
