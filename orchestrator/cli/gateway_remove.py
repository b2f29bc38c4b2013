"""`bgplb gateway remove`: take a gateway out of the site and revoke its access."""

import re
from pathlib import Path
from typing import Annotated

import typer

from orchestrator.cli.environment import environment
from orchestrator.cli.host_setup import as_root
from orchestrator.client.errors import BgplbError, ExitCode


def remove(
    ctx: typer.Context,
    gateway: Annotated[str, typer.Argument(metavar="GATEWAY", help="Name of the gateway.")],
    force: Annotated[
        bool, typer.Option("--force", help="Cut it off at once, even if that interrupts its pools.")
    ] = False,
    timeout_s: Annotated[
        float, typer.Option("--timeout", metavar="SECONDS", min=0, help="Maximum time to wait for its pools to move.")
    ] = 60.0,
    site_file: Annotated[
        Path | None, typer.Option("--site", metavar="FILE", help="The site file. Default: that of 'bgplb init'.")
    ] = None,
) -> None:
    """Move a gateway's pools away, remove it from the site and revoke its access. Run it on the server.

    The gateway loses its etcd user, its tunnel, conntrack sync and certificate renewal. It need not be reachable.
    Another host may then join under its name. Safe to run again.

    In Kubernetes, remove the node's gateway label first.

    \b
    Examples:
      bgplb gateway remove gw-a
      bgplb gateway remove gw-a --force
    """
    with as_root(environment(ctx)) as env:
        from orchestrator.config.sections import NODE_NAME, NODE_NAME_RULE
        from orchestrator.site.setup.revocation import remove_gateway

        if len(gateway) > 63 or not re.fullmatch(NODE_NAME, gateway):
            raise BgplbError(ExitCode.BAD_INPUT, f"GATEWAY {gateway!r}: must be {NODE_NAME_RULE}")
        remove_gateway(env, gateway, site_file, force=force, timeout_s=timeout_s)
