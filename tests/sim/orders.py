"""Operator actions: requests and manifest changes."""

from dataclasses import replace

from dataplane.model import TABLE_MAIN, Route
from fsm.records import PoolSpec
from tests.sim.faults import Fault, Scene
from tests.sim.hosts import FOREIGN
from tests.sim.installation import Installation, pool

MAX_POOLS = 4


def move(scene: Scene) -> None:
    scene.world.ask("move", scene.pool, scene.gateway().name)


def drain(scene: Scene) -> None:
    scene.world.ask("drain", scene.pool)


def drain_all(scene: Scene) -> None:
    """Every pool, one after the other."""
    for name in scene.world.pools:
        scene.for_s(0.0, 0.3, lambda name=name: scene.world.ask("drain", name))  # type: ignore[misc]


def hold(scene: Scene) -> None:
    world, name = scene.world, scene.pool
    world.ask("hold", name)
    scene.for_s(0.5, 9.0, lambda: world.ask("release", name))


def drain_gateway(scene: Scene) -> None:
    world, gateway = scene.world, scene.gateway().name
    world.ask("gateway-drain", gateway)
    scene.for_s(0.5, 9.0, lambda: world.ask("gateway-undrain", gateway))


def free_prefix(scene: Scene) -> str:
    """A prefix that no pool uses."""
    used = {prefix for spec in scene.world.pools.values() for prefix in spec.addresses}
    every = [f"{Installation.PUBLIC}{16 * number}/28" for number in range(1, 15)]
    return scene.random.choice([prefix for prefix in every if prefix not in used])


def _give(world: Installation, **specs: PoolSpec) -> None:
    world.change({**world.pools, **{spec.name: spec for spec in specs.values()}})


def _give_later(world: Installation, spec: PoolSpec) -> None:
    """Apply a pool's manifest unless another pool has taken its prefixes since."""
    used = {prefix for other in world.pools.values() if other.name != spec.name for prefix in other.addresses}
    if not used & set(spec.addresses):
        _give(world, spec=spec)


def renumber(scene: Scene) -> None:
    """A pool gets one more prefix, or loses one."""
    spec = scene.world.pools.get(scene.pool)
    if spec is not None:
        less = len(spec.addresses) > 1 and scene.random.random() < 0.6
        addresses = spec.addresses[:-1] if less else (*spec.addresses, free_prefix(scene))
        _give(scene.world, spec=replace(spec, addresses=addresses))


def swap(scene: Scene) -> None:
    """Two pools exchange their prefixes."""
    if len(scene.world.pools) > 1:
        one, other = scene.random.sample(list(scene.world.pools.values()), 2)
        changed = replace(one, addresses=other.addresses), replace(other, addresses=one.addresses)
        _give(scene.world, one=changed[0], other=changed[1])


def delete(scene: Scene) -> None:
    if len(scene.world.pools) > 1:
        scene.world.change({name: spec for name, spec in scene.world.pools.items() if name != scene.pool})


def create(scene: Scene) -> None:
    if len(scene.world.pools) < MAX_POOLS:
        _give(scene.world, spec=pool(f"n{scene.world.number()}", free_prefix(scene)))


def create_in_the_way(scene: Scene) -> None:
    """Create a pool whose prefix is blocked for a while by a foreign route on the edges."""
    world, prefix = scene.world, free_prefix(scene)
    theirs = Route(prefix, TABLE_MAIN, "lan0", protocol=FOREIGN.protocol)
    for edge in world.edges.values():
        edge.kernel.add(routes=[theirs])
        scene.for_s(2.0, 6.0, lambda edge=edge: edge.kernel.take([theirs]))  # type: ignore[misc]
    _give(world, spec=pool(f"n{world.number()}", prefix))


def make_anew(scene: Scene) -> None:
    """A pool is deleted, and soon there is one again with its prefixes, under the same name or another."""
    world, spec = scene.world, scene.world.pools.get(scene.pool)
    if spec is None or len(world.pools) < 2:
        return
    delete(scene)
    name = scene.random.choice((spec.name, f"n{world.number()}"))

    def back() -> None:
        if name not in world.pools:
            _give_later(world, replace(spec, name=name))

    scene.for_s(0.0, 3.0, back)


def inherit(scene: Scene) -> None:
    """Another pool is deleted, and this one gets its prefixes in place of its own."""
    world, spec = scene.world, scene.world.pools.get(scene.pool)
    others = [other for other in world.pools.values() if other.name != scene.pool]
    if spec is not None and others:
        gone = scene.random.choice(others)
        world.change({name: other for name, other in world.pools.items() if name != gone.name})
        scene.for_s(0.0, 3.0, lambda: _give_later(world, replace(spec, addresses=gone.addresses)))


def bequeath(scene: Scene) -> None:
    """This pool is deleted, and another one gets its prefixes in place of its own."""
    world, gone = scene.world, scene.world.pools.get(scene.pool)
    others = [other for other in world.pools.values() if other.name != scene.pool]
    if gone is not None and others:
        heir = scene.random.choice(others)
        world.change({other.name: other for other in others})
        scene.for_s(0.5, 1.5, lambda: _give_later(world, replace(heir, addresses=gone.addresses)))


def leave_out_gateway(scene: Scene) -> None:
    """A gateway is taken from the manifest, or given back."""
    world, name = scene.world, scene.gateway().name
    named = tuple(n for n in world.gateways if (n in world.group.gateways) != (n == name))
    if named:
        world.change(gateways=named)


def leave_out_edge(scene: Scene) -> None:
    """The second edge is taken from the manifest, or given back."""
    world = scene.world
    world.change(edges=world.every_edge if len(world.group.edges) == 1 else world.every_edge[:1])


ORDERS: dict[str, Fault] = {
    order.__name__: order
    for order in (
        move, drain, drain_all, hold, drain_gateway, renumber, swap, delete, create, create_in_the_way, make_anew,
        inherit, bequeath, leave_out_gateway, leave_out_edge,
    )
}  # fmt: skip
