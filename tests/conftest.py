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
from contextlib import nullcontext
from pathlib import Path

import pytest
import uvloop
from bgplb_lab import programs
from hypothesis import HealthCheck, settings
from xdist.remote import Producer
from xdist.workermanage import WorkerController

from tests.support import pinned, speed
from tests.support.runners import needs
from tests.support.runners.scheduler import SCHEDULED_EARLY, TierScheduler, is_exclusive
from tests.support.runners.tiers import AREAS, NOT_SYSTEM, SMOKE, SYSTEM

REPOSITORY = Path(__file__).resolve().parents[1]

# The order in which folders of tests run, and the line that announces each. A folder
# that is not named here runs after the quick ones, before the servers are needed.
TIERS = {
    "style": "project rules: imports, banned calls, setup",
    "fsm": "the core: tables, rules, properties",
    "scripts": "scripted event sequences, compared with golden output",
    "sim": "deterministic simulation",
    "birdctl": "BIRD's control protocol and configuration",
    "dataplane": "the kernel state model, and the real kernel in a namespace",
    "config": "validation and error messages of configuration and manifests",
    "cli": "commands, views, admin socket",
    "destructive": "steps that delete data or can cost etcd's quorum, on a fake host",
    "leader": "the leader loop with a fake store and fake agents",
    "agents": "edge and node agents with in-memory dependencies",
    "wiring": "the daemons as real processes",
    "trust": "secret handling and least privilege",
    "compat": "interfaces and stored data of earlier releases",
    "docs": "documentation: links, commands, generated pages",
    "contract": "one suite against the fake and the real etcd, BIRD and kernel",
    "cni": "a gateway's rules beside the stand-ins for CNI plugins",
    "kubernetes": "a real Kubernetes API server",
    "egress": "tenant egress on a kernel with SRv6",
    "packages": "building and installing the Debian packages",
    "containers": "building and running the container image",
    "vm": "kernel WireGuard and IPVS, in a guest kernel",
    "old_kernel": "the rules on Debian 11's modular kernel, in qemu",
    "lab": "whole labs: namespaces, real packets, faults",
}
QUICK = ("style", "fsm", "scripts", "sim")
LAST = ("contract", "kubernetes", "lab")
SERVERS = ("wiring", "trust", "contract", "cni", "kubernetes", "egress", "containers", "vm", "old_kernel", "lab")
# Markers of tests that have a make target of their own.
ON_DEMAND = ("chaos", "vm", "containers", "benchmark")
# Set on the tests that `SYSTEM` lists, but that run in `make test` because they are pure.
PURE = pytest.StashKey[bool]()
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


def rank_of(tier: str) -> tuple[int, int, str]:
    """Sort key of a tier: quick ones, then the others, then those that need servers or a lab."""
    known = list(TIERS)
    group = 0 if tier in QUICK else 2 if tier in LAST else 1
    return group, known.index(tier) if tier in known else len(known), tier


# An example's duration reflects the host's load, not the code under test.
settings.register_profile("bgplb", deadline=None, suppress_health_check=[HealthCheck.too_slow])
# `make check` tries a fifth of the examples that `make test` does, where a test does not say how many it needs.
settings.register_profile("bgplb-check", settings.get_profile("bgplb"), max_examples=20)
settings.load_profile("bgplb")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--area", choices=list(AREAS), help="collect only the files of this area (tests/support/runners/tiers.py)"
    )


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


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> TierScheduler:
    """Use the tier scheduler for parallel runs."""
    return TierScheduler(config, log)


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
    """Do not even read the folders and files that a tier or an area leaves out."""
    selection = config.option.markexpr
    if (
        "not servers" in selection
        and collection_path.name in SERVERS
        and collection_path.parent == REPOSITORY / "tests"
    ):
        return True
    path = os.path.relpath(collection_path, REPOSITORY)
    if collection_path.is_file():
        if (area := config.getoption("area")) and not path.startswith(AREAS[area]):
            return True
        if selection == "smoke" and not any(entry.startswith(path) for entry in SMOKE):
            return True
    return None


def pytest_collection(session: pytest.Session) -> None:
    """Collected objects live until the run ends, so the garbage collector need not scan them."""
    gc.disable()
    pinned.may_build = False  # `make test` imports the files of all tiers


def pytest_collection_finish(session: pytest.Session) -> None:
    gc.freeze()
    gc.enable()


def pytest_itemcollected(item: pytest.Item) -> None:
    if tier_of(item.path) in SERVERS:
        item.add_marker(pytest.mark.servers)
    if any(map(item.get_closest_marker, ON_DEMAND)):
        return
    if item.get_closest_marker("many") or item.get_closest_marker("system"):
        item.add_marker(pytest.mark.slow)
    elif item.nodeid.startswith(SYSTEM) and not item.nodeid.startswith(NOT_SYSTEM):
        if needs.is_pure(item):
            item.stash[PURE] = True
        else:
            item.add_marker(pytest.mark.slow)
    if item.nodeid.startswith(SMOKE) and item.get_closest_marker("system"):
        item.add_marker(pytest.mark.smoke)


@pytest.hookimpl(wrapper=True, specname="pytest_runtest_setup")
def pytest_runtest_setup_if_pure(item: pytest.Item) -> Generator[None]:
    with needs.refusing_programs() if PURE in item.stash else nullcontext():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    with needs.refusing_programs() if PURE in item.stash else nullcontext():
        return (yield)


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
    early = SCHEDULED_EARLY if hasattr(config, "workerinput") else ()
    items.sort(
        key=lambda item: (
            is_exclusive(item.nodeid),
            not item.nodeid.startswith(early),
            rank_of(tier_of(item.path)),
        )
    )
    for item in items:
        slow = tier_of(item.path) == "lab" or item.get_closest_marker("system")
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
