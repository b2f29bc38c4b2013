"""`bgplb firewall`: withdraw and restore the rules that --open-firewall has added."""

import asyncio
from functools import partial

import typer

from orchestrator.cli.environment import CliError, Exit, environment
from orchestrator.cli.host_setup import as_root, exclusive

app = typer.Typer(
    help="""Withdraw or restore the firewall rules that --open-firewall added on this host.

\b
Examples:
  bgplb firewall close
  bgplb firewall open
""",
    no_args_is_help=True,
    rich_markup_mode=None,
)


@app.command()
def close(ctx: typer.Context) -> None:
    """Remove the rules that --open-firewall added, until 'bgplb firewall open'. Removing the packages runs this.

    \b
    Example:
      bgplb firewall close
    """
    from orchestrator.site import firewall, firewall_service

    env = environment(ctx)

    async def withdraw() -> list[str]:
        async with firewall_service.paused(env.etc):
            return await firewall.close(env.etc)

    with as_root(env), exclusive(env):
        if not (env.etc / firewall.ADDED).exists():
            print("this host has no rules of --open-firewall")
        elif errors := asyncio.run(withdraw()):
            raise CliError(Exit.CHECK_FAILED, "\n".join(["remove these firewall rules by hand:", *errors]))
        else:
            print("the rules of --open-firewall are removed")


@app.command("open")
def open_(ctx: typer.Context) -> None:
    """Add the rules that 'bgplb firewall close' removed. Installing the packages again runs this.

    \b
    Example:
      bgplb firewall open
    """
    from orchestrator.site import firewall, firewall_service

    env = environment(ctx)

    async def reopen() -> list[firewall.Rule]:
        async with firewall_service.paused(env.etc):
            return await firewall.reopen(env.etc)

    with as_root(env), exclusive(env):
        rules = asyncio.run(reopen())
    print("firewall rules added:" if rules else "no firewall rule was closed", *rules, sep="\n    ")


@app.command()
def watch(ctx: typer.Context) -> None:
    """Add the nftables and iptables rules again whenever the firewall loses them. bgplb-firewall.service runs this.

    \b
    Example:
      bgplb firewall watch
    """
    from orchestrator.site import firewall_service

    env = environment(ctx)
    if not env.is_root():
        raise CliError(Exit.PREREQUISITE, "only root may run this command: use sudo")
    asyncio.run(firewall_service.watch(env.etc, env.clock, partial(print, flush=True)))
