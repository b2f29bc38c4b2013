"""Faults: what may break in an installation, each healed by itself after a while."""

import errno
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from dataplane.errors import KernelRefused
from dataplane.model import ROUTE_PROTOCOL, TABLE_MAIN
from dataplane.rtnetlink.removals import Removal
from tests.sim.hosts import AgentHost, EdgeHost, GatewayHost, Host, OrchestratorHost
from tests.sim.installation import Installation


@dataclass
class Scene:
    """The context of one fault: its pool and its own random generator.

    `whom` fixes the victim: owner, target, edge, leader or follower. `lasting` scales the duration.
    """

    world: Installation
    random: Random
    pool: str
    whom: str = ""
    lasting: float = 1.0

    def gateway(self) -> GatewayHost:
        """Most often the one that carries the pool, or that shall carry it."""
        record, gateways = self.world.record(self.pool), self.world.gateways
        owner, target = (record.owner, record.target or record.standby) if record is not None else (None, None)
        likely = [gateways[name] for name in (owner, target) if name in gateways]
        exact = gateways.get({"owner": owner, "target": target}.get(self.whom) or "")
        return exact or self.random.choice([*likely[:1], *likely, self.random.choice(list(gateways.values()))])

    def edge(self) -> EdgeHost:
        edges = list(self.world.edges.values())
        return edges[0] if self.whom == "edge" else self.random.choice(edges)

    def orchestrator(self) -> OrchestratorHost:
        """Most often the leader."""
        every, leader = list(self.world.orchestrators.values()), self.world.leader
        if self.whom == "follower":
            return next(host for host in every if host is not leader)
        return leader if leader and (self.whom or self.random.random() < 0.6) else self.random.choice(every)

    def host(self) -> Host:
        if self.whom in ("leader", "follower"):
            return self.orchestrator()
        if self.whom:
            return self.edge() if self.whom == "edge" else self.gateway()
        return self.random.choice([self.gateway, self.edge, self.orchestrator])()

    def for_s(self, least: float, most: float, heal: Callable[[], object]) -> None:
        """Heal it after so many seconds."""
        self.world.later(self.lasting * self.random.uniform(least, most), heal)


Fault = Callable[[Scene], object]

# ---- processes ---------------------------------------------------------------------------------------------------


def _killed(scene: Scene, host: Host) -> None:
    """Kill the daemon at a random await, and restart it after a random delay."""
    host.doom(scene.random.choice((0, scene.random.randrange(40))))
    scene.for_s(0.0, scene.random.choice((0.2, 5.0)), host.restart)


def kill_agent(scene: Scene) -> None:
    _killed(scene, scene.host() if scene.whom else scene.random.choice([scene.gateway, scene.edge])())


def kill_orchestrator(scene: Scene) -> None:
    _killed(scene, scene.orchestrator())


def kill_all_orchestrators(scene: Scene) -> None:
    for host in scene.world.orchestrators.values():
        host.kill()
        scene.for_s(1.0, 8.0, host.start)


def stuck_leader(scene: Scene) -> None:
    """The loop that decides stands still, for good; all else in that process goes on."""
    if not any(host.stuck for host in scene.world.orchestrators.values()):
        scene.orchestrator().stuck = True


def terminate(scene: Scene) -> None:
    """SIGTERM: a leader resigns, a gateway hands over."""
    scene.host().asked.set()


def freeze(scene: Scene) -> None:
    host = scene.host()
    host.freeze()
    scene.for_s(0.2, 6.0, host.thaw)


def forget(scene: Scene) -> None:
    """The edge agent begins without its disk, while its kernel stands."""
    edge = scene.edge()
    edge.kill()
    edge.forget()
    scene.for_s(0.0, 2.0, edge.start)


# ---- machines ----------------------------------------------------------------------------------------------------


def power_cut(scene: Scene) -> None:
    gateway = scene.gateway()
    gateway.cut_power()
    scene.for_s(1.0, 9.0, gateway.power_on)


def dark(scene: Scene) -> None:
    """Cut the power of all gateways at once."""
    for gateway in scene.world.gateways.values():
        gateway.cut_power()
        scene.for_s(2.0, 7.0, gateway.power_on)


def power_cut_of_all(scene: Scene) -> None:
    """All gateways, one after the other."""
    for gateway in scene.world.gateways.values():
        scene.for_s(0.0, 1.5, gateway.cut_power)
        scene.for_s(3.0, 9.0, gateway.power_on)


def edge_reboot(scene: Scene) -> None:
    edge = scene.edge()
    edge.cut_power()
    scene.for_s(0.5, 4.0, edge.power_on)


def bird_killed(scene: Scene) -> None:
    host: AgentHost = scene.edge() if scene.whom == "edge" else scene.random.choice([scene.gateway, scene.edge])()
    host.bird.stop()
    bird = host.bird
    scene.for_s(0.5, 4.0, lambda: bird.start(scene.world.number()))


def disk_full(scene: Scene) -> None:
    host = scene.host()
    host.disk_full = True
    scene.for_s(0.5, 6.0, lambda: setattr(host, "disk_full", False))


def disk_slow(scene: Scene) -> None:
    host = scene.host()
    host.disk_s = scene.random.choice((0.05, 0.5, 3.0))
    scene.for_s(0.5, 6.0, lambda: setattr(host, "disk_s", 0.0005))


def disk_stops(scene: Scene) -> None:
    """An edge's disk does not answer any more, and then it does."""
    edge = scene.edge()
    edge.disk_s = 4.0  # half as much again at most, and what has begun goes on so long: a look comes every 10 s
    scene.for_s(0.5, 6.0, lambda: setattr(edge, "disk_s", 0.0005))


def kernel_slow(scene: Scene) -> None:
    edge = scene.edge()
    edge.kernel_s = scene.random.choice((0.01, 0.2, 0.6))
    scene.for_s(0.5, 6.0, lambda: setattr(edge, "kernel_s", 0.0))


def kernel_refuses(scene: Scene) -> None:
    """An edge's kernel takes no change."""
    kernel = scene.edge().kernel
    kernel.failing = KernelRefused(errno.ENOBUFS, "any change")
    scene.for_s(0.5, 5.0, lambda: setattr(kernel, "failing", None))


def flush(scene: Scene) -> None:
    """Somebody types `ip route flush proto 77` on an edge."""
    edge = scene.edge()
    state = edge.kernel.state
    ours = {route for route in state.routes if route.table == TABLE_MAIN and route.protocol == ROUTE_PROTOCOL}
    edge.kernel.take(ours)
    edge.found = frozenset()
    if edge.removals is not None and edge.process is not None:
        tell = edge.removals.tell
        edge.loop.call_later(0.0005, lambda: tell(Removal("a route")), context=edge.removals.context)


def clock_set(scene: Scene) -> None:
    """Somebody sets the time of day."""
    scene.world.wall_offset_ms += scene.random.choice((-1, 1)) * scene.random.randrange(10**7)


# ---- wires -------------------------------------------------------------------------------------------------------


def _cut(scene: Scene, pairs: set[tuple[str, str]]) -> None:
    scene.world.wires.cut |= pairs
    scene.world.wires.changed()

    def heal() -> None:
        scene.world.wires.cut -= pairs
        scene.world.wires.changed()

    scene.for_s(0.1, 8.0, heal)


def link_cut(scene: Scene) -> None:
    edge, gateway = scene.edge().name, scene.gateway().name
    _cut(scene, {(edge, gateway), (gateway, edge)})


def one_way_cut(scene: Scene) -> None:
    pair = (scene.edge().name, scene.gateway().name)
    _cut(scene, {pair if scene.random.random() < 0.5 else pair[::-1]})


def deaf_gateway(scene: Scene) -> None:
    """For ten seconds nothing reaches a gateway, while all that it sends arrives."""
    wires, pair = scene.world.wires, (scene.edge().name, scene.gateway().name)
    wires.cut.add(pair)
    wires.changed()
    scene.world.later(10.0, lambda: (wires.cut.discard(pair), wires.changed()))


def blip(scene: Scene) -> None:
    """The uplink that all gateways share drops everything for a moment. They return one by one."""
    wires, length_s = scene.world.wires, scene.random.choice((0.3, 1.0, 1.0, 2.0))
    for gateway in wires.gateways:
        pairs = {pair for edge in wires.edges for pair in ((edge, gateway), (gateway, edge))}
        wires.cut |= pairs
        back_s = length_s * scene.random.uniform(1.0, 2.0)
        scene.world.later(back_s, lambda pairs=pairs: (wires.cut.difference_update(pairs), wires.changed()))
    wires.changed()


def saturate(scene: Scene) -> None:
    """Bulk traffic fills one direction of a gateway's uplink: slow start overshoots, then the queue stays full."""
    world, wires, gateway = scene.world, scene.world.wires, scene.gateway().name
    queue = getattr(wires.uplinks[gateway], scene.random.choice(("up", "down")))

    def offer(load: float) -> None:
        queue.advance(world.loop.now)
        queue.load = load

    def heal() -> None:
        offer(0.0)
        wires.starved.discard(gateway)
        wires.changed()

    offer(scene.random.choice((2.0, 10.0)))
    queue.depth_s = scene.random.choice((0.4, 1.0))
    world.later(queue.depth_s / (queue.load - 1) + 1.0, lambda: offer(scene.random.choice((1.02, 1.2))))
    world.later(0.15, lambda: (wires.starved.add(gateway), wires.changed()))
    scene.for_s(4.0, 8.0, heal)


def lan_cut(scene: Scene) -> None:
    gateway, wires = scene.gateway().name, scene.world.wires
    wires.lan_cut.add(gateway)
    wires.changed()

    def heal() -> None:
        wires.lan_cut.discard(gateway)
        wires.changed()

    scene.for_s(0.5, 8.0, heal)


def forwards_nothing(scene: Scene) -> None:
    """A gateway keeps its sessions but forwards nothing."""
    gateway = scene.gateway()
    gateway.let_pass(False)
    scene.for_s(0.5, 8.0, lambda: gateway.let_pass(True))


# ---- etcd and the way there --------------------------------------------------------------------------------------


def _line(scene: Scene, name: str, value: object, most_s: float) -> None:
    line = scene.host().line
    healthy = getattr(line, name)
    setattr(line, name, value)
    least_s = 2.0 if scene.whom else 0.2  # what was aimed at has to happen meanwhile
    scene.for_s(least_s, most_s, lambda: setattr(line, name, type(healthy)()))


def store_cut(scene: Scene) -> None:
    _line(scene, "cut", True, 8.0)


def store_mute(scene: Scene) -> None:
    """What is sent to etcd arrives, and no answer comes back."""
    _line(scene, "mute", True, 6.0)


def store_void(scene: Scene) -> None:
    """Requests to etcd are lost, but watch events still arrive."""
    _line(scene, "void", True, 4.0)


def transaction_lost(scene: Scene) -> None:
    """Drop one host's next etcd transaction."""
    scene.host().line.loses += 1


def store_lossy(scene: Scene) -> None:
    _line(scene, "lossy", True, 8.0)


def store_deaf(scene: Scene) -> None:
    _line(scene, "deaf", True, 15.0)


def store_late(scene: Scene) -> None:
    """Delay one host's watch events."""
    _line(scene, "late_s", 4.0 if scene.whom else scene.random.choice((0.2, 1.0, 4.0)), 8.0)


def compaction(scene: Scene) -> None:
    """Compact etcd while a host is disconnected."""
    line, etcd = scene.host().line, scene.world.etcd
    line.cut = True
    scene.world.later(1.0, lambda: etcd.compact(etcd.revision))
    scene.for_s(1.1, 3.0, lambda: setattr(line, "cut", False))


def lease_ends(scene: Scene) -> None:
    """Expire one host's lease."""
    etcd, name = scene.world.etcd, scene.host().name
    for lease in sorted({kv.lease for key, kv in etcd.items.items() if kv.lease and key.endswith(f"/{name}")}):
        etcd.end_lease(lease)


def etcd_elects(scene: Scene) -> None:
    scene.world.etcd.elect(scene.random.uniform(0.2, 4.0))


def etcd_down(scene: Scene) -> None:
    etcd = scene.world.etcd
    etcd.up = False
    scene.for_s(0.5, 8.0, lambda: setattr(etcd, "up", True))


def etcd_slow(scene: Scene) -> None:
    etcd = scene.world.etcd
    etcd.slow_s = scene.random.choice((0.02, 0.3, 1.5))
    scene.for_s(1.0, 5.0, lambda: setattr(etcd, "slow_s", 0.0))


def restore(scene: Scene) -> None:
    """A backup is put back. Everybody refuses it, until the operator accepts it."""
    world = scene.world
    backup = world.etcd.backup()
    scene.for_s(0.5, 5.0, lambda: world.restore(backup))


def _reinstall_edges(scene: Scene) -> None:
    for edge in scene.world.edges.values():
        edge.cut_power()
        edge.forget()
        scene.for_s(0.5, 4.0, edge.power_on)


def wipe(scene: Scene) -> None:
    """The edges and etcd are installed anew, so nobody knows the highest epoch. The operator accepts the store."""
    _reinstall_edges(scene)
    scene.world.restore((1, {}, {}))


def rebuild(scene: Scene) -> None:
    """`bgplb backup`; later the edges and etcd are lost, and `bgplb restore` follows. Nobody accepts the store."""
    world = scene.world
    backup = world.server_backup()
    scene.for_s(0.5, 5.0, lambda: (_reinstall_edges(scene), world.restore_server(backup)))


FAULTS: dict[str, Fault] = {
    fault.__name__: fault
    for fault in (
        kill_agent, kill_orchestrator, kill_all_orchestrators, stuck_leader, terminate, freeze, forget,
        power_cut, dark, power_cut_of_all, edge_reboot, bird_killed, disk_full, disk_slow, disk_stops,
        kernel_slow, kernel_refuses, flush, clock_set,
        link_cut, one_way_cut, deaf_gateway, blip, saturate, lan_cut, forwards_nothing,
        store_cut, store_mute, store_void, store_lossy, transaction_lost, store_deaf, store_late, compaction,
        lease_ends,
        etcd_elects, etcd_down, etcd_slow, restore, wipe, rebuild,
    )
}  # fmt: skip
