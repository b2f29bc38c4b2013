"""Shortens long lists of names and problems for display."""

from collections import Counter
from collections.abc import Iterable, Sequence

SHOWN = 8
"""The maximum number of names in a message."""


def few(names: Iterable[str], empty: str = "none") -> str:
    """Join the first eight names in sorted order and count the rest; returns `empty` if there are none."""
    ordered = sorted(names)
    shown = ", ".join(ordered[:SHOWN]) or empty
    return f"{shown} and {len(ordered) - SHOWN} more" if len(ordered) > SHOWN else shown


LISTED = 50
"""The maximum number of problems listed individually."""


def listed(problems: Sequence[str]) -> list[str]:
    """Deduplicate problems and keep at most fifty, round-robin by source so that a noisy source hides no other.

    The source is the text before the colon or, for a store key, the prefix common to its writer's keys.
    """
    found = list(dict.fromkeys(problems))
    if len(found) <= LISTED:
        return found
    counts: Counter[str] = Counter()
    rounds: list[int] = []
    for problem in found:
        source = problem.split(": ", 1)[0].rsplit("/", 2)[0]
        rounds.append(counts[source])
        counts[source] += 1
    chosen = sorted(sorted(range(len(found)), key=rounds.__getitem__)[:LISTED])
    return [*(found[index] for index in chosen), f"and {len(found) - LISTED} more problems"]
