"""`bgplb manifests`: validate manifests, and wait until the leader has applied them."""

import os
import sys
from collections.abc import Collection, Iterable, Mapping
from contextlib import nullcontext
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, TypeVar

import typer

from fsm.policy.table import PolicyState
from fsm.records import EdgeGatewaySpec, EgressPolicySpec, Identity, NetworkGatewaySpec, PoolSpec
from fsm.text import name_list, printable
from orchestrator.cli.environment import ConfigOption, command_group, environment
from orchestrator.client.environment import Environment, default_config_file, with_store
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.requests import send_request
from orchestrator.config.cli import CliConfig
from orchestrator.config.problems import cap_problems
from orchestrator.config.yaml_text import escaped
from orchestrator.intent.folder import read_folder
from orchestrator.intent.limits import MAX_FILE_BYTES
from orchestrator.intent.loader import Intent, read_single
from orchestrator.intent.session_addresses import conflicts
from orchestrator.intent.skipped import RETAINED_MESSAGE
from orchestrator.store.cache import ManifestSpec
from orchestrator.store.port import Store
from orchestrator.store.schema import keys
from orchestrator.store.schema.records import decode

T = TypeVar("T")
ACCEPT_TIMEOUT_S = 10.0
POLL_S = 0.2
STDIN = Path("-")
_SpecsByKind = tuple[Iterable[ManifestSpec], ...]

app = command_group("Check manifests (YAML or JSON), or wait until a folder of them is in force.")

Folder = Annotated[Path, typer.Argument(metavar="DIR", help="The folder.")]


@dataclass(frozen=True, slots=True)
class ManifestDiff:
    """The differences between a manifest folder and the objects that the leader has stored in etcd.

    Objects are named KIND/NAME. `changed` also lists the differing fields, and `missing` objects are only in etcd.
    """

    new: tuple[str, ...]
    changed: Mapping[str, tuple[str, ...]]
    missing: tuple[str, ...]
    retained: tuple[str, ...] = ()
    """One message for each object in force that only a skipped file defines. Such an object is not `missing`."""
    conflicts: tuple[str, ...] = ()
    """One error for each session address that the leader leaves out, because it is in use."""

    def show(self) -> None:
        """Print one line per new (+), changed (~), missing (-) or retained (!) object, and one per changed field."""
        for name in self.new:
            print(f"+ {name}")
        for name, fields in self.changed.items():
            print("\n    ".join([f"~ {name}", *fields]))
        for name in self.missing:
            print(f"- {name}")
        for message in self.retained:
            print(f"! {message}")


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
    diff, unreachable = None, None
    if config is not None or default_config_file(env) is not None:
        try:
            diff = with_store(env, config, lambda store, cli: compare(store, cli, intent))
        except BgplbError as error:
            if error.code != ExitCode.UNREACHABLE:
                raise
            unreachable = error
    _raise_if_errors(diff.conflicts if diff else _conflicts(intent, {}, ()))
    print(f"{name}: good: {counts}", flush=True)
    if diff:
        (diff if is_folder else replace(diff, missing=())).show()
    if unreachable:
        print(f"not compared with what is in force: {unreachable}", file=sys.stderr)


@app.command()
def apply(
    ctx: typer.Context,
    directory: Folder,
    prune: Annotated[
        bool, typer.Option("--prune", help="Delete objects that are in force and not in the folder.")
    ] = False,
    reason: Annotated[str, typer.Option("--reason", metavar="TEXT", help="Reason; kept in the history.")] = "apply",
    config: ConfigOption = None,
) -> None:
    """Check a folder, and wait until it is in force.

    DIR must be the folder that the orchestrators read (`manifests` in their configuration). The leader applies new and
    changed objects by itself. It deletes an object only if it saw the removal from the folder. Objects that were
    removed while no leader ran are listed, with exit code 6; --prune deletes them. An object that is still in a skipped
    file, such as one in a subfolder, is never deleted; the exit code is 6 then, too.

    \b
    Examples:
      bgplb manifests apply /etc/bgplb/manifests
      bgplb manifests apply /etc/bgplb/manifests --prune --reason "pool-7 was returned"
    """
    env = environment(ctx)
    intent = _read(directory)
    before = with_store(env, config, lambda store, cli: compare(store, cli, intent))
    _raise_if_errors(before.conflicts)
    before.show()
    if before.missing and prune:
        print(send_request(env, config, "prune", "intent", reason))
    remaining = with_store(env, config, lambda store, cli: _wait(env, store, cli, intent, pruned=prune))
    if remaining.retained:
        raise BgplbError(ExitCode.REFUSED, "\n".join(remaining.retained))
    if remaining.new or remaining.changed:
        names = name_list((*remaining.new, *remaining.changed))
        text = f"not accepted within 10 s: {names}; is a leader running, and is {directory} the folder that it reads?"
        raise BgplbError(ExitCode.TIMED_OUT, text)
    if remaining.missing:
        names = name_list(remaining.missing)
        if prune:
            text = f"not deleted within 10 s: {names}; does the leader's folder hold them?"
            raise BgplbError(ExitCode.TIMED_OUT, text)
        raise BgplbError(ExitCode.REFUSED, f"in force and not in {directory}: {names}; delete them with --prune")
    print("accepted")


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


def _conflicts(intent: Intent, stored: Mapping[str, PoolSpec], identities: Collection[Identity]) -> tuple[str, ...]:
    """Return an error for each session address of the manifests that is in use. `stored` are the pools in force."""
    declared = {pool.name: pool for pool in intent.pools}
    found = conflicts({**stored, **declared}.values(), intent.edge_gateways, stored, identities)
    problems = [each.problem(intent.origins.get(("EIPPool", each.pool), "")) for each in found if each.pool in declared]
    return tuple(map(str, cap_problems(problems)))


def _raise_if_errors(errors: Collection[str]) -> None:
    if errors:
        raise BgplbError(ExitCode.BAD_INPUT, "\n".join(errors))


async def compare(store: Store, cli: CliConfig, intent: Intent) -> ManifestDiff:
    """Return how the manifests differ from the specs in etcd. Deleted specs count as absent."""
    prefix = keys.Keys(cli.etcd.prefix).specs_prefix
    stored = {kv.key.removeprefix(prefix): kv for kv in (await store.list(prefix)).items}

    def specs(kind: str, record: type[T]) -> list[T]:
        return [decode(kv.value, record, kv.key) for name, kv in stored.items() if name.startswith(f"{kind}/")]

    pools = {pool.name: pool for pool in specs(keys.POOL_KIND, PoolSpec) if not pool.deleted}
    groups = [group.as_declared() for group in specs(keys.EDGE_GATEWAY_KIND, EdgeGatewaySpec) if not group.deleted]
    policies = [
        EgressPolicySpec(policy.name, policy.vpc, policy.attachment)
        for policy in specs(keys.EGRESS_POLICY_KIND, EgressPolicySpec)
        if policy.state != PolicyState.TERMINATING
    ]
    gateways = specs(keys.NETWORK_GATEWAY_KIND, NetworkGatewaySpec)
    applied: _SpecsByKind = (pools.values(), groups, gateways, policies)
    with_egress = [each for each in intent.network_gateways if each.locator]  # the others are not stored
    declared: _SpecsByKind = (intent.pools, intent.edge_gateways, with_egress, intent.egress_policies)
    kinds = keys.POOL_KIND, keys.EDGE_GATEWAY_KIND, keys.NETWORK_GATEWAY_KIND, keys.EGRESS_POLICY_KIND
    accepted, desired = (
        {f"{kind}/{spec.name}": spec for kind, found in zip(kinds, side, strict=True) for spec in found}
        for side in (applied, declared)
    )
    for each in intent.network_gateways:
        if (name := f"{keys.NETWORK_GATEWAY_KIND}/{each.name}") in accepted:
            desired[name] = each
    retained = {name: file for ref, file in intent.retained().items() if (name := "/".join(ref)) in stored}
    # A folder's pool may take over the session address of one that it deletes.
    surviving = {*desired, *retained}
    remaining_pools = {name: pool for name, pool in pools.items() if f"{keys.POOL_KIND}/{name}" in surviving}
    return ManifestDiff(
        new=tuple(sorted(set(desired) - set(accepted))),
        changed={
            name: _field_changes(accepted[name], desired[name])
            for name in sorted(set(desired) & set(accepted))
            if desired[name] != accepted[name]
        },
        missing=tuple(sorted(set(accepted) - set(desired) - set(retained))),
        retained=tuple(escaped(f"{file}: {name}: {RETAINED_MESSAGE}") for name, file in sorted(retained.items())),
        conflicts=_conflicts(intent, remaining_pools, specs(keys.IDENTITY_KIND, Identity)),
    )


def _field_changes(before: object, after: object) -> tuple[str, ...]:
    """Return a `field: old -> new` line for each field that differs between two versions of a spec."""
    current, desired = asdict(before), asdict(after)  # type: ignore[call-overload]
    return tuple(
        f"{name}: {printable(str(current[name]), 60)} -> {printable(str(value), 60)}"
        for name, value in desired.items()
        if current[name] != value
    )


async def _wait(env: Environment, store: Store, cli: CliConfig, intent: Intent, *, pruned: bool) -> ManifestDiff:
    """Poll until the specs in etcd match the manifests or ACCEPT_TIMEOUT_S passes, and return what still differs."""
    deadline_s = env.clock.now() + ACCEPT_TIMEOUT_S
    while True:
        remaining = await compare(store, cli, intent)
        done = not remaining.new and not remaining.changed and (not pruned or not remaining.missing)
        if done or env.clock.now() >= deadline_s:
            return remaining
        await env.clock.sleep(POLL_S)
