"""Folds the events that wait for a recipient into one message, so that no old one delays or follows the newest."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from orchestrator.notify.events import Event, Move, message


def combined_message(waiting: Sequence[Event]) -> dict[str, Any]:
    """Return the message of the last event, with a line for each earlier one and the latest move of each pool."""
    *older, newest = waiting
    combined = message(newest)
    if not older:
        return combined
    missed = [message(event) for event in older]
    lines = [f"{each['event']['time'][:19].replace('T', ' ')} UTC {each['title']}" for each in missed]
    kind = "change" if any(event.kind == "change" for event in older) else newest.kind
    event = message(replace(newest, kind=kind, moves=_latest_moves(waiting)))["event"]
    return combined | {
        "message": "\n".join([combined["message"], "", "Earlier messages that could not be delivered:", *lines]),
        "event": event | {"missed": [each["event"] for each in missed]},
    }


def _latest_moves(events: Sequence[Event]) -> tuple[Move, ...]:
    moves = [move for event in events for move in event.moves]
    latest = {pool: index for index, move in enumerate(moves) for pool in move.subjects}
    kept = (move.of([p for p in move.subjects if latest[p] == index]) for index, move in enumerate(moves))
    return tuple(move for move in kept if move.pools)
