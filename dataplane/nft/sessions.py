"""Builds the ``inet bgplb`` rules that source-NAT a pool's clients to its session address.

No I/O. A session address is a LAN address that moves with the pool, so that backends reply to its current owner.
Owner and standbys have the same rules. Each rule asks the kernel whether the session address is local, so they take
effect together with the address, also when it expires under a dead agent.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from dataplane.nft.rules import Json, chain, is_, meta, parts_of, prefix_of, rules, ruleset_of
from fsm.numbers import Priority, Snat, Zone

_ACCEPT: Json = {"accept": None}


@dataclass(frozen=True, order=True)
class SessionNat:
    """A pool prefix and the LAN address, held by the pool's current gateway, to which its clients are source-NATed."""

    prefix: str
    address: str


@dataclass(frozen=True)
class SessionRules:
    """A gateway's nft rules that source-NAT each pool's clients to a LAN address that moves with the pool.

    On a standby, they put the traffic between that address and local backends in a separate conntrack zone.
    """

    lan: str
    """The interface of the cluster LAN."""
    translations: tuple[SessionNat, ...]
    mask: int = 0
    """The mark bits of connections from an edge. Others do not move with the pool and are left alone; 0 takes all."""
    own_addresses: tuple[str, ...] = ()
    """This host's LAN addresses. A backend that listens on one can be reached from the next owner too."""
    exempt: tuple[tuple[str, str], ...] = ()
    """(session address, backend) pairs that get no source NAT here, because the backend would not answer."""
    direct: tuple[str, ...] = ()
    """Pool addresses that get no source NAT, because their backends must see the client."""

    def ruleset(self) -> str:
        addresses = sorted({nat.address for nat in self.translations})
        # After a move a backend may send first. That looks like a new connection, which a CNI would masquerade.
        unchanged = [[is_(_field(a, "daddr"), a), _snat(a, _field(a, "saddr"))] for a in addresses]
        not_from_edge = [[is_({"&": [{"ct": {"key": "mark"}}, self.mask]}, 0), _ACCEPT]] if self.mask else []
        skipped = [*not_from_edge, *([is_(_original(a, "daddr"), a), _ACCEPT] for a in self.direct)]
        zone = _assign({"ct": {"key": "zone"}}, Zone.TRANSIT)
        # Every packet passes these rules, so they use one set per IP version rather than one rule per address.
        families = [same for ipv6 in (False, True) if (same := [a for a in addresses if (":" in a) == ipv6])]
        requests = [[is_(_field(same[0], "saddr"), {"set": same}), zone] for same in families]
        replies = [[is_(_field(same[0], "daddr"), {"set": same}), _is_local("daddr", "!="), zone] for same in families]
        # A reply from the LAN was sent to the former owner, which still delivers it during a planned move.
        from_lan = [is_(meta("iifname"), self.lan), _ACCEPT]
        return ruleset_of(
            [
                chain("sessions", "nat", "postrouting", Snat.SESSIONS),
                chain("sessions_input", "nat", "input", Snat.SESSIONS),
                chain("transit", "filter", "prerouting", Priority.ZONES),
                chain("transit_output", "filter", "output", Priority.ZONES),
            ],
            [
                *rules("sessions", [*unchanged, *skipped, *self._forwarded()]),
                *rules("sessions_input", [*skipped, *self._delivered()]),
                *rules("transit", [*requests, from_lan, *replies]),
                *rules("transit_output", replies),
            ],
        )

    def _forwarded(self) -> Iterator[list[Json]]:
        for nat in self.translations:
            destination = _field(nat.address, "daddr")
            if exempt := [backend for address, backend in self.exempt if address == nat.address]:
                yield [_to_pool(nat), is_(destination, {"set": exempt}), _ACCEPT]
            # The pool address itself is routed to a guest of this host, where no other gateway would send it.
            yield [is_(destination, prefix_of(nat.prefix)), is_(meta("oifname"), self.lan, "!="), _ACCEPT]
            yield from _snat_while_held(nat)

    def _delivered(self) -> Iterator[list[Json]]:
        for nat in self.translations:
            if own := [address for address in self.own_addresses if _family(address) == _family(nat.address)]:
                destination = _field(nat.address, "daddr")
                yield [is_(destination, prefix_of(nat.prefix)), _ACCEPT]
                yield from _snat_while_held(nat, is_(destination, {"set": own}))


def _snat_while_held(nat: SessionNat, *conditions: Json) -> Iterator[list[Json]]:
    """Yield rules that source-NAT a pool's connections to `nat.address` only while this host has that address.

    `fib` can only look up an address in the packet, so the rules write it as the source and then restore the original.
    They restore it even before the NAT: writing an IPv6 address leaves a wrong receive checksum until it is undone.
    """
    address, source, matches = nat.address, _field(nat.address, "saddr"), (_to_pool(nat), *conditions)
    restore = _assign(source, _original(address, "saddr"))
    yield [*matches, _assign(source, address), _is_local("saddr"), restore, _snat(address, address)]
    yield [*matches, restore]


def _to_pool(nat: SessionNat) -> Json:
    return is_(_original(nat.address, "daddr"), prefix_of(nat.prefix))


def _family(address: str) -> str:
    return "ip6" if ":" in address else "ip"


def _field(like: str, name: str) -> Json:
    return {"payload": {"protocol": _family(like), "field": name}}


def _original(like: str, name: str) -> Json:
    return {"ct": {"key": f"{_family(like)} {name}", "dir": "original"}}


def _snat(like: str, to: Json | str) -> Json:
    return {"snat": {"family": _family(like), "addr": to}}


def _is_local(name: str, operator: str = "==") -> Json:
    return is_({"fib": {"result": "type", "flags": [name]}}, "local", operator)


def _assign(key: Json, value: object) -> Json:
    return {"mangle": {"key": key, "value": value}}


def with_checks(ruleset: str | None, iif: str, addresses: Iterable[str]) -> str | None:
    """Return `ruleset` with added rules that masquerade health checks arriving on `iif` for `addresses`.

    Some pools source-NAT their clients to a floating LAN address that only the owner holds. Their health checks use the
    gateway's own address instead, so that standbys get replies too. Checks of other pools get the same NAT as clients.
    """
    bodies: list[list[Json]] = []
    for address in sorted(addresses):
        destination = {"ct": {"key": f"{'ip6' if ':' in address else 'ip'} daddr", "dir": "original"}}
        bodies.append([is_(meta("iifname"), iif), is_(destination, address), {"masquerade": None}])
    if not bodies:
        return ruleset
    chains, present = parts_of(ruleset) if ruleset else ({}, [])
    own = chain("checks", "nat", "postrouting", Snat.CHECKS)
    return ruleset_of([*chains.values(), own], [*present, *rules("checks", bodies)])
