"""Slows a process by freezing it most of the time. Run as `python -I -S stutter.py PID STILL_S MOVING_S`.

Standard library only. Exits when the target does. A caller that kills this script must send SIGCONT to the target.
"""

import os
import signal
import sys
import time


def main() -> int:
    """Alternate SIGSTOP and SIGCONT until the target exits."""
    pid, frozen_s, running_s = int(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3])
    try:
        while True:
            os.kill(pid, signal.SIGSTOP)
            time.sleep(frozen_s)
            os.kill(pid, signal.SIGCONT)
            time.sleep(running_s)
    except ProcessLookupError:
        return 0


if __name__ == "__main__":
    sys.exit(main())
