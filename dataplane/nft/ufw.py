"""Finds ufw rules that have no effect on bgplb's traffic, because ufw applies the first rule that matches. Pure."""

from dataplane.nft.firewall import Firewall

TUNNELS = "bgplb-*"


def shadowed_rules(ruleset: str) -> list[str]:
    """Return the `ufw route deny` and `reject` rules that come after a rule that accepts all traffic of the tunnels."""
    shadowed = list[str]()
    chains = {chain for base in Firewall(ruleset).chains for chain in base.siblings.values()}
    for chain in (each for each in chains if each.name in ("ufw-user-forward", "ufw6-user-forward")):
        accepted = False
        for rule in chain.rules:
            interfaces = [value for match in rule.matches if match.key.endswith("ifname") for value in match.values]
            if accepted and rule.verdict == "drop" and (len(interfaces) < 2 or TUNNELS in interfaces):
                shadowed.append(rule.text)
            accepted |= rule.verdict == "accept" and len(rule.matches) == 1 and interfaces == [TUNNELS]
    return sorted(shadowed)
