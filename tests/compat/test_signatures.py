"""Calls that any release accepted still bind, and their results still unpack. signatures.py describes the entries."""

import re
from functools import reduce
from importlib import import_module
from inspect import Signature, isclass
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from dataplane.probe.service import CheckResult, Reach
from tests.compat.record_names import SIGNATURES, read_table
from tests.compat.signatures import parameters, result_type, tuple_lengths


def unpacks(kind, length):
    names = "".join(f"v{index}," for index in range(length))
    try:
        exec(f"{names} = value", {"value": tuple.__new__(kind, kind._fields)})
    except (TypeError, ValueError, AttributeError):
        return False
    return True


def accepts(value, words):
    """Whether the shortest and the longest released call bind, with each positional argument in its place."""
    renamed = getattr(value.__init__ if isclass(value) else value, "released_keywords", {})
    current = Signature(parameters(value))
    for call in (words, [word for word in words if "?" not in word]):
        names = {word: renamed.get(name := word.rstrip("=?"), name) for word in call}
        positional = [name for word, name in names.items() if "=" not in word]
        try:
            current.bind(*positional, **{name: None for word, name in names.items() if "=" in word})
        except TypeError:
            return False
        if list(current.parameters)[: len(positional)] != positional:
            return False
    return True


def holds(module, entry):
    path, mark, rest = re.split("([(:])", entry.removesuffix(")"))
    value = reduce(lambda owner, name: getattr(owner, name, None), path.split("."), module)
    words = rest.split(",") if rest else []
    if value is None:
        return False
    if mark == "(":
        return accepts(value, words)
    if isclass(value):
        return unpacks(value, int(rest))
    if hasattr(result := result_type(value), "_fields"):
        return unpacks(result, int(words[0]))
    return list(map(str, tuple_lengths(result))) == words


def test_no_released_call_needs_another_argument_and_every_released_tuple_unpacks():
    released = ((path, entry) for path, entries in read_table(SIGNATURES).items() for entry in sorted(entries))
    broken = [f"{path}.{entry}" for path, entry in released if not holds(import_module(path), entry)]
    assert not broken, "\n".join(broken)


class Point(NamedTuple):
    x: int
    y: int
    z: int = 0

    def split(self, *, at) -> list[tuple[int, int]]: ...


@pytest.mark.parametrize(
    ("kept", "broken"),
    [
        ("Point(x,y)", "Point(x)"),
        ("Point(x,y,z?)", "Point(x,y?)"),
        ("Point(x,y,z)", "Point(x,z,y)"),
        ("Point:3", "Point:2"),
        ("Point.split(at=)", "Point.split(at=?)"),
        ("Point.split:2", "Point.split:3"),
    ],
)
def test_the_comparison_notices_each_kind_of_break(kept, broken):
    module = SimpleNamespace(Point=Point)
    assert holds(module, kept)
    assert not holds(module, broken)


def test_a_tuple_that_has_grown_serves_the_programs_of_both_releases():
    result = CheckResult("refused", 503, Reach.RESET, 80)
    for _ in range(100):  # the interpreter specialises code that runs often
        error, status = result
        _, _, reach, port = result
        assert (error, status, reach, port) == tuple(result) == ("refused", 503, Reach.RESET, 80)
    assert [status for _, status in [result]] == [503]
    assert result == ("refused", 503) and result != ("refused", 500) and result != result._replace(port=81)
    assert CheckResult._make(["", 200]) in {CheckResult("", 200)}
    with pytest.raises(ValueError, match="too many"):
        _, _, _ = result
