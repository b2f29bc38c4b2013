"""A site that is coming up causes no message, and no grace period hides a failure for long."""

import pytest

from fsm.types import NotReady
from orchestrator.notify.changes import Debouncer, Snapshot, observe


def status(word, unready=(), gateways=("gw-a", "gw-b"), pools=(("web", "ActiveHealthy", "gw-a"),), age_ms=0, **more):
    common = {"drained": False, "leaving": False, "not_ready": [], "judgement": "none", "evidence": {}}
    return {
        "verdict": {"word": word},
        "store": {"age_ms": age_ms},
        "pools": [{"name": name, "state": state, "owner": owner, "conditions": []} for name, state, owner in pools],
        "gateways": [{"name": name, "ready": name not in unready, **common} for name in gateways],
        **more,
    }


def recovering(judgement, code):
    made = status("DEGRADED", ["gw-b"])
    made["gateways"][1] |= {"judgement": judgement, "not_ready_codes": [code]}
    return made


SETTLING, NO_SESSION = recovering("healthy", NotReady.PROBES_SETTLING), recovering("flap", NotReady.SESSION_DOWN)
OK, STALLED, UNREADY = status("OK"), status("UNKNOWN", unrenewed=["gw-a"]), status("DEGRADED", ["gw-b"])
ALONE, NO_ETCD = status("OK", gateways=["gw-a"]), status("UNKNOWN", unrenewed=["gw-a"], age_ms=6000)
EMPTY, PENDING = (
    status("OK", gateways=(), pools=()),
    status("OUTAGE", ["gw-a", "gw-b"], pools=[("web", "Pending", None)]),
)
STRANDED = status("OUTAGE", ["gw-b"], pools=[("web", "Stranded", "gw-a")])
MOVED = status("OK", pools=[("web", "ActiveHealthy", "gw-b")])["pools"]
SILENT, STARTING = recovering("suspect", NotReady.HEARTBEAT_LATE), recovering("healthy", NotReady.PRECONDITIONS)
DEAD, UNCHECKED = recovering("dead", NotReady.PROBES_FAILING), status("DEGRADED")
CASES = {
    "slow restart": ([OK] + [SILENT] * 15 + [STARTING] * 15 + [UNCHECKED] * 6 + [OK] * 60, []),
    "restart by the watchdog": ([OK] + [SILENT] * 45 + [STARTING] * 8 + [OK] * 60, []),
    "two restarts": (([OK] * 5 + [SILENT] * 40) * 2 + [OK] * 60, []),
    "agent stays dead": ([OK] + [SILENT] * 90, [(61, "DEGRADED")]),
    "agent keeps crashing": ([OK] + ([SILENT] * 5 + [STARTING] * 5) * 12, [(61, "DEGRADED")]),
    "death during a restart": ([OK] + [SILENT] * 2 + [DEAD] * 60, [(5, "DEGRADED")]),
    "outage during a restart": ([OK] + [SILENT] * 2 + [STRANDED] * 60, [(7, "OUTAGE")]),
    "move during a restart": ([OK, SILENT] + [SILENT | {"pools": MOVED}] * 60, [(6, "DEGRADED")]),
    "reboot": ([STALLED] * 2 + [UNREADY] * 30 + [OK] * 60, []),
    "short pause": ([OK, None, STALLED] + [UNREADY] * 12 + [OK] * 60, []),
    "long pause": ([OK] + [None] * 25 + [STALLED] + [UNREADY] * 30 + [OK] * 60, []),
    "pause that only drops BGP": ([OK] + [NO_SESSION] * 8 + [OK] * 60, []),
    "BGP stays down": ([OK] + [NO_SESSION] * 60, [(16, "DEGRADED")]),
    "probes settle slowly": ([OK, None, STALLED] + [UNREADY] * 3 + [SETTLING] * 54 + [OK] * 60, []),
    "probes never settle": ([OK, None, STALLED] + [SETTLING] * 90, [(64, "DEGRADED")]),
    "failure during a pause": ([OK, None, STALLED] + [UNREADY] * 60, [(19, "DEGRADED")]),
    "failure after a pause": ([OK, STALLED, OK] + [UNREADY] * 60, [(7, "DEGRADED")]),
    "failure among stalls": ([OK] + ([STALLED] + [UNREADY] * 9) * 12, [(46, "DEGRADED")]),
    "endless stall": ([OK] + [STALLED] * 90, [(46, "UNKNOWN")]),
    "etcd stays down": ([OK] + [STALLED] * 4 + [NO_ETCD] * 60, [(9, "UNKNOWN")]),
    "join and expose": ([EMPTY] + [PENDING] * 20 + [OK] * 60, []),
    "second gateway joins": ([ALONE] + [UNREADY] * 20 + [OK] * 60, []),
    "join fails": ([ALONE] + [UNREADY] * 60, [(46, "DEGRADED")]),
    "new gateway fails": ([ALONE, UNREADY, OK] + [UNREADY] * 60, [(7, "DEGRADED")]),
    "outage during a join": ([ALONE] + [STRANDED] * 60, [(5, "OUTAGE")]),
}


@pytest.mark.parametrize(("statuses", "expected"), CASES.values(), ids=CASES)
def test_messages_wait_only_while_the_site_is_coming_up(statuses, expected):
    """There is one status per second. None stands for a second in which the server does not run."""
    debouncer, reported, sent = Debouncer(0), Snapshot(), []
    for now_s, each in enumerate(statuses):
        if each is None:
            continue
        observation = observe(each, reported, 0)
        if change := debouncer.update(observation, reported, now_s, 0):
            reported = change.snapshot
            sent.append((now_s, reported.verdict))
        elif not observation.snapshot.differs_from(reported):
            reported = observation.snapshot
    assert sent == expected
