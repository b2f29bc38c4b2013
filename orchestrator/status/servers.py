"""Shows the server state machines in the status, its verdict and the history, and what the site survives. No I/O."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fsm.health.skipped import KEPT_PORT, NO_FAMILY
from fsm.problems import REASONS, Part
from fsm.server.states import Phase
from fsm.text import name_list
from orchestrator.status.document import EdgeStatus, PoolStatus, RawStatus, ReasonCode, ServerStatus, Survival
from orchestrator.status.incidents import Reason
from orchestrator.status.reasons import Scope, problem_id, reason_for
from orchestrator.status.shards import by_shard

if TYPE_CHECKING:
    from fsm.records.servers import ServerRecord


FAILED = (Phase.DOWN, Phase.FAULTY)
WORKING = (Phase.SERVING, Phase.PROVING, Phase.DRAINED)
_SKIPS = (NO_FAMILY, KEPT_PORT)


def server_status(record: ServerRecord) -> ServerStatus:
    from orchestrator.process.clock import iso

    return {
        "name": record.name,
        "group": record.group,
        "state": record.state,
        "since": iso(record.since_ms),
        "cause": record.cause,
        "faults": list(record.faults),
        "closed": list(record.closed),
        "drained": bool(record.drain),
        "listed_in": list(record.listed_in),
        "ttl_s": record.ttl_s,
    }


def dump_servers(records: Iterable[ServerRecord], limit: int) -> dict[str, Any]:
    """Return the servers' part of `fsm dump`, with the last `limit` transitions of each."""
    from orchestrator.process.clock import iso

    servers = []
    for record in sorted(records, key=lambda each: each.name):
        history = [
            {"at": iso(x.at_ms), "from": x.from_state, "to": x.to_state, "event": x.event, "cause": x.cause}
            for x in (record.history[-limit:] if limit else ())
        ]
        servers.append({**server_status(record), "history": history})
    return {"servers": servers} if servers else {}


def server_stories(dump: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the transitions in a `dump_servers` as rows like those of the pools' history."""
    rows = (
        {"at": x["at"], "machine": f"server {each['name']}", "what": x["to"], "why": x["cause"], "outage_ms": None}
        for each in dump.get("servers", ())
        for x in each["history"]
    )
    return sorted(rows, key=lambda row: row["at"] or "")


def in_state(status: RawStatus, *states: str) -> list[str]:
    return [each["name"] for each in status.get("servers", ()) if each["state"] in states]


def is_down(status: RawStatus, edge: EdgeStatus) -> bool:
    """Return whether a whole server is down. Until a leader has stored their states, its own view counts."""
    return edge["name"] in in_state(status, Phase.DOWN) if "servers" in status else edge.get("dead", False)


def is_gone(status: RawStatus, edge: EdgeStatus) -> bool:
    """Return whether a command need not wait for a server: it is down, and not just cut off from the gateways."""
    if edge["name"] in in_state(status, Phase.UNKNOWN):  # no gateway hears any server, so follow the leader
        return edge.get("dead", False)
    return is_down(status, edge) and edge["agent"] != "fresh"


def out_of_service(status: RawStatus) -> set[str]:
    """Return the servers that could not take over another's clients."""
    closed = (each["name"] for each in status.get("servers", ()) if each["closed"])
    return {*in_state(status, *FAILED, Phase.BLOCKED, Phase.DRAINED), *closed}


def may_be_cut_off(status: RawStatus) -> bool:
    """Return whether this is the view of one server without etcd, while another may still serve."""
    others = (each for each in status.get("servers", ()) if each["name"] != status["machine"]["name"])
    return status.get("without_etcd", False) and any(each["state"] != Phase.DOWN for each in others)


def is_undecided(status: RawStatus) -> bool:
    """Return whether a server shows a symptom that its state machine may be about to confirm."""
    working = in_state(status, *WORKING)
    edges = [edge for edge in status["edges"] if edge["name"] in working] if working else []
    return any(
        edge["agent"] != "fresh" or any(x["kind"] not in _SKIPS for x in edge.get("faults", ())) for edge in edges
    )


def with_server_reasons(status: RawStatus, reasons: Sequence[Reason]) -> list[Reason]:
    """Add to the hosts' `reasons` what the servers' states say. A server's death replaces its agent's silence."""
    found = list(reasons)
    for name in in_state(status, Phase.DOWN):
        scope = dict.fromkeys((Part.ALL_TUNNELS, Part.SERVER), (name,))
        down = reason_for(ReasonCode.SERVER_DOWN, scope, host=name, detail=_advice(status, name))
        for silent in [x for x in found if (x.code, x.host) == (ReasonCode.EDGE_NOT_REPORTING, name)]:
            found.remove(silent)
            breaks = [*silent.breaks, (Part.SERVER, name)]
            down = silent._replace(text=down.text, brief=down.brief, fix=down.fix, breaks=breaks, ids=down.ids)
        found.insert(0, down)
    for server in status.get("servers", ()):
        name = server["name"]
        faults = (x for edge in status["edges"] if edge["name"] == name for x in edge.get("faults", ()))
        is_reported = any(fault["certain"] and fault["kind"] not in _SKIPS for fault in faults)
        if server["state"] == Phase.FAULTY and not is_reported:
            found.append(reason_for(ReasonCode.SERVER_FAULTY, host=name, detail=server["cause"]))
        if server["closed"] and server["state"] != Phase.DOWN:
            problem, id_ = REASONS["ServerFaulty/closed"], problem_id(ReasonCode.SERVER_FAULTY, name, "closed")
            found.append(
                reason_for(
                    ReasonCode.SERVER_FAULTY, problem=problem, id_=id_, host=name, detail=name_list(server["closed"])
                )
            )
    return found


def member_scope(status: RawStatus, member: str) -> Scope:
    """Return the server that has the etcd member with this URL, if there is one."""
    host = member.partition("//")[2].rpartition(":")[0].strip("[]")
    return {Part.SERVER: [edge["name"] for edge in status["edges"] if edge.get("endpoint") == host]}


def _advice(status: RawStatus, name: str) -> str:
    """Say what to do if a dead server does not return."""
    down = in_state(status, Phase.DOWN)
    others = [each["name"] for each in status["servers"] if each["name"] not in down]
    lost = [name] if len(others) > len(down) else down  # without a majority, all must be named at once
    advice = (
        f"if it is gone for good, run on {min(others, default='another server')}: bgplb server remove {' '.join(lost)}"
    )
    is_from_init = status.get("without_etcd") or any(each["name"] in others for each in status.get("orchestrators", ()))
    return advice if is_from_init else f"{advice} (or take it out of your site file)"


def server_notes(status: RawStatus) -> Iterator[str]:
    if status.get("without_etcd") and not in_state(status, Phase.DOWN):
        yield "if the other servers run but have lost etcd's data, run here: bgplb etcd recover"
    for server in status.get("servers", ()):
        name = server["name"]
        if server["drained"]:
            yield f"server {name} is drained; 'bgplb server undrain {name}' ends that"
        elif server["faults"] and server["ttl_s"] and server["state"] != Phase.DOWN:
            yield f"the DNS names whose clients use {name_list(server['faults'])} avoid server {name}"


_FROZEN = "nothing can be changed, and a pool leaves only a dead gateway"


def survival(status: RawStatus, *, live: bool) -> Survival | None:
    """Return what the loss of one more server would do; None with one server. `live`: the status shows the present.

    A server is an independent edge. An orchestrator or etcd member of its name runs on it, as does the member
    etcd-NAME.
    """
    servers = [edge for edge in status.get("edges", ()) if edge.get("independent")]
    if not servers:
        return None
    if "machine" in status:
        return _unknown(_alone(status))
    if not live:
        text = "each running server serves and fails over by itself; 'bgplb status' there shows its pools"
        return _unknown(f"without etcd {text}")
    up = [edge for edge in servers if edge["agent"] == "fresh" and edge["name"] not in out_of_service(status)]
    serving = {pool["name"]: _serving(pool, up) for pool in status["pools"] if _is_on(pool, servers)}
    names = {edge["name"] for edge in up}
    for_traffic = names if len(names) < 2 else {only for each in serving.values() if len(each) == 1 for only in each}
    running = {edge["name"] for edge in servers if edge["agent"] == "fresh"}
    for_changes = _needed_for_changes(status, {edge["name"] for edge in servers}, running)
    if len(names) < 2 or not all(serving.values()):
        level, outlook = "nothing", "the site cannot afford to lose one"
    elif for_traffic:
        tied = name_list(pool for pool, each in serving.items() if len(each) == 1)
        level, outlook = "nothing", f"the loss of {name_list(for_traffic)} is an outage of {tied}"
    elif for_changes == set():
        level, outlook = "everything", "the site survives the loss of any one"
    else:
        level, outlook = "traffic", "traffic and failover survive the loss of any one"
    count = f"{len(names)} of {len({edge['name'] for edge in servers})} servers up"
    if impaired := running - names - set(in_state(status, Phase.DOWN)):
        count += f", not counting {name_list(impaired)}"
    limits = _limits(status, for_changes) if len(names) > 1 else ()
    return {
        "survives": level,
        "text": "; ".join([f"{count}: {outlook}", *limits]),
        "needed_for_traffic": sorted(for_traffic),
        "needed_for_changes": sorted(for_changes or ()),
    }


def _unknown(text: str) -> Survival:
    return {"survives": "unknown", "text": text, "needed_for_traffic": [], "needed_for_changes": []}


def _alone(status: RawStatus) -> str:
    plans = min((pool.get("plans_left", 0) for pool in by_shard(status["pools"])), default=None)
    left = "" if plans is None else f" (failover plans left: {plans})"
    return f"{status['machine']['name']} serves its own address and fails over by itself{left}; without etcd {_FROZEN}"


def _is_on(pool: PoolStatus, servers: list[EdgeStatus]) -> bool:
    return pool["owner"] is not None and any(edge["group"] == pool["group"] for edge in servers)


def _serving(pool: PoolStatus, up: list[EdgeStatus]) -> set[str]:
    """Return the servers that reach a gateway, and have no fault that blocks the pool."""
    return {
        edge["name"]
        for edge in up
        if edge["group"] == pool["group"] and reaches_a_gateway(edge) and edge["name"] not in pool.get("blocked_at", ())
    }


def reaches_a_gateway(edge: EdgeStatus) -> bool:
    return any(seen["probe"] in ("passing", "doubtful") for seen in edge["gateways"].values())


def _needed_for_changes(status: RawStatus, servers: set[str], up: set[str]) -> set[str] | None:
    """Return the hosts without which there is no quorum or no leader; None if etcd's members are unknown."""
    from orchestrator.store.known_members import member_name  # slows the start, and only several servers need it

    if "etcd" not in status or not (voters := set(status["etcd"].get("voters", ()))):
        return None
    orchestrators = (each["name"] for each in status.get("orchestrators", ()))
    hosts = {member_name(name): name for name in (*servers, *orchestrators)}
    voters = {hosts.get(name, name) for name in voters}
    alive = voters - (servers - up)
    votes = min(len(alive), len(voters) - len(status["etcd"]["silent"]))
    leaders = {each["name"] for each in status.get("orchestrators", ()) if each["agent"] == "fresh"}
    for_quorum = set() if votes - 1 > len(voters) // 2 else alive or voters
    return for_quorum if len(leaders) > 1 else for_quorum | (leaders or up)


def _limits(status: RawStatus, for_changes: set[str] | None) -> Iterator[str]:
    if for_changes is None:
        yield "etcd's members are unknown"
    elif for_changes:
        yield f"without {' or '.join(sorted(for_changes))} {_FROZEN}"
    addresses = {each["address"] for pool in status["pools"] for each in pool.get("port_mappings", ())}
    addresses |= {each["public_address"] or "" for pool in status["pools"] for each in pool.get("outbound", ())}
    if fixed := addresses - {""}:
        yield f"what uses {name_list(fixed)} is lost with the server that has the address"
    if for_changes and "tenants" in status and status["tenants"]["policies"]:
        yield "tenant egress fails over only with a leader"
