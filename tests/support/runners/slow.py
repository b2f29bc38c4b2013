"""Run the system and chaos tests that are owed, stalest first, and print the state of each file: `make test-slow`.

A file is owed until it passes, and again after a change that affects it. Exits with 1 while any is owed.
The record has a line of JSON for each run of a file, so the records of several machines can be concatenated.
"""

import argparse
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest
from msgspec.structs import replace

from tests.support.repository.pages import Page
from tests.support.runners.affected import affects, area_of, areas, covered, reads_all_pages
from tests.support.runners.progress import Progress
from tests.support.sites.built import RUN_VARIABLE

PYTEST = (sys.executable, "-m", "pytest")
PLUGINS = ("-p", "tests.support.runners.evidence", "-p", "tests.support.runners.progress")
TARGETS = {"system": "system", "chaos": "chaos and not benchmark"}
WORKERS = {"system": ("-n", "auto"), "chaos": ("-n", "logical")}
RECORD = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "bgplb/slow-tests.jsonl"
RECORD_EVERY_S = 2
RUN = uuid.uuid4().hex


class Job(NamedTuple):
    file: str
    target: str


class Run(msgspec.Struct):
    job: Job
    commit: str = ""
    started_s: float = 0
    duration_s: float = 0
    result: str = "never run"
    """Otherwise passed, failed or stopped."""
    passed: int = 0
    skipped: int = 0
    failed: list[str] = []


def git(*words: str) -> str:
    return subprocess.run(["git", *words], capture_output=True, text=True, check=True).stdout.strip()


def clean_commit() -> str:
    """The commit that is checked out, or "" if any file differs from it."""
    return "" if git("status", "--porcelain") else git("rev-parse", "HEAD")


class Changes:
    """The files that differ from a commit."""

    def __init__(self, commit: str) -> None:
        tracked = git("diff", "--name-only", "--no-renames", "--end-of-options", commit, "--")
        self.files = [*tracked.splitlines(), *git("ls-files", "--others", "--exclude-standard").splitlines()]
        self._has_same_commands = False
        if "README.md" in self.files:
            before, after = git("show", f"{commit}:README.md"), Path("README.md").read_text()
            self._has_same_commands = Page("", before).blocks("console") == Page("", after).blocks("console")

    def affecting(self, test_file: str) -> str | None:
        """The first changed file that affects these tests."""
        return next((file for file in self.files if self._affects(file, test_file)), None)

    def _affects(self, file: str, test_file: str) -> bool:
        """Many labs install with the README's commands, but an edit to the rest of it does not affect them."""
        if file == "README.md" and self._has_same_commands:
            return file in covered()[area_of(test_file)] or reads_all_pages(test_file)
        return affects(file, test_file)


def find_jobs(folders: list[str], target: str) -> Counter[Job]:
    """The files with tests of this target, and the number of those."""
    command = [*PYTEST, "--collect-only", "-q", "-m", TARGETS[target], *(f"tests/{folder}" for folder in folders)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        sys.exit(done.stdout[-3000:] + done.stderr)
    tests = [line for line in done.stdout.partition("\n\n")[0].splitlines() if "::" in line]
    return Counter(Job(test.partition("::")[0], target) for test in tests)


class Record:
    """The runs of some jobs, oldest first, and what follows from them."""

    def __init__(self, file: Path, jobs: list[Job], any_change: bool) -> None:
        try:
            runs = msgspec.json.Decoder(Run).decode_lines(file.read_bytes()) if file.exists() else []
        except msgspec.DecodeError as error:
            sys.exit(f"{file}: {error}")
        runs.sort(key=lambda run: run.started_s)
        self.runs = {job: [Run(job), *(run for run in runs if run.job == job)] for job in jobs}
        self._file, self._any_change = file, any_change
        self._changes: dict[str, Changes] = {}

    def add(self, run: Run) -> None:
        if clean_commit() != run.commit:
            sys.exit("slow: the checkout changed during the tests, so their result is not recorded")
        self.runs[run.job].append(run)
        self._file.parent.mkdir(parents=True, exist_ok=True)
        with self._file.open("a") as file:
            print(json.dumps(msgspec.to_builtins(run)), file=file)

    def why_owed(self, job: Job) -> str:
        last = self.runs[job][-1]
        if last.result != "passed":
            return f"{last.result} at {last.commit[:8]}" if last.commit else last.result
        if last.commit not in self._changes:
            try:
                self._changes[last.commit] = Changes(last.commit)
            except subprocess.CalledProcessError:
                return "this clone lacks that commit"
        changes = self._changes[last.commit]
        cause = next(iter(changes.files), None) if self._any_change else changes.affecting(job.file)
        return f"{cause} changed" if cause else ""


class Batch:
    """One pytest run of several files, which can so share servers and workers. Each is recorded as soon as it ends."""

    def __init__(self, sizes: dict[Job, int], commit: str, record: Record) -> None:
        self._unrecorded, self._commit, self._record = dict(sizes), commit, record
        self._recorded: list[Run] = []

    def execute(self, deadline: float) -> None:
        """Run with CI=true, so that a missing component cannot turn a file into skips."""
        jobs = list(self._unrecorded)
        with tempfile.NamedTemporaryFile() as temporary:
            progress = Path(temporary.name)
            selection = ["-m", TARGETS[jobs[0].target], *(job.file for job in jobs)]
            options = [*PLUGINS, *WORKERS[jobs[0].target], f"--progress={progress}", *selection]
            environment = os.environ | {"CI": "true", RUN_VARIABLE: RUN}
            process = subprocess.Popen([*PYTEST, *options], env=environment, start_new_session=True)
            try:
                while process.poll() is None and (left_s := deadline - time.monotonic()) > 0:
                    with suppress(subprocess.TimeoutExpired):
                        process.wait(min(left_s, RECORD_EVERY_S))
                    self._record_finished(read_progress(progress))
            finally:
                exit_code = process.poll()
                process.terminate()  # pytest then removes its labs
                process.wait()
            self._record_finished(tests := read_progress(progress))
        if exit_code is None:
            for job in self._unrecorded:
                if started := tests[job.file]:
                    run = self._summary(job, started, "stopped")
                    self._record.add(replace(run, duration_s=round(time.time() - run.started_s, 1)))
        elif exit_code and not any(run.failed for run in self._recorded):
            # The fault is in no test's result, such as that of an import or of the session's end.
            for job in self._unrecorded or [self._recorded[-1].job]:
                self._record.add(Run(job, self._commit, time.time(), result="failed"))

    def _record_finished(self, tests: dict[str, list[Progress]]) -> None:
        for job, size in list(self._unrecorded.items()):
            outcomes = [test.outcome for test in tests[job.file]]
            if len(outcomes) >= size and "running" not in outcomes:
                run = self._summary(job, tests[job.file], "failed" if "failed" in outcomes else "passed")
                self._record.add(run)
                self._recorded.append(run)
                del self._unrecorded[job]

    def _summary(self, job: Job, tests: list[Progress], result: str) -> Run:
        outcomes = Counter(test.outcome for test in tests)
        failed = [test.test for test in tests if test.outcome == "failed"]
        started_s, duration_s = min(test.started_s for test in tests), round(sum(test.duration_s for test in tests), 1)
        return Run(job, self._commit, started_s, duration_s, result, outcomes["passed"], outcomes["skipped"], failed)


def read_progress(file: Path) -> dict[str, list[Progress]]:
    """The state of each file's tests that have started."""
    complete_lines = file.read_bytes().rpartition(b"\n")[0]
    latest = {each.test: each for each in msgspec.json.Decoder(Progress).decode_lines(complete_lines)}
    by_file = defaultdict(list)
    for each in latest.values():
        by_file[each.test.partition("::")[0]].append(each)
    return by_file


def next_batch(waiting: list[Run], left_s: float) -> list[Job]:
    """The stalest file whose last run fits into the time that is left, and as many of its target as fit with it."""
    batch: list[Job] = []
    for last in waiting:
        has_same_target = not batch or batch[0].target == last.job.target
        if has_same_target and last.duration_s < left_s:
            batch.append(last.job)
            left_s -= last.duration_s
    return batch


def run_owed(record: Record, sizes: Counter[Job], budget_s: float) -> None:
    """Try each owed file once, and stop what overruns."""
    deadline, commit = time.monotonic() + budget_s, clean_commit()
    waiting = [runs[-1] for job, runs in record.runs.items() if record.why_owed(job)]
    waiting.sort(key=lambda run: run.started_s)
    while batch := next_batch(waiting, deadline - time.monotonic()):
        if not commit:
            sys.exit("slow: commit your changes first, because results are recorded by commit")
        for job in batch:
            print(f"slow: {' '.join(job)} ({record.why_owed(job)})", flush=True)
        Batch({job: sizes[job] for job in batch}, commit, record).execute(deadline)
        waiting = [last for last in waiting if last.job not in batch]


def report(record: Record) -> int:
    """Print each job's last pass and the figures of its last run. Returns how many are owed."""
    row, owed = "{:62} {:6} {:9} {:>6} {:>7} {:>7}  {}".format, 0
    print(row("FILE", "TARGET", "PASSED AT", "PASSED", "SKIPPED", "MINUTES", "OWED"))
    for job, runs in sorted(record.runs.items()):
        last, commit = runs[-1], next((run.commit[:8] for run in reversed(runs) if run.result == "passed"), "-")
        owed += bool(why := record.why_owed(job))
        figures = (last.passed, last.skipped, f"{last.duration_s / 60:.1f}") if last.commit else "---"
        print(row(*job, commit, *figures, why).rstrip(), *last.failed[:3], sep="\n    ")
    total_s = sum(runs[-1].duration_s for runs in record.runs.values())
    print(f"{owed} of {len(record.runs)} owed; their tests last took {total_s / 60:.0f} minutes in all")
    return owed


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--area", nargs="+", default=areas(), metavar="FOLDER", help="only these, below tests/")
    parser.add_argument("--target", nargs="+", choices=TARGETS, default=list(TARGETS))
    parser.add_argument("--since", metavar="COMMIT", help="only the files that the changes since this commit affect")
    parser.add_argument("--all", action="store_true", help="let every change affect every file, as for a release")
    parser.add_argument("--minutes", type=float, default=math.inf, help="the time budget; 0 only prints the table")
    parser.add_argument("--record", type=Path, default=RECORD, help="default: %(default)s")
    options = parser.parse_args(argv)
    os.environ.pop("PYTEST_ADDOPTS", None)  # it could select part of a file
    if unknown := [area for area in options.area if "::" in area or not Path("tests", area).exists()]:
        parser.error(f"--area: there is no tests/{unknown[0]}")
    try:
        changes = Changes(options.since) if options.since else None
    except subprocess.CalledProcessError as error:
        parser.error(f"--since: {error.stderr.strip()}")
    sizes = sum((find_jobs(options.area, target) for target in options.target), Counter())
    record = Record(options.record, [job for job in sizes if not changes or changes.affecting(job.file)], options.all)
    try:
        run_owed(record, sizes, 60 * options.minutes)
    except KeyboardInterrupt:
        print("slow: interrupted; the same command continues")
    return 1 if report(record) else 0


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
