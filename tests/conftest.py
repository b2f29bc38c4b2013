"""Shared pytest hooks: the order and requirements of the tiers, and cleanup after a killed run."""

import asyncio
import functools
import gc
import os
import re
import signal
import subprocess
import sys
import threading
import types
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from pathlib import Path

import pytest
import uvloop
from bgplb_lab import programs
from hypothesis import HealthCheck, settings
from xdist.remote import Producer
from xdist.workermanage import WorkerController

from tests.support import pinned, speed
from tests.support.runners import scheduler

REPOSITORY = Path(__file__).resolve().parents[1]

# The folders under tests/ in the order in which they run, and the line that announces each.
TIERS = {
    "unit": "each package by itself, and the project's rules",
    "sim": "golden scripts, and the deterministic simulation",
    "migrations": "interfaces and stored data of earlier releases",
    "contract": "the real etcd, BIRD, kernel and API server, and the daemons as processes",
    "e2e": "what users do, on whole sites",
}
# The folders that `make check` leaves to `make test`.
SERVERS = ("tests/contract/", "tests/e2e/", "tests/unit/kube/", "tests/unit/lab/")
# Markers of tests that have a make target of their own.
ON_DEMAND = ("chaos", "vm", "containers", "benchmark")
# For these selections, the text that a file must contain to have a selected test.
ONLY_MARKED = {"smoke and system": "mark.smoke", "vm": "mark.vm"}
# A hung lab or system test must end the run with a traceback. Beside other workers, one may take minutes.
LAB_TIMEOUT_S = 600
NAMESPACES = Path("/run/netns")
# Without a bytecode cache, each of the hundreds of processes that tests start would recompile everything.
sys.dont_write_bytecode = False
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
# This run has read its options. Tests that start pytest themselves must not pass them on.
os.environ.pop("PYTEST_ADDOPTS", None)
# No command may reach the developer's own server or cluster.
os.environ.pop("BGPLB_HOST", None)
os.environ["KUBECONFIG"] = os.devnull
# The name of a test's namespace: bgplb-t, the pid of the run that made it, a dash, anything.
TEST_NAMESPACE = re.compile(r"bgplb-t(?P<pid>\d+)-")


@functools.cache
def tier_of(path: Path) -> str:
    """The folder directly under tests/ that a test file is in."""
    parts = path.relative_to(REPOSITORY / "tests").parts
    return parts[0] if len(parts) > 1 else ""


def rank_of(tier: str) -> int:
    return list(TIERS).index(tier) if tier in TIERS else len(TIERS)


# An example's duration reflects the host's load, not the code under test.
settings.register_profile("bgplb", deadline=None, suppress_health_check=[HealthCheck.too_slow])
# `make check` tries a fifth of the examples that `make test` does, where a test does not say how many it needs.
settings.register_profile("bgplb-check", settings.get_profile("bgplb"), max_examples=20)
settings.load_profile("bgplb")


def pytest_configure(config: pytest.Config) -> None:
    """Turn SIGTERM into an interrupt, so that a terminated run still tears down its fixtures."""

    def interrupt() -> None:
        raise KeyboardInterrupt

    def stop(number: int, frame: types.FrameType | None) -> None:
        if controller := config.pluginmanager.get_plugin("dsession"):
            # Raise from xdist's event loop. Here the exception could be lost in a finalizer, or leave the event
            # queue locked. The interrupted code may hold that lock, so another thread posts the event.
            controller.worker_sigterm = interrupt
            threading.Thread(target=controller.queue.put, args=[("sigterm", {})]).start()
        else:
            interrupt()

    signal.signal(signal.SIGTERM, stop)
    if "not many" in config.option.markexpr:
        settings.load_profile("bgplb-check")
    if not hasattr(config, "workerinput"):
        sweep_namespaces()


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Use two workers per CPU for `-n auto`, since most tests mainly wait, and one for `-n logical`."""
    return (os.cpu_count() or 1) * (1 if config.option.numprocesses == "logical" else 2)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> scheduler.TierScheduler:
    """Use the tier scheduler for parallel runs."""
    return scheduler.TierScheduler(config, log)


def pytest_configure_node(node: WorkerController) -> None:
    node.workerinput["units_file"] = str(scheduler.units_file(node.config))


def pytest_asyncio_loop_factories() -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Tests run on the event loop that the daemons run on."""
    return {"uvloop": uvloop.new_event_loop}


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item: pytest.Item) -> Generator[None, object, object]:
    """End a hung test with SystemExit, one of the few exceptions that uvloop propagates from a signal handler."""
    done = yield
    fail = signal.getsignal(signal.SIGALRM)
    assert callable(fail), f"{item.nodeid}: pytest-timeout set no handler"

    def end(number: int, frame: types.FrameType | None) -> None:
        __tracebackhide__ = True  # report the line that hangs
        try:
            fail(number, frame)
        except pytest.fail.Exception as error:
            raise SystemExit(str(error)) from None

    signal.signal(signal.SIGALRM, end)
    return done


def pytest_unconfigure(config: pytest.Config) -> None:
    """Remove what this run's tests leaked, including the leftovers of killed workers."""
    sweep_namespaces(own=True)


def sweep_namespaces(own: bool = False) -> list[str]:
    """Delete the namespaces of dead test runs (and, with `own`, of this one), and return their names."""
    swept = []
    for path in sorted(NAMESPACES.glob("bgplb-t*")) if os.geteuid() == 0 else []:
        match = TEST_NAMESPACE.match(path.name)
        if match is None:
            continue
        pid = int(match["pid"])
        if (own and pid == os.getpid()) or not Path(f"/proc/{pid}").exists():
            subprocess.run(["ip", "netns", "del", path.name], check=False, timeout=10)
            swept.append(path.name)
    return swept


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Save the time to import files of which the run selects no test."""
    selection = config.option.markexpr
    if "not servers" in selection and f"{os.path.relpath(collection_path, REPOSITORY)}/" in SERVERS:
        return True
    if selection in ONLY_MARKED and collection_path.match("test_*.py"):
        return ONLY_MARKED[selection] not in collection_path.read_text() or None
    return None


def pytest_collection(session: pytest.Session) -> None:
    """Collected objects live until the run ends, so the garbage collector need not scan them."""
    gc.disable()
    pinned.may_build = False  # `make test` imports the files of all tiers


def pytest_collection_finish(session: pytest.Session) -> None:
    gc.freeze()
    gc.enable()


def pytest_itemcollected(item: pytest.Item) -> None:
    """Derive the markers by which the make targets select."""
    if item.nodeid.startswith(SERVERS):
        item.add_marker(pytest.mark.servers)
    markers = {marker.name for marker in item.iter_markers()}
    is_slow = tier_of(item.path) == "e2e" or not markers.isdisjoint(("slow", "many"))
    if is_slow and markers.isdisjoint(("quick", *ON_DEMAND)):
        item.add_marker(pytest.mark.system)
    if "chaos" in markers and markers.isdisjoint(("alone", "early")) and tier_of(item.path) != "sim":
        # They wait on real timers, and two cores carry one site at a time. The simulation uses the other workers.
        item.add_marker(pytest.mark.early("packages"))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    pinned.may_build = any(map(item.get_closest_marker, ("system", *ON_DEMAND)))
    speed.in_timed_test = any(map(item.get_closest_marker, ("timed", "benchmark")))
    if os.geteuid() != 0 and any(map(item.get_closest_marker, ("root", "lab"))):
        pinned.unavailable("needs root")


@pytest.fixture(scope="session", autouse=True)
def lab_programs() -> Iterator[None]:
    """A lab that a test starts gets its programs as the test would: outside the time limit."""
    find = programs.find

    @functools.wraps(find)
    def find_made(names: Sequence[str], log: Callable[[str], None]) -> dict[str, Path]:
        for name in names:
            pinned.pinned(name)
        return find(names, log)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(programs, "find", find_made)
        yield


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Order the tests by tier, and set the timeouts of lab and system tests."""
    is_parallel = hasattr(config, "workerinput")
    items.sort(
        key=lambda item: (
            scheduler.is_exclusive(item),
            not (is_parallel and item.get_closest_marker("early")),
            rank_of(tier_of(item.path)),
        )
    )
    if is_parallel:
        scheduler.publish_units(config, items)
    for item in items:
        slow = item.get_closest_marker("alone") or item.get_closest_marker("system")
        if slow and item.get_closest_marker("timeout") is None and config.getoption("timeout") is None:
            item.add_marker(pytest.mark.timeout(LAB_TIMEOUT_S))


class TierHeadings:
    """Prints a heading when a tier begins, to show progress. With `-n`, tiers may overlap."""

    def __init__(self, reporter: pytest.TerminalReporter) -> None:
        self.reporter = reporter
        self.sizes = Counter[str]()
        self.begun = set[str]()

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self.sizes = Counter(tier_of(item.path) for item in session.items)

    def pytest_xdist_node_collection_finished(self, node: WorkerController, ids: Sequence[str]) -> None:
        self.sizes = Counter(tier_of(REPOSITORY / each.split("::")[0]) for each in ids)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logstart(self, nodeid: str, location: tuple[str, int | None, str]) -> None:
        tier = tier_of(REPOSITORY / nodeid.split("::")[0])
        if tier and tier not in self.begun:
            self.begun.add(tier)
            self.reporter.ensure_newline()
            self.reporter.section(f"{tier} ({self.sizes[tier]}): {TIERS.get(tier, tier)}", sep="-")


def pytest_sessionstart(session: pytest.Session) -> None:
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if reporter is not None and not hasattr(session.config, "workerinput"):
        session.config.pluginmanager.register(TierHeadings(reporter), "bgplb-tier-headings")


@pytest.fixture(scope="session")
def run_id() -> Iterator[str]:
    """A prefix for names of namespaces, folders and sockets: unique to this process, and swept by the
    next run if this one is killed."""
    yield f"t{os.getpid()}"
