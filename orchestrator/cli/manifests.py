"""`bgplb manifests`: validate manifests, and wait until the leader has applied them."""

import os
import sys
from collections.abc import Collection
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from fsm.text import name_list
from orchestrator.cli.environment import ConfigOption, command_group, environment
from orchestrator.cli.results import Result, with_result
from orchestrator.client.environment import Environment, default_config_file, with_store
from orchestrator.client.errors import BgplbError, ExitCode
lazy from fsm.records.return_routes import return_routes
lazy from orchestrator.client.manifests import ManifestDiff, address_conflicts, compare, wait_until_applied
lazy from orchestrator.client.requests import send_request
lazy from orchestrator.config.yaml_text import escaped
lazy from orchestrator.expose.folder import locate, locked
lazy from orchestrator.manifests.folder import read_folder
lazy from orchestrator.manifests.limits import MAX_FILE_BYTES
lazy from orchestrator.manifests.loader import Intent, read_single
lazy from orchestrator.manifests.removals import PendingRemoval

STDIN = Path("-")

app = command_group("Check manifests (YAML or JSON), or wait until a folder of them is in force.")

Folder = Annotated[Path, typer.Argument(metavar="DIR", help="The folder.")]


@app.command()
def check(
    ctx: typer.Context,
    directory: Annotated[Path, typer.Argument(metavar="PATH", help="A folder, a file, or - for standard input.")],
    config: ConfigOption = None,
    strict: Annotated[bool, typer.Option("--strict", help="Fail if an object is only in a skipped file.")] = False,
) -> None:
    """Check manifests, and list the errors and everything that is skipped. Changes nothing.

    If etcd answers, the command also compares them with what is in force: + new, ~ changed, - missing in the folder,
    ! kept because it is in a skipped file. Exits with 3 if there is an error.

    \b
    Examples:
      bgplb manifests check /etc/bgplb/manifests
      bgplb manifests check pool.yaml
      bgplb config example manifests | bgplb manifests check -
    """
    is_folder = directory != STDIN and os.path.isdir(directory)  # noqa: PTH112 - Path.is_dir raises if access is denied
    name = "standard input" if directory == STDIN else escaped(str(directory))
    env, intent = environment(ctx), _read(directory) if is_folder else _read_file(directory, name)
    counts = f"{len(intent.pools)} EIPPool, {len(intent.edge_gateways)} EdgeGateway"
    if intent.network_gateways or intent.egress_policies:
        counts += f", {len(intent.network_gateways)} NetworkGateway, {len(intent.egress_policies)} NetworkEgressPolicy"
    unapplied = [
        escaped(f"{'/'.join(ref)} is not applied, because {file} is skipped")
        for ref, file in sorted(intent.retained().items())
    ]
    if strict:
        _raise_if_errors(unapplied)
    for line in unapplied:
        print(f"warning: {line}", file=sys.stderr)
    for pool in intent.pools:
        for host in sorted({route.host for route in return_routes(pool.forwards, (), pool.session_addresses)}):
            text = f"{host} must route its replies through the session address (docs/guides/client-addresses.md)"
            print(f"note: EIPPool/{pool.name} has masquerade: false, so {text}", file=sys.stderr)
    diff, unreachable = None, None
    if config is not None or default_config_file(env) is not None:
        try:
            diff = with_store(env, config, lambda store, cli: compare(store, cli, intent))
        except BgplbError as error:
            if error.code != ExitCode.UNREACHABLE:
                raise
            unreachable = error
    _raise_if_errors(diff.conflicts if diff else address_conflicts(intent, {}, ()))
    print(f"{name}: good: {counts}", flush=True)
    if diff:
        print_diff(diff if is_folder else replace(diff, missing=()))
    if unreachable:
        print(f"not compared with what is in force: {unreachable}", file=sys.stderr)


@app.command()
@with_result
def apply(
    ctx: typer.Context,
    directory: Folder,
    prune: Annotated[
        bool, typer.Option("--prune", help="Delete objects that are in force and not in the folder.")
    ] = False,
    reason: Annotated[str, typer.Option("--reason", metavar="TEXT", help="Reason; kept in the history.")] = "apply",
    config: ConfigOption = None,
) -> Result:
    """Check a folder, and wait until it is in force.

    DIR must be the folder that the orchestrators read (`manifests` in their configuration). The leader applies new and
    changed objects by itself. It deletes an object only if it saw the removal from the folder. Objects that were
    removed while no leader ran are listed, with exit code 6; --prune deletes them, or has the next leader do so. An
    object that is still in a skipped file, such as one in a subfolder, is never deleted; the exit code is 6 then, too.

    \b
    Examples:
      bgplb manifests apply /etc/bgplb/manifests
      bgplb manifests apply /etc/bgplb/manifests --prune --reason "pool-7 was returned"
    """
    env = environment(ctx)
    intent = _read(directory)
    before = with_store(env, config, lambda store, cli: compare(store, cli, intent))
    _raise_if_errors(before.conflicts)
    print_diff(before)
    if before.missing and prune:
        _prune(env, config, directory, before.missing, reason)
    remaining = with_store(env, config, lambda store, cli: wait_until_applied(env, store, cli, intent, pruned=prune))
    if remaining.retained:
        raise BgplbError(ExitCode.REFUSED, "\n".join(remaining.retained))
    if remaining.new or remaining.changed:
        names = name_list((*remaining.new, *remaining.changed))
        raise BgplbError(ExitCode.TIMED_OUT, f"not accepted within 10 s: {names}; {_why_not_accepted(env, directory)}")
    if remaining.missing:
        names = name_list(remaining.missing)
        if prune:
            text = f"not deleted within 10 s: {names}; does the leader's folder hold them?"
            raise BgplbError(ExitCode.TIMED_OUT, text)
        raise BgplbError(ExitCode.REFUSED, f"in force and not in {directory}: {names}; delete them with --prune")
    if intent.removals:
        with suppress(BgplbError), locked(directory) as folder:  # a pool's is kept until the edges have confirmed it
            folder.forget_removals([each for each in intent.removals if not each.port_mappings])
    print("accepted")
    return {"changed": bool(before.new or before.changed or before.missing)}


def _why_not_accepted(env: Environment, directory: Path) -> str:
    with suppress(BgplbError):
        if (own := locate(env, None)).resolve() != directory.resolve():
            other = "'bgplb apply -f' takes services from anywhere"
            return f"the orchestrator reads {own}, so copy the files there; {other}"
    return f"is a leader running, and is {directory} the folder that it reads?"


def _prune(env: Environment, config: Path | None, directory: Path, missing: Collection[str], reason: str) -> None:
    """Ask the leader to delete what is `missing`. If none answers, leave that to the next. Raises BgplbError."""
    try:
        print(send_request(env, config, "prune", "intent", reason))
    except BgplbError as error:
        if error.code not in (ExitCode.TIMED_OUT, ExitCode.UNREACHABLE):
            raise
        cause = f"pruned by {env.user()}: {reason.strip()}"
        try:
            with locked(directory) as folder:
                folder.replace_all({}, [PendingRemoval(each, cause) for each in missing])
        except BgplbError:
            raise error from None
        text = f"no leader answers; the next one that reads {directory} deletes {name_list(missing)}"
        raise BgplbError(error.code, text) from error


def print_diff(diff: ManifestDiff) -> None:
    """Print one line per new (+), changed (~), missing (-) or retained (!) object, and one per changed field."""
    for name in diff.new:
        print(f"+ {name}")
    for name, fields in diff.changed.items():
        print("\n    ".join([f"~ {name}", *fields]))
    for name in diff.missing:
        print(f"- {name}")
    for message in diff.retained:
        print(f"! {message}")


def _read(directory: Path) -> Intent:
    return _require_valid(read_folder(directory))


def _read_file(path: Path, name: str) -> Intent:
    try:
        with nullcontext(sys.stdin.buffer) if path == STDIN else path.open("rb") as stream:
            data = stream.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"{name}: cannot be read: {error.strerror}") from error
    return _require_valid(read_single(name, data))


def _require_valid(intent: Intent) -> Intent:
    """Print the manifest loader's non-fatal warnings and return the parsed manifests. Raises BgplbError if invalid."""
    for note in intent.notes:
        print(f"note: {note}", flush=True)
    if not intent.ok:
        raise BgplbError(ExitCode.BAD_INPUT, "\n".join(str(problem) for problem in intent.problems))
    return intent


def _raise_if_errors(errors: Collection[str]) -> None:
    if errors:
        raise BgplbError(ExitCode.BAD_INPUT, "\n".join(errors))
