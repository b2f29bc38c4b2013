"""Describes exposures in the fields of a services file, and how two states of them differ. No I/O."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Literal

from fsm.records import PoolSpec
from fsm.records.backends import is_name
from fsm.records.forwarding import (
    CHECK_INTERVAL_S,
    CONNECT,
    FIRST_PORT,
    HOST,
    NO_CHECK,
    RATE_PERIODS_S,
    Forward,
    PortMapping,
    format_ports,
)
from fsm.records.return_routes import nat_addresses
from fsm.same_service import Port, ports_of
from orchestrator.expose.editing import short_source
from orchestrator.manifests import exposures
from orchestrator.manifests.exposures import ANYONE, GATEWAY, Ports

Value = str | int | bool | list[str]
Fields = dict[str, Value]
Action = Literal["add", "change", "remove", "adopt"]
Kind = Literal["service", "outbound", "range"]

_CHECKS = {FIRST_PORT: "first-port", CONNECT: "connect", HOST: "host", NO_CHECK: "none"}


@dataclass(frozen=True)
class Difference:
    """What happens to one port, outbound host or range. `fields` has the values before and after, or None for none."""

    action: Action
    kind: Kind
    name: str
    pool: str
    fields: dict[str, tuple[Value | None, Value | None]]

    @classmethod
    def between(cls, kind: Kind, name: str, pool: str, before: Fields | None, after: Fields | None) -> Difference:
        old, new = before or {}, after or {}
        fields = {key: (old.get(key), new.get(key)) for key in old | new if old.get(key) != new.get(key)}
        action: Action = "add" if before is None else "remove" if after is None else "change"
        return cls(action, kind, name, pool, fields)


def port_fields(port: Port) -> Fields:
    """Return the options that give an exposure, which must be `is_editable`. Those at a fixed default are left out."""
    pool, mapping = port.pool, port.mapping
    forward = pool.forwards[port.index]
    backup_port = forward.backup_port if forward.backup_port != forward.to_port else 0
    implies_version = bool(mapping.address or (forward.to and not is_name(forward.to)))
    fields: dict[str, Value | None] = {
        "ports": Ports(mapping.protocol, mapping.port, mapping.end_port).label,
        "to": _target(forward.to, forward.to_port if forward.to_port != forward.port else 0),
        "label": pool.label or None,
        "address": mapping.address or None,
        "ipv6": (mapping.version == 6 and not implies_version) or None,
        "backup": _target(forward.backup, backup_port) if forward.backup_port else None,
        "optional": pool.optional or None,
        **_place(pool),
        "spread": pool.spread if pool.spread > 1 else None,
        "keep-client-address": _keeps_client_address(pool, forward),
        "keep-connections": bool(nat_addresses(pool.session_addresses)) or None,
        **_checks(pool, forward),
        **_clients(port),
        "pool": pool.name if len(pool.forwards) > 1 or pool.name != exposures.pool_name(mapping) else None,
    }
    return {name: value for name, value in fields.items() if value is not None}


def outbound_fields(pool: PoolSpec, source: str) -> Fields:
    edge = pool.outbound.edge if pool.outbound else ()
    public = next((each.to for each in edge if (":" in each.source) == (":" in source)), "")
    fields = {"host": short_source(source), "address": public or None, **_place(pool)}
    return {name: value for name, value in fields.items() if value is not None}


def _target(host: str, port: int) -> str:
    return format_ports(host or GATEWAY, port, port) if port else host or GATEWAY


def _place(pool: PoolSpec) -> dict[str, Value | None]:
    return {"via": list(pool.gateways) or None, "lan": pool.lan or None}


def _keeps_client_address(pool: PoolSpec, forward: Forward) -> bool | None:
    if forward.to or forward.backup:
        return False if forward.masquerade else None
    return True if not forward.masquerade else False if forward.label in pool.hiding_ports else None


def _checks(pool: PoolSpec, forward: Forward) -> dict[str, Value | None]:
    fields: dict[str, Value | None] = {
        "check": _CHECKS.get(forward.check),
        "check-interval": forward.check_interval_s if forward.check_interval_s != CHECK_INTERVAL_S else None,
        "udp-request": forward.udp_request or None,
    }
    check = pool.health_check
    if check and check.path and (check.address, check.port, "tcp") == (forward.address, forward.port, forward.protocol):
        fields["https-path" if check.tls else "http-path"] = check.path
        fields |= {"http-host": check.host or None, "verify-certificate": check.verify_certificate or None}
    return fields


def _clients(port: Port) -> dict[str, Value | None]:
    mapping = port.mapping
    is_marked_open = port.is_open_by_choice and not mapping.sources
    return {
        "allow": [ANYONE] if is_marked_open else list(mapping.sources) or None,
        "allow-file": [each.name for each in mapping.allow_lists] or None,
        "deny": list(mapping.deny) or None,
        "deny-file": [each.name for each in mapping.deny_lists] or None,
        "limit": _limits(mapping) or None,
    }


def _limits(mapping: PortMapping) -> list[str]:
    unit = next(name for name, period_s in RATE_PERIODS_S.items() if period_s == mapping.client_rate_period_s)
    limits = {
        str(mapping.client_connections): mapping.client_connections,
        f"{mapping.client_rate}/{unit}": mapping.client_rate,
    }
    return [text for text, number in limits.items() if number]


def _parts(pools: Iterable[PoolSpec]) -> Iterator[tuple[tuple[Kind, str], tuple[str, Fields]]]:
    """Yield the kind and name of each port and outbound host, with its pool and fields."""
    for pool in pools:
        for port in ports_of([pool]) if exposures.is_editable(pool) else ():
            fields = {
                name: x for name, x in port_fields(port).items() if name not in ("ports", "address", "ipv6", "pool")
            }
            if port.inherits:
                fields["inherited"] = True
            yield ("service", port.name), (pool.name, fields)
        for source in (each.source for each in pool.outbound_sources):
            fields = {name: x for name, x in outbound_fields(pool, source).items() if name != "host"}
            yield ("outbound", short_source(source)), (pool.name, fields)


def differences(before: Iterable[PoolSpec], after: Iterable[PoolSpec]) -> list[Difference]:
    """Compare pools of one EdgeGateway. A change that no field of a file shows, such as of an address, has none."""
    old_pools, new_pools = ({pool.name: pool for pool in side} for side in (before, after))
    changed = [name for name in new_pools | old_pools if old_pools.get(name) != new_pools.get(name)]
    old, new = (dict(_parts(side[name] for name in changed if name in side)) for side in (old_pools, new_pools))
    found = [
        Difference.between(*key, pool, old[key][1] if key in old else None, new[key][1] if key in new else None)
        for key, (pool, _) in (old | new).items()
    ]
    explained = {each.pool for each in found if each.fields or each.action != "change"}
    explained |= {pool for key, (pool, _) in old.items() if key in new and new[key][0] != pool}
    return [each for each in found if each.fields or each.action != "change" or each.pool not in explained]


def outbound_removal(pool: PoolSpec, source: str) -> Difference:
    return next(
        each for each in differences([pool], ()) if (each.kind, each.name) == ("outbound", short_source(source))
    )


def range_difference(before: Iterable[str], after: Iterable[str]) -> list[Difference]:
    old, new = list(before), list(after)
    return [Difference("change", "range", "range", "", {"range": (old or None, new or None)})] if old != new else []
