"""Faults in a host's routing, found by asking the kernel where a client's packets would go."""

from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface, ip_network
from itertools import islice

from dataplane.host.distribution import shell_name
from dataplane.host.sysctl import IPV4_FORWARDING, Sysctls
from dataplane.model import TABLE_MAIN, Link, Rule
from dataplane.netlink.lookup import CLIENTS, Hop, RouteLookup
from fsm.numbers import RulePriority
from fsm.overlap import intersects, span
from fsm.problems import FaultKind
from fsm.records import PathFault
from fsm.text import name_list
from orchestrator.edge.leak_guard import is_diverting
from orchestrator.edge.state import SHARD_RULE
from orchestrator.monitor.path.layout import DEFAULT_PREFIX, MAX_PREFIXES, RESPONDER, Layout

PREFIXES_PER_ROUND = 32
"""Prefixes of a family whose route is looked up in one round; the rest follow in the next rounds."""
ADDRESSES_PER_ROUND = 128
"""Likewise for the addresses that are in use."""


class Routes:
    """Route and ip rule lookups for one IP version during one inspection. `links` is keyed by ifindex."""

    def __init__(self, lookup: RouteLookup, layout: Layout, links: Mapping[int, Link], version: int) -> None:
        self.lookup, self.layout, self.links, self.version = lookup, layout, links, version
        self.indexes = {link.name: index for index, link in links.items() if link.up}

    @cached_property
    def ip(self) -> str:
        """The command for fixes. Finding it searches the PATH."""
        return shell_name("ip") + ("" if self.version == 4 else " -6")

    def device(self, hop: Hop) -> str:
        """Return the name of the outgoing interface in the route lookup result `hop`, or `#IFINDEX` if unknown."""
        return self.links[hop.index].name if hop.index in self.links else f"#{hop.index}"

    def rules(self) -> list[Rule]:
        """Return the ip rules of this IP version that bgplb did not install, by priority and without priority 0."""
        found = (r for r in self.lookup.read_rules() if r.family == f"ipv{self.version}" and r.priority and not r.ours)
        return sorted(found, key=lambda rule: rule.priority)

    @cached_property
    def _guarded(self) -> set[tuple[int, int, int]]:
        return {span(rule.source) for rule in self.lookup.read_rules() if is_diverting(rule) and rule.source}

    def mark_of(self, address: str) -> int:
        """Return the mark that an edge gives to the packets of a pool address, apart from their shard's."""
        return self.layout.guard_mark if any(intersects(span(address), each) for each in self._guarded) else 0

    def is_local(self, address: str) -> bool:
        hop = self.lookup.own_route(address)
        return hop is not None and hop.local

    def describe(self, hop: Hop | None) -> str:
        """Describe a route lookup result for a fault message, as in "leave by eth0 (table 100, ip rule 50)"."""
        if hop is None:
            return "are discarded by a route, an ip rule or rp_filter"
        rules = [str(rule.priority) for rule in self.rules() if rule.table == hop.table]
        return f"leave by {self.device(hop)} (table {hop.table}, ip rule {name_list(rules)})"

    def fault(self, kind: str, detail: str, fix: str, *, certain: bool, subject: str = "") -> PathFault:
        """Build a `PathFault` that affects all pool prefixes of this IP version."""
        detail, subject = f"IPv{self.version} {detail}", f"IPv{self.version} {subject or detail}"
        return self.layout.fault(kind, detail, [DEFAULT_PREFIX[self.version]], fix, certain=certain, subject=subject)


def gateway_faults(routes: Routes, foreign_mark: int = 0) -> Iterator[PathFault]:
    """Yield a fault for each of a gateway's tunnels if replies with that tunnel's fwmark are not routed into it.

    `foreign_mark` has the bits that another program is assumed to add to their mark.
    """
    layout, inside = routes.layout, routes.indexes.get(RESPONDER.host_device)
    source = RESPONDER.inside_address(routes.version)
    for tunnel, mark in layout.tunnels.items():
        if inside is None or tunnel not in routes.indexes:
            continue  # a precondition reports that
        hops = [routes.lookup.route(source, client, inside, mark | foreign_mark) for client in CLIENTS[routes.version]]
        misrouted = [hop for hop in hops if hop is None or not (hop.local or routes.device(hop) == tunnel)]
        if not misrouted:
            continue
        addresses = routes.lookup.read_addresses(routes.links)
        if not any(a.device == tunnel and (":" in a.cidr) == (":" in source) for a in addresses):
            continue  # the family is disabled: a precondition names that cause
        earlier = [rule.priority for rule in routes.rules() if misrouted[0] and rule.priority <= RulePriority.BY_MARK]
        fix = f"{routes.ip} route get {CLIENTS[routes.version][0]} mark {mark:#x} must name {tunnel}"
        if misrouted[0] is None and routes.version == 4:
            # With src_valid_mark, a strict filter expects them from the tunnel.
            fix = f"sysctl net.ipv4.conf.{RESPONDER.host_device}.rp_filter=2  # and {fix}"
        if earlier:  # a goto reads no table of ours, and is harmless once bgplb is gone
            selector = f"priority {earlier[0] - 1} fwmark {mark:#x}/{layout.mask:#x}"
            fix = f"{routes.ip} rule add {selector} goto {RulePriority.BY_MARK}"
        detail = f"replies to clients {routes.describe(misrouted[0])} instead of entering {tunnel}"
        certain = len(misrouted) == len(hops) and bool(earlier) and not foreign_mark
        yield routes.fault(FaultKind.MISROUTED, detail, fix, certain=certain, subject=tunnel)


def lan_faults(lookup: RouteLookup, layout: Layout, links: Mapping[int, Link]) -> Iterator[PathFault]:
    """Yield a fault if a gateway's LAN is silent because another route, such as a VPN's, hides its own subnet."""
    own = [(ip_interface(x.cidr), x.device) for x in lookup.read_addresses(links)] if layout.silent_lan else []
    for host in map(ip_address, layout.silent_lan):
        on_link = {device: address for address, device in own if host in address.network}
        if not on_link:
            continue
        routes, (device, address) = Routes(lookup, layout, links, host.version), min(on_link.items())
        hop = lookup.route(str(address.ip), str(host), 0)
        if hop is None or hop.local or routes.device(hop) in on_link or device not in routes.indexes:
            continue
        fix = f"remove the route that '{routes.ip} route get {host}' shows"
        if rules := [rule.priority for rule in routes.rules() if rule.table == hop.table != TABLE_MAIN]:
            fix = f"{routes.ip} rule add priority {rules[0] - 1} to {address.network} lookup main"
        detail = f"packets to its LAN {address.network} {routes.describe(hop)} instead of {device}"
        yield FaultKind.LAN_ROUTE.report(detail, fix=f"{fix}  # or exclude the LAN in the VPN's settings")
        return


class _Rounds:
    """Goes through a list that may change, some items at a time."""

    def __init__(self, size: int) -> None:
        self._size, self._end = size, 0

    def take(self, items: Sequence[str]) -> Sequence[str]:
        start = self._end if self._end < len(items) else 0
        self._end = start + self._size
        return items[start : self._end]


class EdgeRoutes:
    """Checks an edge's routing between clients and pools for one IP version, keeping state between inspections."""

    def __init__(self, sysctls: Sysctls) -> None:
        self._sysctls = sysctls
        self.uplinks: tuple[str, ...] = ()
        """The interfaces by which replies leave."""
        self.detour: PathFault | None = None
        """The fault to report if requests do not arrive on `uplinks`: a policy rule leads replies into a VPN."""
        self._had_route: bool | None = None
        self._prefixes, self._addresses = _Rounds(PREFIXES_PER_ROUND), _Rounds(ADDRESSES_PER_ROUND)
        self._misrouted: dict[str, Hop | None] = {}
        """By address."""

    def check(self, routes: Routes, *, replying: bool, reached: bool) -> Iterator[PathFault]:
        """Yield the faults in the edge's uplink and in its routing of client requests and replies.

        `replying` says whether replies have just left the host, and `reached` whether a client request ever arrived.
        """
        layout, family = routes.layout, routes.layout.families[routes.version]
        addresses = [a for a in routes.lookup.read_addresses(routes.links) if (":" in a.cidr) == (routes.version == 6)]
        addresses = sorted((a for a in addresses if a.device not in layout.tunnels), key=str)
        own = {address.cidr.partition("/")[0]: address.device for address in addresses}
        yield from _own_addresses(layout, own)
        self.detour = None
        routed = (p for p in family if layout.prefixes[p] in routes.indexes and _sample(p) not in own)
        prefix, local = None, dict[str, str]()
        for candidate in islice(routed, MAX_PREFIXES):  # the kernel routes no reply from a local address
            if not routes.is_local(_sample(candidate)):
                prefix = candidate
                break
            local[_sample(candidate)] = candidate
        if prefix is None:
            yield from _local_routes(routes, local)
            return
        owners = {layout.prefixes[each] for each in family} & routes.indexes.keys()
        for owner in sorted(owners):
            owned = (each for each in family if layout.prefixes[each] == owner)
            if fault := self._forwarding_off(routes, [owner], family if routes.version == 6 else owned):
                yield fault
                owners.remove(owner)
        if layout.prefixes[prefix] not in owners:
            return
        source, tunnel = _sample(prefix), routes.indexes[layout.prefixes[prefix]]
        mark = routes.mark_of(source)
        found = {routes.lookup.route(source, client, tunnel, mark): client for client in CLIENTS[routes.version]}
        hops = {h: c for h, c in found.items() if h and not h.local and routes.device(h) not in layout.tunnels}
        self.uplinks = tuple(sorted({routes.device(hop) for hop in hops}))
        if hops or replying:
            self._had_route = bool(hops)
        if not hops:
            if discarded := _discarded(routes, prefix):
                detail = f"requests to {prefix} {routes.describe(None)}"
                fix = f"remove the route or rule that makes '{routes.ip} route get {source}' fail"
                yield layout.fault(
                    FaultKind.MISROUTED, detail, discarded, fix, certain=bool(self._had_route), subject=prefix
                )
            # A private installation may have routes to its clients only.
            elif self._had_route or (self._had_route is None and ip_network(prefix).is_global):
                fix = f"bring the uplink up, or: {routes.ip} route add default via ROUTER"
                yield routes.fault(
                    FaultKind.UPLINK, "replies have no route to clients", fix, certain=bool(self._had_route)
                )
            return
        errors = [_uplink_error(routes, hop) for hop in hops]
        if all(errors):
            yield routes.fault(FaultKind.UPLINK, f"uplink {errors[0]}", "", certain=True)
            return
        if fault := self._forwarding_off(routes, self.uplinks, family):
            yield fault
            return
        hop, client = next(iter(hops.items()))
        self.detour = _detour(routes, hop, prefix)
        yield from self._steering(routes, client, hop.index, own)
        for subnet in (_network(a.cidr) for a in addresses if a.device == routes.device(hop)):
            # A router outside the subnet may route all of it to this host.
            if not reached or not hop.via or intersects(span(hop.via), span(subnet)):
                yield from self._on_link(routes, hop, subnet, own)

    def _forwarding_off(self, routes: Routes, devices: Iterable[str], prefixes: Iterable[str]) -> PathFault | None:
        """Return a fault if the kernel forwards nothing that arrives on `devices`. IPv6 has one switch for all."""
        scopes = devices if routes.version == 4 else ["all"]
        names = [f"net.ipv{routes.version}.conf.{each.replace('.', '/')}.forwarding" for each in scopes]
        if set(self._sysctls.read(names).values()) != {"0"}:
            return None
        if routes.version == 4 and self._sysctls.read([IPV4_FORWARDING]) == {IPV4_FORWARDING: "0"}:
            names = [IPV4_FORWARDING]
        detail = f"IPv{routes.version} forwarding is off: {names[0]} = 0"
        return routes.layout.fault(FaultKind.FORWARDING_OFF, detail, prefixes, f"sysctl {names[0]}=1", certain=True)

    def _steering(self, routes: Routes, client: str, uplink: int, own: Container[str]) -> Iterator[PathFault]:
        """Yield faults if the kernel would not route a client's requests for a pool into a tunnel.

        Any tunnel is accepted, since the pool may be moving between gateways.
        """
        due = {address: prefix for address, prefix in self._due(routes).items() if address not in own}
        hops = {address: routes.lookup.route(client, address, uplink, routes.mark_of(address)) for address in due}
        self._misrouted = {
            a: hop for a, hop in hops.items() if not hop or routes.device(hop) not in routes.layout.tunnels
        }
        local = {address: due[address] for address, hop in self._misrouted.items() if hop and hop.local}
        yield from _local_routes(routes, local)
        if astray := {address: due[address] for address in self._misrouted if address not in local}:
            yield _misrouted(routes, astray, self._misrouted[next(iter(astray))])
        if not self._misrouted:
            yield from islice(_hidden_shards(routes, client, uplink), 1)

    def _due(self, routes: Routes) -> dict[str, str]:
        """Return the addresses to look up, each with its pool prefix. Those that failed in the last round are first."""
        layout = routes.layout
        used = [address for address in layout.used_addresses if span(address)[0] == routes.version]
        samples = map(_sample, self._prefixes.take(layout.families[routes.version]))
        addresses = *islice(self._misrouted, MAX_PREFIXES), *self._addresses.take(used), *samples
        return {each: prefix for each in addresses for prefix in layout.index.holders(each) if layout.prefixes[prefix]}

    def _on_link(self, routes: Routes, hop: Hop, subnet: str, own: Mapping[str, str]) -> Iterator[PathFault]:
        """Yield a fault for pool prefixes in the uplink's subnet for which this host does no proxy ARP or NDP."""
        layout, device, ipv4 = routes.layout, routes.device(hop), routes.version == 4
        samples = {prefix: _sample(prefix) for prefix in layout.index.holders(subnet)}
        inside = {p for p, sample in samples.items() if sample not in own and intersects(span(sample), span(subnet))}
        inside -= {_network(mapping.to) for mapping in layout.mappings}  # reached by DNAT, not by neighbours
        if not inside or _is_point_to_point(routes, hop):
            return
        setting = "net.ipv4.conf.{}.proxy_arp" if ipv4 else "net.ipv6.conf.{}.proxy_ndp"
        names = [setting.format(each.replace(".", "/")) for each in ("all", device)]
        enabled = "1" in self._sysctls.read(names).values()
        if ipv4 and enabled:
            return
        if ipv4 or enabled:
            inside -= {prefix for each in routes.lookup.proxies(hop.index) for prefix in layout.index.holders(each)}
        if inside:
            detail = f"{name_list(inside)} is in the subnet of {device}, with no proxy {'ARP' if ipv4 else 'NDP'} entry"
            fix = f"{routes.ip} neigh add proxy {_sample(min(inside))} dev {device}"
            fix += "  # for each address in use, or set proxyNeighbors in the pool"
            yield layout.fault(
                FaultKind.ON_LINK, detail, inside, fix if ipv4 else f"sysctl {names[0]}=1; {fix}", certain=False
            )


def _misrouted(routes: Routes, astray: Mapping[str, str], hop: Hop | None) -> PathFault:
    """`astray` has addresses with their pool prefixes, and `hop` is where the first of them goes."""
    address, prefix = next(iter(astray.items()))
    subject = prefix if _sample(prefix) in astray else address
    detail = f"requests to {subject} {routes.describe(hop)} instead of entering a tunnel"
    before = [rule.priority for rule in routes.rules() if hop and rule.table == hop.table != TABLE_MAIN]
    fix = f"remove the conflicting route or rule: {routes.ip} route show table all match {address}"
    if before:
        fix = _bypass(routes, before[0], prefix)
    certain = bool(before) or _leaves_nothing(routes.layout, astray)
    return routes.layout.fault(FaultKind.MISROUTED, detail, astray.values(), fix, certain=certain, subject=prefix)


def _local_routes(routes: Routes, local: Mapping[str, str]) -> Iterator[PathFault]:
    """Yield a fault for addresses that the host keeps although no interface has them, as cloud agents arrange it."""
    for address, prefix in islice(local.items(), 1):
        detail = f"a local route makes {address} the edge's own address, which is not forwarded"
        fix = (
            f"remove it, and stop the program that adds it: {routes.ip} route show table all type local match {address}"
        )
        certain = _leaves_nothing(routes.layout, local)
        yield routes.layout.fault(FaultKind.OWN_ADDRESS, detail, local.values(), fix, certain=certain, subject=prefix)


def _leaves_nothing(layout: Layout, lost: Mapping[str, str]) -> bool:
    """Whether the `lost` addresses are all that their pool prefixes are known to serve."""
    prefixes = set(lost.values())
    used = {address: prefix for address, prefix in layout.used_addresses.items() if prefix in prefixes}
    used |= {address: prefix for address, prefix in lost.items() if span(address) == span(prefix)}
    return used.keys() <= lost.keys() and set(used.values()) == prefixes


def _discarded(routes: Routes, prefix: str) -> list[str]:
    """Return the pool prefixes that the host cannot route to, if `prefix` is one although it can route to clients.

    rp_filter then rejects their replies too, which looks like a missing uplink.
    """

    def is_routed(address: str) -> bool:
        return routes.lookup.own_route(address, routes.mark_of(address)) is not None

    if routes.version != 4 or is_routed(_sample(prefix)) or not any(map(is_routed, CLIENTS[4])):
        return []
    owned = [each for each in routes.layout.families[4] if routes.layout.prefixes[each]]
    checked = dict.fromkeys((prefix, *owned[:PREFIXES_PER_ROUND]))
    lost = [each for each in checked if not is_routed(_sample(each))]
    return owned if len(lost) == len(checked) else lost


def _hidden_shards(routes: Routes, client: str, uplink: int) -> Iterator[PathFault]:
    """Yield faults for shards whose clients an earlier rule takes, as wg-quick's `lookup main` does."""
    layout = routes.layout
    earlier = [rule for rule in routes.rules() if rule.priority <= SHARD_RULE] if layout.shards else []
    spread = (prefix for prefix in layout.families[routes.version] if prefix in layout.shards)
    for prefix in islice(spread, PREFIXES_PER_ROUND if earlier else 0):
        for mark, tunnel in layout.shards[prefix].items():
            hop = routes.lookup.route(client, _sample(prefix), uplink, mark | routes.mark_of(_sample(prefix)))
            rule = next((each for each in earlier if hop and each.table == hop.table), None)
            if hop and rule and not hop.local and (device := routes.device(hop)) != tunnel:
                detail = f"a shard's requests to {prefix} {routes.describe(hop)} instead of entering {tunnel}"
                fix, certain = _bypass(routes, rule.priority, prefix), device not in layout.tunnels
                yield layout.fault(FaultKind.MISROUTED, detail, [prefix], fix, certain=certain, subject=prefix)


def _bypass(routes: Routes, priority: int, prefix: str) -> str:
    """Return the command that leads requests to a pool past the foreign rule with this priority."""
    action = f"goto {SHARD_RULE}" if prefix in routes.layout.shards and priority <= SHARD_RULE else "lookup main"
    return f"{routes.ip} rule add priority {priority - 1} to {prefix} {action}"


def _own_addresses(layout: Layout, own_addresses: Mapping[str, str]) -> Iterator[PathFault]:
    for address, device in own_addresses.items():
        for prefix in layout.index.holders(address):
            detail = (
                f"pool prefix {prefix} contains the edge's own address {address} ({device}), which is not forwarded"
            )
            fix = f"remove {address} from {device} or from the pool; to share its ports, use 'bgplb expose'"
            yield layout.fault(FaultKind.OWN_ADDRESS, detail, [prefix], fix, certain=span(prefix) == span(address))


def _uplink_error(routes: Routes, hop: Hop) -> str:
    if not routes.lookup.has_carrier(hop.index):
        return f"{routes.device(hop)} has no carrier"
    if hop.via and not routes.lookup.is_reachable(hop):
        return f"{routes.device(hop)}: the router {hop.via} does not answer {'ARP' if routes.version == 4 else 'NDP'}"
    return ""


def _detour(routes: Routes, hop: Hop, prefix: str) -> PathFault | None:
    """Return a fault if replies are diverted by a catch-all ip rule: one that selects neither source nor interface."""
    rules = [rule for rule in routes.rules() if rule.table == hop.table] if hop.table != TABLE_MAIN else []
    if not rules or any(rule.source or rule.iif for rule in rules):
        return None
    fix = f"{routes.ip} rule add priority {rules[0].priority - 1} from {prefix} lookup main  # for each prefix"
    detail = f"replies to clients {routes.describe(hop)}, where no requests arrive"
    return routes.fault(FaultKind.MISROUTED, detail, fix, certain=False, subject="replies")


def _is_point_to_point(routes: Routes, hop: Hop) -> bool:
    return hop.index in routes.links and routes.links[hop.index].kind in ("wireguard", "gre", "sit", "ipip", "ip6tnl")


@lru_cache(maxsize=4096)
def _network(address: str) -> str:
    return str(ip_network(address, strict=False))


@lru_cache(maxsize=4096)
def _sample(prefix: str) -> str:
    """An address from the middle of a prefix: the first and last may be a subnet's anycast or broadcast address."""
    version, first, last = span(prefix)
    return str((IPv4Address if version == 4 else IPv6Address)((first + last) // 2))


def foreign_mark_faults(routes: Routes, devices: Collection[str]) -> Iterator[PathFault]:
    """Yield faults for earlier rules that lead a gateway's replies to `devices` by their own mark, as mwan3's do."""
    source = RESPONDER.inside_address(routes.version)
    inside = routes.indexes.get(RESPONDER.host_device)
    for rule in routes.rules():
        # A rule that also compares our bits cannot match a reply that still has them.
        comes_first = rule.priority <= RulePriority.BY_MARK
        if inside and comes_first and rule.fwmark and not (rule.fwmask or ~0) & routes.layout.mask:
            hop = routes.lookup.route(source, CLIENTS[routes.version][0], inside, rule.fwmark)
            # Tailscale's rule leads its own packets to the main table, which is also where unmarked replies go.
            if hop and hop.table == rule.table != TABLE_MAIN and routes.device(hop) in devices:
                yield from gateway_faults(routes, rule.fwmark)
