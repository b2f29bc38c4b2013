"""Words a firewall rule as a command."""

from dataplane.host._distribution import is_installed, shell_name
from dataplane.nft.host_rules import RELOAD, Rule


def typed_command(rule: Rule) -> str:
    """Return the rule as an operator types it on this host."""
    if rule.add == RELOAD.add and is_installed(RELOAD.program):  # a container has none, and its host has no bgplb
        return "bgplb firewall reload"
    return shell_name(rule.program) + str(rule).removeprefix(rule.program)
