"""`bgplb recovery`: the recovery key, and the automatic backups that the gateways keep."""

import sys
from typing import TYPE_CHECKING, Annotated

import typer

from orchestrator.cli.environment import command_group, environment
from orchestrator.cli.output import Format, FormatOption, print_structured
from orchestrator.cli.results import with_result
from orchestrator.cli.setup_steps import as_root
from orchestrator.client.errors import BgplbError, ExitCode
lazy from orchestrator.site.environment import SetupEnv

if TYPE_CHECKING:
    from orchestrator.site.recovery.keys import RecoveryKey

app = command_group("Manage the encrypted backups that the server makes by itself, and that the gateways keep.")


def key_message(key: RecoveryKey) -> str:
    return (
        "\nThe gateways keep encrypted backups of this server. 'bgplb restore' needs this recovery key for them.\n"
        f"Save it away from the site's hosts, as in a password manager. It is not shown again:\n\n    {key.text()}\n"
    )


def new_key(env: SetupEnv) -> RecoveryKey | None:
    """Create the recovery key if this host is a server whose site has none. The caller must show it."""
    from orchestrator.site.recovery import saving

    return saving.create_key(env) if saving.lacks_key(env) else None


def deliver_revocations(env: SetupEnv) -> None:
    """After a removal: give it to the gateways at once, because the server could be lost before its next backup."""
    from orchestrator.site.recovery import saving
    from orchestrator.site.server import read_server

    if read_server(env.etc) is not None and (problem := saving.save_and_deliver(env)):
        env.progress(f"warning: the gateways may lack this removal until the next backup reaches them: {problem}")


@app.command()
def key(
    ctx: typer.Context,
    replace: Annotated[bool, typer.Option("--replace", help="Replace a key that was lost or has leaked.")] = False,
    output: FormatOption = Format.TABLE,
) -> None:
    """Create the site's recovery key, print it once, and make a backup for it. Run it on a server.

    'bgplb init' does this for a new site. The server keeps only the public half, so it cannot show a key again.

    \b
    Examples:
      bgplb recovery key
      bgplb recovery key --replace
    """
    with as_root(environment(ctx)) as env:
        from orchestrator.site.recovery import saving
        from orchestrator.site.setup.host import require_server

        require_server(env)
        saving.install_units()
        if (created := saving.create_key(env, overwrite=replace)) is None:
            raise BgplbError(ExitCode.REFUSED, "the site has a recovery key; if you have lost it, give --replace")
        if not print_structured({"recovery_key": created.text()}, output):
            print(key_message(created))
        sys.stdout.flush()
        if problem := saving.save_and_deliver(env):
            env.progress(f"warning: the gateways have no backup for this key yet: {problem}")


@app.command()
@with_result
def save(
    ctx: typer.Context,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until a gateway has stored it.")] = True,
) -> None:
    """Make an encrypted backup now, and send it to the gateways. bgplb-backup.service runs this when one is due.

    \b
    Example:
      bgplb recovery save
    """
    with as_root(environment(ctx)) as env:
        from orchestrator.process.backup_state import ServerFolders
        from orchestrator.site.recovery import saving

        if problem := saving.save_and_deliver(env) if wait else saving.save(env).error:
            raise BgplbError(ExitCode.CHECK_FAILED, f"the gateways have no new backup: {problem}")
        if not (last := ServerFolders.beside(env.etc).last_save()).size:
            cause = "has several etcd members" if last.is_set_up else "has no recovery key; run 'bgplb recovery key'"
            raise BgplbError(ExitCode.PREREQUISITE, f"the gateways get only the revocations, because the site {cause}")
        state = "no gateway has joined" if not last.gateways else "a gateway has it" if wait else "announced"
        print(f"encrypted backup of {last.size // 1000 + 1} kB; {state}")


@app.command()
def revoke(ctx: typer.Context) -> None:
    """Remove the hosts that a returning gateway knows to be revoked. bgplb-revoke.service runs this after a restore.

    \b
    Example:
      bgplb recovery revoke
    """
    with as_root(environment(ctx)) as env:
        from orchestrator.site.recovery.revocations import apply_returned

        apply_returned(env)
