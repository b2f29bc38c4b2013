"""Shows the addresses of backends' host names: in the status, beside a target, and in the history. No I/O."""

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from orchestrator.process.clock import iso
from orchestrator.status.document import NameStatus, PoolStatus

if TYPE_CHECKING:  # `bgplb status` starts without loading the records
    from fsm.health.names import Answers
    from fsm.records import PoolRecord


def names_status(owner: str, answers: Answers) -> list[NameStatus]:
    result = []
    for (name, version), by_gateway in answers.items():
        gateways = {gateway: each.address or None for gateway, each in by_gateway.items()}
        result.append(NameStatus(name=name, ip_version=version, address=gateways.get(owner), gateways=gateways))
    return result


def name_addresses(pools: Iterable[PoolStatus]) -> dict[str, set[str]]:
    """Return the addresses that any gateway has for each backend's name."""
    found: dict[str, set[str]] = {}
    for name in (each for pool in pools for each in pool.get("names", ())):
        for address in filter(None, name["gateways"].values()):
            found.setdefault(name["name"], set()).add(address)
    return found


def address_of(names: Iterable[NameStatus], host: str, version: int) -> str | None:
    """Return the address that a pool's owner uses for `host`, if that is one of its `names` and has one."""
    return next((each["address"] for each in names if (each["name"], each["ip_version"]) == (host, version)), None)


def with_address(target: str, address: str | None) -> str:
    """Return a target such as `nas.lan:443 (192.168.1.20)`."""
    return f"{target} ({address})" if address else target


def name_lines(pools: Iterable[PoolStatus]) -> Iterator[str]:
    """Yield one line for each name and address in use."""
    pairs = ((each["name"], each["address"]) for pool in pools for each in pool.get("names", ()))
    return (f"{name} is {address}" if address else f"{name} has no address" for name, address in dict.fromkeys(pairs))


def name_summaries(machine: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield a row of the history for each of the `name_changes` of a pool in `fsm dump`."""
    for change in machine.get("name_changes", ()):
        yield {
            "at": change["at"],
            "machine": machine["name"],
            "what": f"{change['name']} is {change['address']}",
            "moved": False,
            "outage_ms": None,
            "why": f"resolved by {change['gateway']}" + f"; it was {change['before']}" * bool(change["before"]),
            "first_state": None,
            "state": machine.get("state", ""),
            "phases_ms": {},
        }


def name_changes(record: PoolRecord, limit: int) -> dict[str, Any]:
    """Return the last `limit` addresses of a pool's host names as `name_changes`, if there are any."""
    changes = [
        {
            "at": iso(each.at_ms),
            "name": each.name,
            "address": each.address,
            "before": each.before or None,
            "gateway": each.gateway,
        }
        for each in record.name_changes
    ]
    return {"name_changes": changes[-limit:]} if changes and limit else {}
