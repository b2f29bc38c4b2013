"""`bgplb site join`: install a host's bundle, start its services, and wait until they are healthy.

A host bundle is one file with the names, addresses, certificates and manifests that a host needs.
"""

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from orchestrator.cli.environment import CliError, Environment, Exit, environment
from orchestrator.cli.etcd_site import ANSWER_S, CLIENTS, PEERS, await_member, check_restart, listening  # noqa: F401 (released names)
from orchestrator.status.units import count

if TYPE_CHECKING:
    from orchestrator.doctor.finding import Finding
    from orchestrator.site.host_bundle import File, Machine

WELL_WITHIN_S, AGAIN_S = 90.0, 1.0
QUIET_S = 20.0
"""Failed checks are normal while services start, and are shown only after this time."""
START_S = 60.0
"""Timeout for systemctl. Stopping a node agent is the slowest case, because it hands its pools over first."""


def join(
    ctx: typer.Context,
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="The file that 'bgplb site apply' generated for this host.")
    ],
) -> None:
    """Join this host to a site: install its files in /etc/bgplb, start its services, and wait until they are healthy.

    Locally modified files are kept and listed. Safe to run again. Delete FILE afterwards: it contains this host's
    private keys.

    \b
    Example:
      bgplb site join gw-a.yaml
    """
    env = environment(ctx)
    if not env.is_root():
        raise CliError(Exit.PREREQUISITE, "only root may install these files and start services: use sudo")
    machine = read_machine(file)
    _check_dates(machine, file, env.wall_ms())
    _check_host(machine, file)
    install_and_start(env, machine)
    print(f"next: {_wait(env, machine)}")


def read_machine(file: Path) -> "Machine":
    """Read and validate a host bundle. Raises CliError, whose message never contains a key."""
    from orchestrator.config.files import parse
    from orchestrator.config.problems import ConfigError, Problem
    from orchestrator.config.yaml_text import MAX_BYTES
    from orchestrator.pki.keys import check_pair
    from orchestrator.site.host_bundle import Machine
    from orchestrator.store.secret_files import read_secret

    try:
        machine = parse(read_secret(file, follow=False, most_bytes=MAX_BYTES + 1), Machine, str(file))
    except OSError as error:
        raise CliError(Exit.BAD_INPUT, f"{file}: {error.strerror}") from error
    except ConfigError as error:
        raise CliError(Exit.BAD_INPUT, str(error)) from error
    problems = []
    for field, name, pair in machine.pairs():
        try:
            check_pair(pair.cert, pair.key, machine.ca, name)
        except ValueError as error:
            problems.append(str(Problem(str(file), "", field, "value hidden", str(error))))
    if problems:
        raise CliError(Exit.BAD_INPUT, "\n".join([*problems, "copy the file again: it was modified in transit"]))
    return machine


def _check_dates(machine: "Machine", file: Path, now_ms: int) -> None:
    """Reject a bundle with an expired certificate, so that it cannot overwrite a renewed one."""
    from orchestrator.pki.keys import end_of

    for field, _, pair in machine.pairs():
        if (end := end_of(pair.cert)).timestamp() * 1000 <= now_ms:
            text = f"{file}: {field}: its certificate expired on {end:%Y-%m-%d}; nothing was changed"
            fix = "run 'bgplb pki renew' and 'bgplb site apply' on the host that generated it, and copy the new file"
            raise CliError(Exit.BAD_INPUT, f"{text}. If this host's clock is right, {fix}")


def _check_host(machine: "Machine", file: Path) -> None:
    """Raise CliError unless this host has the bundle's address and the packages for its role."""
    import asyncio

    from dataplane.errors import KernelError
    from orchestrator.site.local_network import addresses
    from orchestrator.site.systemd import loaded

    if machine.address is not None and machine.address not in addresses():
        text = f"{file} is for {machine.name}, which has the address {machine.address}; no interface here has it"
        raise CliError(Exit.REFUSED, f"{text}: use this host's own file, or correct the address in the site file")
    try:
        installed = asyncio.run(loaded(machine.units))
    except KernelError as error:
        raise CliError(Exit.PREREQUISITE, f"this command requires systemd: {error}") from error
    if missing := [package for unit, package in machine.units.items() if unit not in installed]:
        text = f"{file} is for {machine.name} ({machine.role}), and packages are missing here: {', '.join(missing)}"
        raise CliError(Exit.PREREQUISITE, f"{text}; install them, or use this host's own file")


def install_and_start(env: Environment, machine: "Machine", fill_etcd: Callable[[], None] | None = None) -> None:
    """Install a bundle's files and start its services. Raises CliError.

    `fill_etcd` is called once this host's etcd member serves, before any other service is started.
    """
    import asyncio

    from orchestrator.cli.host_setup import as_root
    from orchestrator.site.host_bundle import files_of
    from orchestrator.site.preflight import runs_other_etcd
    from orchestrator.site.systemd import separate_orchestrator

    with as_root(env):
        restart = install_files(env, machine, files_of(machine, env.etc))
        if machine.role == "orchestrator":
            asyncio.run(separate_orchestrator(machine.agent is not None))
            if asyncio.run(runs_other_etcd()):  # also if no file changed, as when they were copied here
                restart = (*restart, "etcd")
        if fill_etcd is not None:
            start_units(env, ("etcd",), restart)
            await_member(env, machine)
            fill_etcd()
            restart = tuple(unit for unit in restart if unit != "etcd")
        start_units(env, tuple(machine.units), restart)


def install_files(env: Environment, machine: "Machine", files: "Mapping[str, File]") -> tuple[str, ...]:
    """Install a host's files and return the services that need a restart. Raises CliError."""
    from orchestrator.site.install import Foreign, carry_out, compare
    from orchestrator.site.local_settings import with_local_settings

    try:
        files, choices = with_local_settings(env.etc, files)
        change = compare(env.etc, machine.name, files)
        if "etcd" in change.record.restart:
            check_restart(env, machine)
        carry_out(env.etc, change)
    except Foreign as error:
        text = f"{error}; nothing was changed. To start over, move {env.etc} away and run this again"
        raise CliError(Exit.REFUSED, text) from error
    except OSError as error:
        raise CliError(
            Exit.CHECK_FAILED, f"{error.filename}: {error.strerror}; correct that and run this again"
        ) from error
    for text in choices:
        print(text)
    for name in change.changed:
        print(f"{env.etc / name}: modified locally and kept; to get the site's version, remove it and run this again")
    rest = "all others" if change.changed else "all files"
    done = f"{count(len(change.write), 'file')} installed" if change.write or change.remove else f"{rest} are in place"
    print(f"{machine.name}: {done} in {env.etc}", flush=True)
    return change.record.restart


def start_units(env: Environment, units: Sequence[str], restart: Iterable[str]) -> None:
    """Enable and start the host's services, restarting those in `restart`. Raises CliError."""
    import asyncio
    from dataclasses import replace

    from dataplane.errors import KernelError
    from dataplane.host.programs import run
    from orchestrator.site.install import read_record, write_record

    async def start() -> None:
        await run("systemctl", "enable", "--quiet", *units, deadline_s=START_S)
        for unit in units:
            # --no-block: the etcd unit does not finish starting until it has a quorum.
            verb = "restart" if unit in restart else "start"
            await run("systemctl", verb, "--no-block", unit, deadline_s=START_S)

    try:
        asyncio.run(start())
    except KernelError as error:
        raise CliError(Exit.CHECK_FAILED, f"{error}; correct that and run this again") from error
    if (record := read_record(env.etc)) is not None:
        write_record(env.etc, replace(record, restart=()))


def wait_until_healthy(env: Environment, name: str, check: "Callable[[], Sequence[Finding]]") -> None:
    """Poll `check` until it returns no failures, printing progress. On timeout, raises CliError listing them."""
    import asyncio

    until_s, last_message = env.clock.now() + WELL_WITHIN_S, ""
    quiet_until_s = env.clock.now() + QUIET_S
    while failed := check():
        why = "the services are starting" if env.clock.now() < quiet_until_s else failed[0].text
        if env.clock.now() >= until_s:
            lines = [f"{finding.part}: {finding.text}\n  -> {finding.cure}" for finding in failed]
            text = f"{name} is not healthy after {WELL_WITHIN_S:.0f} s; run 'bgplb doctor' to check again"
            raise CliError(Exit.TIMED_OUT, "\n".join([*lines, text]))
        if why != last_message:
            last_message = why
            print(f"waiting: {why}", file=sys.stderr, flush=True)
        asyncio.run(env.clock.sleep(AGAIN_S))


def _wait(env: Environment, machine: "Machine") -> str:
    """Wait until no doctor check fails, and return the operator's next step. Raises CliError on timeout."""
    if machine.role == "orchestrator" and (hint := await_member(env, machine)):
        return hint
    if not machine.roles:  # the orchestrators are in a cluster, so doctor has nothing to check here
        return "the other etcd hosts, then 'bgplb site apply'"
    later = "gateway" if machine.agent is not None else ""  # a gateway needs the edge, which joins after this host
    wait_until_healthy(env, machine.name, lambda: [each for each in failures(env) if each.part != later])
    print(f"{machine.name} is healthy")
    return {
        "orchestrator": "the other orchestrators, then the edges",
        "edge-agent": "the other edges, then the gateways",
        "node-agent": "the other gateways; when all have joined, run 'bgplb site apply' again where this file was made",
    }[machine.role]


def failures(env: Environment) -> "list[Finding]":
    """Return the failed checks of `bgplb doctor` on this host."""
    from orchestrator.cli.doctor import look
    from orchestrator.doctor.finding import Word

    return [finding for finding in look(env, None, everywhere=False, aloud=False) if finding.word == Word.FAIL]
