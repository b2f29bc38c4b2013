"""How tests deal with the step that `bgplb expose` asks of a LAN host: they take it as a user would, or opt out."""

import re
import subprocess
from collections.abc import Callable

from orchestrator.client.errors import ExitCode

HIDDEN = "--no-keep-client-address"
"""For tests whose subject needs masquerading, or a host that is left alone."""
_STEP = re.compile(r"^On ([\d.a-f:]+)[^\n]*, run this line as root[^\n]*\n\n(sh -c [^\n]+)", re.MULTILINE)


def printed_steps(output: str) -> dict[str, str]:
    """Return the line that the command has printed for each host's address."""
    return dict(_STEP.findall(output))


def with_steps(
    expose: Callable[[], subprocess.CompletedProcess[str]], run_on: Callable[[str, str], object]
) -> subprocess.CompletedProcess[str]:
    """Run a command. If it asks for steps, pass each address and line to `run_on`, and repeat it."""
    done = expose()
    if done.returncode != ExitCode.PREREQUISITE or not (steps := printed_steps(done.stdout)):
        return done
    for address, line in steps.items():
        run_on(address, line)
    return expose()
