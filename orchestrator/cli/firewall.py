"""`bgplb firewall`: withdraw and restore the rules that --open-firewall has added."""

import asyncio
from enum import StrEnum
from typing import Annotated

import typer

from dataplane.firewall import firewalld, host_firewall
from orchestrator.cli.environment import command_group, environment
from orchestrator.cli.results import Result, with_result
from orchestrator.cli.setup_steps import as_root, reporting
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.process.progress import with_progress
from orchestrator.site import firewall_service

app = command_group("""Withdraw or restore the firewall rules that --open-firewall added on this host.

\b
Examples:
  bgplb firewall close
  bgplb firewall open
""")


@app.command()
@with_result
def close(ctx: typer.Context) -> Result:
    """Remove the rules that --open-firewall added, until 'bgplb firewall open'. Removing the packages runs this.

    \b
    Example:
      bgplb firewall close
    """
    from orchestrator.site.setup.host import setup_lock

    with as_root(environment(ctx)) as env, setup_lock(env):
        if not (env.etc / host_firewall.ADDED_FILE).exists():
            print("this host has no rules of --open-firewall")
            return {"changed": False}
        if errors := asyncio.run(firewall_service.while_paused(env.etc, host_firewall.close)):
            raise BgplbError(ExitCode.CHECK_FAILED, "\n".join(["remove these firewall rules by hand:", *errors]))
    print("the rules of --open-firewall are removed")
    return {"changed": True}


@app.command("open")
@with_result
def open_(ctx: typer.Context) -> Result:
    """Add the rules that 'bgplb firewall close' removed. Installing the packages again runs this.

    \b
    Example:
      bgplb firewall open
    """
    from orchestrator.site.setup.host import setup_lock

    with as_root(environment(ctx)) as env, setup_lock(env):
        rules = asyncio.run(firewall_service.while_paused(env.etc, host_firewall.reopen))
    print("firewall rules added:" if rules else "no firewall rule was closed", *rules, sep="\n    ")
    return {"changed": bool(rules)}


@app.command()
@with_result
def reload(ctx: typer.Context) -> None:
    """Make firewalld load bgplb's zone and policies. Unlike 'firewall-cmd --reload', this keeps runtime rules.

    \b
    Example:
      bgplb firewall reload
    """
    with as_root(environment(ctx)):
        asyncio.run(firewalld.reload())
    print("firewalld is reloaded, and has its runtime rules again")


class _Switch(StrEnum):
    ON = "on"
    OFF = "off"


@app.command()
@with_result
def routing(
    ctx: typer.Context,
    setting: Annotated[_Switch, typer.Argument(metavar="on|off", help="Whether this host routes for its neighbours.")],
) -> None:
    """Let this host route between its networks, or stop that. Traffic of bgplb, containers and VPNs always passes.

    \b
    Example:
      bgplb firewall routing off
    """
    from orchestrator.site.routing import set_routing

    with as_root(environment(ctx)) as env:
        set_routing(env, enabled=setting is _Switch.ON)


@app.command()
def watch(ctx: typer.Context) -> None:
    """Add the nftables and iptables rules again whenever the firewall loses them. bgplb-firewall.service runs this.

    \b
    Example:
      bgplb firewall watch
    """
    if not (env := reporting(environment(ctx))).is_root():
        raise BgplbError(ExitCode.PREREQUISITE, "only root may run this command: use sudo")
    asyncio.run(with_progress(firewall_service.watch(env.etc, env.clock, env.report)))
