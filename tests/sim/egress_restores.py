"""Restores that lose the allocation of an inner address which a cut-off host still uses. Each is one long step.

Tenant 3 stays on node-1. Tenant 2, on node-2, gets the address after the backup, and tenant 1 wants one afterwards.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace

from tests.sim import translations
from tests.sim.egress import network_gateway, policy
from tests.sim.faults import FaultContext

Story = Iterator[float]
"""Yields the seconds to wait."""


def _set_policies(world, *tenants) -> None:
    world.policies = {tenant: policy(tenant) for tenant in tenants}
    world.publish()


def _cut(hosts, is_cut=True) -> None:
    for host in hosts:
        host.line.cut = is_cut


def _begin(world, inner: str) -> Story:
    """Leave only tenant 3, at the first address, and no trace of node-2 in the policies.

    `inner` must be new: a new leader takes manifests that equal the first ones for an old copy.
    """
    world.nodes["node-2"].attached = {2}
    world.nodes["node-2"].write_config()
    _set_policies(world)
    yield 4.0
    world.network_gateways[1] = replace(network_gateway(1), inner=(inner,))
    _set_policies(world, 3)
    yield 3.0


def _back_up(world) -> Callable[[], None]:
    """Return the restore. The seed selects `bgplb restore`, an etcd snapshot, or the loss of all data."""
    archive, snapshot = world.server_backup(), world.etcd.backup()
    if world.seed % 3 == 0:
        return lambda: world.restore_server(archive)
    return lambda: world.restore(snapshot if world.seed % 3 == 1 else (1, {}, {}))


def _expect(world, node: str, *tenants: int) -> None:
    if (found := sorted(translations.senders(world.nodes[node]).values())) != sorted(tenants):
        world.report_violation(f"L1: {node} serves the tenants {found} instead of {sorted(tenants)}")


def _end(world) -> None:
    _cut(world.hosts.values(), False)
    world.network_gateways[1] = network_gateway(1)
    _set_policies(world, 1, 2, 3)


def unknown_node(context: FaultContext) -> Story:
    """The prefix has two addresses, so tenant 1 must wait. With the victim `policy`, tenant 2's is being deleted."""
    world, node = context.world, context.world.nodes["node-2"]
    yield from _begin(world, "100.64.1.0/30")
    restore = _back_up(world)
    _set_policies(world, 2, 3)
    yield 3.0
    _cut([node])
    if context.victim == "policy":
        _set_policies(world, 3)
    yield 3.0
    restore()
    _set_policies(world, 1, 3)
    yield 32.0
    _expect(world, "node-1", 3)
    node.cut_power()
    node.wipe_disk()
    world.submit("egress-forget", node.name)
    yield 5.0
    _expect(world, "node-1", 1, 3)
    node.power_on()
    _end(world)


def reused_address(context: FaultContext) -> Story:
    """The backup has the address for tenant 1. The victim names the hosts that are cut off."""
    world = context.world
    yield from _begin(world, "100.64.1.0/25")
    _set_policies(world, 1, 3)
    yield 3.0
    restore = _back_up(world)
    _set_policies(world, 3)
    yield 3.0
    _set_policies(world, 2, 3)
    yield 3.0
    _cut(world.hosts[name] for name in context.victim.split())
    _cut(world.orchestrators.values())  # the agents read the backup before a leader does
    restore()
    _set_policies(world, 1, 2, 3)
    yield 10.0
    _cut(world.orchestrators.values(), False)
    yield 25.0
    _expect(world, "node-1", *((3,) if "node-1" in context.victim else (1, 3)))
    _expect(world, "node-2", 2)
    _end(world)


def unseen_address(context: FaultContext) -> Story:
    """No gateway has heard of tenant 2."""
    world = context.world
    yield from _begin(world, "100.64.1.0/25")
    restore = _back_up(world)
    _cut(world.gateways.values())
    _set_policies(world, 2, 3)
    yield 3.0
    _cut([world.nodes["node-2"]])
    restore()
    _cut(world.gateways.values(), False)
    _set_policies(world, 1, 2, 3)
    yield 35.0
    _expect(world, "node-1", 1, 3)
    _end(world)


def _play(world, story: Story) -> None:
    if (seconds := next(story, None)) is not None:
        world.later(seconds, lambda: _play(world, story))


RESTORE_STEPS = {
    story.__name__: lambda context, story=story: _play(context.world, story(context))
    for story in (unknown_node, reused_address, unseen_address)
}
CASES = (
    ("unknown_node", ""), ("unknown_node", "policy"), ("unseen_address", ""),
    ("reused_address", "node-2"), ("reused_address", "node-1 node-2"), ("reused_address", "gw-a"),
)  # fmt: skip
"""(step, victim). Three consecutive seeds play one case, with each kind of restore."""
