"""A decision per cohort equals the decision per pool, after any sequence of commands."""

from hypothesis import given, settings
from hypothesis import strategies as st

from fsm import fence
from fsm.records import EdgePool, GatewayObservation, Plan
from orchestrator.edge.failover import CohortIndex
from orchestrator.edge.plans import due_plans

GATEWAYS = ("gw-a", "gw-b", "gw-c")
PREFIXES = ("192.0.2.0/25", "192.0.2.0/26", "192.0.2.128/26", "192.0.2.192/26", "2001:db8:1::/64", "2001:db8:2::/64")
DEAD, ALIVE = GatewayObservation("down", "failing", 5), GatewayObservation("up", "passing", settled=True)
HEALTH = (DEAD, ALIVE, GatewayObservation("down", "failing", 5, ipv4=GatewayObservation("down", "passing")))

COMMANDS = st.tuples(
    st.sampled_from("pqrs"),
    st.lists(st.sampled_from(PREFIXES[1:]), min_size=1, max_size=2, unique=True) | st.just([PREFIXES[0]]),
    st.permutations(GATEWAYS),
    st.integers(0, 2),
    st.booleans(),
)


@settings(max_examples=150, deadline=None)
@given(st.lists(st.tuples(COMMANDS, st.tuples(*[st.sampled_from(HEALTH)] * 3)), max_size=8))
def test_grouped_fast_failover_moves_the_same_prefixes_as_per_pool_plan_execution(steps):
    state, cohorts = fence.FenceState(), CohortIndex()
    for number, ((pool, prefixes, gateways, plans, deleted), health) in enumerate(steps, 1):
        epoch = 10 * number
        chain = tuple(Plan(gateways[n + 1], epoch + n + 1, epoch + n) for n in range(plans))
        command = EdgePool(tuple(prefixes), None if deleted else gateways[0], epoch, plan=chain, deleted=deleted)
        state, _ = fence.accept_all(state, [(pool, command, number)])
        seen = dict(zip(GATEWAYS, health, strict=True))
        cohorts.update(state.pools)
        switched = {p: target for key, target in cohorts.due(seen).items() for p in cohorts.by_key[key].prefixes}
        due = due_plans(state.pools, seen)
        state, refused = fence.execute_plans(state, due, seen)
        moved = [state.pools[name].command for name in due if name not in refused]
        assert switched == {prefix: command.owner for command in moved for prefix in command.prefixes}
