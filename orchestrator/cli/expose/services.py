"""`bgplb apply` and `bgplb export`: a site's exposures as one file."""

import json
import sys
from pathlib import Path
from typing import Annotated

import typer

from orchestrator.cli.environment import ConfigOption, environment
from orchestrator.cli.expose.options import Group, Manifests, Wait
from orchestrator.cli.results import Result, with_result
from orchestrator.cli.setup_steps import OpenFirewallOption, reporting
lazy from orchestrator.cli.expose.add import Patience
lazy from orchestrator.cli.expose.apply import ApplyCommand
lazy from orchestrator.expose import exporting
lazy from orchestrator.expose.folder import locate, locked
lazy from orchestrator.expose.services_file import ServicesFile, json_schema
lazy from orchestrator.expose.site import Site, Target


def _print_schema(requested: bool) -> None:
    if requested:
        print(json.dumps(json_schema(), indent=2))
        raise typer.Exit


@with_result
def apply(
    ctx: typer.Context,
    file: Annotated[
        Path,
        typer.Option("--file", "-f", metavar="FILE", readable=False, help="The services file. '-' is standard input."),
    ],
    *,
    prune: Annotated[
        bool, typer.Option("--prune", help="Close what this file has applied earlier, and no longer has.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the difference, and change nothing.")] = False,
    schema: Annotated[
        bool,
        typer.Option("--schema", callback=_print_schema, is_eager=True, help="Print the file's JSON schema, and exit."),
    ] = False,
    group: Group = None,
    open_firewall: OpenFirewallOption = False,
    wait: Wait = 60,
    manifests: Manifests = None,
    config: ConfigOption = None,
) -> Result:
    """Expose the services of a file, all or none, and wait until those that have changed are served.

    A service's fields are the options of 'bgplb expose', and one that you leave out has its default:

    \b
      services:
        - ports: 80,443/tcp
          to: 192.168.1.20
          label: nextcloud

    It prints the difference: + added, ~ changed, - removed, = unchanged but now owned by this file. Ports that the
    file has never had stay as they are, even with --prune. The exit codes are those of 'bgplb expose'.

    \b
    Examples:
      bgplb apply -f services.yaml --dry-run
      bgplb apply -f services.yaml --prune -o json
    """
    services = ServicesFile(file)
    services.check()
    env, target = reporting(environment(ctx)), Target(manifests, group, config)
    return ApplyCommand(env, target, services, Patience.of(ctx), prune, dry_run, open_firewall).run()


def export(ctx: typer.Context, group: Group = None, manifests: Manifests = None, config: ConfigOption = None) -> None:
    """Print the services file that gives this site's exposures, outbound hosts and range, for 'bgplb apply'.

    The lists that it names are in the file too. A warning names each part of a pool that no option can give.

    \b
    Example:
      bgplb export > services.yaml
    """
    env = environment(ctx)
    with locked(locate(env, manifests), read_only=True) as folder:
        edges = folder.group(group)
    exported = exporting.export(folder, edges, Site(env, config, edges))
    for warning in exported.warnings:
        print(f"warning: {warning}", file=sys.stderr)
    print(exported.text(ascii_only=sys.stdout.encoding != "utf-8"), end="")
