"""`bgplb version`: print the versions of bgplb, Python and the kernel."""

import platform
import sys
from typing import Annotated

import typer

from orchestrator.cli.output import Format, structured


def version(
    output: Annotated[
        Format, typer.Option("--output", "-o", metavar="FORMAT", help="table, json, yaml or wide.")
    ] = Format.TABLE,
) -> None:
    """Print the version of bgplb, of Python and of the kernel."""
    from orchestrator.version import build_version

    found = {
        "schema": 1,
        "bgplb": build_version(),
        "python": sys.version.split()[0],
        "kernel": f"{platform.system()} {platform.release()}",
    }
    if not structured(found, output):
        print(f"bgplb {found['bgplb']}, Python {found['python']}, {found['kernel']}")
