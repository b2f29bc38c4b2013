"""Decides whether a LAN host sees its clients, and refuses what works only if they are hidden. No I/O."""

from fsm.records._host_names import is_name
from orchestrator.intent.exposures import Json

OPTION = "--no-keep-client-address"
CONSEQUENCE = "the service will take every client for a host of its LAN"


class HidingNeeded(ValueError):
    """The exposure cannot keep its clients' addresses. `other` is a way out besides hiding them."""

    def __init__(self, reason: str, other: str) -> None:
        self.reason = reason
        super().__init__(f"{reason}; {other}, or give {OPTION}, with which {CONSEQUENCE}")


def lan_hosts(forward: Json) -> list[str]:
    """Return the hosts of a manifest's forward: its target and its backup, unless they are the gateways."""
    return [each["to"] for each in (forward, forward.get("backup") or {}) if each.get("to")]


def routed_hosts(forward: Json) -> list[str]:
    return lan_hosts(forward) if forward.get("masquerade") is False else []


def masquerade(before: Json, *, has_lan_host: bool, keep_client_address: bool | None) -> bool | None:
    """Return the field of a forward, or None to leave it. Only one that gets its first LAN host takes the default."""
    if keep_client_address is not None:
        return not keep_client_address
    return False if has_lan_host and not lan_hosts(before) and before.get("masquerade") is None else None


def require_routable(forward: Json) -> None:
    """Raise HidingNeeded if the forward keeps client addresses with a target or backup that rules that out."""
    if not (hosts := routed_hosts(forward)):
        return
    has_backup = forward.get("backup") is not None
    if name := next(filter(is_name, hosts), None):
        option = "--to" if name == forward.get("to") else "--backup"
        raise HidingNeeded(f"{option}: {name} is a name, but only a fixed address can see its clients", "give that")
    if has_backup and forward["protocol"] == "UDP":
        reason = "--backup: a UDP port that sees its clients maps both ways, and only one host can send from it"
        raise HidingNeeded(reason, "give --backup none")
    if not forward.get("to"):
        reason = f"--backup: {hosts[0]} cannot see its clients as the backup of a service on the gateways"
        raise HidingNeeded(reason, "give --backup none")
