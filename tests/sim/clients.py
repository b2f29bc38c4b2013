"""Clients that keep TCP connections open through the simulated edges. Besides S1 for each connection, they check:

K1  A connection stays with the gateway that answered it, unless that fails, its limit passes or an operator ends it.
"""

from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from itertools import count
from math import inf
from random import Random

from dataplane.conntrack import wire
from dataplane.nft.spread import shard_of
from fsm.fence import spread_pools
from fsm.pool.events import PoolEvent
from fsm.shards import pool_name
from fsm.types import END_CONNECTIONS_VERB, PoolState
from tests.sim.invariants import FlowSnapshot, check_own_connections
from tests.sim.packets import FLAGS, EdgePath, Entry, Packet
from tests.sim.virtual_time import current_host

PORT, MOST_OPEN = 80, 24
MAX_LAG_S = 3.0
"""How long a running agent may take to close its fence, which includes the replies in flight."""


@dataclass(eq=False)
class Connection:
    pool: str
    prefix: str
    client: str
    port: int
    is_quiet: bool = False
    """It sends nothing after its handshake, so checks must leave its entry as it is."""
    gateway: str | None = None
    may_break: bool = False
    entry: Entry = field(default_factory=Entry)

    @property
    def address(self):
        return self.prefix.partition("/")[0]

    def request(self, flags="ack"):
        entry = replace(self.entry) if self.is_quiet and self.gateway else self.entry
        return Packet(self.client, self.address, self.port, PORT, entry, FLAGS[flags])

    def reply(self, device):
        """Without an entry, the gateway itself would begin the connection."""
        flags, direction = ("ack", "reply") if self.gateway else ("syn", "original")
        return Packet(self.address, self.client, PORT, self.port, replace(self.entry), FLAGS[flags], direction, device)

    def listed(self):
        client = ip_address(self.client).packed, self.port.to_bytes(2)
        service = ip_address(self.address).packed, PORT.to_bytes(2)
        return wire.Connection(wire.TCP, *client, *service, *service, *client, wire.ESTABLISHED, 0, 0, self.entry.mark)


def all_flows():
    return [each.listed() for each in current_host().connections]


def clear_marks(flows, mask):
    entries = {each.listed().key: each.entry for each in current_host().connections}
    for flow in flows:
        entries[flow.key].mark &= ~mask


def _devices(edge):
    """The gateway behind each of the edge's tunnels."""
    tunnels = edge.agent.state.base.tunnels if edge.agent else ()
    return {f"bgplb-g{each.slot}": each.name for each in tunnels}


def _is_former_owner(edge, pool, gateway):
    accepted = edge.agent.state.fence.pools.get(pool)
    return accepted is not None and any(each.gateway == gateway for each in accepted.command.former)


class Clients:
    """They open a connection to each pool at every check, and end old ones at random."""

    def __init__(self, world):
        self._world, self._random, self._ports = world, Random(f"{world.random.random()} clients"), count(10_000)
        self._left_s = {}
        """When the leader made each (pool or shard, gateway) a former owner."""
        self._accepted_s = {}
        """When each (edge, pool or shard, former owner's epoch) was first seen in an accepted command."""
        self._wrong_since_s = {}
        self.stalled = set()
        """The gateways whose silence will end before a failover, and so excuses nothing."""
        self.kept = 0
        """How often a connection was found on a gateway that takes no new ones."""
        world.on_check.append(self.check)
        world.on_entry.append(self._entered)

    def stop(self):
        self._world.on_check.remove(self.check)
        for edge in self._world.edges.values():
            edge.connections.clear()

    def _entered(self, name, entry):
        lost = ()
        if entry.to_state in (PoolState.FAILURE_DETECTED, PoolState.STRANDED) and entry.from_state != entry.to_state:
            lost = (entry.owner,)
        elif entry.event == PoolEvent.CONNECTIONS_ENDED and END_CONNECTIONS_VERB in entry.cause:
            lost = entry.evidence["gateway"].split(", ")
        for gateway in entry.cause.partition("open connections stay on ")[2].split(", "):
            if entry.event != PoolEvent.DETOUR_ENDED:  # its limit began with the detour's end
                self._left_s[name, gateway] = self._world.loop.now
        self._left_s.pop((name, entry.target or entry.owner), None)
        self._excuse(pool_name(name), lost)

    def _excuse(self, pool, gateways):
        for edge in self._world.edges.values():
            for each in edge.connections:
                each.may_break |= each.pool == pool and each.gateway in gateways

    def check(self):
        world, wrong = self._world, set()
        for edge in world.edges.values():
            for name, detour in edge.agent.state.detours.items() if edge.agent else ():
                if detour.via and not _is_former_owner(edge, name, detour.via):  # a detour extends no limit
                    self._left_s[name, detour.via] = world.loop.now
        for (name, gateway), left_s in self._left_s.items():
            if world.loop.now + 1 >= left_s + world.group.connection_drain_s:
                self._excuse(pool_name(name), [gateway])
        for edge in world.edges.values():
            if edge.agent is not None:
                path = EdgePath(edge.kernel)
                self._follow(edge, path)
                self._connect(edge, path)
                wrong.update(self._strays(edge, path) if edge.runs else ())
        now = world.loop.now
        self._wrong_since_s = {text: self._wrong_since_s.get(text, now) for text in wrong}
        world.checker.report(text for text, since_s in self._wrong_since_s.items() if now - since_s > MAX_LAG_S)

    def _follow(self, edge, path):
        """Check K1, and forget the connections that have ended."""
        world, devices = self._world, _devices(edge)
        for each in list(edge.connections):
            device = world.wires.device(edge.name, each.gateway)
            is_silent = not edge.paths.get(device, (True,))[0] and each.gateway not in self.stalled
            is_cut_off = is_silent or each.gateway in world.wires.lan_cut
            each.may_break |= is_cut_off or not world.gateways[each.gateway].powered
            reached = devices.get(path.request(each.request()))
            allowed = edge.tunnels.devices[device].peers.values() if device else ()
            is_heard = any(each.prefix in peer.allowed_ips for peer in allowed) and path.passes_reply(
                each.reply(device)
            )
            if reached != each.gateway or not is_heard:
                edge.connections.remove(each)
                if not each.may_break:
                    fate = "its replies are dropped" if reached == each.gateway else f"it is sent to {reached}"
                    world.report_violation(
                        f"K1: {edge.name}: {each.gateway} answered {each.client} of {each.pool}, but {fate}"
                    )
            elif devices.get(path.request(replace(each, gateway=None, entry=Entry()).request("syn"))) != reached:
                self.kept += 1

    def _connect(self, edge, path):
        random, devices = self._random, _devices(edge)
        for name, spec in self._world.pools.items():
            client = f"198.51.100.{random.randrange(1, 255)}"
            new = Connection(name, spec.addresses[0], client, next(self._ports), random.random() < 0.5)
            device = path.request(new.request("syn"))
            if edge.paths.get(device, (False,))[0] and device in devices:
                new.gateway, new.entry.is_confirmed = devices[device], True
                edge.connections.append(new)
        while len(edge.connections) > MOST_OPEN:  # mostly young ones, so that some outlast the limit
            edge.connections.pop(-1 - int(len(edge.connections) * random.random() ** 3))

    def _strays(self, edge, path):
        """Yield the violations of S1 by the open connections, and by one that each of their clients would open."""
        devices, now = _devices(edge), self._world.loop.now
        fence = edge.agent.state.routed
        paths = {(prefix, shard): at for prefix, shard, at in self._world.checker.snapshot(edge).paths()}
        left_s = {}
        for name, accepted in fence.pools.items():
            former_owners = {(edge.name, name, x.gateway) for x in accepted.command.former if not x.is_silent}
            for key in [x for x in self._accepted_s if x[:2] == (edge.name, name) and x[:3] not in former_owners]:
                del self._accepted_s[key]  # the next detour has the same epoch
            for former in accepted.command.former:
                since_s = self._accepted_s.setdefault((edge.name, name, former.gateway, former.epoch), now)
                left_s[pool_name(name), accepted.command.shard, former.gateway] = since_s + former.limit_s - now
        for each in edge.connections:
            shard = shard_of(ip_address(each.client).packed, spread_pools(fence).get(each.prefix, 1))
            if (at := paths.get((each.prefix, shard))) is None:
                continue
            at = replace(at, former={name: left_s.get((each.pool, shard, name), -inf) for name in at.former})
            owners = [other.owner for (prefix, _), other in paths.items() if prefix == each.prefix]
            flows = []
            for flow, flags in ((each, "ack"), (replace(each, gateway=None, entry=Entry()), "syn")):
                senders = (name for device, name in devices.items() if path.passes_reply(flow.reply(device)))
                heard = tuple(name for name in senders if name in at.accepts_from)
                sent_to = devices.get(path.request(flow.request(flags)))
                flows.append(FlowSnapshot(f"{each.client} of {each.pool}", flow.gateway, sent_to, heard))
            yield from check_own_connections(edge.name, at, flows, owners)
