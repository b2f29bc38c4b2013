"""Polls the site's status until a port forward works or is removed, and reports what prevents that."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path

from msgspec import convert

from fsm.health.outside import Outside
from fsm.problems import FaultKind, Level, WarningKind
from fsm.records import HealthCheck, PoolSpec
from fsm.records.backends import ON_BACKUP
from fsm.records.forwarding import (
    CHECK_INTERVAL_S,
    CONNECT,
    EVERY_PORT,
    FIRST_PORT,
    HOST,
    NO_CHECK,
    Forward,
    PortMapping,
)
from fsm.records.return_routes import return_routes
from fsm.types import (
    CHECK_BACKED_OFF,
    FILTERS_PENDING,
    FLOWS_UNPROTECTED,
    SERVICE_ABSENT,
    SERVICE_UNPROVEN,
    NotReady,
    PoolState,
    Probe,
)
from orchestrator.client.environment import Environment, run_blocking
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.status import fetch_status
from orchestrator.status import outside
from orchestrator.status.document import (
    EdgeStatus,
    FaultStatus,
    HostStatus,
    NameStatus,
    PoolStatus,
    PortRuleStatus,
    Status,
)
from orchestrator.status.host_reasons import gateway_problem
from orchestrator.status.optional import is_off
from orchestrator.status.problem_list import urgent_warnings
from orchestrator.status.servers import is_gone, reaches_a_gateway
from orchestrator.status.shards import by_shard, spread_notes
from orchestrator.status.verdict import UNCHECKED, UNPROVEN, verdict
lazy from fsm.health.availability import blocks
lazy from fsm.records import PathFault
lazy from orchestrator.status.resets import SESSION_FAULTS

SAVED = "the change is saved in the manifest folder, and takes effect without this command; 'bgplb status' shows it"
POLL_S, _FIRST_POLL_S = 0.5, 0.1
"""The longest and shortest pause between two polls. It grows with the wait, and with what a poll costs."""
SETTLE_S = 6.0
"""How long an imperfect result must last to be final: standbys report later, and a fault takes time to clear."""
STEP_FAULTS = FaultKind.HOST_STEP, FaultKind.HOST_STEP_DUE
_HIDING = WarningKind.HIDDEN_CLIENTS
"""It concerns the whole site and lasts until the user decides, so no result waits for it."""


class State(StrEnum):
    """Whether a port forward is working. SERVED needs a served pool (`fsm.health.served`) and a passing check."""

    SERVED = "served"
    PENDING = "pending"
    DOWN = "down"
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class Outcome:
    """A port forward's state and the reasons for it. `faults` are the (host, fault) pairs that concern its pool."""

    state: State
    reasons: tuple[str, ...] = ()
    owner: str | None = None
    standby: str | None = None
    faults: tuple[tuple[str, FaultStatus], ...] = ()
    service_failing: bool = False
    absent: str = ""
    """On which gateways the service does not work although that is no fault, and why."""
    settling: bool = False
    """A gateway is about to become ready: it only waits for its probes to settle."""
    keeps_connections: bool = False
    """Established connections would survive a failover now."""
    unproven: bool = False
    """It counts as served, although a UDP port has not replied."""
    notes: tuple[str, ...] = ()
    """What limits the health check or the spread."""
    left_out: frozenset[str] = frozenset()
    """The servers that do not serve it, although others do."""
    shards: tuple[str, ...] = ()
    """The owner of each placed shard of an active-active pool."""
    is_off: bool = False
    """It is optional, and only its service is missing."""
    is_refused: bool = False
    """A host on its path lacks the rules of one of its options."""
    names: tuple[NameStatus, ...] = ()
    """The host names among its targets, with their addresses."""
    on_backup: bool = False
    """New connections go to the backup backend."""
    needs_step: tuple[str, ...] = ()
    """The LAN hosts that have yet to take their step, and so to see their clients."""


def find_pool(status: Status, name: str) -> PoolStatus | None:
    return next((pool for pool in status["pools"] if pool["name"] == name), None)


def outcome(status: Status, spec: PoolSpec) -> Outcome:
    """Determine from the site's status whether the pool's port forward works. Other pools' faults are ignored."""
    pool = find_pool(status, spec.name)
    mapped = pool is not None and _matches_mappings(pool.get("port_mappings", []), spec.port_mappings)
    mapped &= pool is not None and (pool.get("spread", 1), pool.get("optional", False)) == (spec.spread, spec.optional)
    mapped &= pool is not None and (tuple(pool.get("via", ())), pool.get("lan", "")) == (spec.gateways, spec.lan)
    forwarded = pool is not None and _matches_forwards(pool.get("forwards", []), spec.forwards)
    if pool is None or not (mapped and forwarded and _routes(pool, spec)):
        return Outcome(State.PENDING, ("the leader has not accepted the manifest", *status.get("problems", ())))
    shards = by_shard([pool])
    results = [_shard_outcome(status, pool, shard, spec) for shard in shards]
    worst = max(results, key=lambda each: (each.state is State.DOWN, each.state is not State.SERVED, each.unproven))
    if worst.state is State.SERVED and len(shards) != spec.spread and pool["state"] != PoolState.HELD:
        worst = replace(worst, state=State.PENDING, reasons=(f"{len(shards)} of {spec.spread} shards are placed",))
    if worst.state is State.SERVED:
        worst = replace(worst, reasons=(*worst.reasons, *_unaccepted(pool, spec)))
    owners = tuple(each["owner"] for each in shards if each["owner"]) if "shards" in pool else ()
    notes = (*worst.notes, *spread_notes(pool))
    worst = replace(worst, is_off=is_off(pool) and not any(_is_fatal(fault) for _, fault in worst.faults))
    worst = replace(worst, names=tuple(pool.get("names", ())))
    return replace(worst, owner=pool["owner"], standby=pool["standby"], shards=owners, notes=notes)


def _shard_outcome(status: Status, whole: PoolStatus, pool: PoolStatus, spec: PoolSpec) -> Outcome:
    """Return the outcome for the clients of `pool`, which is either `whole` or one of its shards."""
    edges = [x | {"faults": _faults(x, spec)} for x in status["edges"] if x["group"] == spec.gateway_ref]
    edges = [x | {"faults": [f for f in x["faults"] if not outside.is_accepted(status, x["name"], f)]} for x in edges]
    gateways = [x | {"faults": _faults(x, spec)} for x in status["gateways"] if x["group"] == spec.gateway_ref]
    allowed = pool.get("allowed_gateways")
    gateways = [x for x in gateways if allowed is None or x["name"] in (*allowed, pool["owner"])]
    overall = verdict(status | {"pools": [whole | {"optional": False}], "edges": edges, "gateways": gateways})
    hosts: list[HostStatus] = [*edges, *gateways]
    faults = tuple((host["name"], fault) for host in hosts for fault in host["faults"])
    check = pool.get("health_check", Probe.UNKNOWN if spec.has_service_check else Probe.PASSING)
    left_out = _left_out(status, edges, spec)
    edges = [edge for edge in edges if edge["name"] not in left_out]
    on_path = {pool["owner"], *(edge["name"] for edge in edges)}
    refusals = (host for host, x in faults if x["kind"] == FaultKind.RULES_REFUSED and x["prefixes"])
    is_refused = not on_path.isdisjoint(refusals)
    is_untried = outside.is_awaited(status, whole, [Outside.UNTRIED], left_out)
    is_closed = is_refused and overall["word"] == Level.OUTAGE
    if check == Probe.FAILING or is_closed or any(h in on_path and _is_fatal(f) for h, f in faults):
        state = State.DOWN
    else:
        confirmed = check in (Probe.PASSING, UNCHECKED, UNPROVEN) and all(edge["agent"] == "fresh" for edge in edges)
        confirmed &= allowed is None or pool["owner"] in allowed
        confirmed &= not is_refused and not any(each["type"] == FILTERS_PENDING for each in pool["conditions"])
        confirmed &= not is_untried and not any(fault["kind"] == FaultKind.HOST_STEP for _, fault in faults)
        state = State.SERVED if confirmed and overall["word"] in (Level.OK, Level.DEGRADED) else State.PENDING
    waiting = "the gateways have yet to reach it from outside" if is_untried else overall["text"]
    hiding = {text for text, (first, *_) in urgent_warnings(status.get("warnings", ())) if first["kind"] == _HIDING}
    reasons = tuple(each for each in overall["reasons"] if each not in hiding) or (
        () if state is State.SERVED else (waiting,)
    )
    absent = next((condition["message"] for condition in pool["conditions"] if condition["type"] == SERVICE_ABSENT), "")
    settling = any(
        gateway_problem(gateway) and gateway.get("not_ready_codes") == [NotReady.PROBES_SETTLING]
        for gateway in gateways
    )
    unprotected = any(each["type"] == FLOWS_UNPROTECTED for each in pool["conditions"])
    unprotected |= any(fault["kind"] in (*SESSION_FAULTS, FaultKind.RULES_REFUSED) for _, fault in faults)
    has_sessions = bool(pool.get("session_addresses"))
    is_before_sync = any(each["name"] == pool["owner"] and not each.get("conntrack_sync") for each in gateways)
    if has_sessions and is_before_sync and state is State.SERVED:
        reasons += (f"conntrack sync has not started on {pool['owner']}",)
    keeps = has_sessions and not (unprotected or is_before_sync)
    notes = tuple(x["message"] for x in pool["conditions"] if x["type"] in (SERVICE_UNPROVEN, CHECK_BACKED_OFF))
    if outside.is_unproven_outside(whole):
        notes += (outside.UNPROVEN_NOTE,)
    failing, unproven = check == Probe.FAILING, check == UNPROVEN
    return Outcome(
        state,
        reasons,
        pool["owner"],
        pool["standby"],
        faults,
        failing,
        absent,
        settling,
        keeps,
        unproven,
        notes,
        left_out,
        is_refused=is_refused,
        on_backup=pool.get("backend") in ON_BACKUP,
        needs_step=_hosts_without_step(spec, [fault for _, fault in faults]),
    )


def _hosts_without_step(spec: PoolSpec, faults: Sequence[FaultStatus]) -> tuple[str, ...]:
    """A fault names only its first few hosts. If the pool has none of those, all its own count."""
    named = {host for each in faults if each["kind"] in STEP_FAULTS for host in each.get("subject", "").split()}
    hosts = {route.host for route in return_routes(spec.forwards, (), spec.session_addresses)}
    return tuple(sorted(hosts & named or hosts)) if named else ()


def _is_fatal(fault: FaultStatus) -> bool:
    return fault["certain"] or fault["kind"] in (FaultKind.DROPPED, FaultKind.BLOCKED)


def _left_out(status: Status, edges: Sequence[EdgeStatus], spec: PoolSpec) -> frozenset[str]:
    """Return the servers that cannot serve the pool, if it works without them. `edges` have only the pool's faults."""
    addresses = {*(each.address for each in spec.port_mappings), *(each.to for each in spec.source_nat)} - {""}
    optional = [edge for edge in edges if edge.get("independent") and edge.get("endpoint") not in addresses]
    names = {x["name"] for x in optional if (not reaches_a_gateway(x) if x["agent"] == "fresh" else is_gone(status, x))}
    if not (addresses or spec.outbound_sources):  # those depend on one server, which may be the faulty one
        names |= {edge["name"] for edge in optional if any(map(_is_fatal, edge["faults"]))}
    return frozenset(names if len(names) < len(edges) else ())


def _routes(pool: PoolStatus, spec: PoolSpec) -> bool:
    """Return whether the leader has accepted the outbound sources of `spec`."""
    shown = {each["source"] for each in pool.get("outbound", ())}
    return shown.issuperset(each.source for each in spec.outbound_sources)


def _unaccepted(pool: PoolStatus, spec: PoolSpec) -> Iterator[str]:
    """Yield the changes that the leader lacks, although the pool is served without them."""
    if tuple(pool.get("session_addresses", ())) != spec.session_addresses:
        yield f"the leader has not accepted the session addresses of {spec.name}"
    if convert(pool.get("health_check_spec"), HealthCheck | None) != spec.health_check:
        yield f"the leader has not accepted the health check of {spec.name}"


def _matches_forwards(shown: Sequence[PortRuleStatus], forwards: tuple[Forward, ...]) -> bool:
    return convert(shown, tuple[Forward, ...]) == tuple(forwards)


def _matches_mappings(shown: Sequence[PortRuleStatus], mappings: tuple[PortMapping, ...]) -> bool:
    """Here an omitted list or limit means that the leader has none."""
    return convert(shown, tuple[PortMapping, ...]) == tuple(mappings)


def _faults(host: HostStatus, spec: PoolSpec) -> list[FaultStatus]:
    """Return the host's faults that concern the pool."""
    return [x for x in host.get("faults", []) if blocks(PathFault("", "", tuple(x["prefixes"])), spec.addresses)]


def poll_status(env: Environment, config: Path | None, wait_s: float, only: Sequence[str] = ()) -> Iterator[Status]:
    """Yield the site's status again and again for `wait_s`. Raises BgplbError if it is unavailable at the end.

    `only` is as for `fetch_status`.
    """
    began_s = env.clock.now()
    deadline_s = began_s + wait_s
    while True:
        asked_s = env.clock.now()
        try:
            yield fetch_status(env, None, config, None, only)
        except BgplbError as error:
            if error.code != ExitCode.UNREACHABLE or env.clock.now() >= deadline_s:
                raise BgplbError(error.code, f"{error}\n{SAVED}") from error
        if (now_s := env.clock.now()) >= deadline_s:
            return
        run_blocking(env.clock.sleep(min(POLL_S, max(_FIRST_POLL_S, (now_s - began_s) / 20, now_s - asked_s))))


def await_outcomes(
    env: Environment, config: Path | None, latest: Callable[[], Sequence[PoolSpec]], wait_s: float
) -> list[Outcome]:
    """Wait until each of the pools, as `latest` returns them, is served or clearly down, or `wait_s` has passed."""
    names = [each.name for each in latest()]
    results, since_s = [Outcome(State.PENDING)] * len(names), env.clock.now()
    is_step_news = True
    for polls, status in enumerate(poll_status(env, config, wait_s, names)):
        previous, results = results, [outcome(status, spec) for spec in latest()]
        if polls == 0:  # a fault from before this command may be about to clear, if the step has just been taken
            is_step_news = not any(each.needs_step for each in results)
        if any(map(_is_changing, previous, results, strict=False)):
            since_s = env.clock.now()
        is_final = all(is_step_news if x.needs_step else x.state is State.SERVED and not x.reasons for x in results)
        # A host gets about as long again to learn a new port, before a gateway asks for its step.
        is_learning = any(fault["kind"] == FaultKind.RETURN_ROUTE for each in results for _, fault in each.faults)
        if is_final or env.clock.now() - since_s >= SETTLE_S * (2 if is_learning else 1):
            break
    return results


def while_step_is_missing(
    env: Environment, config: Path | None, specs: Sequence[PoolSpec], wait_s: float
) -> Iterator[None]:
    """Yield after each poll at which a host of these pools still lacks its step, for at most `wait_s`."""
    for status in poll_status(env, config, wait_s, [each.name for each in specs]):
        if not any(outcome(status, spec).needs_step for spec in specs):
            return
        yield


def _is_changing(before: Outcome, now: Outcome) -> bool:
    is_waiting = (now.state is State.SERVED and now.settling) or (now.state is State.PENDING and not now.is_refused)
    return (is_waiting and not now.needs_step) or now.state is not before.state


def check_text(spec: PoolSpec, forward: Forward) -> str:
    """Describe what a port forward's health checks test, such as "a TCP handshake with the port"."""
    check, texts = spec.health_check, [] if forward.check == NO_CHECK else [_port_check_text(forward)]
    if check and check.path and forward.protocol == "tcp":
        trust = ", with a trusted certificate" if check.verify_certificate else ", with any certificate"
        texts.append(f"HTTPS GET {check.path}{trust}" if check.tls else f"GET {check.path}")
    elif forward.protocol == "tcp" and forward.check in (EVERY_PORT, FIRST_PORT) and not check:
        texts.append("its answers")
    elif check and not texts:
        texts.append(f"the pool's healthCheck of port {check.port}")
    interval = "" if forward.check_interval_s == CHECK_INTERVAL_S else f", every {forward.check_interval_s} s"
    return ", and ".join(texts) + interval if texts else "not checked"


def _port_check_text(forward: Forward) -> str:
    ports = "the port" if len(forward.ports) == 1 else "every port" if forward.check == EVERY_PORT else "the first port"
    if forward.check == HOST:
        return "only that the host is up"
    if forward.protocol == "tcp":
        return f"a TCP connection to {ports}" if forward.check == CONNECT else f"a TCP handshake with {ports}"
    if forward.udp_request:
        return f"a reply from {ports}"
    return f"only that the host is up, and no ICMP error from {ports.replace('every', 'any')}"
