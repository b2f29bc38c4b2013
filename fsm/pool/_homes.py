"""Decides which gateways may hold a pool: those that it names, or else those on the LAN of its hosts.

Two houses may use the same addresses, so a pool that forwards to a LAN host stays on the LAN where it was first placed.
"""

from collections.abc import Iterable, Sequence

from fsm.overlap import intersects, span
from fsm.records import EdgeGatewaySpec, PoolRecord, PoolSpec
from fsm.records._host_names import is_name
from fsm.records._lans import Home, Lan

NO_HOME = Home()


def lan_hosts(spec: PoolSpec) -> tuple[str, ...]:
    """Return the addresses, prefixes and names by which the pool depends on a LAN."""
    if not (spec.forwards or spec.session_addresses):  # outbound sources need a session address
        return ()
    targets = (host for each in spec.forwards for host in (each.to, each.backup))
    return tuple(dict.fromkeys(filter(None, (*targets, *spec.session_addresses))))


def find_lan(group: EdgeGatewaySpec, name: str) -> Lan | None:
    """Return the LAN with this name, or else that of the gateway with this name. It has at least one gateway."""
    return next((lan for lan in group.lans if lan.name == name and lan.gateways), None) or group.lan_of(name)


def possible_lans(group: EdgeGatewaySpec, hosts: Iterable[str]) -> list[Lan]:
    """Return the LANs that are attached to these hosts' networks. If none is, any may route to them."""
    spans = [span(host) for host in hosts if not is_name(host)]
    lans = [lan for lan in group.lans if lan.gateways]
    return [lan for lan in lans if any(intersects(span(net), each) for net in lan.networks for each in spans)] or lans


def home_of(spec: PoolSpec, group: EdgeGatewaySpec, record: PoolRecord | None, routed_to: Iterable[str] = ()) -> Home:
    """Return the pool's LAN. `routed_to` are the gateways that the edges use for it, which outlast a loss of etcd."""
    if spec.gateways or not (spec.lan or lan_hosts(spec)):
        return NO_HOME
    holder = (record.owner or record.target) if record else None
    before = record.home if record and holder else NO_HOME
    if spec.lan:
        lan = find_lan(group, spec.lan) or (None if spec.lan in group.gateways else _remembered(group, before))
        return Home(lan.name) if lan else Home(kept=(spec.lan,))
    if holder is not None:
        lan = _remembered(group, before) or group.lan_of(holder)
    else:
        routed = (found for gateway in routed_to if (found := group.lan_of(gateway)))
        known = list(dict.fromkeys(routed))
        choices = known or possible_lans(group, lan_hosts(spec))
        if len(choices) > 1 or (not known and any(each.awaited for each in group.lans)):
            return NO_HOME
        lan = next(iter(choices), None)
    # An upgrade takes no standby away, and an older agent cannot tell where it is.
    keeps_all = before is None or (lan is None and holder in group.lan_unknown)
    kept = {*(group.gateways if keeps_all or before is None else before.kept), *group.lan_unknown}
    elsewhere = (name for name in group.gateways if name in kept and not (lan and name in lan.gateways))
    return Home(lan.name if lan else "", tuple(sorted(elsewhere)))


def _remembered(group: EdgeGatewaySpec, home: Home | None) -> Lan | None:
    """Return the LAN of `home`, even if it has no gateway left, unless it has been merged or renamed."""
    return next((each for each in group.lans if home and each.name == home.lan), None)


def allowed_gateways(spec: PoolSpec, group: EdgeGatewaySpec, home: Home | None) -> Sequence[str]:
    """Return the gateways of `group` that may hold the pool. `home` is None in a record of an earlier release."""
    if spec.gateways:
        return [name for name in spec.gateways if name in group.gateways]
    if home is None or not (spec.lan or lan_hosts(spec)):
        return group.gateways
    members = next((lan.gateways for lan in group.lans if lan.name == home.lan), ())
    return [name for name in group.gateways if name in members or name in home.kept]


def is_elsewhere(group: EdgeGatewaySpec, gateway: str, others: Sequence[str], home: Home | None) -> bool:
    """Whether `gateway` is known to be on another LAN than the pool's `home`, or than all of `others`."""
    if (own := group.lan_of(gateway)) is None:
        return False
    if home is not None and home.lan:
        return own.name != home.lan
    return bool(others) and all(group.lan_of(name) not in (None, own) for name in others)
