"""`bgplb site join`: install a host's bundle, start its services, and wait until they are healthy."""

from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from orchestrator.cli.environment import environment
from orchestrator.cli.host_setup import as_root
from orchestrator.cli.show.doctor import run_doctor
from orchestrator.client.environment import Environment
from orchestrator.doctor.finding import Severity


def join(
    ctx: typer.Context,
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="The file that 'bgplb site apply' generated for this host.")
    ],
) -> None:
    """Join this host to a site: install its files in /etc/bgplb, start its services, and wait until they are healthy.

    Locally modified files are kept and listed. Safe to run again. Delete FILE afterwards: it contains this host's
    private keys.

    \b
    Example:
      bgplb site join gw-a.yaml
    """
    with as_root(environment(ctx), "install these files and start services") as env:
        from orchestrator.site.setup.bundle import join_with_bundle

        print(f"next: {join_with_bundle(env, file, partial(failed_checks, env))}")


def failed_checks(env: Environment) -> list[tuple[str, str, str]]:
    """Return the part, the text and the fix of each check of `bgplb doctor` that fails on this host."""
    findings = run_doctor(env, None, everywhere=False, verbose=False)
    return [(each.part, each.text, each.cure) for each in findings if each.word == Severity.FAIL]
