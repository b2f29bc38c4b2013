"""Finds out which modules a command loads."""

import json
import subprocess
import sys
from pathlib import Path

HEAVY = (
    "asyncio",
    "cryptography",
    "email",
    "fsm.records",
    "google.protobuf",
    "grpc",
    "importlib.metadata",
    "kubernetes",
    "msgspec",
    "prometheus_client",
    "pydantic",
    "pyroute2",
    "rich",
    "structlog",
    "transitions",
)
"""Each takes longer to load than the rest of the command."""
LOADED = """
import json, sys
from pathlib import Path
from orchestrator.cli.environment import Environment
from orchestrator.cli.main import app
folder = Path(sys.argv[1])
try:
    app(sys.argv[2:], obj=Environment(etc=folder, run=folder / "run"))
finally:
    print(json.dumps(sorted(sys.modules)), file=sys.stderr)
"""


def loaded(folder: Path, *words: str) -> tuple[str, set[str]]:
    """What a command prints in a process of its own, and the modules that it loaded."""
    command = [sys.executable, "-c", LOADED, str(folder), *words]
    found = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    return found.stdout, set(json.loads(found.stderr))
