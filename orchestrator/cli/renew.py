"""`bgplb renew`: renew the certificates of a host that `init` or `join` has set up."""

from typing import Annotated

import typer

from orchestrator.cli.environment import environment
from orchestrator.cli.results import Result, with_result
from orchestrator.cli.setup_steps import changing_host


@with_result
def renew(
    ctx: typer.Context,
    force: Annotated[bool, typer.Option("--force", help="Renew them whatever their age.")] = False,
    strict: Annotated[
        bool,
        typer.Option(
            "--strict",
            envvar="BGPLB_RENEW_STRICT",
            help="Fail if the server does not answer or refuses, even if nothing is due.",
        ),
    ] = False,
) -> Result:
    """Renew this host's certificates that are past half their lifetime, even if expired.

    A server also extends the CA every five years, and then restarts its etcd. Nothing else is restarted.
    bgplb-renew.timer runs this on hosts that 'bgplb init' or 'bgplb join' has set up.

    \b
    Example:
      bgplb renew --force
    """
    with changing_host(environment(ctx)) as (env, result):
        from orchestrator.site.renewal import renew_host

        renew_host(env, force, strict)
    return result
