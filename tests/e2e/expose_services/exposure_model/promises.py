"""What a step may do to a flow that is already open. Each exemption names the page of the manual that states it."""

from dataclasses import dataclass
from enum import IntEnum

from tests.e2e.expose_services.exposure_model.model import HOUSES, ON_GATEWAY, PUBLIC, Delivery, Model

RULES_LOST = ("flush-ruleset", "reload-ruleset", "lose-module")
ONLY_MOVES = ("move", "backup", "no-backup", "power-on", "start-service")
"""The steps that take nothing away, but may cause a planned move."""
NEXT_HOPS = ("247.", "fd62:6770:6c62:3:")


class Promise(IntEnum):
    MAY_BREAK = 0
    """A TCP connection may end. A UDP flow must still recover."""
    RECOVERS = 1
    LOSSLESS = 2


@dataclass(frozen=True)
class State:
    model: Model
    placements: dict
    """By an exposure's `Ports`, or an outbound host's address."""


def follows(delivery, placement):
    """connections.md: whether another gateway of the same house continues a flow, which otherwise stays."""
    usable = [x for x in placement.session_addresses if delivery.sources or not x.startswith(NEXT_HOPS)]
    return bool(usable) and delivery.host != ON_GATEWAY


def gateways_after(gateways, delivery, placement):
    """Return the gateways that may have a flow, if `gateways` might before. One that does not follow may be new too."""
    houses = {HOUSES[name] for name in (*gateways, *placement.owners)}
    return set(placement.owners).union(() if follows(delivery, placement) and len(houses) == 1 else gateways)


def promise(probe, gateways, step, before, after):
    """Return the promise for a flow that the model delivers after the step, and that one of `gateways` had before."""
    old = before.model.expects(probe)
    new = after.model.expects(probe)
    if not isinstance(old, Delivery) or old.carriers != new.carriers:
        return Promise.MAY_BREAK
    promises = [_of_change(step, old, new)]
    for key in new.carriers:
        promises.append(_of_placement(step, old, before.placements[key], after.placements[key]))
        if _may_move_and_return(step, key, before):
            promises.append(Promise.RECOVERS)
        if gateways - set(before.placements[key].owners):
            promises.append(_of_former_owners(step, gateways, before.placements[key]))
        promises.append(_of_fault(step, probe, old, before.placements[key]))
    return min(promises)


def stays_on_backup(probe, step, before, after):
    """backends.md: when the primary is back, open flows stay where they are, of UDP too."""
    old, new = before.model.expects(probe), after.model.expects(probe)
    is_switched = step.startswith("start-service") and isinstance(old, Delivery) and old != new
    return is_switched and before.placements[old.carriers[0]] == after.placements[old.carriers[0]]


def _of_change(step, old, new):
    if old == new or step.startswith("start-service"):
        return Promise.LOSSLESS
    if step.startswith("stop-service"):
        return Promise.MAY_BREAK
    # reference/exposures.md: connections finish with the old target, unless they need a route that the script removes.
    return Promise.MAY_BREAK if old.sources and old.host != ON_GATEWAY else Promise.RECOVERS


def _of_placement(step, delivery, old, new):
    if old == new:
        return Promise.LOSSLESS
    # connections.md: removing a session address resets the connections that use it.
    if set(old.session_addresses) - set(new.session_addresses) or len(old.owners) != len(new.owners):
        return Promise.MAY_BREAK
    # connections.md: a planned move breaks nothing, even to another house.
    if step.startswith(ONLY_MOVES):
        return Promise.RECOVERS
    if {HOUSES[name] for name in old.owners} != {HOUSES[name] for name in new.owners}:  # the old house has failed it
        return Promise.MAY_BREAK
    is_planned = step.startswith("expose") and old.pool == new.pool
    return Promise.RECOVERS if is_planned or follows(delivery, old) or old.owners == new.owners else Promise.MAY_BREAK


def _of_former_owners(step, gateways, placement):
    """connections.md: a flow that has stayed behind depends on its gateway, its house, and the edge's rules."""
    action, host, *_ = step.split()
    if action in ONLY_MOVES:
        return Promise.LOSSLESS
    is_elsewhere = len({HOUSES[name] for name in (*gateways, *placement.owners)}) > 1
    return Promise.MAY_BREAK if is_elsewhere or host in ("edge-1", *gateways) else Promise.LOSSLESS


def _may_move_and_return(step, key, state):
    """backup-line.md: a pool that is moved to a backup gateway returns by itself, and its host's pools follow it."""
    action, pool, *_ = step.split()
    if action != "move":
        return False
    exposures = state.model.exposures
    moved = {x for x, placement in state.placements.items() if placement.pool == pool}
    hosts = {exposures[x].host for x in moved & exposures.keys() if not state.placements[x].session_addresses}
    moved |= {x for x, each in exposures.items() if each.host in hosts and not state.placements[x].session_addresses}
    return key in moved and any(map(state.model.has_backups, moved))


def _of_fault(step, probe, delivery, placement):
    fault, host, *_ = step.split()
    # spread.md: without the rules, all clients use the first shard.
    if fault in ("lose-module", "gain-module") and len(placement.owners) > 1:
        return Promise.MAY_BREAK
    if fault not in (*RULES_LOST, "flush-conntrack") or host not in ("edge-1", *placement.owners):
        return Promise.LOSSLESS
    # architecture.md, "The reset guard": a translation ends with its entry, and a gateway guards only some ports.
    # firewall.md: until the repair, an older rule set may lack the port, or have a list that ends the connection.
    if fault in ("flush-conntrack", "reload-ruleset"):
        return Promise.MAY_BREAK
    # home-address.md: the guard cannot tell outbound connections on the edge's own address from the edge's own.
    if not probe.is_inbound and any(address in PUBLIC.values() for address, _ in delivery.sources):
        return Promise.MAY_BREAK
    ports = delivery.carriers[0]
    is_guarded = probe.is_inbound and delivery.host != ON_GATEWAY and ports.first == ports.last
    return Promise.RECOVERS if host == "edge-1" or is_guarded else Promise.MAY_BREAK


def needless_moves(step, before, after):
    """Yield the pools that have another owner although neither the step nor the manual gives a reason."""
    action, subject, *_ = step.split()
    for key, new in after.placements.items():
        old = before.placements.get(key, new)
        if old.owners == new.owners or (action, subject) == ("move", new.pool):
            continue
        if action == "power-off" and subject in old.owners:
            continue
        if not before.model.is_served(key) or not set(old.owners) <= set(after.model.best_gateways(key)):
            continue  # homes.md: the owner is no longer allowed, does not reach the backend, or is a backup
        if len(old.owners) > 1 or len(new.owners) > 1:  # spread.md: shards return to even the load
            continue
        if new.session_addresses or not _has_joined_its_host(key, after):
            yield new.pool


def _has_joined_its_host(ports, state):
    """reference/exposures.md, "Backend affinity"."""
    own = state.placements[ports]
    host = state.model.exposures[ports].host
    others = (state.placements[x.ports] for x in state.model.exposures.values() if x.host == host)
    return any(each.pool != own.pool and own.owners[0] in each.owners for each in others)
