"""Reads a running lab's state: orchestrators through their admin sockets, edges through routes and WireGuard.

A pool's owner is the gateway that serves its addresses. Its record is its state machine's entry in `fsm dump`. A plan
is a failover that the leader prepares in advance, for the edge to carry out on its own. An epoch is a number that rises
with each assignment of a pool to a gateway, so that stale ones can be rejected.
"""

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from bgplb_lab import control
from bgplb_lab.errors import LabError, Unreachable
from bgplb_lab.lab import Lab
from bgplb_lab.topology import OPERATOR_BIRD_SOCKET, OUR_BIRD_SOCKET, Role

from birdctl.render import SIGNAL_TABLE
from fsm.events import PoolEvent

HISTORY = 60
POD_RUN_FOLDER = "/dev/shm/run"  # noqa: S108
"""Where an orchestrator pod has its socket if the cluster has joined a server."""
ALIAS = "bgplb:"
FOREIGN_PRIORITY = 10085
FOREIGN_TABLE = "bgplb_other"
FOREIGN_ROUTES = {Role.EDGE: ("192.0.2.64/26", "main"), Role.GATEWAY: ("198.18.64.0/18", "10077")}


def replica(lab: Lab, request: dict[str, Any]) -> dict[str, Any]:
    """Send an admin request to each orchestrator until one replies; raises Unreachable if none does."""
    errors = []
    running = lab.pids()
    for name in lab.topology.orchestrators:
        path = f"/run/bgplb/{name}.sock"
        found = f"/proc/{running[name]}/root{path}" if name in running else None
        if nodes := lab.topology.kubelets:
            places = (path, f"{POD_RUN_FOLDER}/{name}.sock")
            found = next(filter(None, (lab.socket_in(node, place) for place in places for node in nodes)), None)
        if found is None:
            errors.append(f"{name} is off")
            continue
        try:
            answer = control.ask_socket(found, request)
        except Unreachable as failed:
            errors.append(str(failed))
            continue
        if "error" in answer:
            errors.append(f"{name}: {answer['error']}")
        elif answer.get("store", answer).get("age_ms", 0) < 0:
            errors.append(f"{name} has just started and has not read etcd yet")
        else:
            return answer
    raise Unreachable(f"no orchestrator answers: {'; '.join(errors)}")


def pool(lab: Lab) -> dict[str, Any]:
    """Return the pool's state and history, as in `bgplb fsm dump -o json`; raises Unreachable if it is unknown.

    The home lab has no pool of its own. There, this is the first pool that the user has exposed.
    """
    for machine in replica(lab, {"cmd": "dump", "history": HISTORY})["machines"]:
        if machine["type"] == "pool" and lab.topology.pool in ("", machine["name"]):
            return dict(machine)
    raise Unreachable(f"no orchestrator knows the pool {lab.topology.pool or 'of an exposed port'} yet")


def situation(lab: Lab, owner: str | None, with_standby: bool) -> tuple[dict[str, Any] | None, str]:
    """Return the pool's state and history if it is settled (otherwise None), and a one-line status for messages.

    Settled means ActiveHealthy on `owner`, or on any gateway if that is None. With `with_standby`, the orchestrator
    must also report owner and standby as ready.
    """
    try:
        machine = pool(lab)
        gateways = {gateway["name"]: gateway for gateway in replica(lab, {"cmd": "status"})["gateways"]}
    except Unreachable as not_yet:
        return None, str(not_yet)
    ready = [name for name, gateway in gateways.items() if gateway["ready"]]
    seen = (
        f"{machine['state']} at {machine['owner']}, standby {machine['standby']}, ready: {', '.join(ready) or 'none'}"
    )
    for name, gateway in gateways.items():
        if name not in ready:
            seen += f"; {name} is not ready: {', '.join(gateway['not_ready'])}"
    good = machine["state"] == "ActiveHealthy" and owner in (None, machine["owner"])
    if with_standby:
        good = good and machine["owner"] in ready and machine["standby"] in ready
    return (machine if good else None), seen


def wait_settled(lab: Lab, timeout_s: float, owner: str | None = None, with_standby: bool = True) -> dict[str, Any]:
    """Wait until the pool is healthy, on gateway `owner` if given, and return its state and history.

    With `with_standby`, both owner and standby must also be ready. Raises TimedOut with the last state seen.
    """
    last = ["nothing"]

    def probe() -> dict[str, Any] | None:
        machine, last[0] = situation(lab, owner, with_standby)
        return machine

    wanted = f"pool {lab.topology.pool} to be ActiveHealthy at {owner or 'any gateway'}"
    wanted += " with a ready standby" if with_standby else ""
    try:
        return control.wait_for(wanted, probe, timeout_s, 0.05)
    except LabError as late:
        raise type(late)(f"{late}; last seen: {last[0]}") from late


def wait_ready(lab: Lab, timeout_s: float) -> None:
    """Wait until an orchestrator reports every gateway as ready."""

    def probe() -> bool | None:
        try:
            gateways = replica(lab, {"cmd": "status"})["gateways"]
        except Unreachable:
            return None
        return {each["name"] for each in gateways if each["ready"]}.issuperset(lab.topology.gateways) or None

    control.wait_for("every gateway to be ready", probe, timeout_s, 0.05)


def wait_armed(lab: Lab, timeout_s: float, owner: str) -> dict[str, Any]:
    """Wait until the pool is healthy on gateway `owner` with a failover prepared on the edge; return its record.

    With several edges only `failover: PerEdge` prepares one; otherwise a ready standby is enough.
    """
    unplanned = len(lab.topology.edges) > 1 and not lab.topology.per_edge

    def probe() -> dict[str, Any] | None:
        machine, _ = situation(lab, owner, with_standby=True)
        return machine if machine is not None and (machine["plan"] or unplanned) else None

    return control.wait_for(f"pool {lab.topology.pool} at {owner} to have a plan", probe, timeout_s, 0.05)


def states_since(machine: dict[str, Any], seq: int) -> tuple[str, ...]:
    """Return the states that the pool entered after history entry `seq`.

    Entries that leave the state unchanged, such as preparing a failover, are skipped.
    """
    return tuple(entry["to"] for entry in machine["history"] if entry["seq"] > seq and entry["to"] != entry["from"])


def phases_since(machine: dict[str, Any], seq: int) -> dict[str, float]:
    """Return the duration in ms of each failover phase recorded in a pool's history after entry number `seq`.

    Each duration comes from the clock of the host that measured it. The edge's own outage estimate is excluded: it
    arrives later, and the lab counts packets instead.
    """
    phases: dict[str, float] = {}
    for entry in machine["history"]:
        if entry["seq"] > seq and entry.get("event") != PoolEvent.OUTAGE_MEASURED:
            phases |= entry["phases_ms"]
    return phases


def last_seq(machine: dict[str, Any]) -> int:
    """Return the sequence number of the newest entry in a pool's history, or -1 if it is empty."""
    return max((int(entry["seq"]) for entry in machine["history"]), default=-1)


@dataclass(frozen=True)
class Steering:
    """The gateways to which an edge maps a pool's prefixes, in its kernel routes, WireGuard AllowedIPs and BGP."""

    routes: tuple[str, ...]
    allowed: tuple[str, ...]
    announced: tuple[str, ...]


def gateway_devices(lab: Lab, edge: str) -> dict[str, str]:
    """Map each of an edge's tunnel interfaces to its gateway's name, taken from the interface alias."""
    links = json.loads(lab.inside(edge, "ip", "-j", "link"))
    return {
        link["ifname"]: link["ifalias"].removeprefix(ALIAS)
        for link in links
        if str(link.get("ifalias", "")).startswith(ALIAS)
    }


def steering(lab: Lab) -> Steering:
    """Return the gateways to which the running edges send the pool's traffic.

    If the edges disagree, the result is the union, with "nobody at EDGE" for an edge that has no gateway.
    """
    found = {edge: steering_at(lab, edge) for edge in lab.topology.edges if edge in lab.pids()}

    def merged(of: Callable[[Steering], tuple[str, ...]]) -> tuple[str, ...]:
        names = {edge: of(seen) for edge, seen in found.items()}
        if len(set(names.values())) == 1:
            return next(iter(names.values()))
        missing = {f"nobody at {edge}" for edge, who in names.items() if not who}
        return tuple(sorted(missing.union(*names.values())))

    return Steering(merged(lambda s: s.routes), merged(lambda s: s.allowed), merged(lambda s: s.announced))


def steering_at(lab: Lab, edge: str) -> Steering:
    """Read which gateways one edge sends the pool to, from its routes and WireGuard peers, merged over all prefixes.

    An interface without a bgplb alias is listed by its own name.
    """
    devices = gateway_devices(lab, edge)
    dumps = {name: believed(lab.inside(edge, "wg", "show", device, "dump")) for device, name in devices.items()}
    found = {prefix: steering_of(lab, edge, prefix, devices, dumps) for prefix in lab.topology.prefixes}
    return Steering(
        agreed({prefix: seen.routes for prefix, seen in found.items()}),
        agreed({prefix: seen.allowed for prefix, seen in found.items()}),
        agreed({prefix: seen.announced for prefix, seen in found.items()}),
    )


def agreed(names: Mapping[str, tuple[str, ...]]) -> tuple[str, ...]:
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
            text = lab.inside(edge, "ip", family, "-j", "route", "show", "table", table, "exact", prefix)
        except LabError as absent:
            if "table does not exist" in str(absent):
                return ()
            raise
        found = [str(route.get("dev", route.get("type"))) for route in json.loads(text or "[]")]
        return tuple(sorted(devices.get(device, device) for device in found))

    allowed = [gateway for gateway, peers in dumps.items() for ips in peers if prefix in ips]
    return Steering(routed("main"), tuple(sorted(allowed)), routed(str(SIGNAL_TABLE)))


def believed(dump: str) -> list[list[str]]:
    """Parse each peer's AllowedIPs from `wg show DEVICE dump`, skipping peers with neither endpoint nor handshake."""
    peers = []
    for line in dump.splitlines()[1:]:
        _, _, endpoint, allowed, handshake, *_ = line.split("\t")
        if endpoint != "(none)" or handshake != "0":
            peers.append(allowed.split(","))
    return peers


def left_on(lab: Lab, gateway: str, like: str) -> tuple[str, ...]:
    """Describe the pool's routes, AllowedIPs and policy rules that remain for `gateway` after it lost the pool.

    A policy rule counts as left over if the gateway `like` does not have it.
    """
    left = []
    for prefix in lab.topology.prefixes:
        if f"{prefix} " in bird_route(lab, gateway, prefix):
            left.append(f"{gateway}'s BIRD still has {prefix}")
    seen = steering(lab)
    for what, names in (("a route", seen.routes), ("AllowedIPs", seen.allowed), ("an announcement", seen.announced)):
        if gateway in names:
            left.append(f"the edge still has {what} for {lab.topology.pool} via {gateway}")
    extra = our_rules(lab, gateway) - our_rules(lab, like)
    left += [f"{gateway} has a rule that {like} lacks: {rule}" for rule in sorted(extra)]
    return tuple(left)


def bird_route(lab: Lab, machine: str, prefix: str) -> str:
    """Output of `show route PREFIX` from bgplb's BIRD on a host; empty if there is no route (reply code 8001)."""
    try:
        return control.run(["birdc", "-s", lab.socket_in(machine, OUR_BIRD_SOCKET) or "", "show", "route", prefix])
    except LabError as absent:
        if "Network not found" in str(absent):
            return ""
        raise


def our_rules(lab: Lab, machine: str) -> set[str]:
    """Return bgplb's policy rules on a host, as iproute2 prints them."""
    lines = [line for family in ("-4", "-6") for line in lab.inside(machine, "ip", family, "-d", "rule").splitlines()]
    return {" ".join(line.split()) for line in lines if line.split()[-1:] == ["77"] and "proto" in line}


def plant_foreign(lab: Lab, machines: Iterable[str]) -> None:
    """Add a policy rule, route and nftables table resembling bgplb's to each host, to test that it leaves them alone.

    The operator's BIRD on the edge has had a foreign static protocol from the start.
    """
    for machine in machines:
        prefix, table = FOREIGN_ROUTES[lab.machine(machine).role]
        lab.inside(machine, "ip", "rule", "add", "priority", str(FOREIGN_PRIORITY), "from", "198.18.99.0/24")
        lab.inside(machine, "ip", "route", "add", "unreachable", prefix, "table", table, "proto", "static")
        rules = f"table inet {FOREIGN_TABLE} {{\n chain c {{\n type filter hook input priority 5;\n accept\n }}\n}}\n"
        lab.inside(machine, "nft", "-f", "-", stdin=rules)


def foreign(lab: Lab, machines: Iterable[str]) -> dict[str, str]:
    """Return a listing of each third-party rule, route and table from `plant_foreign`; empty for one that is gone."""
    found: dict[str, str] = {}
    for machine in machines:
        prefix, table = FOREIGN_ROUTES[lab.machine(machine).role]
        commands = {
            "rule": ("ip", "-d", "rule", "show", "priority", str(FOREIGN_PRIORITY)),
            "route": ("ip", "-d", "route", "show", "table", table, "exact", prefix),
            "nft table": ("nft", "list", "table", "inet", FOREIGN_TABLE),
        }
        if lab.machine(machine).role is Role.EDGE:
            query = ("birdc", "-s", OPERATOR_BIRD_SOCKET, "show", "route", "protocol", "foreign_static")
            commands["BIRD protocol"] = query
        for what, argv in commands.items():
            try:
                found[f"{what} on {machine}"] = lab.inside(machine, *argv).strip()
            except LabError as gone:
                if "No such file" not in str(gone) and "table does not exist" not in str(gone):
                    raise
                found[f"{what} on {machine}"] = ""
    return found
