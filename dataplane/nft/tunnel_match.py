"""How the counting tables recognise a tunnel."""

from dataplane.nft.syntax import quoted

GROUP_BITS = 14
"""The low bits of an interface group, which tell a tunnel. On an edge, the others hold the lists' generation."""
_MASK = (1 << GROUP_BITS) - 1


def is_in_group(actual: int, group: int) -> bool:
    return actual & _MASK == group


def tunnel_match(side: str, pattern: str, group: int, *, negated: bool = False) -> str:
    """Render the match of packets that arrive (`i`) or leave (`o`) by a tunnel, or with `negated` by another interface.

    The tunnels are those in the interface `group`, or if it is 0 those whose names match `pattern`. A name costs
    almost three times as much.
    """
    operator = "!=" if negated else "=="
    return f"{side}ifgroup & {_MASK} {operator} {group}" if group else f"{side}ifname {operator} {quoted(pattern)}"
