"""Run the system and chaos tests that are owed, stalest first, and print the state of each area: `make test-slow`.

An area is owed until it passes, and again after a change that affects it. Exits with 1 while any is owed.
The record has a line of JSON for each run, so the records of several machines can be concatenated.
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
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

import msgspec

from tests.support.repository.pages import Page
from tests.support.runners.affected import affected_by
from tests.support.runners.tiers import AREAS

PYTEST = (sys.executable, "-m", "pytest")
TIERS = {"system": ("-m", "system", "-n", "auto"), "chaos": ("-m", "chaos and not benchmark")}
RECORD = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "bgplb/slow-tests.jsonl"


class Job(NamedTuple):
    area: str
    tier: str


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


def changed_since(commit: str) -> list[str]:
    tracked = git("diff", "--name-only", "--no-renames", "--end-of-options", commit, "--")
    return [*tracked.splitlines(), *git("ls-files", "--others", "--exclude-standard").splitlines()]


def areas_affected(file: str, since: str) -> set[str]:
    """Many labs install with the README's commands, but an edit to the rest of it does not affect them."""
    if file == "README.md":
        before, after = Page(file, git("show", f"{since}:{file}")), Page(file, Path(file).read_text())
        if before.blocks("console") == after.blocks("console"):
            return {"manual", "packages", "tooling"}
    return affected_by(file)


def find_jobs(areas: list[str], tier: str) -> list[Job]:
    """Leave out the areas that have no test in this tier."""
    command = [*PYTEST, "--collect-only", "-q", *TIERS[tier], *(entry for area in areas for entry in AREAS[area])]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode not in (0, 5):  # 5: no tests
        sys.exit(done.stdout[-3000:] + done.stderr)
    tests = [line for line in done.stdout.splitlines() if "::" in line]
    return [Job(area, tier) for area in areas if any(test.startswith(AREAS[area]) for test in tests)]


def read_record(file: Path, jobs: list[Job]) -> dict[Job, list[Run]]:
    """Return each job's runs, oldest first, after a placeholder."""
    try:
        runs = msgspec.json.Decoder(Run).decode_lines(file.read_bytes()) if file.exists() else []
    except msgspec.DecodeError as error:
        sys.exit(f"{file}: {error}")
    runs.sort(key=lambda run: run.started_s)
    return {job: [Run(job), *(run for run in runs if run.job == job)] for job in jobs}


def why_owed(last: Run, any_change: bool) -> str:
    if last.result != "passed":
        return f"{last.result} at {last.commit[:8]}" if last.commit else last.result
    try:
        changed = changed_since(last.commit)
    except subprocess.CalledProcessError:
        return "this clone lacks that commit"
    causes = (file for file in changed if any_change or last.job.area in areas_affected(file, last.commit))
    return next((f"{file} changed" for file in causes), "")


def execute(job: Job, commit: str, limit_s: float) -> Run:
    """Run with CI=true, so that a missing component cannot turn an area into skips."""
    run = Run(job, commit, time.time())
    with tempfile.NamedTemporaryFile() as results:
        options = [
            "-p",
            "tests.support.runners.evidence",
            *TIERS[job.tier],
            f"--junitxml={results.name}",
            f"--area={job.area}",
        ]
        process = subprocess.Popen([*PYTEST, *options], env=os.environ | {"CI": "true"}, start_new_session=True)
        try:
            run.result = "failed" if process.wait(limit_s) else "passed"
        except subprocess.TimeoutExpired:
            run.result = "stopped"
        finally:
            process.terminate()  # pytest then removes its labs
            process.wait()
        for case in ElementTree.fromstring(results.read() or "<none/>").iterfind(".//testcase[@name]"):
            tags = {each.tag for each in case}
            if tags & {"failure", "error"}:
                run.failed.append(f"{case.get('classname').replace('.', '/')}.py::{case.get('name')}")
            else:
                run.skipped += "skipped" in tags
                run.passed += "skipped" not in tags
    run.duration_s = round(time.time() - run.started_s, 1)
    return run


def run_owed(history: dict[Job, list[Run]], record: Path, budget_s: float, any_change: bool) -> None:
    """Skip a job whose last run took longer than the time that is left, and stop one that overruns."""
    deadline, commit = time.monotonic() + budget_s, clean_commit()
    for last in sorted((runs[-1] for runs in history.values()), key=lambda run: run.started_s):
        if (left_s := deadline - time.monotonic()) > last.duration_s and (why := why_owed(last, any_change)):
            if not commit:
                sys.exit("slow: commit your changes first, because results are recorded by commit")
            print(f"slow: {' '.join(last.job)} ({why})", flush=True)
            run = execute(last.job, commit, left_s)
            if clean_commit() != commit:
                sys.exit("slow: the checkout changed during the tests, so their result is not recorded")
            history[run.job].append(run)
            record.parent.mkdir(parents=True, exist_ok=True)
            with record.open("a") as file:
                print(json.dumps(msgspec.to_builtins(run)), file=file)


def report(history: dict[Job, list[Run]], any_change: bool) -> int:
    """Print each job's last pass and the figures of its last run. Returns how many are owed."""
    row, owed = "{:20} {:6} {:9} {:>6} {:>7} {:>7}  {}".format, 0
    print(row("AREA", "TIER", "PASSED AT", "PASSED", "SKIPPED", "MINUTES", "OWED"))
    for job, runs in sorted(history.items()):
        last, commit = runs[-1], next((run.commit[:8] for run in reversed(runs) if run.result == "passed"), "-")
        owed += bool(why := why_owed(last, any_change))
        figures = (last.passed, last.skipped, f"{last.duration_s / 60:.1f}") if last.commit else "---"
        print(row(*job, commit, *figures, why).rstrip(), *last.failed[:3], sep="\n    ")
    total_s = sum(runs[-1].duration_s for runs in history.values())
    print(f"{owed} of {len(history)} owed; the last runs took {total_s / 60:.0f} minutes in all")
    return owed


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--area", nargs="+", choices=AREAS, default=list(AREAS), metavar="AREA", help="only these")
    parser.add_argument("--tier", nargs="+", choices=TIERS, default=list(TIERS))
    parser.add_argument("--since", metavar="COMMIT", help="only the areas that the changes since this commit affect")
    parser.add_argument("--all", action="store_true", help="let every change affect every area, as for a release")
    parser.add_argument("--minutes", type=float, default=math.inf, help="the time budget; 0 only prints the table")
    parser.add_argument("--record", type=Path, default=RECORD, help="default: %(default)s")
    options = parser.parse_args(argv)
    os.environ.pop("PYTEST_ADDOPTS", None)  # it could select part of an area
    try:
        changed = changed_since(options.since) if options.since else []
        affected = {area for file in changed for area in areas_affected(file, options.since)}
    except subprocess.CalledProcessError as error:
        parser.error(f"--since: {error.stderr.strip()}")
    areas = [area for area in options.area if area in affected or not options.since]
    history = read_record(options.record, [job for tier in options.tier if areas for job in find_jobs(areas, tier)])
    try:
        run_owed(history, options.record, 60 * options.minutes, options.all)
    except KeyboardInterrupt:
        print("slow: interrupted; the same command continues")
    return 1 if report(history, options.all) else 0


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
