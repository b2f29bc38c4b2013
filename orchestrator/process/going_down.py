"""Tells whether a stopped node agent's tunnels end with it."""

import os
from contextlib import suppress

from dataplane.errors import DataplaneError
from dataplane.host.programs import run
from dataplane.watchdog.container import PID_VARIABLE

_UNIT = "bgplb-node-agent.service"
_DEADLINE_S = 1.0


async def is_going_down() -> bool:
    """Return whether the agent runs in a container, its host shuts down, or its unit is disabled, as for a removal."""
    if PID_VARIABLE in os.environ:
        return True
    if "RUNTIME_DIRECTORY" not in os.environ:  # not started by its unit
        return False
    with suppress(DataplaneError):  # the edges still reset the clients once the host is gone
        return await _show("SystemState") == "stopping" or await _show("UnitFileState", _UNIT) == "disabled"
    return False


async def _show(name: str, *unit: str) -> str:
    """Return a property of a unit, or of systemd itself."""
    return (await run("systemctl", "show", "--value", f"--property={name}", *unit, deadline_s=_DEADLINE_S)).strip()
