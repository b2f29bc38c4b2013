"""`bgplb etcd`: create etcd users and roles that restrict each daemon to its own keys."""

import asyncio
import os
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from orchestrator.cli.enrolment import enroller
from orchestrator.cli.environment import ConfigOption, command_group, environment
from orchestrator.cli.results import Result, with_result
from orchestrator.cli.setup_steps import as_root, reporting
from orchestrator.client.environment import cli_config, silence_grpc
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.site.etcd.data_dir import is_prepared, scratch_dir, set_remains_aside
from orchestrator.site.etcd.principals import PrincipalNames, principals, read_passwords
from orchestrator.status.units import count


def prepare(ctx: typer.Context) -> None:
    """Initialise a site's etcd member with access control on. etcd's unit runs this before each start.

    It reads etcd's settings and BGPLB_ETCD_USERS from the environment. It does nothing without that variable, or if
    the member already has data.

    \b
    Example:
      bgplb etcd prepare
    """
    users, data_dir = os.environ.get("BGPLB_ETCD_USERS"), Path(os.environ.get("ETCD_DATA_DIR", "default.etcd"))
    env = reporting(environment(ctx))
    if "BGPLB_SERVERS" in os.environ and os.environ.get("ETCD_INITIAL_CLUSTER_STATE") == "existing":
        with suppress(OSError):  # etcd names a folder that it cannot use
            if remains := set_remains_aside(data_dir):
                env.report(f"this member's data is incomplete; what remains of it is in {remains}")
    if users is None or is_prepared(data_dir):
        return
    from dataplane.errors import ProgramMissing
    from orchestrator.daemons.etcd_first_start import EtcdExited, FirstStart

    try:
        start = FirstStart(os.environ, scratch_dir(data_dir), env.clock, env.report)
        asyncio.run(start.run([user for user in users.split(",") if user]))
    except KeyError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"{error.args[0]} is not set; see /etc/bgplb/etcd.env") from error
    except (EtcdExited, ProgramMissing, OSError) as error:
        raise BgplbError(ExitCode.CHECK_FAILED, f"etcd's first start failed: {error}") from error
    except ValueError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"{error}; see /etc/bgplb/etcd.env") from error


app = command_group("Create etcd's users and roles, and recover its data from another server.")


def names_option(option: str, description: str) -> typer.models.OptionInfo:
    info: typer.models.OptionInfo = typer.Option(option, metavar="NAME", help=f"{description}. May be repeated.")
    return info


@app.command("bootstrap-auth")
@with_result
def bootstrap_auth(
    ctx: typer.Context,
    orchestrators: Annotated[list[str] | None, names_option("--orchestrator", "An orchestrator, by its `name`")] = None,
    edges: Annotated[list[str] | None, names_option("--edge", "An edge agent, by its `name`")] = None,
    nodes: Annotated[list[str] | None, names_option("--node", "A node agent, by its `name`")] = None,
    operators: Annotated[list[str] | None, names_option("--operator", "An operator who uses the CLI")] = None,
    passwords: Annotated[
        Path | None,
        typer.Option(
            "--passwords",
            metavar="DIR",
            help="Folder with one file per user who logs in by password: named after the user, mode 0600, the "
            "password in the first line. All others need a certificate with the user's name as common name.",
        ),
    ] = None,
    enable: Annotated[
        bool, typer.Option("--enable", help="Then turn access control on: from now on every client must log in.")
    ] = False,
    config: ConfigOption = None,
) -> Result:
    """Create users and roles in etcd. It is safe to run again.

    The users are bgplb-orchestrator-NAME, bgplb-edge-NAME, bgplb-node-NAME, bgplb-operator-NAME, and etcd's own root.
    An agent may write its reports and read its desired state. An operator may read everything and write requests. An
    orchestrator writes the rest. Users that you don't name are kept.

    Once access control is on, the section `etcd` of the configuration must log in as root.

    \b
    Example:
      bgplb etcd bootstrap-auth --orchestrator orch-1 --edge edge-1 --node gw-a --node gw-b --passwords DIR --enable
    """
    env = environment(ctx)
    names = PrincipalNames(orchestrators or (), edges or (), nodes or (), operators or ())
    section = cli_config(env, config).etcd
    desired = principals(section.prefix, names)
    silence_grpc()
    from orchestrator.site.etcd.users import bootstrap

    changes = asyncio.run(bootstrap(env, section, desired, read_passwords(passwords), enable))
    print(*changes, f"{count(len(changes), 'change')} applied" if changes else "nothing to do", sep="\n")
    return {"changed": bool(changes)}


app.command("enroller")(enroller)
app.command("prepare")(prepare)


@app.command("recover")
@with_result
def _recover(ctx: typer.Context) -> None:
    """Rebuild etcd from this server's copy, after all other servers have lost their data. Traffic continues.

    The others must be running, and rejoin by themselves. Changes that had not reached this copy are lost, except those
    of manifests, tokens, receivers and DNS names. Running this again completes an interrupted run.

    \b
    Example:
      bgplb etcd recover
    """
    with as_root(environment(ctx)) as env:
        from orchestrator.site.servers.recovery import recover

        recover(env, str(uuid.uuid4()))
