"""CPU time of everyday commands on a server, beside the previous release's.

Run it with `python -m tests.support.benchmarks.startup`.

The two versions take turns on one site, and each ratio is the median of the pairs. Exits with 1 if a target is missed.
"""

import argparse
import compileall
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from tests.support.benchmarks.commands import cpu_time_ms
from tests.support.daemons.exposed_site import exposed_site
from tests.support.releases import PREVIOUS, REPOSITORY, install

TARGETS = {"expose --help": 0.25, "history": 0.5, "fsm dump": 0.5}
TARGET_SIZE = 50
ON_SERVER = """
import functools, pathlib, sys
from orchestrator.cli import environment, main
folder = pathlib.Path(sys.argv.pop(1))
main.app = functools.partial(main.app, obj=environment.Environment(etc=folder, run=folder / "run"))
main.main()
"""


def compare(pythons, folder, words, runs):
    """Return the median times in milliseconds, and the median ratio."""
    commands = [[python, "-I", "-c", ON_SERVER, str(folder), *words.split()] for python in pythons]
    pairs = [[cpu_time_ms(command, (0,)) for command in commands] for _ in range(runs + 1)][1:]
    return *map(median, zip(*pairs, strict=True)), median(new / old for old, new in pairs)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--exposures", type=int, nargs="+", default=[5, TARGET_SIZE, 500])
    parser.add_argument("--runs", type=int, default=7)
    options, missed = parser.parse_args(), False
    for package in ("fsm", "birdctl", "dataplane", "orchestrator"):
        compileall.compile_dir(REPOSITORY / package, quiet=1)
    print(f"{'exposures':<11}{'command':<15}{PREVIOUS:>9}{'now':>9}{'ratio':>7}")
    with TemporaryDirectory() as name:
        previous = Path(install(PREVIOUS, Path(name, "previous"))).with_name("python")
        for size in options.exposures:
            (folder := Path(name, str(size))).mkdir()
            with exposed_site(folder, size):
                for words, target in TARGETS.items():
                    old, new, ratio = compare([str(previous), sys.executable], folder, words, options.runs)
                    verdict = f"  {'meets' if ratio <= target else 'MISSES'} {target}" if size == TARGET_SIZE else ""
                    missed |= size == TARGET_SIZE and ratio > target
                    print(f"{size:<11}{words:<15}{old:6.0f} ms{new:6.0f} ms{ratio:7.2f}{verdict}", flush=True)
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())
