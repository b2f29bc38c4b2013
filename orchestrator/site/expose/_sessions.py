"""Decides whether an exposure has a session address, from the manifest that a command results in. No I/O."""

from fsm.records import PoolSpec
from fsm.records._host_names import is_name
from orchestrator.intent.exposures import Json

_ONE_HOLDER = "a session address, which only one gateway can hold"


def needs_address(
    document: Json,
    before: PoolSpec | None,
    *,
    keep_connections: bool | None,
    keep_client_address: bool | None,
    has_range: bool,
) -> bool | None:
    """Return whether the pool must have a session address, or None if it stays as it is.

    Raises ValueError if its options contradict each other, whichever commands gave them.
    """
    spec = document["spec"]
    was_on_lan = before is not None and any(each.to for each in before.forwards)
    if not any(each.get("to") for each in spec["forwards"]):
        if keep_connections:
            raise ValueError("--keep-connections: a connection to a service on the gateways ends with its gateway")
        return False if keep_connections is False or (was_on_lan and not spec.get("outbound")) else None

    for each in spec["forwards"]:
        if each.get("masquerade") is False and is_name(each.get("to") or ""):
            other = "drop the option" if keep_client_address else "add --no-keep-client-address"
            text = f"the route of the replies needs a fixed address, but {each['to']} is a name"
            raise ValueError(f"--keep-client-address: {text}; give the address with --to, or {other}")

    has_address = bool(spec.get("sessionAddresses"))
    # A manifest may turn masquerading off without a session address, if its author routes the replies in another way.
    has_own_routes = was_on_lan and not has_address and not keep_client_address
    routes_replies = not has_own_routes and any(each.get("masquerade") is False for each in spec["forwards"])
    if keep_connections is False:
        if keep_client_address:
            raise ValueError("--keep-client-address needs a session address, so --no-keep-connections cannot be given")
        if routes_replies:
            raise ValueError("--no-keep-connections: the pool keeps client addresses; add --no-keep-client-address")
        return False

    if (spread := spec.get("spread") or 1) > 1:
        name = document["metadata"]["name"]
        if keep_connections or keep_client_address:
            option = "--keep-connections" if keep_connections else "--keep-client-address"
            raise ValueError(f"{option} needs {_ONE_HOLDER}, but the spread is {spread}; drop it, or give --spread 1")
        if has_address:
            also = " --no-keep-client-address" * routes_replies
            raise ValueError(f"--spread: {name} has {_ONE_HOLDER}; add --no-keep-connections{also}")
        if routes_replies:
            fix = "add --no-keep-client-address or --spread 1"
            raise ValueError(
                f"--to: {name} keeps client addresses, and on another host that needs {_ONE_HOLDER}; {fix}"
            )
        return None

    had_the_choice = before is not None and (before.per_edge or (was_on_lan and before.spread == 1))
    masquerades = all(each.get("masquerade") is not False for each in spec["forwards"])
    by_default = has_range and masquerades and not had_the_choice
    return True if keep_connections or routes_replies or by_default else None
