"""Released names of the daemon commands."""

NAMES = {"orchestrator.cli.daemons": {"Model": "orchestrator.client.environment:T"}}
