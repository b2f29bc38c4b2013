"""The options and the input error handling that the subcommands of `bgplb expose` share."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer

from orchestrator.client.errors import BgplbError, ExitCode

Address = Annotated[
    str | None,
    typer.Option(
        "--address", metavar="IP", help="One address of the edge, on its link or routed to it. Default: all its own."
    ),
]
Ipv6 = Annotated[bool, typer.Option("--ipv6", help="IPv6 instead of IPv4; an IPv6 address implies it.")]
Group = Annotated[str | None, typer.Option("--group", metavar="NAME", help="The EdgeGateway, if there are several.")]
Wait = Annotated[
    int, typer.Option("--wait", metavar="SECONDS", min=0, max=86_400, help="Time limit for the result; 0: don't wait.")
]
Manifests = Annotated[
    Path | None, typer.Option("--manifests", metavar="DIR", help="The manifest folder. Default: the orchestrator's.")
]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Print the manifest, and change nothing.")]


@contextmanager
def user_input() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise BgplbError(ExitCode.BAD_INPUT, str(error)) from error
