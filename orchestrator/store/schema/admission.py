"""Validation of records read from etcd. The leader, the status views and the CLI all read through `admit`.

The key identifies the writer, because etcd roles confine each daemon to its own keys (`orchestrator.store.auth`). A
name, role or id inside the value must match the key. Each field's annotation has its limits (`fsm.records.limits`).
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import cache, partial, reduce
from typing import Annotated, Any, Union, cast, get_args, get_origin, get_type_hints

from fsm.keys import AgentKey, Key, MachineKey, RequestKey
from fsm.records import AgentRecord, EdgePoolReport, EdgeReport, EgressReport, NodePoolReport, NodeReport, Request
from fsm.records.clients import ClientsReport
from fsm.records.limits import CHECKED, AtMost, KeepFirst, Rule
from fsm.records.reports import DuplicateReport
from fsm.records.telemetry import SourcesReport, TrafficReport, TunnelsReport
from fsm.records.usage import UsageReport
from fsm.text import printable
from orchestrator.store.schema.key_text import MAX_VALUE_BYTES, TOO_LARGE
from orchestrator.store.schema.keys import record_type
from orchestrator.store.schema.records import RecordError, decode

MAX_EPOCH_LEAD = 10**9
"""How far an edge's epoch may be ahead of a wiped or restored store. More than is allocated in decades."""


def highest_plausible_epoch(last: int, reported: Iterable[int]) -> int:
    """Return the highest of etcd's epoch counter `last` and the epochs that edges have `reported`.

    After a restore, edges are legitimately ahead of the counter. Reports more than `MAX_EPOCH_LEAD` above it are
    ignored, so that a faulty edge cannot exhaust the epoch range.
    """
    return max(last, *(epoch for epoch in reported if epoch <= last + MAX_EPOCH_LEAD), 0)


MAX_RECORD_BYTES = {
    AgentRecord: 16_384,
    EdgeReport: 262_144,
    EgressReport: 524_288,
    Request: 16_384,
    UsageReport: 262_144,
}
"""Size limits for the `UNTRUSTED_TYPES` record types; the default is 65,536 bytes."""

UNTRUSTED_TYPES = (
    AgentRecord,
    ClientsReport,
    DuplicateReport,
    EdgeReport,
    EdgePoolReport,
    EgressReport,
    NodeReport,
    NodePoolReport,
    Request,
    SourcesReport,
    TrafficReport,
    TunnelsReport,
    UsageReport,
)
"""Record types that agents and operators write, as opposed to the leader."""


def admit(key_ref: Key, where: str, data: bytes) -> object | None:
    """Return the validated record in `data`, read from the etcd key `where`; None if such keys hold no record.

    Raises RecordError, with a message suitable for `bgplb status`.
    """
    type_ = record_type(key_ref)
    return None if type_ is None else admit_as(type_, where, data, key_ref)


def admit_as[T](type_: type[T], where: str, data: bytes, key_ref: Key | None = None) -> T:
    """Like `admit`, for a record of a known type. Telemetry keys have no `key_ref`, so that the leader skips them."""
    where = printable(where)
    if data == TOO_LARGE:
        raise RecordError(where, f"rejected: more than {MAX_VALUE_BYTES} bytes")
    limit = MAX_RECORD_BYTES.get(type_, 65_536)
    if type_ in UNTRUSTED_TYPES and len(data) > limit:
        raise RecordError(where, f"rejected: {len(data)} bytes, at most {limit} are allowed")
    value: object = decode(data, type_, where)
    for field, expected in _fields_from_key(key_ref).items():
        if (actual := getattr(value, field)) != expected:
            reason = f"rejected: its {field} is {printable(actual, 50)!r}, but its key says {expected!r}"
            raise RecordError(where, reason)
    if isinstance(value, AgentRecord) and value.role != "edge" and value.highest_epoch:
        raise RecordError(where, "rejected: highest_epoch: only edges report an epoch")
    try:
        return cast(T, _validate(type_, value))
    except ValueError as error:
        raise RecordError(where, f"rejected: {error}") from None


def _fields_from_key(key_ref: Key | None) -> Mapping[str, str]:
    """Return the field values that a record must have to match its etcd key (`key_ref`), by field name."""
    match key_ref:
        case AgentKey(role, agent):
            return {"role": role, "name": agent}
        case RequestKey(id_):
            return {"id": id_}
        case MachineKey(type_, subject):
            return {"type": type_, "name": subject}
    return {}


def _validate(type_: type, value: object) -> object:
    changed: dict[str, Any] = {}
    field = ""
    try:
        for field, rule in field_rules(type_):
            before = getattr(value, field)
            after = rule(before)
            if after is not before:
                changed[field] = after
    except ValueError as error:
        raise ValueError(f"{field}: {error}") from None
    return replace(value, **changed) if changed else value  # type: ignore[type-var]


@cache
def field_rules(type_: type) -> tuple[tuple[str, Rule], ...]:
    """Return the name and the rule of each field that has limits."""
    hints = get_type_hints(type_, include_extras=True)
    return tuple((field, rule) for field, hint in hints.items() if (rule := _rule_of(hint)) is not None)


def _rule_of(hint: Any) -> Rule | None:
    """Return the rule that enforces an annotation, or None if it has no limits."""
    if get_origin(hint) is Union:
        rule = _rule_of(get_args(hint)[0])  # the only unions in records are `X | None`
        return None if rule is None else lambda value: None if value is None else rule(value)
    if get_origin(hint) is not Annotated:
        return None
    type_, *limits = get_args(hint)
    return reduce(_both, (_enforce(limit, type_) for limit in limits))


def _enforce(limit: Any, type_: Any) -> Rule:
    if limit is CHECKED:
        return partial(_validate, type_)
    if not isinstance(limit, AtMost | KeepFirst):
        return cast(Rule, limit)
    parts = [_rule_of(part) or _unchanged for part in get_args(type_)]
    if isinstance(limit, KeepFirst):
        return _first_of(parts[0], limit.entries)
    if get_origin(type_) is tuple:
        return _tuple_of(parts[0], limit.entries)
    key_rule, value_rule = parts
    return _mapping_of(key_rule, value_rule, limit.entries)


def _unchanged(value: object) -> object:
    return value


def _both(first: Rule, second: Rule) -> Rule:
    return lambda value: second(first(value))


def _first_of(rule: Rule, limit: int) -> Rule:
    return lambda values: _same(values, tuple(map(rule, values[:limit]))) if values else values


def _tuple_of(rule: Rule, limit: int) -> Rule:
    def rules(values: tuple[Any, ...]) -> tuple[Any, ...]:
        if not values:
            return values
        if len(values) > limit:
            raise ValueError(f"has {len(values)} entries, at most {limit} are allowed")
        return _same(values, tuple(map(rule, values)))

    return rules


def _mapping_of(key_rule: Rule, rule: Rule, limit: int) -> Rule:
    def rules(values: Mapping[str, Any]) -> Mapping[str, Any]:
        if len(values) > limit:
            raise ValueError(f"has {len(values)} entries, at most {limit} are allowed")
        for key in values:
            key_rule(key)
        validated = {key: rule(value) for key, value in values.items()}
        return values if all(validated[key] is value for key, value in values.items()) else validated

    return rules


def _same(before: tuple[Any, ...], after: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return `before` if it equals `after`, else `after`, so that callers can detect a change with `is`."""
    return before if after == before else after
