"""Decides which session address an exposure has, from the manifest that a command results in. No I/O."""

from enum import Enum, auto

from fsm.records import PoolSpec
from fsm.records.return_routes import nat_addresses
from orchestrator.intent.exposures import Json
from orchestrator.site.expose import hiding

_ONE_HOLDER = "a session address, which only one gateway can hold"


class Need(Enum):
    UNCHANGED = auto()
    NOTHING = auto()
    NEXT_HOP = auto()
    """Any session address, via which the hosts can reply."""
    LAN_ADDRESS = auto()
    """One that hidden clients can have as their source."""


def needed_address(
    document: Json,
    before: PoolSpec | None,
    *,
    keep_connections: bool | None,
    keep_client_address: bool | None,
    has_range: bool,
) -> Need:
    """Raises ValueError if the pool's options contradict each other, whichever commands gave them."""
    spec = document["spec"]
    was_on_lan = before is not None and any(each.to for each in before.forwards)
    if not any(each.get("to") for each in spec["forwards"]):
        if keep_connections:
            raise ValueError("--keep-connections: a connection to a service on the gateways ends with its gateway")
        gives_back = keep_connections is False or (was_on_lan and not spec.get("outbound"))
        return Need.NOTHING if gives_back else Need.UNCHANGED

    present = spec.get("sessionAddresses") or ()
    has_lan_address, spread = bool(nat_addresses(present)), spec.get("spread") or 1
    if spread > 1 and keep_connections:
        raise ValueError(
            f"--keep-connections needs {_ONE_HOLDER}, but the spread is {spread}; drop it, or give --spread 1"
        )
    if spread > 1 and has_lan_address and keep_connections is None:
        also = f" {hiding.OPTION}" * any(map(hiding.routed_hosts, spec["forwards"]))
        raise ValueError(f"--spread: {document['metadata']['name']} has {_ONE_HOLDER}; add --no-keep-connections{also}")

    # A manifest may turn masquerading off without a session address, if its author routes the replies in another way.
    was_unmasqueraded = before is not None and any(each.to and not each.masquerade for each in before.forwards)
    has_own_routes = was_unmasqueraded and not present and not keep_client_address
    if any(map(hiding.routed_hosts, spec["forwards"])) and not has_own_routes:
        _require_next_hop(spec, keep_connections=keep_connections, has_lan_address=has_lan_address)
        return Need.NEXT_HOP
    if keep_connections is False or spread > 1:
        return Need.NOTHING

    only_next_hop = bool(present) and not has_lan_address and not spec.get("outbound")
    had_the_choice = before is not None and (before.per_edge or (was_on_lan and before.spread == 1))
    by_default = has_range and not has_own_routes and (only_next_hop or not had_the_choice)
    if keep_connections or by_default:
        return Need.LAN_ADDRESS
    return Need.NOTHING if only_next_hop else Need.UNCHANGED


def _require_next_hop(spec: Json, *, keep_connections: bool | None, has_lan_address: bool) -> None:
    """Raise ValueError unless the pool can have the one address via which its hosts reply."""
    if (spec.get("spread") or 1) > 1:
        raise hiding.HidingNeeded("--spread: a host that sees its clients replies via one gateway", "give --spread 1")
    if spec.get("failover") == "PerEdge":
        raise hiding.HidingNeeded("failover: PerEdge: a host that sees its clients replies via one gateway", "drop it")
    if keep_connections is False:
        raise hiding.HidingNeeded("--no-keep-connections: a host that sees its clients always keeps them", "drop it")
    is_mixed = any(each.get("to") and not hiding.routed_hosts(each) for each in spec["forwards"])
    if keep_connections and is_mixed and spec.get("sessionAddresses") and not has_lan_address:
        text = "the pool's hidden clients would need a LAN address, but its other ports reply via its next hop"
        raise ValueError(f"--keep-connections: {text}; give --keep-client-address, or expose these ports on their own")
