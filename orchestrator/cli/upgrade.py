"""`bgplb upgrade`: finish what apt or dnf has installed on this host."""

import signal
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Annotated

import typer

from orchestrator.cli.environment import environment
from orchestrator.cli.results import Result, with_result
from orchestrator.cli.setup_steps import changing_host
from orchestrator.cli.terminal import is_typed
from orchestrator.client.errors import BgplbError, ExitCode
lazy from orchestrator.cli.recovery import key_message, new_key


@with_result
def upgrade(
    ctx: typer.Context,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only list the steps.")] = False,
    timeout_s: Annotated[
        int, typer.Option("--timeout", metavar="SECONDS", min=0, help="Maximum time to wait before each step.")
    ] = 600,
    force: Annotated[bool, typer.Option("--force", help="Wait neither for other hosts nor for the site.")] = False,
    keep_etcd: Annotated[bool, typer.Option("--keep-etcd", help="Do not move etcd's data to bgplb-etcd.")] = False,
    revert_etcd: Annotated[
        bool, typer.Option("--revert-etcd", help="Only give etcd's data back to the distribution's etcd.")
    ] = False,
    allow_interruption: Annotated[
        bool, typer.Option("--allow-interruption", help="Accept a short gap or broken connections.")
    ] = False,
    all_at_once: Annotated[
        bool, typer.Option("--all-at-once", help="Like --force, but also replace daemons that are too old.")
    ] = False,
) -> Result:
    """Put the version that apt or dnf has installed into service on this host. Safe to run again.

    It restarts what is outdated, and after each step waits until the site is no worse than before. A server's data
    moves from the distribution's etcd to the packages' own, after a snapshot.

    No connection breaks. A gateway hands its pools over only for a new BIRD or wireguard-go. Before it replaces
    wireguard-go, its connections get 60 s to end. If some remain, it leaves that step out, and says so.

    You can start it on all hosts at once: they take turns, the servers first. Exit code 7: the time is up.

    It restarts nothing while a daemon is too old to run beside this version. Upgrade one release at a time, or run it
    with --all-at-once on every host, the servers first. That interrupts traffic.

    \b
    Examples:
      apt-get upgrade && bgplb upgrade
      bgplb upgrade --dry-run
    """
    if keep_etcd and revert_etcd:
        raise BgplbError(ExitCode.BAD_INPUT, "give either --keep-etcd or --revert-etcd")
    with changing_host(environment(ctx)) as (env, result):
        import asyncio

        from orchestrator.site.upgrade.workflow import Options, upgrade_host

        # The operator's SSH session may run through the gateway, and break.
        env = replace(env, report=partial(_try_print, env.report), progress=partial(_try_print, env.progress))
        options = Options(
            timeout_s=timeout_s,
            dry_run=dry_run,
            force=force,
            keep_etcd=keep_etcd,
            revert_etcd=revert_etcd,
            allow_interruption=allow_interruption,
            all_at_once=all_at_once,
        )
        before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
        try:
            asyncio.run(upgrade_host(env, options))
        finally:
            signal.signal(signal.SIGHUP, before)
        # A script's output may go to a log. Its site reports that the key is missing, with the command.
        if not (dry_run or revert_etcd) and is_typed() and (key := new_key(env)):
            print(key_message(key))
    return result


def _try_print(printer: Callable[[str], None], text: str) -> None:
    with suppress(OSError):
        printer(text)
