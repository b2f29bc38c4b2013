"""Turns an entry of the problem catalogue into a verdict's reason about particular pools and hosts."""

from collections.abc import Collection, Iterable, Mapping

from fsm._problems import REASONS, Part, Problem
from orchestrator.status.incidents import Effect, Reason

Scope = Mapping[Part, Collection[str | None]]
"""Whose parts a problem concerns. A part that is left out neither explains the problem nor is broken by it."""

SITE: Scope = {Part.LEADER: [None], Part.HEARTBEATS: [None]}


def gateway_scope(name: str | None) -> Scope:
    return dict.fromkeys((Part.LINE, Part.SESSION, Part.FORWARDING, Part.LAN, Part.READINESS), (name,))


def reason_for(
    code: str, *scopes: Scope, problem: Problem | None = None, decisive: bool = False, **values: str
) -> Reason:
    """Return the reason for `problem`, by default the entry for `code`. Each affected pool or host has one of `scopes`.

    `values` fill in the entry's texts. A `brief` or `fix` among them replaces the entry's, unless it is empty.
    """
    problem = problem or REASONS[code]
    values["brief"] = values.get("brief") or problem.brief.format_map(values)
    return Reason(
        problem.layer,
        code,
        problem.text.format_map(values),
        values["brief"],
        values.get("host", ""),
        decisive,
        breaks=list(dict.fromkeys(effect for scope in scopes for effect in _effects(problem.breaks, scope))),
        follows=[_effects(problem.causes, scope) for scope in scopes],
        fix=values.get("fix") or problem.fix.format_map(values),
    )


def _effects(parts: Iterable[Part], scope: Scope) -> list[Effect]:
    return [(part, name) for part in parts for name in scope.get(part, ())]
