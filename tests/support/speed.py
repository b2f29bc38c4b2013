"""Speed targets of lab tests. Only a benchmark run (`make bench-latency`) enforces them.

A test with the marker `timed` runs in two ways. In its tier it checks behaviour, on timers that outlast a pause of the
machine. As a benchmark it runs on the product's default timers, and also fails if it misses a target.
"""

import os

from bgplb_lab.topology import Profile

BENCHMARK = os.environ.get("BGPLB_BENCHMARK") == "1"
PROFILE = Profile.FAST if BENCHMARK else Profile.WAN
in_timed_test = False


def target(what: str, measured: float, limit: float) -> None:
    """Print a figure and, in a benchmark run, assert that it is at most `limit`."""
    assert in_timed_test, "mark this test `timed`, or no benchmark run checks its target"
    print(f"{what}: {measured:.2f} (benchmark target: at most {limit:g})")
    assert not BENCHMARK or measured <= limit, f"{what}: {measured:.2f} misses the target of {limit:g}"
