"""Reads a running lab's state: orchestrators through their admin sockets, edges through routes and WireGuard.

A pool's owner is the gateway that serves its addresses. Its record is its state machine's entry in `fsm dump`. A plan
is a failover that the leader prepares in advance, for the edge to carry out on its own.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import filterfalse
from typing import Any

from bgplb_lab import control
from bgplb_lab.errors import LabError, Unreachable
from bgplb_lab.lab import Lab
from bgplb_lab.topology import BGPLB_BIRD_SOCKET, OPERATOR_BIRD_SOCKET, Role

from birdctl.render import SIGNAL_TABLE
from dataplane.probe.window import WINDOW
from fsm.numbers import RouteTable, RulePriority
from fsm.pool.events import PoolEvent
from fsm.types import PROBE_SETTLED_AFTER
from orchestrator.client.status import MAX_CACHE_AGE_MS

HISTORY = 60
POD_RUN_FOLDER = "/dev/shm/run"  # noqa: S108
"""Where an orchestrator pod has its socket if the cluster has joined a server."""
ALIAS = "bgplb:"
FOREIGN_PRIORITY = 10085
FOREIGN_TABLE = "bgplb_other"
FOREIGN_ROUTES = {Role.EDGE: ("192.0.2.64/26", "main"), Role.GATEWAY: ("198.18.64.0/18", "10077")}
_BETWEEN_SUBNETS = re.compile(rf"({'|'.join(map(str, RulePriority.LAST))}): from all to \S+ iif ")
"""The rules of `orchestrator.agent.routing_guard`, which differ between hosts."""


def query_orchestrator(lab: Lab, request: dict[str, Any]) -> dict[str, Any]:
    """Return the reply of the first orchestrator whose cache is current, or else the least stale reply.

    An admin socket stays reachable while its host is cut off, and then serves the state from before the cut. Raises
    Unreachable if no orchestrator replies.
    """
    errors, stale = [], []
    running = lab.pids()
    for name in lab.topology.orchestrators:
        path = f"/run/bgplb/{name}.sock"
        found = f"/proc/{running[name]}/root{path}" if name in running else None
        if nodes := lab.topology.kubelets:
            paths = (path, f"{POD_RUN_FOLDER}/{name}.sock")
            found = next(filter(None, (lab.socket_in(node, candidate) for candidate in paths for node in nodes)), None)
        if found is None:
            errors.append(f"{name} is off")
            continue
        try:
            answer = control.query_socket(found, request)
        except Unreachable as failed:
            errors.append(str(failed))
            continue
        if "error" in answer:
            errors.append(f"{name}: {answer['error']}")
        elif _age_ms(answer) < 0:
            errors.append(f"{name} has just started and has not read etcd yet")
        elif _age_ms(answer) > MAX_CACHE_AGE_MS:
            stale.append(answer)
        else:
            return answer
    if stale:
        return min(stale, key=_age_ms)
    raise Unreachable(f"no orchestrator answers: {'; '.join(errors)}")


def _age_ms(answer: dict[str, Any]) -> int:
    """Time since etcd last confirmed the cache behind a status or dump; negative before the first read."""
    return int(answer.get("store", answer).get("age_ms", 0))


def pool(lab: Lab) -> dict[str, Any]:
    """Return the pool's state and history, as in `bgplb fsm dump -o json`; raises Unreachable if it is unknown.

    The home lab has no pool of its own. There, this is the first pool that the user has exposed.
    """
    for record in query_orchestrator(lab, {"cmd": "dump", "history": HISTORY})["machines"]:
        if record["type"] == "pool" and lab.topology.pool in ("", record["name"]):
            return dict(record)
    raise Unreachable(f"no orchestrator knows the pool {lab.topology.pool or 'of an exposed port'} yet")


def check_settled(lab: Lab, owner: str | None, with_standby: bool) -> tuple[dict[str, Any] | None, str]:
    """Return the pool's state and history if it is settled (otherwise None), and a one-line status for messages.

    Settled means ActiveHealthy on `owner`, or on any gateway if that is None. With `with_standby`, the orchestrator
    must also report owner and standby as ready.
    """
    try:
        record = pool(lab)
        gateways = {gateway["name"]: gateway for gateway in query_orchestrator(lab, {"cmd": "status"})["gateways"]}
    except Unreachable as error:
        return None, str(error)
    ready = [name for name, gateway in gateways.items() if gateway["ready"]]
    summary = (
        f"{record['state']} at {record['owner']}, standby {record['standby']}, ready: {', '.join(ready) or 'none'}"
    )
    for name, gateway in gateways.items():
        if name not in ready:
            summary += f"; {name} is not ready: {', '.join(gateway['not_ready'])}"
    settled = record["state"] == "ActiveHealthy" and owner in (None, record["owner"])
    if with_standby:
        settled = settled and record["owner"] in ready and record["standby"] in ready
    return (record if settled else None), summary


def _settling_s(lab: Lab) -> float:
    """How long the edge may probe a recovered gateway before it is ready. Waits for readiness get this much longer."""
    return (WINDOW + PROBE_SETTLED_AFTER) * lab.topology.profile.interval_ms / 1000


def wait_settled(
    lab: Lab, timeout_s: float, owner: str | None = None, with_standby: bool = True, *, poll_s: float = 0.05
) -> dict[str, Any]:
    """Wait until the pool is healthy, on gateway `owner` if given, and return its state and history.

    With `with_standby`, both owner and standby must also be ready, and the edge's time to probe a recovered gateway is
    added to `timeout_s`. Raises TimedOut with the last state seen.
    """
    last = ["nothing"]

    def probe() -> dict[str, Any] | None:
        record, last[0] = check_settled(lab, owner, with_standby)
        return record

    description = f"pool {lab.topology.pool} to be ActiveHealthy at {owner or 'any gateway'}"
    description += " with a ready standby" if with_standby else ""
    timeout_s += _settling_s(lab) if with_standby else 0
    try:
        return control.wait_for(description, probe, timeout_s, poll_s)
    except LabError as error:
        raise type(error)(f"{error}; last seen: {last[0]}") from error


def wait_ready(lab: Lab, timeout_s: float, *, poll_s: float = 0.05) -> None:
    """Wait until an orchestrator reports every gateway as ready. The timeout is extended as in `wait_settled`."""

    def probe() -> bool | None:
        try:
            gateways = query_orchestrator(lab, {"cmd": "status"})["gateways"]
        except Unreachable:
            return None
        return {gateway["name"] for gateway in gateways if gateway["ready"]}.issuperset(lab.topology.gateways) or None

    control.wait_for("every gateway to be ready", probe, timeout_s + _settling_s(lab), poll_s)


def wait_armed(lab: Lab, timeout_s: float, owner: str) -> dict[str, Any]:
    """Wait until the pool is healthy on gateway `owner` with a failover prepared on the edge; return its record.

    The timeout is extended as in `wait_settled`.
    """

    def probe() -> dict[str, Any] | None:
        record, _ = check_settled(lab, owner, with_standby=True)
        return record if record is not None and record["plan"] else None

    return control.wait_for(
        f"pool {lab.topology.pool} at {owner} to have a plan", probe, timeout_s + _settling_s(lab), 0.05
    )


def states_since(record: dict[str, Any], seq: int) -> tuple[str, ...]:
    """Return the states that the pool entered after history entry `seq`.

    Entries that leave the state unchanged, such as preparing a failover, are skipped.
    """
    return tuple(entry["to"] for entry in record["history"] if entry["seq"] > seq and entry["to"] != entry["from"])


def phases_since(record: dict[str, Any], seq: int) -> dict[str, float]:
    """Return the duration in ms of each failover phase recorded in a pool's history after entry number `seq`.

    Each duration comes from the clock of the host that measured it. The edge's own outage estimate is excluded: it
    arrives later, and the lab counts packets instead.
    """
    phases: dict[str, float] = {}
    for entry in record["history"]:
        if entry["seq"] > seq and entry.get("event") != PoolEvent.OUTAGE_MEASURED:
            phases |= entry["phases_ms"]
    return phases


def last_seq(record: dict[str, Any]) -> int:
    """Return the sequence number of the newest entry in a pool's history, or -1 if it is empty."""
    return max((int(entry["seq"]) for entry in record["history"]), default=-1)


@dataclass(frozen=True)
class Steering:
    """The gateways to which an edge maps a pool's prefixes, in its kernel routes, WireGuard AllowedIPs and BGP.

    `allowed` leaves out former owners, which may answer only their own connections.
    """

    routes: tuple[str, ...]
    allowed: tuple[str, ...]
    announced: tuple[str, ...]


def gateway_devices(lab: Lab, edge: str) -> dict[str, str]:
    """Map each of an edge's tunnel interfaces to its gateway's name, taken from the interface alias."""
    links = json.loads(lab.run_on(edge, "ip", "-j", "link"))
    return {
        link["ifname"]: link["ifalias"].removeprefix(ALIAS)
        for link in links
        if str(link.get("ifalias", "")).startswith(ALIAS)
    }


def steering(lab: Lab) -> Steering:
    """Return the gateways to which the running edges send the pool's traffic.

    If the edges disagree, the result is the union, with "nobody at EDGE" for an edge that has no gateway.
    """
    by_edge = {edge: steering_at(lab, edge) for edge in lab.topology.edges if edge in lab.pids()}

    def merged(of: Callable[[Steering], tuple[str, ...]]) -> tuple[str, ...]:
        names = {edge: of(view) for edge, view in by_edge.items()}
        if len(set(names.values())) == 1:
            return next(iter(names.values()))
        missing = {f"nobody at {edge}" for edge, gateways in names.items() if not gateways}
        return tuple(sorted(missing.union(*names.values())))

    return Steering(merged(lambda s: s.routes), merged(lambda s: s.allowed), merged(lambda s: s.announced))


def steering_at(lab: Lab, edge: str) -> Steering:
    """Read which gateways one edge sends the pool to, from its routes and WireGuard peers, merged over all prefixes.

    An interface without a bgplb alias is listed by its own name.
    """
    devices = gateway_devices(lab, edge)
    dumps = {
        name: parse_allowed_ips(lab.run_on(edge, "wg", "show", device, "dump")) for device, name in devices.items()
    }
    found = {prefix: steering_of(lab, edge, prefix, devices, dumps) for prefix in lab.topology.prefixes}
    return Steering(
        merge_gateways({prefix: seen.routes for prefix, seen in found.items()}),
        merge_gateways({prefix: seen.allowed for prefix, seen in found.items()}),
        merge_gateways({prefix: seen.announced for prefix, seen in found.items()}),
    )


def merge_gateways(names: Mapping[str, tuple[str, ...]]) -> tuple[str, ...]:
    """Return the union of the gateways in `names` (prefix -> gateways).

    If only some prefixes lack a gateway, "nobody for PREFIX" is added for each of them.
    """
    if len(set(names.values())) == 1:
        return next(iter(names.values()))
    missing = {f"nobody for {prefix}" for prefix, gateways in names.items() if not gateways}
    return tuple(sorted(missing.union(*names.values())))


def steering_of(
    lab: Lab, edge: str, prefix: str, devices: Mapping[str, str], dumps: Mapping[str, list[list[str]]]
) -> Steering:
    """Read which gateways an edge sends one prefix to. `dumps`: the peers' AllowedIPs on each gateway's tunnel."""

    def routed(table: str) -> tuple[str, ...]:
        family = "-6" if ":" in prefix else "-4"
        try:
            text = lab.run_on(edge, "ip", family, "-j", "route", "show", "table", table, "exact", prefix)
        except LabError as error:
            if "table does not exist" in str(error):
                return ()
            raise
        route_devices = [str(route.get("dev", route.get("type"))) for route in json.loads(text or "[]")]
        return tuple(sorted(devices.get(device, device) for device in route_devices))

    owners, allowed = routed("main"), [name for name, peers in dumps.items() for ips in peers if prefix in ips]
    if set(allowed) - set(owners):
        slots = (int(slot) for device in devices if (slot := device.rpartition("g")[2]).isdigit())
        former = {name for slot in slots for name in routed(str(RouteTable.FORMER_OWNERS[slot]))}
        allowed = [name for name in allowed if name in owners or name not in former]
    return Steering(owners, tuple(sorted(allowed)), routed(str(SIGNAL_TABLE)))


def parse_allowed_ips(dump: str) -> list[list[str]]:
    """Parse each peer's AllowedIPs from `wg show DEVICE dump`, skipping peers with neither endpoint nor handshake."""
    peers = []
    for line in dump.splitlines()[1:]:
        _, _, endpoint, allowed, handshake, *_ = line.split("\t")
        if endpoint != "(none)" or handshake != "0":
            peers.append(allowed.split(","))
    return peers


def leftovers_on(lab: Lab, gateway: str, reference: str) -> tuple[str, ...]:
    """Describe the pool's routes, AllowedIPs and policy rules that remain for `gateway` after it lost the pool.

    A policy rule counts as left over if the gateway `reference` does not have it.
    """
    leftovers = []
    for prefix in lab.topology.prefixes:
        if f"{prefix} " in bird_route(lab, gateway, prefix):
            leftovers.append(f"{gateway}'s BIRD still has {prefix}")
    view = steering(lab)
    for kind, names in (("a route", view.routes), ("AllowedIPs", view.allowed), ("an announcement", view.announced)):
        if gateway in names:
            leftovers.append(f"the edge still has {kind} for {lab.topology.pool} via {gateway}")
    extra = filterfalse(_BETWEEN_SUBNETS.match, bgplb_rules(lab, gateway) - bgplb_rules(lab, reference))
    leftovers += [f"{gateway} has a rule that {reference} lacks: {rule}" for rule in sorted(extra)]
    return tuple(leftovers)


def bird_route(lab: Lab, host: str, prefix: str) -> str:
    """Output of `show route PREFIX` from bgplb's BIRD on a host; empty if there is no route (reply code 8001)."""
    try:
        return control.run(["birdc", "-s", lab.socket_in(host, BGPLB_BIRD_SOCKET) or "", "show", "route", prefix])
    except LabError as error:
        if "Network not found" in str(error):
            return ""
        raise


def bgplb_rules(lab: Lab, host: str) -> set[str]:
    """Return bgplb's policy rules on a host, as iproute2 prints them."""
    lines = [line for family in ("-4", "-6") for line in lab.run_on(host, "ip", family, "-d", "rule").splitlines()]
    return {" ".join(line.split()) for line in lines if line.split()[-1:] == ["77"] and "proto" in line}


def add_foreign_objects(lab: Lab, hosts: Iterable[str]) -> None:
    """Add a policy rule, route and nftables table resembling bgplb's to each host, to test that it leaves them alone.

    The operator's BIRD on the edge has had a foreign static protocol from the start.
    """
    for host in hosts:
        prefix, table = FOREIGN_ROUTES[lab.host(host).role]
        lab.run_on(host, "ip", "rule", "add", "priority", str(FOREIGN_PRIORITY), "from", "198.18.99.0/24")
        lab.run_on(host, "ip", "route", "add", "unreachable", prefix, "table", table, "proto", "static")
        rules = f"table inet {FOREIGN_TABLE} {{\n chain c {{\n type filter hook input priority 5;\n accept\n }}\n}}\n"
        lab.run_on(host, "nft", "-f", "-", stdin=rules)


def foreign_objects(lab: Lab, hosts: Iterable[str]) -> dict[str, str]:
    """Return a listing of each rule, route and table from `add_foreign_objects`; empty for one that is gone."""
    listings: dict[str, str] = {}
    for host in hosts:
        prefix, table = FOREIGN_ROUTES[lab.host(host).role]
        commands = {
            "rule": ("ip", "-d", "rule", "show", "priority", str(FOREIGN_PRIORITY)),
            "route": ("ip", "-d", "route", "show", "table", table, "exact", prefix),
            "nft table": ("nft", "list", "table", "inet", FOREIGN_TABLE),
        }
        if lab.host(host).role is Role.EDGE:
            query = ("birdc", "-s", OPERATOR_BIRD_SOCKET, "show", "route", "protocol", "foreign_static")
            commands["BIRD protocol"] = query
        for kind, argv in commands.items():
            try:
                listings[f"{kind} on {host}"] = lab.run_on(host, *argv).strip()
            except LabError as error:
                if "No such file" not in str(error) and "table does not exist" not in str(error):
                    raise
                listings[f"{kind} on {host}"] = ""
    return listings
