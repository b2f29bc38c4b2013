"""What `bgplb upgrade` needs to know about a site that may have problems. Pure."""

from dataclasses import dataclass
from hashlib import sha256

from fsm.shards import pool_name
from fsm.types import SETTLED, PoolState
from orchestrator.status._optional import without_pools_off
from orchestrator.status._reasons import subject_of
from orchestrator.status._servers import out_of_service
from orchestrator.status.document import Status
from orchestrator.status.host_reasons import has_condition
from orchestrator.status.shards import by_shard
from orchestrator.status.verdict import is_live, unconfirmed_pools, unserved_pools

_AT_REST = {*SETTLED, PoolState.PENDING, PoolState.STRANDED, PoolState.TERMINATING}


@dataclass(frozen=True, slots=True)
class SiteState:
    """A site is no worse than before while it has no new `faults`. They are digests, because agents get them too."""

    faults: frozenset[str] = frozenset()
    needed: str = ""
    """Why an interruption of the asking host would stop traffic that the site is set up to keep."""


def site_state(status: Status, role: str, name: str) -> SiteState | None:
    """Return None unless the status shows the present, a leader acts on it, and no pool is moving."""
    verdict = status["verdict"]
    if verdict["word"] == "OK" and "problems" not in verdict:
        return SiteState()
    if not status.get("leader") or not is_live(status) or any(x["state"] not in _AT_REST for x in status["pools"]):
        return None
    needed = _gateway_needed(status, name) if role == "node" else _server_needed(status, name)
    return SiteState(frozenset(sha256(each.encode()).hexdigest()[:8] for each in _faults(status, name)), needed)


def _faults(status: Status, name: str) -> set[str]:
    """Only an ID's code and subject count: the rest depends on the release of the daemon that reports it."""
    urgent = [each for each in status["verdict"].get("problems", ()) if each["urgent"]]
    problems = (each for each in urgent if "acknowledged_until" not in each)
    known = {subject_of(id_) for each in urgent if "acknowledged_until" in each for id_ in each["ids"]}
    required = without_pools_off(status)
    lost = set(map(pool_name, (*unserved_pools(required), *unconfirmed_pools(required))))
    hosts = (*status["gateways"], *status["edges"])
    return {
        *("/".join(id_.split("/")[:2]) for each in problems for id_ in (*each["ids"], *each["consequences"])),
        *(f"unserved {pool}" for pool in lost - known),
        *(f"silent {name}" for host in hosts if host["name"] == name and host["agent"] != "fresh"),
    }


def _gateway_needed(status: Status, name: str) -> str:
    unserved = set(unserved_pools(status))
    pools = [x for x in by_shard(status["pools"]) if x["owner"] == name and x["name"] not in unserved]
    if any(pool["state"] == PoolState.HELD for pool in pools):
        return "a pool of this gateway is held"
    return "no standby can take this gateway's pools" * any(has_condition(pool, "NoStandby") for pool in pools)


def _server_needed(status: Status, name: str) -> str:
    groups = {edge["group"] for edge in status["edges"] if edge["name"] == name}
    others = [edge for edge in status["edges"] if edge["group"] in groups and edge["name"] != name]
    failed = [edge["agent"] != "fresh" or edge["name"] in out_of_service(status) for edge in others]
    is_on_purpose = status["verdict"]["word"] == "OK" and "acknowledged" not in status
    return "no other server works" * (bool(others) and all(failed) and not is_on_purpose)
