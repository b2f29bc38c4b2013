"""Builds the ``inet bgplb`` rules that source-NAT a pool's clients to its session address.

No I/O. A session address is a LAN address that moves with the pool, so that backends reply to its current owner.
Owner and standbys have the same rules. Each rule asks the kernel whether the session address is local, so they take
effect together with the address, also when it expires under a dead agent.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from dataplane.nft.matches import (
    by_family,
    destination,
    family_of,
)
from dataplane.nft.rules import base_chain, joined, ruleset_of
from dataplane.nft.syntax import address, addresses, quoted
from fsm.numbers import Priority, Snat, Zone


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
        session_addresses = sorted({nat.address for nat in self.translations})
        # After a move a backend may send first. That looks like a new connection, which a CNI would masquerade.
        unchanged = [f"{destination(x)} snat {family_of(x)} to {family_of(x)} saddr" for x in session_addresses]
        skipped = [f"ct mark & {self.mask:#x} == 0 accept"] if self.mask else []
        skipped += (f"ct original {destination(pool)} accept" for pool in self.direct)
        zone = f"ct zone set {Zone.TRANSIT}"
        # Every packet passes these rules, so they use one set per IP version rather than one rule per address.
        families = by_family(session_addresses).items()
        requests = [f"{ip} saddr {operand} {zone}" for ip, operand in families]
        replies = [f"{ip} daddr {operand} fib daddr type != local {zone}" for ip, operand in families]
        # A reply from the LAN was sent to the former owner, which still delivers it during a planned move.
        from_lan = f"iifname {quoted(self.lan)} accept"
        return ruleset_of(
            base_chain("sessions", "nat", "postrouting", Snat.SESSIONS, [*unchanged, *skipped, *self._forwarded()]),
            base_chain("sessions_input", "nat", "input", Snat.SESSIONS, [*skipped, *self._delivered()]),
            base_chain("transit", "filter", "prerouting", Priority.ZONES, [*requests, from_lan, *replies]),
            base_chain("transit_output", "filter", "output", Priority.ZONES, replies),
        )

    def _forwarded(self) -> Iterator[str]:
        for nat in self.translations:
            to_pool = f"ct original {destination(nat.prefix)}"
            if exempt := [backend for session, backend in self.exempt if session == nat.address]:
                yield f"{to_pool} {family_of(nat.address)} daddr {addresses(exempt)} accept"
            # The pool address itself is routed to a guest of this host, where no other gateway would send it.
            yield f"{destination(nat.prefix)} oifname != {quoted(self.lan)} accept"
            yield from _snat_while_held(nat, to_pool)

    def _delivered(self) -> Iterator[str]:
        own = by_family(self.own_addresses)
        for nat in self.translations:
            if (ip := family_of(nat.address)) in own:
                yield f"{destination(nat.prefix)} accept"
                yield from _snat_while_held(nat, f"ct original {destination(nat.prefix)} {ip} daddr {own[ip]}")


def _snat_while_held(nat: SessionNat, match: str) -> Iterator[str]:
    """Yield rules that source-NAT a pool's connections to `nat.address` only while this host has that address.

    `fib` can only look up an address in the packet, so the rules write it as the source and then restore the original.
    They restore it even before the NAT: writing an IPv6 address leaves a wrong receive checksum until it is undone.
    """
    ip, session = family_of(nat.address), address(nat.address)
    restore = f"{ip} saddr set ct original {ip} saddr"
    yield f"{match} {ip} saddr set {session} fib saddr type local {restore} snat {ip} to {session}"
    yield f"{match} {restore}"


def with_checks(ruleset: str | None, iif: str, checked: Iterable[str]) -> str | None:
    """Return `ruleset` with added rules that masquerade health checks of the addresses `checked` from `iif`.

    Some pools source-NAT their clients to a floating LAN address that only the owner holds. Their health checks use the
    gateway's own address instead, so that standbys get replies too. Checks of other pools get the same NAT as clients.
    """
    rules = [f"iifname {quoted(iif)} ct original {destination(pool)} masquerade" for pool in sorted(checked)]
    if not rules:
        return ruleset
    return joined(ruleset, ruleset_of(base_chain("checks", "nat", "postrouting", Snat.CHECKS, rules)))
