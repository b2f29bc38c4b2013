"""The chain of the table ``inet bgplb`` that gives BFD a source port which other routers accept. No I/O."""

from dataplane.nft.matches import destination, source
from dataplane.nft.rules import base_chain, ruleset_of
from fsm.numbers import Priority

CONTROL_PORT, LOWEST_SOURCE_PORT = 3784, 49152
"""RFC 5881 section 4."""
SOURCE_PORT = 63784
"""Above Linux's default range for sockets without a port of their own, so that no other session has it."""


def source_port_rules(address: str, router: str) -> str:
    """Rewrite a source port that is too low, in the BFD packets from this host's IPv6 `address` to `router`.

    BIRD lets the kernel choose the port, from a range that all programs share. The rewrite is stateless, because NAT
    would miss a session that began before the rule. A router identifies a session by its discriminator, so one that is
    up survives the change, and it answers to the control port.
    """
    control = f"{source(address)} {destination(router)} udp dport {CONTROL_PORT}"
    rewrite = f"{control} udp sport < {LOWEST_SOURCE_PORT} udp sport set {SOURCE_PORT}"
    return ruleset_of(base_chain("fabric_bfd", "filter", "output", Priority.MANGLE, [rewrite]))
