"""`bgplb gateway`: take a gateway out of service and back, mark it as a backup, or remove it."""

import re
from pathlib import Path
from typing import Annotated

import typer

from fsm.text import name_list
from orchestrator.cli.completion import complete_gateways
from orchestrator.cli.durations import not_nan
from orchestrator.cli.environment import ConfigOption, ReasonOption, command_group, environment
from orchestrator.cli.expose.options import Group, Manifests
from orchestrator.cli.moves import (
    Connections,
    ConnectionsOption,
    DryRun,
    Yes,
    finish_drain,
    preview_drain,
    warn_of_hosted,
)
from orchestrator.cli.results import Result, answered, with_result
from orchestrator.cli.setup_steps import as_root, reporting
from orchestrator.client.errors import BgplbError, ExitCode
lazy from orchestrator.client.interrupts import leaves_behind
lazy from orchestrator.client.requests import submit


@with_result
def backup(
    ctx: typer.Context,
    gateway: Annotated[
        str, typer.Argument(metavar="GATEWAY", autocompletion=complete_gateways, help="Name of the gateway.")
    ],
    *,
    is_backup: Annotated[bool, typer.Option("--backup/--no-backup", help="Set the mark, or remove it.")] = True,
    group: Group = None,
    manifests: Manifests = None,
) -> Result:
    """Use a gateway only while no other can hold a pool, for example because its line is metered.

    Run it on the server. Pools that are on that gateway move to another. After a failover they return by
    themselves. A pool's own order, from `expose --via`, overrides the mark.

    \b
    Examples:
      bgplb gateway backup gw-b
      bgplb gateway backup gw-b --no-backup
    """
    from fsm.text import name_list
    from orchestrator.config.problems import ConfigError, quoted
    from orchestrator.expose import server
    from orchestrator.expose.folder import locate, locked
    from orchestrator.site import gateway_lists

    env = reporting(environment(ctx))
    with locked(locate(env, manifests)) as folder:
        spec = folder.group(group)
        if gateway not in (*spec.gateways, *(() if is_backup else spec.backups)):
            text = (
                f"GATEWAY: {quoted(gateway)}: must be a gateway that has joined; there are: {name_list(spec.gateways)}"
            )
            raise BgplbError(ExitCode.BAD_INPUT, text)
        backups = [name for name in spec.backups if name != gateway] + [gateway] * is_backup
        if set(backups) != set(spec.backups):
            try:
                gateway_lists.set_fields(folder.path, spec.name, {"backupGateways": backups or None})
            except ConfigError as error:
                raise BgplbError(ExitCode.BAD_INPUT, str(error)) from error
            server.note_other_orchestrators(env)
    if not is_backup:
        print(f"{gateway} is not a backup")
    elif set(backups).issuperset(spec.gateways):
        print(f"{gateway} is a backup, but so are all gateways, which leaves them equal")
    else:
        print(f"{gateway} is a backup: pools leave it once another gateway has worked for {spec.failback_delay_s} s")
    if own := [pool.name for pool in folder.intent.pools_of(spec) if gateway in pool.gateways]:
        print(f"These keep their own order of gateways: {name_list(own)}")
    return {"changed": set(backups) != set(spec.backups), "gateway": gateway}


app = command_group("Take a gateway out of service for maintenance, or remove it.")

Gateway = Annotated[
    str, typer.Argument(metavar="GATEWAY", autocompletion=complete_gateways, help="Name of the gateway.")
]


@app.command()
@with_result
def drain(
    ctx: typer.Context,
    gateway: Gateway,
    reason: ReasonOption = "",
    wait: Annotated[
        bool, typer.Option("--wait/--no-wait", help="Wait until the gateway carries nothing, or return at once.")
    ] = True,
    timeout_s: Annotated[
        float | None,
        typer.Option(
            "--timeout",
            metavar="SECONDS",
            min=0,
            callback=not_nan,
            help="Maximum time to wait. Default: 60, and no limit for the connections with --connections wait.",
        ),
    ] = None,
    connections: ConnectionsOption = None,
    config: ConfigOption = None,
    dry_run: DryRun = False,
    yes: Yes = False,
) -> Result:
    """Move every pool off a gateway, and wait until it carries nothing.

    Each pool moves as soon as another gateway is ready, and no connection breaks. Those that cannot follow their pool
    stay on this gateway until they end. The command gives them up to 30 s, says how many remain, and exits with 0.
    With --connections it waits for them all, or resets them. Ctrl-C ends none.

    The drained gateway gets no pool until you undrain it, unless a pool's owner fails or shuts down and no other
    gateway can take over.

    Reboot only after the line "GATEWAY carries nothing: safe to reboot". If no pool can move yet, the command says why
    at once, and keeps waiting. Exit code 7: the time is up, and the gateway still carries the pools that are listed,
    or connections in spite of --connections. The drain continues; run the command again to wait longer. The only
    gateway cannot be drained (exit code 6).

    \b
    Examples:
      bgplb gateway drain gw-a --reason "new disks" --dry-run
      bgplb gateway drain gw-a --reason "new disks"
      bgplb gateway drain gw-a --reason "new kernel" --connections wait --timeout 300 && ssh gw-a reboot
      bgplb gateway drain gw-a --reason "cannot wait" --connections end
    """
    if connections and not wait:
        raise BgplbError(ExitCode.BAD_INPUT, "give either --connections or --no-wait")
    env = environment(ctx)
    if dry_run:
        preview_drain(env, config, gateway)
        return {}
    hosted = warn_of_hosted(env, config, gateway)
    result = answered(submit(env, config, "gateway-drain", gateway, reason), "gateway")
    if not wait:
        return result | {"safe_to_reboot": False}
    with leaves_behind(f"{gateway} stays drained until 'bgplb gateway undrain {gateway}'"):
        is_empty = finish_drain(env, config, gateway, reason, connections, timeout_s)
    if is_empty:
        exception = f", except for what runs on it: {name_list(hosted)}" if hosted else ""
        print(f"{gateway} carries nothing: safe to reboot{exception}")
    return result | {"changed": result["changed"] or connections is Connections.END, "safe_to_reboot": is_empty}


@app.command()
@with_result
def undrain(ctx: typer.Context, gateway: Gateway, reason: ReasonOption = "", config: ConfigOption = None) -> Result:
    """Let a drained gateway carry pools again. They return by themselves from a backup, or with `failover.preempt`.

    \b
    Example:
      bgplb gateway undrain gw-a --reason "disks are in"
    """
    return answered(submit(environment(ctx), config, "gateway-undrain", gateway, reason), "gateway")


app.command()(backup)


@app.command()
@with_result
def remove(
    ctx: typer.Context,
    gateway: Gateway,
    force: Annotated[
        bool, typer.Option("--force", help="Cut it off at once, even if that interrupts its pools.")
    ] = False,
    timeout_s: Annotated[
        float,
        typer.Option(
            "--timeout",
            metavar="SECONDS",
            min=0,
            callback=not_nan,
            help="Maximum time to wait for its pools to move.",
        ),
    ] = 60.0,
    site_file: Annotated[
        Path | None, typer.Option("--site", metavar="FILE", help="The site file. Default: that of 'bgplb init'.")
    ] = None,
) -> Result:
    """Move a gateway's pools away, remove it from the site and revoke its access. Run it on the server.

    The connections that remain on it get up to 30 s to end, and are then reset. To wait for them all, first run
    'bgplb gateway drain GATEWAY --connections wait'.

    The gateway loses its certificates, its etcd user, its tunnel and conntrack sync. It need not be reachable. etcd
    restarts on this host, to end open connections; warnings name any access that remains. Another host may then join
    under its name. Safe to run again. It also revokes a compute node that has joined with a token.

    In Kubernetes, remove the node's gateway label first.

    \b
    Examples:
      bgplb gateway remove gw-a
      bgplb gateway remove gw-a --force
    """
    with as_root(environment(ctx)) as env:
        from orchestrator.cli.recovery import deliver_revocations
        from orchestrator.config.sections import NODE_NAME, NODE_NAME_RULE
        from orchestrator.site.setup.revocation import remove_gateway

        if len(gateway) > 63 or not re.fullmatch(NODE_NAME, gateway):
            raise BgplbError(ExitCode.BAD_INPUT, f"GATEWAY {gateway!r}: must be {NODE_NAME_RULE}")
        remove_gateway(env, gateway, site_file, force=force, timeout_s=timeout_s)
        deliver_revocations(env)
    return {"gateway": gateway}
