"""Write docs/reference/problems.md from the problem catalogue: `python docs/generate_problems.py`."""

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from fsm.problems import CONDITIONS, FAULTS, NOT_READY, PRECONDITIONS, REASONS, WARNINGS, Level, Problem, default_fix
from orchestrator.status.shared_faults import RETURNING, SYMPTOMS

FILE = Path(__file__).resolve().parent / "reference" / "problems.md"

PAGE = """# Problems

Generated from the catalogue in `fsm/problems` (`make docs`); do not edit.

This page lists the codes in `bgplb status -o json`, with the fixes that `bgplb doctor` prints. Words in capitals stand
for your own names. A daemon of another version may send other codes, which are shown with its message. To start from a
symptom, see [Troubleshooting](../guides/troubleshooting.md).

The severity is the [verdict](../guides/status.md#the-verdict) that a problem gives by itself; a note
leaves it OK. If one of its causes affects the same pool or host, a problem is listed under that cause, and `doctor`
prints the fix of the cause.

## Reasons

These appear in `verdict.reason_codes`. A code with several rows has several cases.

{reasons}

### Shared faults

{shared}

## Pool conditions

These are the `type` of a pool's `conditions`. They can also appear in `verdict.reason_codes`, except for the notes.

{conditions}

## Faults

These are the `kind` of a host's `faults`, and give the reason `PathFault`. The agent may give the exact command. A
fault is an OUTAGE only if it is [certain](faults.md#faults) and on a pool's current path, and DEGRADED otherwise.

{faults}

## Host warnings

These are the `kind` of the status's `warnings`. A warning is a note until it becomes
[urgent](checks.md#host-thresholds), and then gives the reason `HostWarning`.

{warnings}

## Why a gateway is not ready

These appear in a gateway's `not_ready_codes`.

{not_ready}

### Preconditions

A gateway's own status names the precondition that fails.

{preconditions}
"""

UNDER_SYSTEMD = {
    "log": "journalctl -u bgplb-node-agent",
    "bird_log": "journalctl -u bgplb-bird",
    "restart_bird": "systemctl restart bgplb-bird",
}


def causes_of(key: str) -> list[str]:
    """Return the keys of the other reasons, conditions and faults that break a part which would explain this one."""
    problems = REASONS | CONDITIONS | FAULTS
    parts = set(problems[key].causes)
    return [other for other, problem in problems.items() if other != key and parts.intersection(problem.breaks)]


def generated() -> dict[Path, str]:
    """The generated file with the text that it must have."""
    symptoms = ((each.text.format("EDGE"), each.fix.format("EDGE")) for each in (*SYMPTOMS, RETURNING))
    text = PAGE.format(
        reasons=_problems(REASONS, "severity", "meaning", "fix", "causes"),
        shared=_table(("message", "fix"), symptoms),
        conditions=_problems(CONDITIONS, "severity", "meaning", "fix", "causes"),
        faults=_problems(FAULTS, "severity", "meaning", "fix"),
        warnings=_problems(WARNINGS, "meaning", "fix"),
        not_ready=_problems(NOT_READY, "meaning"),
        preconditions=_problems(PRECONDITIONS, "meaning", "fix"),
    )
    return {FILE: text}


def _problems(problems: Mapping[str, Problem], *columns: str) -> str:
    rows = ((_code(key), *(_cell(column, key, problem) for column in columns)) for key, problem in problems.items())
    return _table(("code", *columns), rows)


def _code(key: str) -> str:
    return f"`{key.partition('/')[0]}`"


def _cell(column: str, key: str, problem: Problem) -> str:
    if column == "meaning":
        return problem.meaning
    if column == "severity":
        return "note" if problem.severity is Level.OK else problem.severity
    if column == "causes":
        # `fold` never puts a reason under one of a later layer.
        earlier = (x for x in causes_of(key) if x in FAULTS or (REASONS | CONDITIONS)[x].layer <= problem.layer)
        return ", ".join(dict.fromkeys(_code("PathFault" if each in FAULTS else each) for each in earlier))
    if key == "SharedFault":
        return "see [below](#shared-faults)"
    fix = re.sub(r"{(\w+)}", lambda field: UNDER_SYSTEMD.get(field[1], field[1].upper()), problem.fix)
    return fix or ("" if problem.severity is Level.OK else default_fix(problem.layer, "HOST"))


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(map(_markdown, row))} |" for row in (head, ["---"] * len(head), *rows))


def _markdown(text: str) -> str:
    """Turn a message's commands into code, and the pages that it names into links."""
    text = re.sub(r"(?<!\w)'([^']+)'", r"`\1`", text)
    text = re.sub(r"(^|: )((?:bgplb|systemctl) [\w -]+)$", r"\1`\2`", text)
    return re.sub(r"docs/([\w/-]+\.md)(#[\w-]+)?", r"[\1](../\1\2)", text)


def main() -> None:
    """Write it."""
    for path, text in generated().items():
        path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
