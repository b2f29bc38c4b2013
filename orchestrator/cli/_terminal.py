"""Tells a command that a person typed from one that a script runs."""

import os
import sys


def is_typed() -> bool:
    """Whether this process is a terminal's foreground job. In a script it is not, even if that runs on a terminal."""
    try:
        return sys.stdout.isatty() and sys.stderr.isatty() and os.tcgetpgrp(sys.stdin.fileno()) == os.getpid()
    except (OSError, ValueError, AttributeError):  # stdin is no terminal, or is closed
        return False
