"""Formats a pool's history. A "story" is the sequence of transitions that make up one move, hold or deletion."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from orchestrator.status.document import Transition
from orchestrator.status.units import duration
from orchestrator.status.verdict import unwell

BOOKKEEPING = frozenset({"PlanOutdated"})
"""Events that only update an edge's failover plan and do not affect traffic."""


def reason(cause: str, evidence: Mapping[str, str]) -> str:
    """Format why a pool changed state: the failing gateway health signals, such as "bfd down", then `cause`."""
    bad = unwell(evidence)
    seen = [f"seen by {evidence['edge']}"] if "edge" in evidence else []
    return f"{', '.join([*bad, *seen])} ({cause})" if bad else cause


def told(history: Sequence[Transition], *, wide: bool) -> list[str]:
    """Format a pool's state transitions as lines, oldest first, with a heading for each move or failover pause.

    `wide` adds sequence numbers, epochs, etcd revisions and failover plan updates.
    """
    lines: list[str] = []
    for story in _group_transitions(history):
        first = story[0]
        lines.append(f"{day(first)}  {_headline(story)}{_outage(story)}: {reason(first['cause'], first['evidence'])}")
        steps = story if wide else [entry for entry in story if entry["event"] not in BOOKKEEPING]
        lines += [_step(entry, first=entry is first, wide=wide) for entry in steps]
    return lines


def summaries(machines: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Summarise the moves, failover pauses, deletions and service changes in `machines` (`fsm dump`), oldest first."""
    found: list[dict[str, Any]] = []
    for machine in machines:
        found += _service_summaries(machine["name"], machine.get("service_changes", ()), machine.get("state", ""))
        for story in _group_transitions(machine["history"]):
            first, last = story[0], story[-1]
            if all(entry["event"] in BOOKKEEPING for entry in story):
                continue
            found.append(
                {
                    "at": first["at"],
                    "machine": machine["name"],
                    "what": _headline(story),
                    "moved": bool(first["owner"]) and _destination(story) not in (None, first["owner"]),
                    "outage_ms": _longest_ms(story) or None,
                    "why": reason(first["cause"], first["evidence"]),
                    "state": last["to"],
                    "phases_ms": {name: ms for entry in story for name, ms in entry["phases_ms"].items()},
                }
            )
    return sorted(found, key=lambda story: story["at"] or "")


def _service_summaries(pool: str, changes: Iterable[Mapping[str, Any]], state: str) -> Iterator[dict[str, Any]]:
    for change in changes:
        yield {
            "at": change["at"],
            "machine": pool,
            "what": "service up" if change["up"] else "service down",
            "moved": False,
            "outage_ms": change["down_ms"],
            "why": change["cause"],
            "state": state,
            "phases_ms": {},
        }


def order(asked: Mapping[str, Any]) -> str:
    """Format an operator request as one line, noting if it was refused or is still pending."""
    what = f"{asked['verb']} {asked['subject']}" + (f" to {asked['target']}" if asked["target"] else "")
    outcome = (
        "" if asked["accepted"] else f" -> refused: {asked['answer']}" if asked["answer"] else " -> not answered yet"
    )
    return f"{day(asked)}  {what} by {asked['by'] or 'unknown'}: {asked['reason']}{outcome}"


def _group_transitions(history: Sequence[Transition]) -> Iterable[list[Transition]]:
    """Split a pool's history into lists of transitions, yielding one list per move, failover pause or deletion.

    A list starts when the pool leaves a stable state, or starts another move before settling.
    """
    story: list[Transition] = []
    for entry in history:
        moves_on = bool(story) and entry["owner"] != story[0]["owner"] and entry["target"] not in (None, entry["owner"])
        if story and (entry["begins"] or moves_on):
            yield story
            story = []
        story.append(entry)
    if story:
        yield story


def _destination(story: Sequence[Transition]) -> str | None:
    """Return the gateway to which the transitions in `story` move the pool, or None if its owner stays the same."""
    last = story[-1]
    gateway = last["target"] or last["owner"]
    return gateway if gateway != story[0]["owner"] else None


def _headline(story: Sequence[Transition]) -> str:
    owner = story[0]["owner"] or "nobody"
    if story[0]["event"] == "DeleteRequested":
        return "deleted" if story[-1]["event"] == "PathsRemoved" else f"Terminating, owner {owner}"
    if destination := _destination(story):
        return f"{owner} -> {destination}"
    return f"{story[0]['to']}, owner {owner}"


def _outage(story: Iterable[Transition]) -> str:
    longest_ms = _longest_ms(story)
    return f", outage about {duration(longest_ms)}" if longest_ms else ""


def _longest_ms(story: Iterable[Transition]) -> float:
    return max((entry["phases_ms"].get("outage_estimate", 0.0) for entry in story), default=0.0)


def day(entry: Mapping[str, Any]) -> str:
    """Format the timestamp of a transition or operator request as "YYYY-MM-DD HH:MM:SS" in UTC."""
    return str(entry["at"] or "at an unknown time")[:19].replace("T", " ")


def _step(entry: Transition, *, first: bool, wide: bool) -> str:
    """Format one transition as a line, aiming for 80 columns."""
    phases = [f"{name.replace('_', ' ')} {value:.1f} ms" for name, value in entry["phases_ms"].items()]
    details = [] if first else [reason(entry["cause"], entry["evidence"])]
    if wide:
        details.append(f"seq {entry['seq']}, epoch {entry['epoch']}, revision {entry['revision']}")
    time = (entry["at"] or "")[11:23]
    return f"  {time:<12}  {entry['to']:<18}  {entry['event']:<16}  {'; '.join([*details, *phases])}".rstrip()
