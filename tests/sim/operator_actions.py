"""Operator actions: requests and manifest changes."""

from dataclasses import replace

from dataplane.model import TABLE_MAIN, Route
from fsm.records import PoolSpec
from tests.sim.faults import Fault, FaultContext
from tests.sim.hosts import FOREIGN
from tests.sim.installation import Installation, pool

MAX_POOLS = 4


def move(context: FaultContext) -> None:
    context.world.submit("move", context.pool, context.gateway().name)


def drain(context: FaultContext) -> None:
    context.world.submit("drain", context.pool)


def drain_all(context: FaultContext) -> None:
    """Drain every pool in turn."""
    for name in context.world.pools:
        context.after_random_delay(0.0, 0.3, lambda name=name: context.world.submit("drain", name))  # type: ignore[misc]


def hold(context: FaultContext) -> None:
    world, name = context.world, context.pool
    world.submit("hold", name)
    context.after_random_delay(0.5, 9.0, lambda: world.submit("release", name))


def drain_gateway(context: FaultContext) -> None:
    world, gateway = context.world, context.gateway().name
    world.submit("gateway-drain", gateway)
    context.after_random_delay(0.5, 9.0, lambda: world.submit("gateway-undrain", gateway))


def free_prefix(context: FaultContext) -> str:
    """A prefix that no pool uses."""
    used = {prefix for spec in context.world.pools.values() for prefix in spec.addresses}
    every = [f"{Installation.PUBLIC}{16 * number}/28" for number in range(1, 15)]
    return context.random.choice([prefix for prefix in every if prefix not in used])


def _apply(world: Installation, **specs: PoolSpec) -> None:
    world.change({**world.pools, **{spec.name: spec for spec in specs.values()}})


def _apply_if_free(world: Installation, spec: PoolSpec) -> None:
    """Apply a pool's manifest unless another pool has taken its prefixes since."""
    used = {prefix for other in world.pools.values() if other.name != spec.name for prefix in other.addresses}
    if not used & set(spec.addresses):
        _apply(world, spec=spec)


def renumber(context: FaultContext) -> None:
    """A pool gets one more prefix, or loses one."""
    spec = context.world.pools.get(context.pool)
    if spec is not None:
        less = len(spec.addresses) > 1 and context.random.random() < 0.6
        addresses = spec.addresses[:-1] if less else (*spec.addresses, free_prefix(context))
        _apply(context.world, spec=replace(spec, addresses=addresses))


def swap(context: FaultContext) -> None:
    """Two pools exchange their prefixes."""
    if len(context.world.pools) > 1:
        one, other = context.random.sample(list(context.world.pools.values()), 2)
        changed = replace(one, addresses=other.addresses), replace(other, addresses=one.addresses)
        _apply(context.world, one=changed[0], other=changed[1])


def delete(context: FaultContext) -> None:
    if len(context.world.pools) > 1:
        context.world.change({name: spec for name, spec in context.world.pools.items() if name != context.pool})


def create(context: FaultContext) -> None:
    if len(context.world.pools) < MAX_POOLS:
        _apply(context.world, spec=pool(f"n{context.world.number()}", free_prefix(context)))


def create_with_route_conflict(context: FaultContext) -> None:
    """Create a pool whose prefix is blocked for a while by a foreign route on the edges."""
    world, prefix = context.world, free_prefix(context)
    theirs = Route(prefix, TABLE_MAIN, "lan0", protocol=FOREIGN.protocol)
    for edge in world.edges.values():
        edge.kernel.add(routes=[theirs])
        context.after_random_delay(2.0, 6.0, lambda edge=edge: edge.kernel.remove_routes([theirs]))  # type: ignore[misc]
    _apply(world, spec=pool(f"n{world.number()}", prefix))


def recreate(context: FaultContext) -> None:
    """A pool is deleted, and soon there is one again with its prefixes, under the same name or another."""
    world, spec = context.world, context.world.pools.get(context.pool)
    if spec is None or len(world.pools) < 2:
        return
    delete(context)
    name = context.random.choice((spec.name, f"n{world.number()}"))

    def back() -> None:
        if name not in world.pools:
            _apply_if_free(world, replace(spec, name=name))

    context.after_random_delay(0.0, 3.0, back)


def take_over_prefixes(context: FaultContext) -> None:
    """Another pool is deleted, and this one gets its prefixes in place of its own."""
    world, spec = context.world, context.world.pools.get(context.pool)
    others = [other for other in world.pools.values() if other.name != context.pool]
    if spec is not None and others:
        gone = context.random.choice(others)
        world.change({name: other for name, other in world.pools.items() if name != gone.name})
        context.after_random_delay(0.0, 3.0, lambda: _apply_if_free(world, replace(spec, addresses=gone.addresses)))


def hand_over_prefixes(context: FaultContext) -> None:
    """This pool is deleted, and another one gets its prefixes in place of its own."""
    world, gone = context.world, context.world.pools.get(context.pool)
    others = [other for other in world.pools.values() if other.name != context.pool]
    if gone is not None and others:
        heir = context.random.choice(others)
        world.change({other.name: other for other in others})
        context.after_random_delay(0.5, 1.5, lambda: _apply_if_free(world, replace(heir, addresses=gone.addresses)))


def toggle_gateway_membership(context: FaultContext) -> None:
    """Remove a gateway from the manifest, or add it again."""
    world, name = context.world, context.gateway().name
    named = tuple(n for n in world.gateways if (n in world.group.gateways) != (n == name))
    if named:
        world.change(gateways=named)


def toggle_edge_membership(context: FaultContext) -> None:
    """Remove the second edge from the manifest, or add it again."""
    world = context.world
    world.change(edges=world.every_edge if len(world.group.edges) == 1 else world.every_edge[:1])


OPERATOR_ACTIONS: dict[str, Fault] = {
    action.__name__: action
    for action in (
        move, drain, drain_all, hold, drain_gateway, renumber, swap, delete, create, create_with_route_conflict,
        recreate, take_over_prefixes, hand_over_prefixes, toggle_gateway_membership, toggle_edge_membership,
    )
}  # fmt: skip
