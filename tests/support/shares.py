"""How much of a long sweep `make check` and `make test` run; `make test-system` runs the rest."""

from collections.abc import Callable, Iterable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis.strategies import SearchStrategy


def first_in_check(count: int, values: Iterable[Any]) -> list[Any]:
    """The values as parameters of a test; those after the first `count` are marked `many`."""
    return [value if n < count else pytest.param(value, marks=pytest.mark.many) for n, value in enumerate(values)]


def given_in_shares(*strategies: SearchStrategy[Any], examples: int = 100) -> Callable[..., Any]:
    """Like `given`, for a costly test without fixtures: `make test` tries only a fifth of the examples."""

    def decorate(test: Callable[..., None]) -> Callable[[int], None]:
        @pytest.mark.parametrize("count", first_in_check(1, [examples // 5, examples]))
        def run(count: int) -> None:
            settings(max_examples=count)(given(*strategies)(test))()

        return run

    return decorate
