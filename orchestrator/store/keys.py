"""The etcd key layout: the key pattern and record type of each `Place` (a parsed key)."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from operator import attrgetter
from typing import Any

from fsm import records
from fsm.kinds import KINDS, machine_of
from fsm.places import (
    AgentPlace,
    CounterPlace,
    DesiredPlace,
    HeartbeatPlace,
    HistoryPlace,
    LeaderPlace,
    MachinePlace,
    MetaPlace,
    ObservedPlace,
    Place,
    ReportPlace,
    RequestPlace,
    SpecPlace,
)

POOL_KIND = "EIPPool"
EDGE_GATEWAY_KIND = "EdgeGateway"
NETWORK_GATEWAY_KIND, EGRESS_POLICY_KIND = "NetworkGateway", "NetworkEgressPolicy"
DRAIN_KIND = "GatewayDrain"
IDENTITY_KIND = "Identity"
NOTES_KIND = "Notes"
"""The KINDs of `spec/KIND/NAME`.

The first four are manifest kinds. A drain is an operator's request, an identity is an agent's remembered public key and
address, and notes are the leader's status messages.
"""

DELETED_POOL_KIND = "DeletedPool"
"""Tombstones are under `spec/`, where earlier versions ignore them and existing etcd roles allow them."""

LONGEST_PART = 253
"""Maximum length of one key segment, the same as for a DNS name."""

LONGEST = 6 * LONGEST_PART
"""Maximum length of a key after the prefix. No pattern has more than six segments."""

_SEQ_DIGITS = 10

TABLE: Mapping[type[Place], tuple[str, Mapping[str, type]]] = {
    MetaPlace: ("meta", {}),
    LeaderPlace: ("leader", {}),
    CounterPlace: ("counter/epoch", {}),
    AgentPlace: ("agents/ROLE/NAME", {"": records.AgentRecord}),
    HeartbeatPlace: ("heartbeats/ROLE/NAME", {}),
    SpecPlace: (
        "spec/KIND/NAME",
        {
            "": records.PoolSpec,
            EDGE_GATEWAY_KIND: records.EdgeGatewaySpec,
            NETWORK_GATEWAY_KIND: records.NetworkGatewaySpec,
            EGRESS_POLICY_KIND: records.EgressPolicySpec,
            DRAIN_KIND: records.GatewayDrain,
            IDENTITY_KIND: records.Identity,
            NOTES_KIND: records.Notes,
            DELETED_POOL_KIND: records.DeletedPool,
        },
    ),
    MachinePlace: ("machines/TYPE/NAME", {"": records.PoolRecord}),
    HistoryPlace: ("history/TYPE/NAME/SEQ", {"": records.HistoryEntry}),
    DesiredPlace: (
        "desired/ROLE/AGENT/TYPE/NAME",
        {
            "edge group": records.AgentBase,
            "node group": records.AgentBase,
            "node egress": records.GatewayEgress,
            "node tenant": records.WayOut,
            "node drill": records.Silence,
            "node standby": records.StandbyAnswer,
            "edge": records.EdgePool,
            "node": records.NodePool,
        },
    ),
    ReportPlace: ("observed/ROLE/AGENT/base", {"edge": records.EdgeReport, "node": records.NodeReport}),
    ObservedPlace: (
        "observed/ROLE/AGENT/TYPE/NAME",
        {"edge": records.EdgePoolReport, "node": records.NodePoolReport, "node egress": records.EgressReport},
    ),
    RequestPlace: ("requests/ID", {"": records.Request}),
}
"""Key pattern and record types for each place. Upper-case segments stand for the place's fields.

The record type is selected by the place's role, kind and type. An entry under a bare role or under "" applies to every
type in `fsm.kinds`.
"""


def record_at(place: Place) -> type | None:
    """Return the `fsm.records` type stored under the parsed etcd key `place`, or None if it holds no such record."""
    _, held = TABLE[type(place)]
    role, kind, type_ = (getattr(place, field, "") for field in ("role", "kind", "type"))
    if own := held.get(" ".join(filter(None, (role, kind, type_)))):
        return own
    known = type_ in KINDS if type_ else not kind or machine_of(kind, "") is not None
    return held.get(role) or held.get("") if known else None


@dataclass(frozen=True, slots=True)
class Keys:
    """Builds and parses the keys below one prefix. Names with a slash and empty names raise ValueError."""

    prefix: str = "/bgplb/v1/"
    """Must start and end with a slash."""

    def __post_init__(self) -> None:
        if not (self.prefix.startswith("/") and self.prefix.endswith("/")) or "//" in self.prefix:
            raise ValueError(f"store prefix {self.prefix!r} must start and end with a single '/'")

    def at(self, place: Place) -> str:
        """Return the full etcd key for `place`, a key in parsed form. This is the inverse of `parse`."""
        shape = _SHAPES[type(place)]
        text: str = shape.template % shape.values(place)
        if text.count("/") != shape.slashes or "//" in text or text.endswith("/"):
            raise ValueError(f"{place} can't be part of a store key: no name in it may be empty or hold a '/'")
        if isinstance(place, HistoryPlace) and not 0 <= place.seq < 10**_SEQ_DIGITS:
            raise ValueError(f"history sequence {place.seq} is outside 0..{10**_SEQ_DIGITS - 1}")
        return self.prefix + text

    def below(self, place: type[Place], *first: str) -> str:
        """Return the prefix shared by all etcd keys of the type `place` whose leading fields equal `first`."""
        if any(not name or "/" in name for name in first):
            raise ValueError(f"{first} can't be part of a store key: no name in it may be empty or hold a '/'")
        return f"{self.prefix}{'/'.join((_SHAPES[place].head, *first))}/"

    def parse(self, key: str) -> Place:
        """Parse a key. Raises ValueError if it is outside the prefix or unknown to this version."""
        if not key.startswith(self.prefix):
            raise ValueError(f"key {key!r} is not below {self.prefix!r}")
        text = key[len(self.prefix) :]
        place = _place(text) if len(text) <= LONGEST else None
        if place is None:
            raise ValueError(f"key {key[:LONGEST_PART]!r} is of no known kind")
        return place

    @property
    def audited(self) -> tuple[str, ...]:
        """The prefixes by which a large copy is checked. Histories, most of all keys, change only with a record."""
        places = HeartbeatPlace, MachinePlace, SpecPlace, DesiredPlace, ObservedPlace, AgentPlace, RequestPlace
        return tuple(map(self.below, places))

    # ---- the same by name ------------------------------------------------------------------------------------------

    @property
    def meta(self) -> str:
        """The etcd key that holds the store's identifying UUID (its generation) and schema version."""
        return self.at(MetaPlace())

    @property
    def leader(self) -> str:
        """Key of the leader record, attached to the leader's lease."""
        return self.at(LeaderPlace())

    @property
    def epoch_counter(self) -> str:
        return self.at(CounterPlace())

    @property
    def agents_prefix(self) -> str:
        return self.below(AgentPlace)

    def agent(self, role: str, name: str) -> str:
        """Key of an agent's or orchestrator's registration."""
        return self.at(AgentPlace(role, name))

    @property
    def heartbeats_prefix(self) -> str:
        return self.below(HeartbeatPlace)

    def heartbeats(self, role: str) -> str:
        return self.below(HeartbeatPlace, role)

    def heartbeat(self, role: str, name: str) -> str:
        return self.at(HeartbeatPlace(role, name))

    @property
    def specs_prefix(self) -> str:
        """The etcd key prefix of all specs that the leader has accepted, such as those of pools and gateways."""
        return self.below(SpecPlace)

    def spec(self, kind: str, name: str) -> str:
        """Return the etcd key that holds the accepted spec of the resource with this kind and name."""
        return self.at(SpecPlace(kind, name))

    @property
    def machines_prefix(self) -> str:
        return self.below(MachinePlace)

    def machine(self, type: str, name: str) -> str:
        return self.at(MachinePlace(type, name))

    @property
    def histories_prefix(self) -> str:
        return self.below(HistoryPlace)

    def history_prefix(self, type: str, name: str) -> str:
        """Prefix of one state machine's history entries, which sort by sequence number."""
        return self.below(HistoryPlace, type, name)

    def history(self, type: str, name: str, seq: int) -> str:
        return self.at(HistoryPlace(type, name, seq))

    @property
    def desired_all_prefix(self) -> str:
        return self.below(DesiredPlace)

    def desired_prefix(self, role: str, agent: str) -> str:
        return self.below(DesiredPlace, role, agent)

    def desired(self, role: str, agent: str, type: str, name: str) -> str:
        """Key of an agent's desired state for one object, such as a pool or a group."""
        return self.at(DesiredPlace(role, agent, type, name))

    @property
    def observed_all_prefix(self) -> str:
        return self.below(ObservedPlace)

    def observed_prefix(self, role: str, agent: str) -> str:
        return self.below(ObservedPlace, role, agent)

    def observed_base(self, role: str, agent: str) -> str:
        """Return the etcd key at which an agent reports the state of its host, as opposed to that of one pool."""
        return self.at(ReportPlace(role, agent))

    def observed(self, role: str, agent: str, type: str, name: str) -> str:
        """Return the etcd key at which an agent reports its actual state for one object, such as a pool."""
        return self.at(ObservedPlace(role, agent, type, name))

    def traffic(self, role: str, agent: str) -> str:
        """Key of an agent's `TrafficReport`. `parse` rejects it, so no leader of any version reacts to it."""
        return f"{self.observed_prefix(role, agent)}traffic"

    def tunnels(self, edge: str) -> str:
        """Key of an edge's `TunnelsReport`, which `parse` rejects too."""
        return f"{self.observed_prefix('edge', edge)}tunnels"

    @property
    def notifications(self) -> str:
        """Key of the notifier's state. `parse` rejects it too; it is under `spec/`, which existing etcd roles allow."""
        return f"{self.specs_prefix}notifications"

    @property
    def requests_prefix(self) -> str:
        return self.below(RequestPlace)

    def request(self, id: str) -> str:
        """Key of one operator request. The leader writes its reply to the same key."""
        return self.at(RequestPlace(id))


class _Shape:
    """A parsed key pattern: a fixed first segment, the variable fields, and fixed trailing segments."""

    def __init__(self, place: type[Place], pattern: str) -> None:
        self.head, *rest = pattern.split("/")
        self.fields = sum(word.isupper() for word in rest)
        self.tail = rest[self.fields :]
        marks = [f"%0{_SEQ_DIGITS}d" if word == "SEQ" else "%s" for word in rest[: self.fields]]
        self.template = "/".join((self.head, *marks, *self.tail))
        self.slashes = len(rest)
        names = place.__slots__
        self.values: Callable[[Place], Any] = attrgetter(*names) if names else lambda _: ()


_SHAPES = {place: _Shape(place, pattern) for place, (pattern, _) in TABLE.items()}
_FOUND = {(shape.head, shape.slashes): (place, shape) for place, shape in _SHAPES.items()}
"""Patterns by first segment and segment count, which together are unique."""


@lru_cache(maxsize=4096)
def _place(text: str) -> Place | None:
    """Parse a key without its prefix; None if no pattern matches. Cached, because heartbeat keys recur constantly."""
    words = text.split("/")
    if not (min(map(len, words)) > 0 and max(map(len, words)) <= LONGEST_PART):
        return None
    found = _FOUND.get((words[0], len(words) - 1))
    if found is None:
        return None
    place, shape = found
    values: list[Any] = words[1 : 1 + shape.fields]
    if words[1 + shape.fields :] != shape.tail:
        return None
    if place is HistoryPlace:
        if not (len(values[-1]) == _SEQ_DIGITS and values[-1].isascii() and values[-1].isdigit()):
            return None
        values[-1] = int(values[-1])
    return place(*values)
