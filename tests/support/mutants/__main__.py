"""Mutates the safety code in a copy under build/, and fails unless the quick tests notice every change."""

import argparse
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.mutants import report
from tests.support.mutants.targets import GROUPS

REPOSITORY = Path(__file__).resolve().parents[3]
WORK = REPOSITORY / "build" / "mutants"
COPY = WORK / "project"
# The tool's packages come last on the path, so that the tests use those of .venv.
RUNNER = f"""
import runpy, sys
sys.path.append({str(WORK / "tool")!r})
runpy.run_module("tests.support.mutants.runner", run_name="__main__")
"""


def copy_project() -> None:
    """Make COPY match the working tree. Its cached bytecode is kept."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.check_output(command, cwd=REPOSITORY, text=True).split("\0")
    names = {Path(name) for name in listed if (REPOSITORY / name).is_file()}
    for file in list(COPY.rglob("*")):
        if file.is_file() and file.suffix != ".pyc" and file.relative_to(COPY) not in names:
            file.unlink()
    for name in names:
        (COPY / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(REPOSITORY / name, COPY / name)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.mutants", description=__doc__)
    parser.add_argument("groups", nargs="*", metavar="GROUP", help=f"{', '.join(GROUPS)} (default: all)")
    parser.add_argument("--survivors", action="store_true", help="skip the mutants that the previous run killed")
    arguments = parser.parse_args()
    if unknown := [group for group in arguments.groups if group not in GROUPS]:
        parser.error(f"no group {unknown[0]}: choose from {', '.join(GROUPS)}")
    copy_project()
    failed, summaries = False, []
    for group in arguments.groups or GROUPS:
        file = WORK / f"{group}.json"
        command = [sys.executable, "-c", RUNNER, group, str(file), *["--survivors"] * arguments.survivors]
        if subprocess.run(command, cwd=COPY, check=False).returncode:
            failed = True
            summaries.append(f"{group}: not run, see the error above")
            continue
        results, equivalent = report.load(file), report.equivalents(group)
        for problem in report.problems(results, equivalent):
            failed = True
            print(problem, flush=True)
        summaries.append(report.summary(group, results, equivalent))
    print(*summaries, sep="\n")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
