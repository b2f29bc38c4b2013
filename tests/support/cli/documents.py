"""Builds status documents, for the tests of the verdict."""

import json
from typing import Any

import msgspec

from fsm.records import PoolSpec
from orchestrator.status.incidents import Reason
from orchestrator.status.verdict import incidents
from orchestrator.store.schema.records import decode
from tests.support.cli.fakes import KEYS, POOL, FakeSite

V4, V6 = "192.0.2.0/26", "2001:db8::/64"
TAKEOVER = "If gw-a fails, gw-b takes over"


def condition(kind, message="why", reason="Reason"):
    return {"type": kind, "message": message, "reason": reason}


def pool(*conditions, name="web", **fields):
    found = [condition(each) if isinstance(each, str) else each for each in conditions]
    base = {"state": "ActiveHealthy", "owner": "gw-a", "standby": "gw-b", "group": "g", "cause": "work"}
    return {"name": name, "prefixes": [V4], "conditions": found, **base, **fields}


def gateway(name, judgement="healthy", **fields):
    base = {"group": "g", "drained": False, "leaving": False, "not_ready": [], "evidence": {}}
    return {"name": name, "judgement": judgement, "ready": judgement == "healthy", **base, **fields}


def edge(**fields):
    return {"name": "edge-1", "group": "g", "agent": "fresh", "problems": [], "gateways": {}, **fields}


def fault(kind="dropped", certain=True):
    return {"kind": kind, "certain": certain, "detail": "it drops"}


def probe(result, settled=True, **families):
    return {"new_connections": result, "settled": settled, **families}


def site(*pools, a=None, b=None, age_ms=0, **fields):
    gateways = [a or gateway("gw-a"), b or gateway("gw-b")]
    base = {"gateways": gateways, "edges": [edge()], "leader": "orch-1", "store": {"age_ms": age_ms}}
    return {"pools": list(pools or [pool()]), **base, **fields}


DEAD_A, DEAD_B = gateway("gw-a", "dead"), gateway("gw-b", "dead")
BLOCKED_PROBE = [edge(gateways={"gw-a": probe("failing")})]
ON_EDGE, ON_GATEWAY = {"role": "edge", "name": "edge-1"}, {"role": "node", "name": "gw-a"}
MAIL = pool(name="mail")


def faulty_a(*arguments):
    return gateway("gw-a", faults=[fault(*arguments)])


STRANDED, STALE_EDGE = pool(state="Stranded"), [edge(agent="stale")]


def ranked_reasons(status) -> list[Reason]:
    """The reasons why the site is not OK: first those that explain an outage, and causes before consequences."""
    return [reason for incident in incidents(status) for reason in (incident.cause, *incident.consequences)]


def assert_conforms(document: object, type_: Any) -> None:
    """Fail for a missing key or a wrong type, and for an undeclared key, which the conversion would drop."""
    plain = json.loads(json.dumps(document))
    assert msgspec.convert(plain, type_) == plain


def pool_spec(fake_site: FakeSite) -> PoolSpec:
    return decode(fake_site.server.items[KEYS.spec("EIPPool", POOL)].value, PoolSpec)
