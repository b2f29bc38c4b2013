"""Validation of records read from etcd. The leader, the status views and the CLI all read through `admit`.

The key identifies the writer, because etcd roles confine each daemon to its own keys (`orchestrator.store.auth`). A
name, role or id inside the value must match the key. `RULES` has a validator for each field. Free text is truncated;
any other violation rejects the whole record.
"""

import binascii
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from enum import StrEnum
from functools import lru_cache
from ipaddress import ip_address, ip_network
from typing import Any, TypeVar, cast

from fsm.places import AgentPlace, MachinePlace, Place, RequestPlace
from fsm.records import (
    AgentRecord,
    Attachment,
    EdgePoolReport,
    EdgeReport,
    EgressReport,
    GatewayWitness,
    Identity,
    NodePoolReport,
    NodeReport,
    PathFault,
    Plan,
    PoolRecord,
    Precondition,
    Request,
    SyncReport,
)
from fsm.records.cluster import MAX_PODS, ClusterReport
from fsm.records.host import MAX_WARNINGS, HostWarning
from fsm.records.reports import DuplicateReport
from fsm.records.telemetry import (
    MAX_POOLS,
    BfdState,
    BgpState,
    Flow,
    PoolTraffic,
    TrafficReport,
    TunnelsReport,
    TunnelTelemetry,
)
from fsm.segments import LONGEST, locator
from fsm.types import PoolState, Probe, Session
from fsm.wording import shown
from orchestrator.store.key_text import LARGEST_BYTES, TOO_LARGE
from orchestrator.store.keys import LONGEST_PART, record_at
from orchestrator.store.records import RecordError, decode

T = TypeVar("T")
Rule = Callable[[Any], Any]
"""A field validator. Returns the value, possibly truncated or normalised, or raises ValueError with what is allowed."""

LATEST_MS = 253_402_300_799_999
"""The end of the year 9999."""
HIGHEST = 2**62
"""Upper bound for numeric fields: above any real epoch or revision, and within a signed 64-bit integer."""


MOST_AHEAD = 10**9
"""How far an edge's epoch may be ahead of a wiped or restored store. More than is allocated in decades."""


def believed(last: int, told: Iterable[int]) -> int:
    """Return the highest epoch (sequence number of routing changes) in etcd's counter `last` or edge reports `told`.

    After a restore, edges are legitimately ahead of the counter. Reports more than `MOST_AHEAD` above it are ignored,
    so that a faulty edge cannot exhaust the epoch range.
    """
    return max(last, *(number for number in told if number <= last + MOST_AHEAD), 0)


# ---- what may be in a field --------------------------------------------------------------------------------------


def anything(value: Any) -> Any:
    """Return a record field's value unchanged: this validator is for fields that need only the type check."""
    return value


def text(value: str) -> str:
    """Return a record's free-text field truncated and escaped, so that it is safe to display."""
    return shown(value)


def name(value: str | None) -> str | None:
    """Return a record's name field if it is None, or printable and not too long. Raises ValueError otherwise."""
    if value is None or (len(value) <= LONGEST_PART and value.isprintable()):
        return value
    raise ValueError(f"must be one line of at most {LONGEST_PART} characters")


def number(value: float | None) -> float | None:
    """Return a record's numeric field if it is None or from 0 to `HIGHEST`. Raises ValueError otherwise."""
    if value is None or 0 <= value <= HIGHEST:
        return value
    raise ValueError(f"must be from 0 to {HIGHEST}")


def percentage(value: float | None) -> float | None:
    """Accept a share in percent, or None."""
    if value is None or 0 <= value <= 100:
        return value
    raise ValueError(f"{value} must be from 0 to 100")


def moment(value: float) -> float:
    """Accept a Unix time in milliseconds that can be formatted as a date."""
    if 0 <= value <= LATEST_MS:
        return value
    raise ValueError(f"must be from 0 to {LATEST_MS}")


def measured(value: float | None) -> float | None:
    """Accept a duration, or None. Clock skew may make it slightly negative."""
    if value is None or abs(value) <= HIGHEST:
        return value
    raise ValueError(f"must be at most {HIGHEST}")


def public_key(value: str) -> str:
    """Accept a WireGuard public key, or the empty string."""
    with suppress(ValueError):
        if not value or (len(value) == 44 and len(binascii.a2b_base64(value, strict_mode=True)) == 32):
            return value
    raise ValueError(f"{shown(value, 50)!r} is not a public key: expected 32 bytes in base64, 44 characters")


def certificate(value: str) -> str:
    """Accept a conntrack sync certificate of up to 1,024 base64 characters. Only the gateways that use it parse it."""
    with suppress(ValueError):
        if not value or (len(value) <= 1024 and binascii.a2b_base64(value, strict_mode=True)):
            return value
    raise ValueError(f"{shown(value, 50)!r} is not a certificate: expected at most 1024 characters of base64")


@lru_cache(maxsize=4096)
def address(value: str) -> str:
    """Return a unicast host IP address in canonical form, or "" for "". Raises ValueError for anything else."""
    try:
        found = ip_address(value) if value else None
    except ValueError:
        raise ValueError(f"{shown(value, 50)!r} is not an IP address") from None
    if found is None:
        return value
    if found.is_multicast or found.is_unspecified or found.is_loopback or found.is_reserved or "%" in value:
        raise ValueError(f"{value} is not the address of a machine on a LAN")
    spelled = str(found)
    return value if spelled == value else spelled


def prefix(value: str) -> str:
    """Accept an IPv4 or IPv6 prefix."""
    try:
        ip_network(value)
    except ValueError:
        raise ValueError(f"{shown(value, 50)!r} is not an IP prefix") from None
    return value


@lru_cache(maxsize=4096)
def segment(value: str) -> str:
    """Accept an SRv6 segment identifier (SID)."""
    locator(f"{value}/{LONGEST}")
    return value


def one_of(words: type[StrEnum]) -> Rule:
    """Build a field validator that accepts None or a value of the enum `words`."""
    known = frozenset(map(str, words))

    def rule(value: str | None) -> str | None:
        if value is None or value in known:
            return value
        raise ValueError(f"{shown(value, 50)!r} is unknown here; update bgplb")

    return rule


def each(rule: Rule, most: int) -> Rule:
    """Build a field validator for a tuple of at most `most` items, each checked by the validator `rule`."""

    def rules(values: tuple[Any, ...]) -> tuple[Any, ...]:
        if not values:
            return values
        if len(values) > most:
            raise ValueError(f"has {len(values)} entries, at most {most} are allowed")
        return _same(values, tuple(map(rule, values)))

    return rules


def first(most: int) -> Rule:
    """Build a field validator that keeps only the first `most` strings of a tuple of display texts."""
    return lambda values: _same(values, tuple(map(shown, values[:most]))) if values else values


def by_name(rule: Rule, most: int) -> Rule:
    """Build a field validator for a mapping of at most `most` names to values, each checked by the validator `rule`."""

    def rules(values: Mapping[str, Any]) -> Mapping[str, Any]:
        if len(values) > most:
            raise ValueError(f"has {len(values)} entries, at most {most} are allowed")
        for key in values:
            name(key)
        validated = {key: rule(value) for key, value in values.items()}
        return values if all(validated[key] is value for key, value in values.items()) else validated

    return rules


def whole(type_: type) -> Rule:
    """Build a field validator that checks a nested record of `type_` against `RULES`, and accepts None."""
    return lambda value: value if value is None else _validate(type_, value)


def one_family(value: GatewayWitness | None) -> object:
    """Validate the `ipv4` or `ipv6` part of an edge's report on a gateway. It must not contain such parts itself."""
    if value is not None and (value.ipv4 or value.ipv6):
        raise ValueError("must not be split by address family again")
    return whole(GatewayWitness)(value)


def _same(before: tuple[Any, ...], after: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return `before` if it equals `after`, else `after`, so that callers can detect a change with `is`."""
    return before if after == before else after


# ---- the rules ---------------------------------------------------------------------------------------------------

RULES: Mapping[type, Mapping[str, Rule]] = {
    AgentRecord: {
        "name": name,
        "role": name,
        "instance": name,
        "version": text,
        "public_key": public_key,
        "lan_address": address,
        "capabilities": first(32),
        "generation": name,
        "refuses": text,
        "highest_epoch": number,
        "incarnation": name,
        "certificate_ends_ms": moment,
        "manifests": name,
        "sync_certificate": certificate,
        "warnings": each(whole(HostWarning), MAX_WARNINGS),
    },
    HostWarning: {"kind": name, "detail": text, "fix": text, "urgent": anything},
    DuplicateReport: {"hostname": name, "address": address},
    EdgeReport: {
        "instance": name,
        "gateways": by_name(whole(GatewayWitness), 255),
        "bird": name,
        "highest_epoch": number,
        "problems": first(20),
        "faults": each(whole(PathFault), 16),
    },
    TunnelsReport: {"tunnels": by_name(whole(TunnelTelemetry), 255)},
    TunnelTelemetry: {
        "rtt_ms": number,
        "jitter_ms": number,
        "loss_percent": percentage,
        "handshake_age_s": number,
        "bgp": one_of(BgpState),
        "bfd": one_of(BfdState),
    },
    TrafficReport: {"total": whole(PoolTraffic), "pools": by_name(whole(PoolTraffic), MAX_POOLS)},
    PoolTraffic: {"inbound": whole(Flow), "outbound": whole(Flow)},
    Flow: dict.fromkeys(("bytes", "packets", "drops", "bits_per_s", "packets_per_s", "drops_per_s"), number),
    PathFault: {
        "kind": name,
        "detail": text,
        "prefixes": each(prefix, 64),
        "certain": anything,
        "fix": text,
        "mapping": text,
        "subject": text,
    },
    GatewayWitness: {
        "session": one_of(Session),
        "probe": one_of(Probe),
        "missed": number,
        "settled": anything,
        "full_size": one_of(Probe),
        "new_connections": one_of(Probe),
        "lossy": anything,
        "reason": text,
        "family": name,
        "congested": anything,
        "awaited": anything,
        "ipv4": one_family,
        "ipv6": one_family,
    },
    EdgePoolReport: {
        "epoch": number,
        "owner": name,
        "withdrawn": anything,
        "installed": anything,
        "removed": anything,
        "lingering": anything,
        "announced_by": each(name, 255),
        "executed_plan": number,
        "armed_plan": number,
        "revision": number,
        "carried_out": each(whole(Plan), 16),
        "left": whole(GatewayWitness),
        "phases_ms": by_name(measured, 16),
        "outage_estimate_ms": measured,
        "needs_above": number,
        "mapped": name,
        "error": text,
    },
    Plan: {"target": name, "epoch": number, "base": number},
    NodeReport: {
        "instance": name,
        "ready": anything,
        "preconditions": each(whole(Precondition), 64),
        "lan_targets": number,
        "lan_reached": number,
        "leaving": anything,
        "problems": first(20),
        "lan_answering": each(address, 64),
        "lan_missed": each(address, 64),
        "lacking": first(8),
        "lacking_features": by_name(name, 8),
        "sync": whole(SyncReport),
        "standby_query": name,
        "cluster": whole(ClusterReport),
        "handshakes_ms": by_name(moment, 64),
        "silent_edges": each(name, 64),
        "faults": each(whole(PathFault), 16),
    },
    ClusterReport: {
        "kube_proxy": anything,
        "reached": each(address, MAX_PODS),
        "missed": each(address, MAX_PODS),
        "expected": each(address, MAX_PODS),
        "unsynced": each(name, 2),
    },
    SyncReport: {"peers": by_name(name, 255), "unencrypted": each(name, 255)},
    Precondition: {"name": name, "ok": anything, "detail": text, "feature": name},
    EgressReport: {
        "attachments": each(whole(Attachment), 4096),
        "crowded": text,
        "srv6_address": address,
        "error": text,
    },
    Attachment: {"vpc": name, "name": name, "sid": segment, "route": name, "error": text},
    NodePoolReport: {
        "epoch": number,
        "announcing": anything,
        "answers": anything,
        "error": text,
        "serves": number,
        "service": one_of(Probe),
        "service_error": text,
        "forwarded": name,
    },
    Request: {
        "id": name,
        "verb": name,
        "subject": name,
        "target": name,
        "reason": text,
        "by": text,
        "answer": text,
        "accepted": anything,
        "at_ms": moment,
    },
    Identity: {"public_key": public_key, "lan_address": address, "sync_certificate": certificate},
    PoolRecord: {"state": one_of(PoolState), "held_from": one_of(PoolState)},
}
"""Validators by record type and field.

Records from agents and operators list every field. Records from the leader list only the fields that originate from an
agent (an identity) or that another version may fill with unknown values.
"""

MOST_BYTES = {AgentRecord: 16_384, EdgeReport: 262_144, EgressReport: 524_288, Request: 16_384}
"""Size limits for the `SPOKEN` record types; the default is 65,536 bytes."""

SPOKEN = (
    AgentRecord,
    DuplicateReport,
    EdgeReport,
    EdgePoolReport,
    EgressReport,
    NodeReport,
    NodePoolReport,
    Request,
    TrafficReport,
    TunnelsReport,
)
"""Record types that agents and operators write, as opposed to the leader."""


def admit(place: Place, where: str, data: bytes) -> object | None:
    """Return the validated record in `data`, read from the etcd key `where`; None if such keys hold no record.

    Raises RecordError, with a message suitable for `bgplb status`.
    """
    type_ = record_at(place)
    return None if type_ is None else admit_as(type_, where, data, place)


def admit_as(type_: type[T], where: str, data: bytes, place: Place | None = None) -> T:
    """Like `admit`, for a record of a known type. Telemetry keys have no `place`, so that the leader skips them."""
    where = shown(where)
    if data == TOO_LARGE:
        raise RecordError(where, f"rejected: more than {LARGEST_BYTES} bytes")
    most = MOST_BYTES.get(type_, 65_536)
    if type_ in SPOKEN and len(data) > most:
        raise RecordError(where, f"rejected: {len(data)} bytes, at most {most} are allowed")
    value: object = decode(data, type_, where)
    for field, expected in _by_key(place).items():
        if (actual := getattr(value, field)) != expected:
            raise RecordError(where, f"rejected: its {field} is {shown(actual, 50)!r}, but its key says {expected!r}")
    if isinstance(value, AgentRecord) and value.role != "edge" and value.highest_epoch:
        raise RecordError(where, "rejected: highest_epoch: only edges report an epoch")
    try:
        return cast(T, _validate(type_, value))
    except ValueError as error:
        raise RecordError(where, f"rejected: {error}") from None


def _by_key(place: Place | None) -> Mapping[str, str]:
    """Return the field values that a record must have to match its etcd key (`place`), by field name."""
    match place:
        case AgentPlace(role, agent):
            return {"role": role, "name": agent}
        case RequestPlace(id_):
            return {"id": id_}
        case MachinePlace(type_, subject):
            return {"type": type_, "name": subject}
    return {}


_CHECKED = {type_: [(f, rule) for f, rule in rules.items() if rule is not anything] for type_, rules in RULES.items()}


def _validate(type_: type, value: object) -> object:
    changed: dict[str, Any] = {}
    field = ""
    try:
        for field, rule in _CHECKED.get(type_, ()):
            before = getattr(value, field)
            after = rule(before)
            if after is not before:
                changed[field] = after
    except ValueError as error:
        raise ValueError(f"{field}: {error}") from None
    return replace(value, **changed) if changed else value  # type: ignore[type-var]
