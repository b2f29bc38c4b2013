"""Computes the operations that turn one kernel state into another. No I/O.

Operations never touch foreign objects, except to restore the kernel's default rules after a flush. If a foreign object
occupies the place of a desired one, :class:`~dataplane.errors.Conflict` is raised and nothing is returned.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from dataplane.errors import Conflict
from dataplane.model import DEFAULT_RULES, Address, KernelState, Link, Route, Rule
from dataplane.nft.tunnel_match import is_in_group


@dataclass(frozen=True)
class CreateLink:
    link: Link


@dataclass(frozen=True)
class SetLink:
    """Set an interface's MTU, alias and administrative state, and a tunnel's group."""

    link: Link


@dataclass(frozen=True)
class SetGroup:
    """Set a tunnel's group to one with a generation; see `dataplane.nft.generation`."""

    name: str
    group: int


@dataclass(frozen=True)
class DeleteLink:
    """Delete one of our interfaces, with its addresses and routes."""

    name: str


@dataclass(frozen=True)
class AddAddress:
    """Add an address to one of our interfaces."""

    address: Address


@dataclass(frozen=True)
class DeleteAddress:
    """Remove an address from one of our interfaces."""

    address: Address


@dataclass(frozen=True)
class AddRoute:
    """Add a new route. The kernel returns EEXIST if one with the same table, prefix and metric exists."""

    route: Route


@dataclass(frozen=True)
class ReplaceRoute:
    """Atomically replace bgplb's route that has the same table, prefix and metric."""

    route: Route


@dataclass(frozen=True)
class DeleteRoute:
    """Delete one of our routes."""

    route: Route


@dataclass(frozen=True)
class AddRule:
    rule: Rule


@dataclass(frozen=True)
class DeleteRule:
    """Delete one of our policy rules."""

    rule: Rule


@dataclass(frozen=True)
class SetSysctl:
    """Write one sysctl."""

    name: str
    value: str


@dataclass(frozen=True)
class ReplaceNft:
    """Replace the whole table ``inet bgplb`` in one transaction; None deletes it."""

    ruleset: str | None


RouteOp = AddRoute | ReplaceRoute | DeleteRoute | AddRule | DeleteRule
"""The operations that can be batched in one netlink call."""

Op = CreateLink | SetLink | SetGroup | DeleteLink | AddAddress | DeleteAddress | RouteOp | SetSysctl | ReplaceNft


def diff(actual: KernelState, desired: KernelState) -> tuple[Op, ...]:
    """Return the operations that turn the `actual` kernel state into `desired`, in a safe order.

    Additions come before removals: links, addresses, sysctls and the nft table first, then routes and rules, so that a
    rule never selects an empty table; then what is no longer wanted, rules before routes for the same reason.

    Raises Conflict when a foreign interface, route or rule has the place of a desired one.
    """
    _refuse_conflicts(actual, desired)
    obsolete = frozenset(link.name for link in actual.links if link.ours) - {link.name for link in desired.links}
    additions, removals = _route_ops(actual, desired, obsolete)
    add_addresses, delete_addresses = _address_ops(actual, desired)
    return (
        *_link_ops(actual, desired),
        *add_addresses,
        *_sysctl_ops(actual, desired),
        *((ReplaceNft(desired.nft),) if desired.nft != actual.nft else ()),
        *additions,
        *add_rules((desired.rules | _lost_defaults(actual.rules)) - actual.rules),
        *delete_rules(rule for rule in actual.rules - desired.rules if rule.ours),
        *removals,
        *delete_addresses,
        *_source_ops(delete_addresses, desired),
        *(DeleteLink(name) for name in sorted(obsolete)),
    )


def add_rules(rules: Iterable[Rule]) -> list[AddRule]:
    """Order the additions so that no rule acts before the exemptions above it do.

    The kernel changes one rule at a time while packets flow, and ignores a `goto` whose target is missing.
    """
    return [AddRule(rule) for rule in sorted(rules, key=_rule_order)]


def delete_rules(rules: Iterable[Rule]) -> list[DeleteRule]:
    """Order the deletions so that no rule outlasts the exemptions above it.

    A `goto` that leads to other obsolete rules is no exemption. It goes first, since it keeps packets from newer rules.
    """
    obsolete = sorted(rules, key=_rule_order, reverse=True)
    blocks = {(rule.family, rule.priority) for rule in obsolete if _acts(rule)}
    return [DeleteRule(rule) for rule in sorted(obsolete, key=lambda rule: (rule.family, rule.goto) not in blocks)]


def restore_ops(actual: KernelState, desired: KernelState) -> tuple[Op, ...]:
    """Return the operations that restore the parts of `desired` missing from `actual`, without removing anything.

    Interfaces that do not exist are skipped, along with their addresses and routes.

    An interface that is still being created has no alias yet, and is treated as absent.
    """
    present = {link.name for link in actual.links if link.ours}
    reachable = KernelState(
        links=frozenset(link for link in desired.links if link.name in present),
        addresses=frozenset(address for address in desired.addresses if address.device in present),
        routes=frozenset(route for route in desired.routes if route.device is None or route.device in present),
        rules=desired.rules,
        sysctls={name: value for name, value in desired.sysctls.items() if name in actual.sysctls},
        nft=actual.nft,
    )
    return tuple(op for op in diff(actual, reachable) if isinstance(op, _RESTORING))


_RESTORING = (SetLink, AddAddress, SetSysctl, AddRoute, AddRule)


def _lost_defaults(rules: frozenset[Rule]) -> frozenset[Rule]:
    """Return the kernel's default rules for each family that has only rule 0 and ours left (`ip rule flush`).

    The host cannot route without them. If any other rule remains, their removal may have been deliberate.
    """
    lost: set[Rule] = set()
    for family in ("ipv4", "ipv6"):
        remaining = [rule for rule in rules if rule.family == family and not rule.ours]
        if remaining and all(rule.priority == 0 for rule in remaining):
            lost |= {rule for rule in DEFAULT_RULES if rule.family == family}
    return frozenset(lost)


def _refuse_conflicts(actual: KernelState, desired: KernelState) -> None:
    problems: list[str] = []
    foreign_links = {link.name: link for link in actual.links if not link.ours}
    for link in sorted(desired.links, key=lambda link: link.name):
        if link.name in foreign_links:
            problems.append(
                f"interface {link.name} exists but is not managed by bgplb (alias {foreign_links[link.name].alias!r}, "
                f"expected the prefix 'bgplb:'): remove or rename it, or change interface_prefix"
            )
    foreign_routes = {route.key: route for route in actual.routes if not route.ours}
    for route in sorted((r for r in desired.routes if r.key in foreign_routes), key=_route_order):
        protocol = foreign_routes[route.key].protocol
        problems.append(
            f"route {route.prefix} in table {route.table} exists with protocol {protocol} (bgplb uses 77): "
            f"remove it, or choose another table"
        )
    if problems:
        raise Conflict(tuple(problems))


def _link_ops(actual: KernelState, desired: KernelState) -> list[Op]:
    present = {link.name: link for link in actual.links}
    ops: list[Op] = []
    for link in sorted(desired.links, key=lambda link: link.name):
        if link.name not in present:
            ops += [CreateLink(link), SetLink(link)]
        elif _settable(present[link.name]) != _settable(link) or _lacks_group(present[link.name]):
            ops.append(SetLink(link))
    return ops


def _lacks_group(link: Link) -> bool:
    return link.wanted_group is not None and link.group is not None and not is_in_group(link.group, link.wanted_group)


def _settable(link: Link) -> tuple[int, str, bool]:
    return (link.mtu, link.alias, link.up)


def _address_ops(actual: KernelState, desired: KernelState) -> tuple[list[Op], list[DeleteAddress]]:
    retained = {link.name for link in desired.links}
    surplus = [a for a in actual.addresses - desired.addresses if a.device in retained]
    missing = desired.addresses - actual.addresses
    additions: list[Op] = [AddAddress(a) for a in sorted(missing, key=_address_order)]
    return additions, [DeleteAddress(a) for a in sorted(surplus, key=_address_order)]


def _source_ops(deletions: list[DeleteAddress], desired: KernelState) -> list[Op]:
    """Write the routes again whose IPv6 source address has moved away from their interface.

    Older kernels, such as 6.1, clear that source when the address is deleted, even if another interface has it.
    """
    gone = {(op.address.device, op.address.cidr.partition("/")[0]) for op in deletions if ":" in op.address.cidr}
    cleared = [route for route in desired.routes if (route.device, route.source) in gone] if gone else []
    return [ReplaceRoute(route) for route in sorted(cleared, key=_route_order)]


def _route_ops(actual: KernelState, desired: KernelState, obsolete: frozenset[str]) -> tuple[list[Op], list[Op]]:
    missing = sorted(desired.routes - actual.routes, key=_route_order)
    surplus = sorted((route for route in actual.routes - desired.routes if route.ours), key=_route_order)
    # In the steady state both lists are empty, which saves indexing thousands of routes.
    present = {route.key for route in actual.routes if route.ours} if missing else set()
    desired_keys = {route.key for route in desired.routes} if surplus else set()
    additions: list[Op] = [ReplaceRoute(r) if r.key in present else AddRoute(r) for r in missing]
    return additions, [DeleteRoute(r) for r in surplus if r.key not in desired_keys and r.device not in obsolete]


def _sysctl_ops(actual: KernelState, desired: KernelState) -> list[Op]:
    changed = sorted(item for item in desired.sysctls.items() if actual.sysctls.get(item[0]) != item[1])
    return [SetSysctl(name, value) for name, value in changed]


def _route_order(route: Route) -> tuple[int, str, int]:
    return (route.table, route.prefix, route.metric or 0)


def _rule_order(rule: Rule) -> tuple[bool, int, str, int, str]:
    return (_acts(rule), rule.priority, rule.family, rule.table, repr(rule))


def _acts(rule: Rule) -> bool:
    """The other rules are only the targets of a `goto`."""
    return bool(rule.table or rule.goto or rule.blackhole)


def _address_order(address: Address) -> tuple[str, str]:
    return (address.device, address.cidr)
