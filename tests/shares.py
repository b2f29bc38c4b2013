"""How much of a long sweep `make check` and `make test` run; `make test-system` runs the rest."""

from collections.abc import Iterable
from typing import Any

import pytest


def first_in_check(count: int, values: Iterable[Any]) -> list[Any]:
    """The values as parameters of a test; those after the first `count` are marked `many`."""
    return [value if n < count else pytest.param(value, marks=pytest.mark.many) for n, value in enumerate(values)]
