"""Records of the LANs that the gateways are on, and of the one to which a pool belongs."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Lan:
    """Gateways that reach the same hosts, such as those of one house. Pools refer to it by `name`, which is stable."""

    name: str
    gateways: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    """The prefixes to which its gateways are attached. Another LAN may have the same."""


@dataclass(frozen=True, slots=True)
class Home:
    """Where the LAN hosts that a pool depends on are; see `fsm.pool._homes`."""

    lan: str = ""
    """The name of the `Lan`; empty while the pool's gateway cannot tell."""
    kept: tuple[str, ...] = ()
    """Gateways that are not known to be on it, but were standbys before their LAN could be known."""
