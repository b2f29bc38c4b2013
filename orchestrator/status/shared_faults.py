"""Finds faults that all gateways have at once. Their cause is the server or a shared line, not a gateway."""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from fsm.health.causes import ALL_UNREACHABLE, Shutdown
from fsm.problems import Part
from fsm.text import name_list
from fsm.types import Health, Heartbeat, Probe, Session
from orchestrator.status.document import EdgeStatus, GatewayStatus, ObservationStatus, RawStatus, ReasonCode
from orchestrator.status.incidents import Reason
from orchestrator.status.reasons import reason_for


class Symptom(NamedTuple):
    """A symptom by which a fault that all gateways share is recognised.

    `{}` in the texts stands for the edges.
    """

    shows: Callable[[ObservationStatus, GatewayStatus], object]
    text: str
    fix: str


def is_silent(seen: ObservationStatus) -> bool:
    return seen.get("probe") == Probe.FAILING and not seen.get("lossy")


_CHECK_LINE = "check the gateways' router and internet line, then the network of {}"
_WAIT = "wait with 'bgplb status --wait 60'"
RETURNING = Symptom(
    lambda seen, _: seen.get("awaited"),
    "the tunnels of {} are recovering from a fault of the server or the line",
    _WAIT,
)
SYMPTOMS = (
    Symptom(
        lambda seen, _: is_silent(seen) and seen.get("family") == "IPv6" and seen.get("session") == Session.UP,
        "{} reaches no gateway over IPv6",
        "run 'bgplb doctor' on {}, then on a gateway",
    ),
    Symptom(
        lambda seen, _: is_silent(seen) and seen.get("session") == Session.UP,
        "the probes of {} pass through no gateway",
        "allow ICMP through the tunnels, on {} and on the gateways: see docs/guides/firewall.md",
    ),
    Symptom(
        lambda seen, gateway: is_silent(seen) and gateway.get("agent") == Heartbeat.FRESH,
        "all tunnels of {} are down, although the gateways are running",
        "allow WireGuard's UDP ports to {}, at its provider and on the gateways' router: see docs/guides/firewall.md",
    ),
    Symptom(
        lambda seen, _: is_silent(seen),
        ALL_UNREACHABLE,
        "check the gateways' power, router and internet line, then the network of {}",
    ),
    Symptom(
        lambda seen, _: seen.get("lossy") and seen.get("congested"),
        "the line between {} and all gateways is congested",
        "reduce the load, or shape it on the gateways' router",
    ),
    Symptom(lambda seen, _: seen.get("lossy"), "the line between {} and all gateways loses packets", _CHECK_LINE),
    Symptom(
        lambda seen, _: seen.get("full_size") == Probe.FAILING,
        "the line between {} and all gateways loses large packets",
        "lower tunnel.mtu in the EdgeGateway, or check the MTU of the gateways' router and of {}",
    ),
    Symptom(
        lambda seen, _: seen.get("new_connections") == Probe.FAILING,
        "new connections from {} are blocked on the way to all gateways",
        "check the firewall of {}, and rules that all gateways have: see docs/guides/firewall.md",
    ),
    Symptom(
        lambda seen, _: seen.get("session") in (Session.DOWN, Session.UNKNOWN),
        "{} has no BGP session with any gateway",
        "run 'bgplb doctor' on {}",
    ),
    Symptom(
        lambda _, gateway: gateway.get("agent") in (Heartbeat.STALE, Heartbeat.EXPIRED),
        "no gateway reports to etcd, although the tunnels of {} work",
        "check that the gateways can reach etcd's port: see docs/guides/firewall.md",
    ),
    Symptom(
        lambda seen, _: seen.get("probe") == Probe.PASSING and not seen["settled"],
        "all tunnels of {} have only just come up",
        _WAIT,
    ),
)
"""Most specific first."""


def shared_reasons(status: RawStatus) -> Iterator[Reason]:
    """Yield a reason for each symptom that edges see on all of their gateways, or on all of one LAN."""
    edges: dict[tuple[str, Symptom, tuple[str, ...]], list[str]] = {}
    for edge in status["edges"]:
        for found in _symptoms_by_lan(edge, status["gateways"]) if edge["agent"] == Heartbeat.FRESH else ():
            edges.setdefault(found, []).append(edge["name"])
    for (lan, symptom, gateways), names in edges.items():
        subject = names[0] if len(names) == 1 else f"each of {name_list(names)}"
        text, fix = symptom.text.format(subject), symptom.fix.format(subject)
        if lan:
            detail = f"on the LAN {lan}, {text}"
            yield reason_for(ReasonCode.SHARED_FAULT, {Part.LINE: gateways}, host=gateways[0], detail=detail, fix=fix)
        else:
            scopes = ({Part.ALL_TUNNELS: (name,), Part.LINE: gateways} for name in names)
            yield reason_for(ReasonCode.SHARED_FAULT, *scopes, host=names[0], detail=text, fix=fix)


def _symptoms_by_lan(edge: EdgeStatus, gateways: list[GatewayStatus]) -> Iterator[tuple[str, Symptom, tuple[str, ...]]]:
    """Yield the LAN, its symptom and the gateways that this explains. The LAN is "" if no one LAN explains it."""
    lans = {each["name"]: each.get("lan", "") for each in gateways if each["group"] == edge["group"]}
    found = _shared_symptom(edge, gateways)
    if found and (len(spanned := {lans[name] for name in found[1]}) > 1 or "" in spanned):
        yield "", *found
        return
    for lan in sorted(set(lans.values()) - {""}):
        if found := _shared_symptom(edge, [each for each in gateways if each.get("lan") == lan]):
            yield lan, *found


def _shared_symptom(edge: EdgeStatus, gateways: list[GatewayStatus]) -> tuple[Symptom, tuple[str, ...]] | None:
    """Return what the edge sees on all running gateways, if there are several, and the gateways that this explains."""
    running = (each for each in gateways if each["group"] == edge["group"] and not is_shut_down(each))
    paths = [(edge["gateways"][each["name"]], each) for each in running if each["name"] in edge["gateways"]]
    # A gateway that is dead beside a live one has a fault of its own.
    if any(not is_silent(seen) or gateway["ready"] for seen, gateway in paths):
        paths = [(seen, x) for seen, x in paths if x["judgement"] != Health.DEAD or seen.get("awaited")]
    for symptom in SYMPTOMS if len(paths) > 1 else ():
        if all(symptom.shows(*path) for path in paths):
            return symptom, tuple(gateway["name"] for _, gateway in paths)
    if any(RETURNING.shows(*path) for path in paths):
        returning = (x for seen, x in paths if seen.get("awaited") or not (seen["settled"] or is_silent(seen)))
        return RETURNING, tuple(gateway["name"] for gateway in returning)
    return None


def is_shut_down(gateway: GatewayStatus) -> bool:
    """Return whether the gateway's agent is stopping, or has stopped, on purpose."""
    return gateway["leaving"] or gateway.get("shutdown") == Shutdown.STOPPED
