"""Builds the arbitrary records that a compromised user could write under its own keys."""

import dataclasses
import json
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

from hypothesis import strategies as st

from fsm.records import AgentRecord, EdgePoolReport, EdgeReport, NodePoolReport, NodeReport, Request
from orchestrator.store.schema.keys import Keys
from tests.support.agents.fakes import key_of
from tests.support.record_values import Plain, values

KEYS = Keys()
MAX_VALUE_BYTES = 1_400_000
"""Nearly as much as etcd takes in one request."""


@dataclass(frozen=True, slots=True)
class Principal:
    """The holder of an etcd user. An operator has the role `operator`."""

    role: str
    name: str

    @property
    def user(self) -> str:
        return f"bgplb-{self.role}-{self.name}"


@dataclass(frozen=True, slots=True)
class UntrustedWrite:
    """One write, or a deletion."""

    principal: Principal
    key: str
    value: bytes | None

    def __str__(self) -> str:
        value = "deleted" if self.value is None else f"{len(self.value)} bytes {self.value[:300]!r}"
        return f"{self.principal.user}: {self.key[:120]!r}: {value}"


WORDS = ("up", "down", "unknown", "passing", "failing", "edge", "node", "orchestrator", "drain", "prune", "a/b", "")


def scalar_strategies(names: tuple[str, ...]) -> Plain:
    """Strategies for strings and numbers, including names and epochs that are in use."""
    odd = ("\x1b[2J", "\u202e", "x" * 100_000, "../" * 9, "10.10.0.250", "0.0.0.0/0", key_of("somebody"))
    numbers = (2**31, 2**53 + 1, 2**62, 2**63, 2**64, 10**18, 10**4200, -(2**63))
    return {
        str: st.one_of(st.sampled_from((*names, *WORDS)), st.text(max_size=30), st.sampled_from(odd)),
        bool: st.booleans(),
        int: st.one_of(st.integers(0, 400), st.integers(), st.sampled_from(numbers)),
        float: st.floats(),
        type(None): st.none(),
    }


JSON = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.floats(), st.text(max_size=20)),
    lambda inner: st.one_of(st.lists(inner, max_size=4), st.dictionaries(st.text(max_size=9), inner, max_size=4)),
    max_leaves=20,
)


@st.composite
def malformed_json(draw: st.DrawFn, good: bytes) -> bytes:
    """Malformed or oversized JSON."""
    nested = draw(st.sampled_from((90, 900, 1500, 50_000)))
    unknown = draw(
        st.sampled_from(
            (
                b'"x":' + b"[" * nested + b"]" * nested,
                b'"x":' + b'{"x":' * nested + b"1" + b"}" * nested,
                b'"x":' + b"9" * nested,
                b'"x":NaN',
                b'"x":-Infinity',
                b'"x":"\xff\xfe\xed\xa0\x80"',
                b'"schema":[[[2]]]',
                b'"schema":2',
                b'"name":"gw-1","role":"edge","epoch":1,"epoch":2',
                b'"x":"' + b"x" * draw(st.sampled_from((1000, 70_000, 300_000))) + b'"',
            )
        )
    )
    more = good[:-1] + b"," + unknown + b"}"
    at = draw(st.integers(0, len(good)))
    return draw(st.sampled_from((more, good[:at], good[:at] + draw(st.binary(max_size=8)) + good[at:], b"", b"null")))


def records(author: Principal, names: tuple[str, ...]) -> st.SearchStrategy[tuple[str, type]]:
    """The (key, record type) pairs that this principal may write."""
    if author.role == "operator":
        return st.sampled_from(("1", "2", "3")).map(lambda id_: (KEYS.request(id_), Request))
    base, pool = (EdgeReport, EdgePoolReport) if author.role == "edge" else (NodeReport, NodePoolReport)
    own = (KEYS.agent(author.role, author.name), AgentRecord)
    seen = (KEYS.host_report(author.role, author.name), base)
    below = KEYS.observed_prefix(author.role, author.name)
    odd = st.one_of(st.text(min_size=1, max_size=30), st.sampled_from(("x/y/z", "pool//", "pool/" + "x" * 5000)))
    return st.one_of(
        st.sampled_from((own, seen)),
        st.sampled_from(names).map(lambda name: (f"{below}pool/{name}", pool)),
        odd.filter(lambda text: "\x00" not in text).map(lambda text: (below + text, pool)),
    )


@cache
def _anything(type_: type, names: tuple[str, ...]) -> st.SearchStrategy[Any]:
    """The strategy is cached, because building it takes longer than drawing from it."""
    return values(type_, scalar_strategies(names))


@st.composite
def claims(draw: st.DrawFn, speakers: tuple[Principal, ...], names: tuple[str, ...]) -> UntrustedWrite:
    """`names` are pools and gateways. Valid operator requests for them are left out, since they would be executed."""
    author = draw(st.sampled_from(speakers))
    key, type_ = draw(records(author, names))
    kind = draw(st.sampled_from(("likely", "likely", "record", "damaged", "json", "deleted")))
    if kind == "deleted":
        return UntrustedWrite(author, key, None)
    if kind == "json":
        return UntrustedWrite(author, key, lenient_json(draw(JSON)))
    value: Any = draw(_anything(type_, () if type_ is Request else names))
    if kind == "likely":  # so that it passes validation more often and is processed
        value = replace(value, schema=1)
        if type_ is AgentRecord:
            value = replace(value, name=author.name, role=author.role, public_key=key_of(author.name))
            value = replace(value, lan_address=draw(st.sampled_from(("", "10.10.0.250", "10.10.0.251"))))
        if type_ is Request:
            value = replace(value, id=key.rpartition("/")[2])
    data = lenient_json(value)
    return UntrustedWrite(author, key, (draw(malformed_json(data)) if kind == "damaged" else data)[:MAX_VALUE_BYTES])


def lenient_json(value: Any) -> bytes:
    """JSON as a sloppy writer makes it: with NaN, Infinity, and numbers of any length."""

    def parts(inner: Any) -> Any:
        if dataclasses.is_dataclass(inner):
            return {field.name: getattr(inner, field.name) for field in dataclasses.fields(inner)}
        return dict(inner)

    return json.dumps(value, default=parts, ensure_ascii=False).encode()
