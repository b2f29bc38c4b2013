"""A pytest plugin that keeps what explains a failure, and ends the output with a summary.

Each run gets a folder in the cache, with junit.xml and stalls.log. A test file with a failure has a subfolder there.
"""

import os
import re
import shlex
import shutil
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from bgplb_lab import evidence
from bgplb_lab.lab import LOGS_VARIABLE, Lab, existing_labs

from tests.support.runners import stalls
from tests.support.sites.systemd_machine import SystemdMachine

pytest_plugins = ["tests.support.runners.interrupts"]
KEPT_RUNS = 30
SUMMARIZED_FAILURES, ASSERTION_LINES = 3, 6
RUN_FOLDER = pytest.StashKey[Path]()
FAILED = "failed.txt"
"""Lists the failed tests. It also tells the other workers to stop."""


def new_run_folder() -> Path:
    """Create this run's folder, and delete the oldest ones."""
    root = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "bgplb/test-runs"
    folder = root / f"{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}-{os.getpid()}"
    folder.mkdir(parents=True, mode=0o700)
    for old in sorted(root.iterdir())[:-KEPT_RUNS]:
        shutil.rmtree(old, ignore_errors=True)
    return folder


def file_folder(config: pytest.Config, nodeid: str) -> Path:
    """The folder of a test's file. Its tests may share a lab that only the last of them removes."""
    path = nodeid.partition("::")[0].removeprefix("tests/").removesuffix(".py")
    return config.stash[RUN_FOLDER] / path.replace("/", ".")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    if hasattr(config, "workerinput"):
        config.stash[RUN_FOLDER] = Path(config.workerinput["run_folder"])
        return
    folder = config.stash[RUN_FOLDER] = new_run_folder()
    config.option.maxworkerrestart = "0"  # a replacement would retry the test that crashed its worker, or hang
    config.option.xmlpath = config.option.xmlpath or str(folder / "junit.xml")
    config.pluginmanager.register(Summary(config), "bgplb-failure-summary")


def pytest_configure_node(node):
    node.workerinput["run_folder"] = str(node.config.stash[RUN_FOLDER])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    os.environ[LOGS_VARIABLE] = str(file_folder(item.config, item.nodeid))
    return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    report = yield
    failed = item.config.stash[RUN_FOLDER] / FAILED
    if report.failed:
        try:
            with failed.open("a") as listing:
                print(item.nodeid, file=listing)
            save_state(item, report)
        except (OSError, ValueError) as error:
            report.sections.append(("incomplete evidence", str(error)))
    elif item.config.option.maxfail == 1 and failed.exists():
        # xdist would let this worker finish its queue, which can hold a whole folder.
        item.session.shouldfail = "stopping after the first failure"
    return report


def save_state(item: pytest.Item, report: pytest.TestReport) -> None:
    """Save the labs, hosts and temporary logs as they are at the failure, before any fixture repairs them."""
    folder = file_folder(item.config, item.nodeid) / re.sub(r"[^\w.-]+", "_", f"{item.name[:150]}.{report.when}")
    folder.mkdir(parents=True, exist_ok=True)
    sections = [(item.nodeid, report.longreprtext), *report.sections]
    for path in (Path("/proc/loadavg"), *Path("/proc/pressure").glob("*")):
        with suppress(OSError):
            sections.append((str(path), path.read_text()))
    (folder / "failure.txt").write_text("".join(f"--- {name}\n{text}\n" for name, text in sections), errors="replace")
    for machine in list(SystemdMachine.running):
        machine.save_evidence(folder)
    if temporary := (getattr(item, "funcargs", None) or {}).get("tmp_path"):
        for log in filter(Path.is_file, temporary.rglob("*.log")):
            shutil.copyfile(log, folder / ".".join(log.relative_to(temporary).parts))
    for lab_id in existing_labs():
        evidence.save(Lab(lab_id, print), folder)


class Summary:
    """Runs in the main process: records stalls, and prints the failures after all other output."""

    def __init__(self, config: pytest.Config) -> None:
        self.folder = config.stash[RUN_FOLDER]
        self.stalls = self.folder / "stalls.log"
        self.failures = {}
        self.started = {}
        self.finished = set()
        self.monitor = ExitStack()
        self.monitor.enter_context(stalls.recording(self.stalls))

    def pytest_runtest_logstart(self, nodeid):
        self.started[nodeid] = time.time()

    def pytest_runtest_logfinish(self, nodeid):
        self.finished.add(nodeid)

    def pytest_runtest_logreport(self, report):
        if report.failed:
            self.failures.setdefault(report.nodeid, (report, time.time()))
            (self.folder / FAILED).touch()  # a worker that crashed could not

    pytest_collectreport = pytest_runtest_logreport

    def pytest_unconfigure(self, config):
        self.monitor.close()
        interrupted = sorted(self.started.keys() - self.finished - self.failures.keys())
        needed = {file_folder(config, nodeid) for nodeid in (*self.failures, *interrupted)}
        for folder in set(filter(Path.is_dir, self.folder.iterdir())) - needed:
            shutil.rmtree(folder, ignore_errors=True)
        lines = [f"results: {self.folder}; the machine's longest stall: {stalls.longest(self.stalls)}"]
        lines += [f"interrupted: {nodeid}" for nodeid in interrupted]
        # The first failure often causes the others, so it is printed last.
        for report, failed_at in reversed(list(self.failures.values())[:SUMMARIZED_FAILURES]):
            lines += self.describe(report, failed_at)
        print(text := "\n".join(lines), flush=True)
        (self.folder / "summary.txt").write_text(text + "\n", errors="replace")

    def describe(self, report, failed_at: float) -> list[str]:
        if crash := getattr(report.longrepr, "reprcrash", None):
            assertion = [f"{os.path.relpath(crash.path)}:{crash.lineno}", *crash.message.splitlines()[:ASSERTION_LINES]]
        else:
            assertion = report.longreprtext.splitlines()[-ASSERTION_LINES:]
        variables = [f"{name}={os.environ[name]}" for name in ("CI", "BGPLB_BENCHMARK") if os.environ.get(name)]
        command = [*variables, ".venv/bin/pytest", "-p", __name__, "-m", "", report.nodeid]
        return [
            "",
            f"failed:   {report.nodeid} ({report.when})",
            *(f"          {line[:300]}" for line in assertion if line.strip()),
            f"stall:    {stalls.longest(self.stalls, self.started.get(report.nodeid, 0), failed_at)} during this test",
            f"evidence: {self.folder}",
            f"repeat:   {shlex.join(command)}",
        ]
