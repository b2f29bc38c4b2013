"""Runs the mutants of one group against its tests. Start it in the copy of the project, as __main__.py does.

The tests are collected once. For each mutant a forked child replaces the code of the changed function and runs the
tests that reach the changed statement, until one fails. That misses code that runs on import and results that
are cached. So if none fails, the mutant is written to its file, and another child imports the project again and runs
all of the group's tests.
"""

import gc
import json
import os
import resource
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from importlib.util import cache_from_source
from pathlib import Path
from types import CodeType, FrameType, FunctionType
from typing import Any, NoReturn

import pytest
from hypothesis import Phase, settings

from tests.support.mutants import sandbox
from tests.support.mutants.generate import Mutant, mutants
from tests.support.mutants.report import Result, load, save
from tests.support.mutants.targets import GROUPS, Group

PYTEST = ("-m", "not system and not chaos and not many", "--assert=plain", "--capture=no", "--basetemp=../tmp")
WITHOUT = ("-p", "no:cacheprovider", "-p", "no:hypothesispytest", "-p", "no:faulthandler")
MEMORY_LIMIT = 4 << 30
"""Bytes of address space for a mutant, which may allocate in an endless loop."""
IMPORT_CPU_S = 30
SAVE_EVERY = 20
"""Mutants between two saves of the results, from which `--survivors` resumes an interrupted run."""


class BrokenRunError(Exception):
    """The tests fail without a mutant, or the runner itself failed."""


@dataclass
class Baseline:
    """The CPU time of one test without a mutant, and the lines of each target file that it ran."""

    cpu_s: float = 0
    lines: dict[str, list[int]] = field(default_factory=dict)


class Child:
    """A forked process that runs tests and exits at the first failure. It is a pytest plugin."""

    def __init__(self, pipe: int) -> None:
        self._pipe = pipe
        self._test = "import"

    def finish(self, **answer: object) -> NoReturn:
        with open(self._pipe, "w") as pipe:
            json.dump(answer, pipe)
        os._exit(0)

    def limit(self, cpu_s: float) -> None:
        """Count the mutant as killed after this much CPU time, which does not depend on the machine's load."""
        signal.signal(signal.SIGPROF, lambda *_: self.finish(killer=self._test, error="endless loop"))
        signal.setitimer(signal.ITIMER_PROF, cpu_s)

    def run(self, item: pytest.Item, following: pytest.Item | None) -> None:
        self._test = item.nodeid
        item.ihook.pytest_runtest_protocol(item=item, nextitem=following)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        if call.excinfo is not None and not call.excinfo.errisinstance(pytest.skip.Exception):
            self.finish(killer=self._test, error=call.excinfo.exconly())


def forked(work: Callable[[Child], dict[str, object]]) -> dict[str, Any]:
    """Return the result of `work` in a child process, or the `killer` and `error` of the first test that fails."""
    reading, writing = os.pipe()
    if (pid := os.fork()) == 0:
        child = Child(writing)
        try:
            resource.setrlimit(resource.RLIMIT_AS, (MEMORY_LIMIT, MEMORY_LIMIT))
            for stream in (1, 2):
                os.dup2(os.open(os.devnull, os.O_WRONLY), stream)
            child.finish(**work(child))
        except BaseException:  # noqa: BLE001 (the child must never return into the parent's code)
            child.finish(broken=traceback.format_exc())
    os.close(writing)
    with open(reading) as pipe:
        text = pipe.read()
    _, status = os.waitpid(pid, 0)
    answer = json.loads(text) if text else {"broken": f"a child ended with wait status {status}"}
    if "broken" in answer:
        raise BrokenRunError(answer["broken"])
    return answer


@contextmanager
def rewritten(path: Path, source: str) -> Iterator[None]:
    """Give a file of the copy other content for the block."""

    def write(text: str) -> None:
        path.write_text(text)
        Path(cache_from_source(str(path))).unlink(missing_ok=True)  # it is validated by size and whole seconds only

    original = path.read_text()
    write(source)
    try:
        yield
    finally:
        write(original)


class Session:
    """A pytest plugin that hands the collected tests to `loop` instead of running them."""

    def __init__(self, loop: Callable[[list[pytest.Item]], None]) -> None:
        self._loop = loop

    def pytest_sessionstart(self) -> None:
        """Make the examples repeatable, and do not spend time on shrinking them."""
        phases = (Phase.explicit, Phase.generate)
        settings.register_profile("mutants", settings(), derandomize=True, database=None, phases=phases)
        settings.load_profile("mutants")

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed or not session.items:
            raise session.Failed("the tests could not be collected")
        self._loop(session.items)
        return True


class Runner:
    """Runs the mutants of a group and saves each result."""

    def __init__(self, group: Group, results: Path, survivors_only: bool) -> None:
        self._group, self._results, self._survivors_only = group, results, survivors_only
        self._saved = load(results)
        self._earlier = {(each.path, each.name): each.killer for each in self._saved}
        self._items: dict[str, pytest.Item] = {}
        self._baseline: dict[str, Baseline] = {}
        self._functions: dict[tuple[str, str], FunctionType] = {}
        self._killers: dict[tuple[str, str | None], list[str]] = {}
        """The tests that killed other mutants of a function, the latest last. They are tried first."""

    def run(self, items: list[pytest.Item]) -> None:
        self._items = {item.nodeid: item for item in items}
        measured = self._must_pass(forked(self._measure))
        self._baseline = {test: Baseline(**each) for test, each in measured.items()}
        gc.unfreeze()
        functions = (each for each in gc.get_objects() if type(each) is FunctionType)
        self._functions = {(each.__code__.co_filename, each.__code__.co_qualname): each for each in functions}
        gc.freeze()
        found = {path: mutants(Path(path).read_text(), only) for path, only in self._group.sources.items()}
        if not all(found.values()):
            raise BrokenRunError(f"nothing to mutate in {[path for path in found if not found[path]]}")
        results = []
        for path, of_file in found.items():
            print(f"{path}: {len(of_file)} mutants", flush=True)
            self._must_pass(forked(partial(self._import_and_test, path=path, tests=())))
            names = [mutant.name for mutant in of_file]
            for mutant in of_file:
                killer = self._earlier.get((path, mutant.name))
                if not (self._survivors_only and killer in ("import", *self._items) and names.count(mutant.name) == 1):
                    killer = self._try(path, mutant, killer)
                results.append(Result(path, mutant.line, mutant.name, killer))
                if len(results) % SAVE_EVERY == 0:
                    save(self._results, [*self._saved, *results])
        save(self._results, results)

    @staticmethod
    def _must_pass(answer: dict[str, Any]) -> dict[str, Any]:
        if "killer" in answer:
            raise BrokenRunError(f"{answer['killer']} fails without a mutant: {answer['error']}")
        return answer

    def _measure(self, child: Child) -> dict[str, object]:
        paths = {str(Path(path).absolute()): path for path in self._group.sources}
        reached: set[tuple[str, int]] = set()

        def trace(frame: FrameType, event: str, argument: object) -> Any:
            if (path := paths.get(frame.f_code.co_filename)) is None:
                return None
            reached.add((path, frame.f_lineno))
            return trace

        measured: dict[str, object] = {}
        next(iter(self._items.values())).config.pluginmanager.register(child)
        threading.settrace(trace)
        for test, item in self._items.items():
            reached.clear()
            started = time.process_time()
            sys.settrace(trace)
            child.run(item, None)
            lines = {path: [line for at, line in reached if at == path and line] for path in paths.values()}
            measured[test] = {"cpu_s": time.process_time() - started, "lines": lines}
        return measured

    def _try(self, path: str, mutant: Mutant, earlier_killer: str | None) -> str | None:
        """Return the test that kills the mutant, or None."""
        killers = self._killers.setdefault((path, mutant.function), [])
        likely = {test: rank for rank, test in enumerate([*killers, earlier_killer], 1)}
        tests = sorted(self._baseline, key=lambda test: (-likely.get(test, 0), self._baseline[test].cpu_s))
        reaching = [
            test for test in tests if any(line in mutant.statement for line in self._baseline[test].lines[path])
        ]
        answer = {}
        if mutant.function is not None and reaching:
            answer = forked(lambda child: self._patch_and_test(child, path, mutant, reaching))
        if not answer:
            with rewritten(Path(path), mutant.source):
                answer = forked(lambda child: self._import_and_test(child, path, tests))
        if killer := answer.get("killer"):
            killers.append(killer)
        return killer

    def _patch_and_test(self, child: Child, path: str, mutant: Mutant, tests: Sequence[str]) -> dict[str, object]:
        file = str(Path(path).absolute())
        (code,) = (
            each for each in _nested(compile(mutant.source, file, "exec")) if each.co_qualname == mutant.function
        )
        function = self._functions[file, code.co_qualname]
        if code.co_freevars != function.__code__.co_freevars:  # as without a type parameter: it needs a new closure
            return {}
        function.__code__ = code
        return self._test(child, [self._items[test] for test in tests])

    def _import_and_test(self, child: Child, path: str, tests: Sequence[str]) -> dict[str, object]:
        for name, module in list(sys.modules.items()):
            if (vars(module).get("__file__") or "").startswith(str(Path.cwd())) and name != "__main__":
                del sys.modules[name]
        child.limit(IMPORT_CPU_S)
        try:
            __import__(".".join(Path(path).with_suffix("").parts))
        except Exception as error:  # noqa: BLE001
            return {"killer": "import", "error": repr(error)}

        def loop(items: list[pytest.Item]) -> None:
            order = {test: position for position, test in enumerate(tests)}  # a mutant may change a test's ID
            child.finish(**self._test(child, sorted(items, key=lambda item: order.get(item.nodeid, 0))))

        status = pytest.main([*PYTEST, *WITHOUT, *self._group.tests], [Session(loop)])
        return {"killer": "import", "error": f"pytest ended with {status!r}"}

    def _test(self, child: Child, items: Sequence[pytest.Item]) -> dict[str, object]:
        items[0].config.pluginmanager.register(child)
        for item, following in zip(items, (*items[1:], None), strict=True):
            child.limit(2 + 5 * self._baseline.get(item.nodeid, Baseline()).cpu_s)
            child.run(item, following)
        return {}


def _nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _nested(constant)


if __name__ == "__main__":
    if Path(".git").exists():
        sys.exit("this rewrites source files, so it runs only in a copy: use 'make mutants'")
    group = GROUPS[sys.argv[1]]
    if group.sandbox:
        sandbox.enter(Path.cwd().parent)
    runner = Runner(group, Path(sys.argv[2]), "--survivors" in sys.argv)
    sys.exit(pytest.main([*PYTEST, *WITHOUT, "-qq", *group.tests], [Session(runner.run)]))
