"""Processor time that commands take from start to end: `.venv/bin/python -m tests.support.benchmarks.commands`.

Runs alternate with an empty Python program, and are also shown as multiples of its time, which cancels out load.
`status` asks the socket of an orchestrator, whose store is the one of the tests of commands.
"""

import os
import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from tests.support.cli.admin_sockets import with_local_orchestrator
from tests.support.cli.fakes import make_site
from tests.support.cli.imports import LOADED

RUNS = 21


def cpu_time_ms(command: list[str], codes: tuple[int, ...] = (0, 1)) -> float:
    """The CPU time of one run in milliseconds. Raises RuntimeError unless its exit code is among `codes`."""
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    _, ended, used = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(ended)
    if process.returncode not in codes:
        raise RuntimeError(f"{' '.join(command)} ended with {process.returncode}")
    return (used.ru_utime + used.ru_stime) * 1000


def main() -> None:
    """Print the table."""
    with TemporaryDirectory() as name:
        on_stage = make_site(Path(name))
        command = [sys.executable, "-c", LOADED, name]
        commands = {
            "python -S -c pass": [sys.executable, "-S", "-c", "pass"],
            "python -c pass": [sys.executable, "-c", "pass"],
            "python -c 'import typer'": [sys.executable, "-c", "import typer"],
            "bgplb --help": [*command, "--help"],
            "bgplb status": [*command, "status"],
        }
        with with_local_orchestrator(on_stage):
            rounds = [[cpu_time_ms(each) for each in commands.values()] for _ in range(RUNS + 1)][1:]
    for words, times in zip(commands, zip(*rounds, strict=True), strict=True):
        ratio = median(time / floor[0] for time, floor in zip(times, rounds, strict=True))
        print(f"{words:<26}{median(times):6.0f} ms{ratio:8.1f} times the first")


if __name__ == "__main__":
    main()
