"""Generates the rules that open a host's firewall. `--open-firewall` adds them, and all advice prints them. Pure."""

import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import product
from pathlib import Path
from typing import Literal

from dataplane.firewall import zones
from dataplane.firewall.evaluation import Drop, Firewall
from dataplane.firewall.openings import TUNNEL_PREFIX, Flow, Opening, Transit, blocking_rules, last_deny_rule, versions
from dataplane.nft.listing import Chain
from dataplane.nft.syntax import quoted
from fsm.numbers import TUNNEL_RANGES

DOCKER_USER = "DOCKER-USER"
UFW_FOLDER = Path("/etc/ufw")
NFT_COMMENT = 'comment "added by bgplb"'
_IPTABLES_COMMENT = "-m", "comment", "--comment", "added-by-bgplb"


@dataclass(frozen=True, slots=True)
class Rule:
    """A firewall rule, as the arguments of `program` that add and remove it. For nft, `undo` only names the chain."""

    program: Literal["ufw", "firewall-cmd", "nft", "iptables", "ip6tables"]
    add: tuple[str, ...]
    undo: tuple[str, ...] = ()
    file: str = ""
    """A file in iptables-restore format that also gets the rule, so that the firewall loads it itself."""
    opening: Opening | None = field(default=None, compare=False)
    transit: Transit | None = field(default=None, compare=False)
    """What an nft or iptables rule admits. That decides its place in the chain; with neither, it comes first."""
    placed: tuple[str, ...] = field(default=(), compare=False)
    """`add` with that place, in the rule set for which the rule was generated."""
    flow: Flow | None = field(default=None, compare=False)
    """Takes the place of `opening` in a rule for tenant egress."""

    def __str__(self) -> str:
        return shlex.join((self.program, *(self.placed or self.add)))

    @property
    def persistent(self) -> bool:
        """Whether the rule survives a reboot, and a reload of its firewall."""
        return self.program in ("ufw", "firewall-cmd") or bool(self.file)

    @property
    def chain(self) -> tuple[str, ...]:
        """The family, table and name of the chain of an nft or iptables rule."""
        if self.program == "nft":
            return self.undo
        table = self.undo[1] if self.undo[0] == "-t" else "filter"
        return "ip" if self.program == "iptables" else "ip6", table, self.undo[self.undo.index("-D") + 1]

    def placed_in(self, chain: Chain | None, drop: Drop | None = None) -> Rule:
        """Return the rule with its place in `chain`: after the operator's deny rules, and before `drop`."""
        traffic = self.opening or self.transit or self.flow
        if not (chain and traffic and (after := last_deny_rule(chain, traffic, drop)) and after.handle):
            return replace(self, placed=())
        if self.program == "nft":
            where = f"rule {' '.join(self.chain)}"
            return replace(self, placed=(self.add[0].replace(f"insert {where}", f"add {where} handle {after.handle}"),))
        at = self.add.index("-I") + 2
        return replace(self, placed=(*self.add[:at], str(chain.number(after) + 1), *self.add[at:]))


RELOAD = Rule("firewall-cmd", ("--reload",), ("--reload",))


def manager(base: Chain) -> str:
    """Return the program that manages a base chain: firewalld, ufw, Docker, iptables or nftables."""
    if base.table == "firewalld":
        return "firewalld"
    if base.family == "inet" or base.name != base.hook.upper():
        return "nftables"
    if {"ufw-user-input", "ufw6-user-input"} & base.siblings.keys():
        return "ufw"
    return "Docker" if base.hook == "forward" and DOCKER_USER in base.siblings else "iptables"


def missing_rules(
    ruleset: str,
    openings: Sequence[Opening | Flow],
    *,
    forwarding: bool = True,
    ufw_folder: Path = UFW_FOLDER,
    has_ufw: bool = True,
    thorough: bool = False,
) -> list[Rule]:
    """Return the commands that make each blocking chain accept `openings` and forward to and from the tunnels.

    ufw's forwarding rules go into the after.rules in `ufw_folder`, where they follow every `ufw route` rule.
    Without `has_ufw`, neither its command nor its files are at hand, and iptables changes its chains.
    With `thorough`, a chain also blocks if it forwards only what was opened for other programs, or if it would after
    a boot at which Docker starts first.
    """
    firewall, rules = Firewall(ruleset), list[Rule]()
    for base in firewall.chains:
        firewall.chains = (base,)
        if thorough and base.hook == "forward" and DOCKER_USER in base.siblings:
            base.policy = "drop"  # Docker sets it if it is the first to turn forwarding on
        for opening in openings:
            hook = opening.hook if isinstance(opening, Flow) else "input"
            if hook == base.hook == "input" and zones.bindings(base):
                rules += _zone_rules(base, opening)
                continue
            drops = [drop for each in opening.packets() if (drop := firewall.evaluate(each, hook).blocked)]
            if drops and isinstance(opening, Flow):
                rules += _flow_rules(drops[0], opening, has_ufw)
            elif drops and isinstance(opening, Opening):
                rules += input_rules(max(drops, key=is_ufw_rule), opening, has_ufw=has_ufw)
        has_transit = forwarding and base.hook == "forward"
        if has_transit and (drops := list(_forwarding_drops(firewall, base, ordinary=thorough))):
            rules += forwarding_rules(max(drops, key=is_ufw_rule), ufw_folder=ufw_folder, has_ufw=has_ufw)
    return with_reload(rules)


def _zone_rules(base: Chain, traffic: Opening | Flow) -> Iterator[Rule]:
    """Yield the rules for each of firewalld's zones that `traffic` may enter, and that blocks it."""
    for packets in traffic.packets():
        for _, outcome in zones.outcomes(base, packets, traffic.arrives_on if isinstance(traffic, Opening) else ()):
            if drop := outcome.blocked:
                yield from (
                    input_rules(drop, traffic) if isinstance(traffic, Opening) else _flow_rules(drop, traffic, False)
                )


def _forwarding_drops(firewall: Firewall, base: Chain, *, ordinary: bool) -> Iterator[Drop]:
    inward, outward = Transit("in"), Transit("out")
    for version, protocol in product(versions(base), ("tcp", "udp")):
        entering, leaving = inward.packets(version), outward.packets(version)
        between = replace(entering, oif=leaving.oif)
        for classes in ([entering], [leaving], [between], inward.requests(version), outward.requests(version)):
            packets = (replace(each, protocol=protocol, ordinary=ordinary) for each in classes)
            if zones.bindings(base):
                # firewalld accepts all that was translated, and what a zone such as Docker's accepts proves nothing.
                other = (zones.UNBOUND,)
                packets = (
                    replace(each, dnat=False, ordinary=True, iif=each.iif or other, oif=each.oif or other)
                    for each in packets
                )
            drops = [firewall.evaluate(each, "forward").blocked for each in packets]
            if all(drops):
                yield from filter(None, drops)


def is_ufw_rule(drop: Drop) -> bool:
    """Whether an operator's ufw rule blocks, not the default policy. Only then must bgplb's rule come first."""
    return "-user-" in drop.chain.name


def with_reload(rules: Iterable[Rule]) -> list[Rule]:
    unique = [rule for rule in dict.fromkeys(rules) if rule != RELOAD]
    return [*unique, RELOAD] if any(map(_needs_reload, unique)) else unique


def _needs_reload(rule: Rule) -> bool:
    """A zone's setting needs none: it comes with its runtime counterpart, or with the rule that creates the zone."""
    return rule.program == RELOAD.program and not any(word.startswith("--zone=") for word in rule.add)


def input_rules(drop: Drop, opening: Opening, *, has_ufw: bool = True) -> Iterator[Rule]:
    """Yield the rules that take the packets of `opening` past `drop`."""
    protocol, interface, lan = opening.protocol, opening.interface, opening.lan
    match manager(drop.base):
        case "ufw" if has_ufw:
            where = f"on {interface.replace('*', '+')}" if interface else f"from {lan}" if lan else ""
            yield _ufw("", f"allow in {where} to any port {opening.ports(':')} proto {protocol}", is_ufw_rule(drop))
        case "firewalld":
            yield from _firewalld_input(drop, opening)
        case "nftables":
            where = f"iifname {quoted(interface)} " if interface else ""
            where += f"{'ip6' if ':' in lan else 'ip'} saddr {lan} " if lan else ""
            rule = _nft(drop.base, f"{where}{protocol} dport {opening.ports('-')}")
            yield replace(rule, opening=opening).placed_in(drop.base, drop)
        case _:
            yield _iptables(drop.base, opening, drop)


def _firewalld_input(drop: Drop, opening: Opening) -> Iterator[Rule]:
    binding = zones.binding_of(drop)
    if not opening.interface.endswith("*"):
        yield from zone_rules(binding.zone if binding else "", port_setting(opening, opening.lan))
    elif opening.in_tunnel and binding and binding.by_source:  # it takes precedence over the tunnels' zone
        yield from zone_rules(binding.zone, port_setting(opening, opening.tunnel_range or TUNNEL_RANGES["ipv4"]))
    elif zone := zones.zone_of_interface(drop.base, opening.interface):
        yield from zone_rules(zone, port_setting(opening))
    else:
        yield from _zone(opening.interface[:-1])
        yield _firewalld(f"--zone=bgplb --add-{port_setting(opening)}")


def port_setting(opening: Opening, source: str = "") -> str:
    if not source:
        return f"port={opening.ports('-')}/{opening.protocol}"
    ports = f"port port={opening.ports('-')} protocol={opening.protocol}"
    return f"rich-rule=rule family=ipv{opening.version} source address={source} {ports} accept"


def zone_rules(zone: str, setting: str) -> list[Rule]:
    """Return the permanent rule for a setting of a zone, then the runtime one. "" is the default zone, by a reload."""
    scopes = [["--permanent", f"--zone={zone}"], [f"--zone={zone}"]] if zone else [["--permanent"]]
    return [Rule("firewall-cmd", (*scope, f"--add-{setting}"), (*scope, f"--remove-{setting}")) for scope in scopes]


def _flow_rules(drop: Drop, flow: Flow, has_ufw: bool) -> Iterator[Rule]:
    """Yield the rules that take the packets of `flow` past `drop`."""
    base, direction = drop.base, "in" if flow.hook == "input" else "out"
    match manager(base), flow.kind:
        case "ufw", "srv6" if has_ufw:  # its command has no words for the other kinds
            rule = f"allow {direction} on {flow.device} to {flow.segments}"
            yield _ufw("route" if flow.hook == "forward" else "", rule, is_ufw_rule(drop))
        case "firewalld", "srv6":
            rich = f"rich-rule=rule family=ipv6 destination address={flow.segments} accept"
            if flow.hook == "input":
                yield from zone_rules(binding.zone if (binding := zones.binding_of(drop)) else "", rich)
                return
            yield _firewalld("--new-policy=bgplb-srv6", "--delete-policy=bgplb-srv6")
            for option in ("add-ingress-zone=ANY", "add-egress-zone=ANY", f"add-{rich}"):
                yield Rule("firewall-cmd", ("--permanent", "--policy=bgplb-srv6", f"--{option}"))
        case "firewalld", "echo":
            if not zones.zone_of_interface(base, flow.device):
                yield from _zone(flow.device[:-1])  # a new zone accepts ICMP
        case "firewalld", _:
            pass  # it accepts established connections before any zone or policy
        case "nftables", _:
            match = {
                "srv6": f"{direction[0]}ifname {quoted(flow.device)} ip6 daddr {flow.segments}",
                "echo": f"iifname {quoted(flow.device)} {'icmp' if flow.version == 4 else 'icmpv6'} type echo-request",
                "replies": "ct state established,related",
            }[flow.kind]
            yield replace(_nft(base, match), flow=flow).placed_in(base, drop)
        case other, _:
            yield _iptables(base.siblings[DOCKER_USER] if other == "Docker" else base, flow, drop)


def forwarding_rules(
    drop: Drop, prefix: str = TUNNEL_PREFIX, *, ufw_folder: Path = UFW_FOLDER, has_ufw: bool = True
) -> Iterator[Rule]:
    """Yield the rules that take packets to and from the tunnels past `drop`. For the options, see `missing_rules`."""
    base = drop.base
    for transit in (Transit("in", prefix), Transit("out", prefix)):
        match manager(base):
            case "ufw" if has_ufw or not is_ufw_rule(drop):
                yield from _ufw_forwarding(drop, transit, ufw_folder, has_ufw)
            case "firewalld":
                policy = f"bgplb-{transit.direction}"
                if not (zone := zones.zone_of_interface(base, f"{prefix}*")):
                    zone = "bgplb"
                    yield from _zone(prefix)
                ingress, egress = (zone, "ANY") if transit.direction == "in" else ("ANY", zone)
                yield _firewalld(f"--new-policy={policy}", f"--delete-policy={policy}")
                for option in ("set-target=ACCEPT", f"add-ingress-zone={ingress}", f"add-egress-zone={egress}"):
                    yield _firewalld(f"--policy={policy} --{option}")
            case "nftables":
                rule = _nft(base, f"{transit.direction[0]}ifname {quoted(f'{prefix}*')}")
                yield replace(rule, transit=transit).placed_in(base, drop)
            case other:
                yield _iptables(base.siblings[DOCKER_USER] if other == "Docker" else base, transit, drop)


def _ufw_forwarding(drop: Drop, transit: Transit, folder: Path, has_ufw: bool) -> Iterator[Rule]:
    suffix = "6" if drop.base.family == "ip6" else ""
    if by_command := has_ufw and is_ufw_rule(drop):
        yield _ufw("route", f"allow {transit.direction} on {transit.prefix}+", is_ufw_rule(drop))
    else:
        rule = f"ufw{suffix}-after-forward", *iptables_match(transit), *_IPTABLES_COMMENT, "-j", "ACCEPT"
        file = str(folder / f"after{suffix}.rules") if has_ufw else ""
        yield Rule("ip6tables" if suffix else "iptables", ("-A", *rule), ("-D", *rule), file)
    # DOCKER-USER comes before ufw's chains. If it drops, as with ufw-docker, leave it and let ufw decide.
    docker = drop.base.siblings.get(DOCKER_USER)
    if not docker or (by_command and docker.rules and docker.rules[0].target == f"ufw{suffix}-user-forward"):
        return
    if drop.chain is docker or any(each.verdict != "return" for each in blocking_rules(docker, transit)):
        yield _iptables(docker, transit, drop, "RETURN")


def iptables_match(traffic: Opening | Transit | Flow) -> list[str]:
    if isinstance(traffic, Flow):
        icmp = "icmp" if traffic.version == 4 else "icmpv6"
        return {
            "srv6": ["-i" if traffic.hook == "input" else "-o", traffic.device, "-d", traffic.segments],
            "echo": ["-i", traffic.device.replace("*", "+"), "-p", icmp, f"--{icmp}-type", "echo-request"],
            "replies": ["-m", "conntrack", "--ctstate", "RELATED,ESTABLISHED"],
        }[traffic.kind]
    if isinstance(traffic, Transit):
        return [f"-{traffic.direction[0]}", f"{traffic.prefix}+"]
    interface, lan = traffic.interface.replace("*", "+"), traffic.lan
    where = ["-i", interface] if interface else ["-s", lan] if lan else []
    return [*where, "-p", traffic.protocol, "--dport", traffic.ports(":")]


def _ufw(kind: str, rule: str, prepend: bool) -> Rule:
    add, undo = (tuple(f"{kind} {verb} {rule}".split()) for verb in ("prepend" if prepend else "", "delete"))
    return Rule("ufw", add, undo)


def _firewalld(add: str, undo: str = "") -> Rule:
    return Rule("firewall-cmd", ("--permanent", *add.split()), ("--permanent", undo) if undo else ())


def _zone(prefix: str) -> Iterator[Rule]:
    """Yield the rules that put the tunnels into a zone of their own. The zone `trusted` would open every port."""
    yield _firewalld("--new-zone=bgplb", "--delete-zone=bgplb")
    yield _firewalld(f"--zone=bgplb --add-interface={prefix}+")


def _nft(base: Chain, match: str) -> Rule:
    chain = base.family, base.table, base.name
    return Rule("nft", (f"insert rule {' '.join(chain)} {match} accept {NFT_COMMENT}",), chain)


def _iptables(chain: Chain, traffic: Opening | Transit | Flow, drop: Drop, target: str = "ACCEPT") -> Rule:
    words = chain.name, *iptables_match(traffic), *_IPTABLES_COMMENT, "-j", target
    add, undo = (("-t", chain.table, verb, *words) for verb in ("-I", "-D"))
    rule = Rule("iptables" if chain.family == "ip" else "ip6tables", add, undo)
    if isinstance(traffic, Flow):
        return replace(rule, flow=traffic).placed_in(chain, drop)
    rule = replace(rule, transit=traffic) if isinstance(traffic, Transit) else replace(rule, opening=traffic)
    return rule.placed_in(chain, drop)


def unmarked(rule: Rule) -> Rule:
    """Return the rule without the comment by which bgplb recognises its own, for an operator to add."""
    if rule.file:
        return rule
    words = [word.removesuffix(f" {NFT_COMMENT}") for word in rule.placed or rule.add if word not in _IPTABLES_COMMENT]
    return Rule(rule.program, tuple(words[2:] if words[:2] == ["-t", "filter"] else words))
