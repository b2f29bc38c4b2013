"""Decides whether a LAN host sees its clients, and refuses what works only if they are hidden. No I/O."""

from fsm.records.backends import is_name
from orchestrator.manifests.forwarding import ForwardSpec

OPTION = "--no-keep-client-address"
CONSEQUENCE = "the service will take every client for a host of its LAN"


class HidingNeeded(ValueError):
    """The exposure cannot keep its clients' addresses. `other` is a way out besides hiding them."""

    def __init__(self, reason: str, other: str) -> None:
        self.reason = reason
        super().__init__(f"{reason}; {other}, or give {OPTION}, with which {CONSEQUENCE}")


def masquerade(before: ForwardSpec | None, *, has_lan_host: bool, keep_client_address: bool | None) -> bool | None:
    """Return the field of a forward, or None to leave it. Only one that gets its first LAN host takes the default."""
    if keep_client_address is not None:
        return not keep_client_address
    is_settled = before is not None and (bool(before.lan_hosts) or "masquerade" in before.model_fields_set)
    return False if has_lan_host and not is_settled else None


def require_routable(forward: ForwardSpec) -> None:
    """Raise HidingNeeded if the forward keeps client addresses with a target or backup that rules that out."""
    if not (hosts := forward.routed_hosts):
        return
    if name := next(filter(is_name, hosts), None):
        option = "--to" if name == forward.to else "--backup"
        raise HidingNeeded(f"{option}: {name} is a name, but only a fixed address can see its clients", "give that")
    if forward.backup is not None and forward.protocol == "UDP":
        reason = "--backup: a UDP port that sees its clients maps both ways, and only one host can send from it"
        raise HidingNeeded(reason, "give --backup none")
    if not forward.to:
        reason = f"--backup: {hosts[0]} cannot see its clients as the backup of a service on the gateways"
        raise HidingNeeded(reason, "give --backup none")
