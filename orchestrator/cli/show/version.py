"""`bgplb version`: print the versions of bgplb, Python and the kernel."""

import platform
import sys

from orchestrator.cli.output import Format, OutputOption, print_structured
from orchestrator.version import build_version


def version(output: OutputOption = Format.TABLE) -> None:
    """Print the version of bgplb, of Python and of the kernel."""
    versions = {
        "schema": 1,
        "bgplb": build_version(),
        "python": sys.version.split()[0],
        "kernel": f"{platform.system()} {platform.release()}",
    }
    if not print_structured(versions, output):
        print(f"bgplb {versions['bgplb']}, Python {versions['python']}, {versions['kernel']}")
