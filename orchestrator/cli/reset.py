"""`bgplb reset`: undo `init`, `join` or `site join` on this host."""

import sys
from typing import Annotated

import typer

from orchestrator.cli.environment import environment
from orchestrator.cli.results import Result, with_result
from orchestrator.cli.setup_steps import changing_host


@with_result
def reset(
    ctx: typer.Context, yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False
) -> Result:
    """Undo 'bgplb init', 'bgplb join' or 'bgplb site join' on this host. Safe to run again.

    It stops the services, and removes tunnels, routes, keys, configuration and the firewall rules that
    --open-firewall added. On a server it also deletes the CA and bgplb's etcd data, which ends the site; the manifests
    are moved aside. For a gateway or a compute node, also run 'bgplb gateway remove' on the server.

    \b
    Example:
      bgplb reset --yes
    """
    with changing_host(environment(ctx)) as (env, result):
        from orchestrator.daemons import cleanup
        from orchestrator.site.setup.reset import reset_host

        reset_host(
            env, lambda loss: yes or (sys.stdin.isatty() and typer.confirm(f"{loss}. Continue?", err=True)), cleanup
        )
    return result
