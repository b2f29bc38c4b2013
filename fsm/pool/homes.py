"""Decides which gateways may hold a pool: those that it names, or else those on the LAN of its hosts.

Two houses may use the same addresses, so a pool that forwards to a LAN host stays on the LAN where it was first placed.
"""

from collections.abc import Callable, Iterable, Sequence

from fsm.overlap import intersects, span
from fsm.records import EdgeGatewaySpec, PoolRecord, PoolSpec
from fsm.records.backends import is_name
from fsm.records.lans import Home, Lan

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


def home_of(
    spec: PoolSpec,
    group: EdgeGatewaySpec,
    record: PoolRecord | None,
    routed_to: Iterable[str] = (),
    is_learning: Callable[[], bool] = bool,
) -> Home:
    """Return the pool's LAN; `NO_HOME` if it needs none, or if that is unclear.

    `routed_to` are the gateways that the edges use for it, which outlast a loss of etcd. `is_learning` tells whether
    the LAN of some gateway is about to be decided.
    """
    if not (spec.lan or lan_hosts(spec)):
        return NO_HOME
    if spec.gateways:  # it applies once the list is removed
        return Home(lan.name) if (lan := group.lan_of(spec.gateways[0])) else NO_HOME
    holder = (record.owner or record.target) if record else None
    before = record.home if record and holder else NO_HOME
    if spec.lan:
        return _named_home(spec.lan, group, before or NO_HOME)
    if holder is not None and before != NO_HOME:
        return _present_home(group, before or Home(kept=group.gateways), holder)
    routed = list(dict.fromkeys(filter(None, map(group.lan_of, () if holder else routed_to))))
    choices = routed or possible_lans(group, lan_hosts(spec))
    if len(choices) > 1 or (not routed and (any(each.awaited for each in group.lans) or is_learning())):
        return NO_HOME
    return Home(choices[0].name if choices else "", tuple(sorted(group.lan_unknown)))


def _named_home(name: str, group: EdgeGatewaySpec, before: Home) -> Home:
    """A name that is no longer known, as that of a removed gateway, leaves the pool where it is."""
    remembered, found = _remembered(group, before), find_lan(group, name)
    lan = remembered if remembered and (before.named == name or not (found or name in group.gateways)) else found
    return Home(lan.name, named=name) if lan else Home(kept=(name,))


def _present_home(group: EdgeGatewaySpec, before: Home, holder: str) -> Home:
    """Return the home of a pool that has one, or that has been placed without knowing its LAN.

    An upgrade takes no standby away, even one that has never told where it is. The upgrade itself may hand the pool
    to another house, so the gateway that held it first decides.
    """
    remembered = _remembered(group, before)
    origin = before.origin if remembered or before.origin else holder
    lan = group.lan_of(origin) or remembered or group.lan_of(holder)
    kept = {*(group.gateways if lan is None and holder in group.lan_unknown else before.kept), *group.lan_unknown}
    if origin not in group.gateways or group.lan_of(origin):
        origin, kept = "", kept.difference(lan.gateways if lan else ())
    return Home(lan.name if lan else "", tuple(sorted(kept.intersection(group.gateways))), origin)


def _remembered(group: EdgeGatewaySpec, home: Home) -> Lan | None:
    """Return the LAN of `home`, even if it has no gateway left, unless it has been merged or renamed."""
    return next((each for each in group.lans if each.name == home.lan), None)


def allowed_gateways(spec: PoolSpec, group: EdgeGatewaySpec, home: Home | None) -> Sequence[str]:
    """Return the gateways of `group` that may hold the pool. `home` is None in a record that was stored without one."""
    if spec.gateways:
        return [name for name in spec.gateways if name in group.gateways]
    if home is None or not (spec.lan or lan_hosts(spec)):
        return group.gateways
    members = next((lan.gateways for lan in group.lans if lan.name == home.lan), ())
    return [name for name in group.gateways if name in members or name in home.kept]


def is_misplaced(spec: PoolSpec, group: EdgeGatewaySpec, home: Home | None, gateway: str) -> bool:
    """Whether `gateway` is known not to be on a LAN that the pool may use, or may be on the wrong one of several."""
    if not (hosts := lan_hosts(spec)) or (own := group.lan_of(gateway)) is None:
        return False
    if spec.gateways:
        lans = [group.lan_of(name) for name in allowed_gateways(spec, group, home)]
        return bool(lans) and None not in lans and own not in lans
    if home is not None and home.lan:
        return own.name != home.lan
    return home == NO_HOME and possible_lans(group, hosts) != [own]
