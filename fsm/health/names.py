"""Compares what a pool's gateways report about the host names in its forwards.

No condition moves a pool. A gateway without an address fails the pool's health check, which does.
"""

from collections.abc import Iterable, Iterator, Mapping

from fsm.health.gateway import GatewayView
from fsm.records import Condition, EdgeGatewaySpec, NodePoolReport, PoolSpec
from fsm.records.backends import NameAnswer, NameKey, NameProblem, named_targets
from fsm.text import name_list
from fsm.types import NAME_DISPUTED, NAME_OUTDATED, NAME_UNRESOLVED

NAME_CONDITIONS = (NAME_UNRESOLVED, NAME_OUTDATED, NAME_DISPUTED)
Answers = Mapping[NameKey, Mapping[str, NameAnswer]]
"""For each name, by gateway."""


def current_answers(
    spec: PoolSpec, gateways: Mapping[str, GatewayView], reports: Mapping[str, NodePoolReport]
) -> Answers:
    """Return the answers of the live ones of `gateways`, which are those that may hold the pool."""
    found: dict[NameKey, dict[str, NameAnswer]] = {key: {} for key in named_targets(spec.forwards)}
    for gateway, report in sorted(reports.items()) if found else ():
        if gateway in gateways and gateways[gateway].heartbeat_fresh:
            for each in (answer for answer in report.names if answer.key in found):
                found[each.key][gateway] = each
    return found


def name_conditions(owner: str, answers: Answers, group: EdgeGatewaySpec | None) -> list[Condition]:
    """Return at most one condition of each type. A DNS outage gives none: each gateway warns of that itself."""
    if not answers:
        return []
    every = [(gateway, each) for by_gateway in answers.values() for gateway, each in by_gateway.items()]
    lacking = [(gateway, each) for gateway, each in every if not each.address]
    outdated = [(x, each) for x, each in every if each.address and each.problem not in ("", NameProblem.NO_ANSWER)]
    found = [Condition(NAME_UNRESOLVED, lacking[0][1].problem, _describe(lacking))] if lacking else []
    if outdated:
        found.append(Condition(NAME_OUTDATED, outdated[0][1].problem, _describe(outdated)))
    if disputes := list(_disputes(answers, owner, group)):
        found.append(Condition(NAME_DISPUTED, "DifferentAddresses", "; ".join(disputes)))
    return found


def comparable_reports(reports: Mapping[str, NodePoolReport]) -> Mapping[str, NodePoolReport]:
    """Leave out the standbys that have only just changed to an address which the owner does not have yet.

    Gateways ask at different moments, and the pool must not move because a standby was first.
    """
    owners = [each for report in reports.values() if report.announcing for each in report.names]
    if not owners:
        return reports

    def is_ahead(answer: NameAnswer) -> bool:
        return answer.is_new and any(each.key == answer.key and each.address != answer.address for each in owners)

    return {name: x for name, x in reports.items() if x.announcing or not any(map(is_ahead, x.names))}


def _describe(pairs: Iterable[tuple[str, NameAnswer]]) -> str:
    gateways: dict[tuple[str, str, str], list[str]] = {}
    for gateway, each in pairs:
        gateways.setdefault((each.name, each.address, each.detail), []).append(gateway)
    return "; ".join(
        f"{name} {f'stays at {address}' if address else 'has no address'} on {name_list(members)}: {detail}"
        for (name, address, detail), members in gateways.items()
    )


def disputing_gateways(owner: str, answers: Answers, group: EdgeGatewaySpec | None) -> set[str]:
    """Return the gateways that would send the clients of a name to another host than `owner` does."""
    return {other for each in answers.values() for one, other in _disagreements(each, group) if one == owner}


def _disagreements(by_gateway: Mapping[str, NameAnswer], group: EdgeGatewaySpec | None) -> Iterator[tuple[str, str]]:
    """Gateways on different LANs are not compared: each house has its own DNS, and its own host of that name."""
    lans = {gateway: lan.name for lan in (group.lans if group else ()) for gateway in lan.gateways}
    known = {gateway: each for gateway, each in by_gateway.items() if each.address}
    return (
        (one, other)
        for one in known
        for other in known
        if not known[one].agrees_with(known[other])
        if one not in lans or other not in lans or lans[one] == lans[other]
    )


def _disputes(answers: Answers, owner: str, group: EdgeGatewaySpec | None) -> Iterator[str]:
    for (name, _), by_gateway in answers.items():
        disputed = {one for one, _ in _disagreements(by_gateway, group)}
        users: dict[str, list[str]] = {}
        for gateway in sorted(disputed, key=lambda each: (each != owner, each)):
            users.setdefault(by_gateway[gateway].address, []).append(gateway)
        if users:
            yield f"{name} is {', but '.join(f'{address} on {name_list(x)}' for address, x in users.items())}"
