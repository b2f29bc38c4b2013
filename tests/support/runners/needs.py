"""Finds out whether a test is pure, that is, whether it starts no program and runs no daemon in real time.

Servers, namespaces, builds and downloads all take a program. `is_pure` reads the code of a test, its fixtures
and their helpers. It does not follow calls into the product, so `refusing_programs` checks its answer at run time.
"""

import functools
import inspect
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import NoReturn

import bgplb_lab
import pytest
import uvloop

IMPURE_NAMES = {
    *("subprocess", "create_subprocess_exec", "multiprocessing", "fork"),
    "run_jobs",  # starts the product's sender of notifications
    *("getfixturevalue", "exec_module"),  # these run code that is not known in advance
    "RealClock",  # daemons within the test's process wait for their timers and leases
}
HELPER_FOLDERS = (str(Path(__file__).parent), *bgplb_lab.__path__)


def is_pure(item: pytest.Function) -> bool:
    """Whether neither the test nor its parameters and fixtures lead to code that names one of `IMPURE_NAMES`."""
    fixtures = [each for overrides in item._fixtureinfo.name2fixturedefs.values() for each in overrides]
    # The automatic fixtures of a conftest.py serve every test of a folder, so they tell nothing about this one.
    chosen = [each.func for each in fixtures if not (each._autouse and each.func.__module__.endswith("conftest"))]
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    return not any(map(_is_impure, _helpers([item.function, *chosen, *parameters])))


@functools.cache
def _is_impure(start: FunctionType) -> bool:
    seen, waiting = {start}, [start]
    while waiting:
        names, helpers = _references(waiting.pop())
        if names & IMPURE_NAMES:
            return True
        waiting += helpers - seen
        seen |= helpers
    return False


@functools.cache
def _references(helper: FunctionType) -> tuple[set[str], set[FunctionType]]:
    """Return the names in a function's code and the helpers behind them."""
    names = set(_names(helper.__code__))
    values = [helper.__globals__.get(name) for name in names]
    modules = [each for each in values if isinstance(each, ModuleType)]
    values += [vars(module).get(name) for module in modules for name in names]
    return names, set(_helpers(values))


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)


def _helpers(values: Iterable[object]) -> Iterator[FunctionType]:
    """Yield the functions of the tests and the lab among `values`. A class stands for all of its methods."""
    for value in values:
        members = [x for base in value.__mro__ for x in vars(base).values()] if isinstance(value, type) else [value]
        for function in map(inspect.unwrap, filter(inspect.isroutine, members)):
            if isinstance(function, FunctionType) and function.__code__.co_filename.startswith(HELPER_FOLDERS):
                yield function


@contextmanager
def refusing_programs() -> Iterator[None]:
    """Fail the running test instead of starting a program."""

    def refuse(*_: object, **__: object) -> NoReturn:
        pytest.fail(
            "this test looks pure (tests/support/runners/needs.py), but starts a program: give it the marker `system`"
        )

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess.Popen, "__init__", refuse)
        patch.setattr(uvloop.Loop, "subprocess_exec", refuse)
        yield
