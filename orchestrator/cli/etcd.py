"""`bgplb etcd`: create etcd users and roles that restrict each daemon to its own keys."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from orchestrator.cli.enrolment import enroller
from orchestrator.cli.environment import (
    CliError,
    ConfigOption,
    Environment,
    Exit,
    cli_config,
    environment,
    silence_grpc,
)
from orchestrator.cli.etcd_prepare import prepare
from orchestrator.status.units import count

if TYPE_CHECKING:
    from orchestrator.config.sections import Etcd
    from orchestrator.store.auth import Found, Principal

app = typer.Typer(
    no_args_is_help=True,
    rich_markup_mode=None,
    help="Create users and roles in etcd, so that each daemon may write only its own data.",
)


@dataclass(frozen=True, slots=True)
class Names:
    """The daemons and operators that need an etcd user."""

    orchestrators: Sequence[str]
    edges: Sequence[str]
    nodes: Sequence[str]
    operators: Sequence[str]


def names_option(option: str, who: str) -> typer.models.OptionInfo:
    """Build a repeatable NAME option; `who` is its help text."""
    found: typer.models.OptionInfo = typer.Option(option, metavar="NAME", help=f"{who}. May be repeated.")
    return found


@app.command("bootstrap-auth")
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
) -> None:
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
    names = Names(orchestrators or (), edges or (), nodes or (), operators or ())
    section = cli_config(env, config).etcd
    wanted = principals(section.prefix, names)
    _report(bootstrap(env, section, wanted, _passwords(passwords), enable), section)


app.command("enroller")(enroller)
app.command("prepare")(prepare)


def principals(prefix: str, names: Names) -> "list[Principal]":
    """Return the etcd users and their permissions for `names`. Raises CliError for an invalid name."""
    from orchestrator.config.sections import DNS_LABEL, NAME_RULE, NODE_NAME, NODE_NAME_RULE
    from orchestrator.store import auth
    from orchestrator.store.keys import Keys

    keys = Keys(prefix)
    makers: list[tuple[str, Sequence[str], Callable[[Keys, str], Principal]]] = [
        ("--orchestrator", names.orchestrators, auth.orchestrator),
        ("--edge", names.edges, lambda keys, name: auth.agent(keys, "edge", name)),
        ("--node", names.nodes, lambda keys, name: auth.agent(keys, "node", name)),
        ("--operator", names.operators, auth.operator),
    ]
    for option, given, _ in makers:
        form, rule = (NODE_NAME, NODE_NAME_RULE) if option == "--node" else (DNS_LABEL, NAME_RULE)
        wrong = [f"{option} {name!r}" for name in given if len(name) > 63 or not re.match(form, name)]
        if wrong:
            raise CliError(Exit.BAD_INPUT, f"{', '.join(wrong)}: not a name; allowed is {rule}")
    return [make(keys, name) for _, given, make in makers for name in dict.fromkeys(given)]


def _passwords(folder: Path | None) -> dict[str, str]:
    """Read one password file per user. Raises CliError if a file is empty, readable by others, or misnamed."""
    from orchestrator.store.auth import OWN, ROOT
    from orchestrator.store.secret_files import read_password

    if folder is None:
        return {}
    try:
        files = sorted(path for path in folder.iterdir() if not path.name.startswith("."))
        unknown = [path.name for path in files if path.name != ROOT and not path.name.startswith(OWN)]
        if unknown:
            text = f"{folder}: {', '.join(unknown)}: no user has this name; name each file after its user"
            raise CliError(Exit.BAD_INPUT, text)
        return {path.name: read_password(path) for path in files}
    except OSError as error:
        raise CliError(Exit.BAD_INPUT, f"{error.filename}: cannot be used: {error.strerror}") from error


def bootstrap(
    env: Environment, section: "Etcd", principals: "Sequence[Principal]", passwords: dict[str, str], enable: bool
) -> list[str]:
    """Create or update etcd users and roles, and return a description of each change. Raises CliError."""
    silence_grpc()
    from orchestrator.store import auth
    from orchestrator.store.connect import read_tls
    from orchestrator.store.etcd_auth import EtcdAuth
    from orchestrator.store.etcd_faults import tls_fault
    from orchestrator.store.port import Refused, StoreError, Unavailable
    from orchestrator.store.secret_files import read_password

    async def run() -> list[str]:
        root = read_password(section.password_file) if section.password_file is not None else None
        try:
            access = await EtcdAuth.connect(section.endpoints, env.clock, read_tls(section), section.username, root)
        except Unavailable as error:
            raise Unavailable(await tls_fault(section, env.wall_ms()) or str(error)) from error
        try:
            found = await access.read()
            _refuse_lock_out(section, principals, found, passwords)
            new = {user: password for user, password in passwords.items() if not await access.accepts(user, password)}
            done = []
            for step in auth.steps(found, principals, new, enable=enable):
                await access.do(step, passwords)
                done.append(str(step))
            return done
        finally:
            await access.close()

    import asyncio

    try:
        return asyncio.run(run())
    except Refused as error:
        raise CliError(Exit.REFUSED, str(error)) from error
    except StoreError as error:
        raise CliError(Exit.UNREACHABLE, f"{error} (etcd: {', '.join(section.endpoints)})") from error
    except OSError as error:
        text = f"{error.filename}: cannot be read: {error.strerror}; it is named in the section etcd"
        raise CliError(Exit.BAD_INPUT, text) from error


def _refuse_lock_out(
    section: "Etcd", principals: "Sequence[Principal]", found: "Found", passwords: dict[str, str]
) -> None:
    """Refuse to create a user without a password over plain HTTP, where it could never authenticate."""
    from orchestrator.store.auth import ROOT

    if section.endpoints[0].startswith("https:"):
        return
    users = [*(principal.user for principal in principals), ROOT]
    without = [user for user in users if user not in found.users and user not in passwords]
    if without:
        text = (
            f"no password for {', '.join(without)}, and client certificates do not work over http: "
            "give --passwords a folder with a file for each user, or use https endpoints"
        )
        raise CliError(Exit.BAD_INPUT, text)


def _report(done: list[str], section: "Etcd") -> None:
    for line in done:
        print(line)
    print(f"{count(len(done), 'change')} applied" if done else "nothing to do")
    if section.endpoints[0].startswith("http:"):
        print("warning: the endpoints are http: passwords cross the network unencrypted")
