"""Formats the rules of `host_rules` as shell commands, for an operator whose firewall blocks. bgplb never runs them."""

from collections.abc import Iterable
from itertools import groupby
from shlex import join, quote

from dataplane.firewall import ufw
from dataplane.firewall.evaluation import Drop, Firewall
from dataplane.firewall.host_rules import (
    RELOAD,
    UFW_FOLDER,
    Rule,
    forwarding_rules,
    input_rules,
    iptables_match,
    is_ufw_rule,
    manager,
    missing_rules,
    unmarked,
    with_reload,
)
from dataplane.firewall.openings import TUNNEL_PREFIX, Flow, Opening, Transit, versions
from dataplane.host.distribution import is_installed, shell_name
from dataplane.nft.listing import STRICT_RPF

_UFW_DELETION = (
    "ufw status numbered  # then 'ufw delete NUMBER'; a port that is to stay closed needs 'bgplb expose remove'"
)


def allow_forwarding(drop: Drop, prefix: str) -> str:
    """Return a shell command that makes the firewall forward traffic to and from interfaces named `prefix`*."""
    if manager(drop.base) == "firewalld" and drop.rule and STRICT_RPF.search(drop.rule.text):
        return f"sed -i 's/^IPv6_rpfilter=.*/IPv6_rpfilter=no/' /etc/firewalld/firewalld.conf; {typed_command(RELOAD)}"
    if drop.base.hook != "forward":
        return _remove(drop)
    if drop.rule and manager(drop.base) == "ufw" and is_ufw_rule(drop) and ufw.is_selective(drop.rule):
        return _UFW_DELETION  # a rule for all of the tunnels' traffic before it would undo every other deny rule
    return one_line(forwarding_rules(drop, prefix))


def allow_probes(drop: Drop, prefix: str, device: str) -> str:
    """Like `allow_forwarding`, if only the edge's probes of the responder behind `device` are dropped."""
    is_denied = manager(drop.base) == "ufw" and is_ufw_rule(drop)
    return f"ufw route prepend allow out on {device}" if is_denied else allow_forwarding(drop, prefix)


def follow_ufw_rules(firewall: Firewall, prefix: str) -> str:
    """Return how to make the `ufw route deny` rules count that follow a `ufw route allow` rule for the tunnels."""
    rules = missing_rules(ufw.without_tunnel_rules(firewall.listing, prefix), ())
    if prefix != TUNNEL_PREFIX or any(rule.program == "ufw" for rule in rules):  # they must stay before some rule
        return "delete it, and add it again with 'ufw route prepend'"
    deletions = (f"ufw route delete allow {each} on {prefix}+" for each in ufw.open_directions(firewall, prefix))
    return "; ".join([*([one_line(rules)] if rules else []), *deletions])


def allow_input(drop: Drop, protocol: str, port: int, interface: str, *, last: int = 0) -> str:
    """Return a shell command that opens a port in the host firewall, only on `interface` (may end in `*`) if given.

    With `last`, it opens the range from `port` to `last`.
    """
    opening = Opening(protocol, port, max(last - port, 0) + 1, version=versions(drop.base)[0], device=interface)
    return one_line(input_rules(drop, opening))


def allow_in_legacy(
    version: int, openings: Iterable[Opening | Flow] = (), prefix: str = TUNNEL_PREFIX, *, forwarding: bool = True
) -> list[str]:
    """Return the commands that open the filter table of iptables-legacy, whose rules bgplb cannot read."""
    wanted = ((each.hook if isinstance(each, Flow) else "input", each) for each in openings if each.version == version)
    rules = [[hook.upper(), *iptables_match(each)] for hook, each in wanted]
    if forwarding:
        rules += (["FORWARD", *iptables_match(each)] for each in (Transit("in", prefix), Transit("out", prefix)))
    return [f"{'iptables' if version == 4 else 'ip6tables'}-legacy -I {join(rule)} -j ACCEPT" for rule in rules]


def one_line(rules: Iterable[Rule]) -> str:
    """Join the rules of one firewall. firewalld's are abbreviated, to fit in an agent's report."""
    unique = list(dict.fromkeys(map(unmarked, rules)))
    unique = [rule for rule in unique if rule.add != RELOAD.add]
    if any(rule.add[0] != "--permanent" for rule in unique):
        return "; ".join(dict.fromkeys(map(typed_command, with_reload(unique))))
    commands = ['f() { firewall-cmd --permanent "$@"; }']
    for subject, group in groupby((rule.add[1:] for rule in unique), key=lambda words: words[0]):
        if len(options := [word for words in group for word in words[1:]]) > 2:
            commands.append(f"for o in {join(options)}; do f {quote(subject)} $o; done")
        else:
            commands += (f"f {join((subject, *each))}" for each in [[option] for option in options] or [[]])
    return "; ".join([*commands, typed_command(RELOAD)])


def _remove(drop: Drop) -> str:
    chain = f"{drop.chain.family} {drop.chain.table} {drop.chain.name}"
    change = f"delete rule {chain} handle {drop.rule.handle}" if drop.rule else f"chain {chain} {{ policy accept; }}"
    return f"{shell_name('nft')} {quote(change)}"


def typed_command(rule: Rule) -> str:
    """Return the rule as an operator types it on this host. All rules for ufw's after.rules share one command."""
    if rule.file:
        tunnels = next(word for word in rule.add if word.endswith("+"))
        added = "".join(rf"\n-A \1 -{side} {tunnels} -j ACCEPT" for side in "io")
        return f"sed -Ei 's/^:(ufw6?-after-forward) .*/&{added}/' {UFW_FOLDER}/after*.rules; ufw reload"
    if rule.add == RELOAD.add and is_installed(RELOAD.program):  # a container has none, and its host has no bgplb
        return "bgplb firewall reload"
    return shell_name(rule.program) + str(rule).removeprefix(rule.program)
