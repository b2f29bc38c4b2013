"""Released names of the status document's producers and readers."""

MODULES = {
    "orchestrator.cli.requests": "orchestrator.client.requests",
    "orchestrator.cli.sources": "orchestrator.client.sources",
}
SPLIT = {
    "orchestrator.cli.drain_progress": ("orchestrator.client.drain_progress",),
    "orchestrator.cli.environment": ("orchestrator.client.environment",),
}
_HAD_JSON = (
    "agents.local_status",
    "cli.status_tables",
    "cli.status_telemetry",
    "cli.verify.drill",
    "doctor.bundle",
    "doctor.members",
    "status.telemetry",
    "status.verdict",
)
NAMES = {
    **{f"orchestrator.{module}": {"Json": "orchestrator._compat.status:Json"} for module in _HAD_JSON},
    "orchestrator.cli.expose.progress": {"await_outcome": "orchestrator._compat.status:await_outcome"},
    "orchestrator.cli.environment": {
        "CliError": "orchestrator.client.errors:BgplbError",
        "Exit": "orchestrator.client.errors:ExitCode",
    },
    "orchestrator.cli.fsm": {"read_dump": "orchestrator._compat.status:read_dump"},
    "orchestrator.cli.history": {"NEWEST": "orchestrator.client.history:WHOLE_HISTORY"},
    "orchestrator.cli.doctor": {"HISTORY": "orchestrator.client.history:WHOLE_HISTORY"},
    "orchestrator.cli.status": {"POLL_S": "orchestrator.client.status:POLL_S"},
    "orchestrator.status.history": {"Entry": "orchestrator._compat.status:Entry"},
}
