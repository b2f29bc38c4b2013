"""Compares the surviving mutants with the list of equivalent ones."""

import json
import tomllib
from collections.abc import Collection, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import NamedTuple

EQUIVALENT = Path(__file__).with_name("equivalent.toml")


class Result(NamedTuple):
    """A mutant and the test that killed it, or None if it survived."""

    path: str
    line: int
    name: str
    killer: str | None


def load(file: Path) -> list[Result]:
    return [Result(*each) for each in json.loads(file.read_text())] if file.exists() else []


def save(file: Path, results: Sequence[Result]) -> None:
    file.write_text(json.dumps(results, indent=1))


def equivalents(group: str) -> list[str]:
    """Return the names of the group's mutants that cannot change behaviour."""
    return [name for entry in tomllib.loads(EQUIVALENT.read_text()).get(group, ()) for name in entry["mutants"]]


def problems(results: Sequence[Result], equivalent: Collection[str]) -> list[str]:
    """Describe each survivor that is not listed as equivalent, and each listed mutant that did not survive."""
    unlisted = [each for each in results if each.killer is None and each.name not in equivalent]
    found = [f"survived at {each.path}:{each.line}\n    {each.name}" for each in unlisted]
    for name in equivalent:
        killers = [each.killer for each in results if each.name == name]
        if not killers:
            similar = get_close_matches(name, [each.name for each in unlisted], n=1, cutoff=0.5)
            hint = f"\n  the most similar survivor is\n    {similar[0]}" if similar else ""
            found.append(f"stale entry in {EQUIVALENT.name}: no such mutant\n    {name}{hint}")
        elif all(killers):
            found.append(f"stale entry in {EQUIVALENT.name}: killed by {killers[0]}\n    {name}")
    return found


def summary(group: str, results: Sequence[Result], equivalent: Collection[str]) -> str:
    survivors = [each for each in results if each.killer is None]
    listed = sum(each.name in equivalent for each in survivors)
    killed = len(results) - len(survivors)
    return f"{group}: {len(results)} mutants, {killed} killed, {listed} equivalent, {len(survivors) - listed} surviving"
