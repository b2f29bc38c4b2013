"""CPU load from other programs."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from bgplb_lab.usermode import DIE_WITH_PARENT

SPIN = "import os, signal, sys\nos.setpriority(os.PRIO_PROCESS, 0, 0)\nsignal.alarm(int(sys.argv[1]))\nwhile True: pass"


@contextmanager
def busy_loops(count: int, limit_s: int) -> Iterator[None]:
    """Run busy loops until the block ends, this process dies, or `limit_s` has passed.

    Like a lab's ordinary services, each has nice 0 and its own session, and so its own scheduler autogroup.
    """
    argv = (*DIE_WITH_PARENT, sys.executable, "-ISc", SPIN, str(limit_s))
    with ExitStack() as stack:
        loops = []
        for _ in range(count):
            loops.append(stack.enter_context(subprocess.Popen(argv, start_new_session=True)))
            stack.callback(loops[-1].kill)
        yield
        assert all(loop.poll() is None for loop in loops), "the load ended before the test"
