"""Installs a host bundle: checks it, writes its files, starts its services, and waits until they are healthy."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from operator import not_
from pathlib import Path

from dataplane.errors import KernelError
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.etcd_service import BUNDLED, etcd_service
from orchestrator.config.files import parse
from orchestrator.config.problems import ConfigError, Problem
from orchestrator.config.servers import read_servers
from orchestrator.config.yaml_text import MAX_BYTES
from orchestrator.pki import crl
from orchestrator.pki.keys import check_pair, expiry_of
from orchestrator.process.network_managers import install_drop_ins
from orchestrator.site import install, local_network, preflight, systemd
from orchestrator.site.environment import SetupEnv
from orchestrator.site.errors import expected_errors
from orchestrator.site.etcd.env_file import adapt, adapted
from orchestrator.site.etcd.members import await_member, check_restart, check_version
from orchestrator.site.etcd.settings import CRL_FILE, ENV_FILE
from orchestrator.site.host_bundle import File, HostBundle, bundle_files
from orchestrator.site.local_settings import with_local_settings
from orchestrator.site.preflight import check_agents_kernel
from orchestrator.site.waiting import wait_until
from orchestrator.status.units import count
from orchestrator.store.secret_files import read_secret

HEALTHY_TIMEOUT_S, POLL_INTERVAL_S = 90.0, 1.0
QUIET_S = 20.0
"""Failed checks are normal while services start, and are shown only after this time."""

Failure = tuple[str, str, str]
"""A failed check: the part that it tests, what is wrong, and the fix."""
HealthCheck = Callable[[], Sequence[Failure]]
"""Returns the failed checks of this host. It may block, and run an event loop."""
FillEtcd = Callable[[], Awaitable[None]]
"""Called once this host's etcd member serves, before any other service is started."""


@expected_errors()
def join_with_bundle(env: SetupEnv, file: Path, failures: HealthCheck) -> str:
    """Install the bundle in `file`, wait until the host is healthy, and return the operator's next step."""
    bundle = read_bundle(file)
    _check_expiry(bundle, file, env.wall_ms())

    async def start() -> str:
        await _check_host(bundle, file)
        if bundle.role == "orchestrator" and not (env.etc / ENV_FILE).exists():
            await preflight.check_etcd_fixes()
        await check_agents_kernel(env, bundle.roles)
        await check_version(env, bundle)
        await install_and_start(env, bundle)
        return await await_member(env, bundle) if bundle.role == "orchestrator" else ""

    if step := asyncio.run(start()):
        return step
    if not bundle.roles:  # the orchestrators are in a cluster, so doctor has nothing to check here
        return "the other etcd hosts, then 'bgplb site apply'"
    later = "gateway" if bundle.agent is not None else ""  # a gateway needs the edge, which joins after this host
    wait_until_healthy(env, bundle.name, lambda: [each for each in failures() if each[0] != later])
    env.report(f"{bundle.name} is healthy")
    return {
        "orchestrator": "the other orchestrators, then the edges",
        "edge-agent": "the other edges, then the gateways",
        "node-agent": "the other gateways; when all have joined, run 'bgplb site apply' again where this file was made",
    }[bundle.role]


def read_bundle(file: Path) -> HostBundle:
    """Read and validate a host bundle. Raises BgplbError, whose message never contains a key."""
    try:
        bundle = parse(read_secret(file, follow=False, max_bytes=MAX_BYTES + 1), HostBundle, str(file))
    except OSError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"{file}: {error.strerror}") from error
    except ConfigError as error:
        raise BgplbError(ExitCode.BAD_INPUT, str(error)) from error
    problems = []
    for field, name, pair in bundle.pairs():
        try:
            check_pair(pair.cert, pair.key, bundle.ca, name)
        except ValueError as error:
            problems.append(str(Problem(str(file), "", field, "value hidden", str(error))))
    if bundle.etcd is not None and bundle.etcd.crl:
        try:
            crl.as_der(bundle.etcd.crl)
        except ValueError:
            problems.append(str(Problem(str(file), "", "etcd.crl", "value hidden", "a revocation list in PEM")))
    if problems:
        raise BgplbError(ExitCode.BAD_INPUT, "\n".join([*problems, "copy the file again: it was modified in transit"]))
    return bundle


def _check_expiry(bundle: HostBundle, file: Path, now_ms: int) -> None:
    """Reject a bundle with an expired certificate, so that it cannot overwrite a renewed one."""
    for field, _, pair in bundle.pairs():
        if (end := expiry_of(pair.cert)).timestamp() * 1000 <= now_ms:
            text = f"{file}: {field}: its certificate expired on {end:%Y-%m-%d}; nothing was changed"
            fix = "run 'bgplb pki renew' and 'bgplb site apply' on the host that generated it, and copy the new file"
            raise BgplbError(ExitCode.BAD_INPUT, f"{text}. If this host's clock is right, {fix}")


async def _check_host(bundle: HostBundle, file: Path) -> None:
    """Raise BgplbError unless this host has the bundle's address and the packages for its role."""
    if bundle.address is not None and bundle.address not in local_network.addresses():
        text = f"{file} is for {bundle.name}, which has the address {bundle.address}; no interface here has it"
        raise BgplbError(ExitCode.REFUSED, f"{text}: use this host's own file, or correct the address in the site file")
    try:
        installed = await systemd.loaded_units(bundle.units)
    except KernelError as error:
        raise BgplbError(ExitCode.PREREQUISITE, f"this command requires systemd: {error}") from error
    if etcd_service() == BUNDLED and "bgplb-orchestrator" in bundle.units:  # one package has both
        installed.append("etcd")
    if missing := [package for unit, package in bundle.units.items() if unit not in installed]:
        text = f"{file} is for {bundle.name} ({bundle.role}), and packages are missing here: {', '.join(missing)}"
        raise BgplbError(ExitCode.PREREQUISITE, f"{text}; install them, or use this host's own file")


async def install_and_start(env: SetupEnv, bundle: HostBundle, fill_etcd: FillEtcd | None = None) -> None:
    if bundle.etcd is not None:  # an old bundle must not undo a revocation
        options = bundle.etcd.model_copy(update={"crl": crl.newest(bundle.etcd.crl, env.etc / CRL_FILE)})
        bundle = bundle.model_copy(update={"etcd": options})
    restart = set(await install_files(env, bundle, bundle_files(bundle, env.etc, read_servers(env.etc))))
    if bundle.role == "orchestrator":
        await systemd.separate_orchestrator(bundle.agent is not None)
        if await preflight.runs_other_etcd():  # also if no file changed, as when they were copied here
            restart.add("etcd")
    if fill_etcd is not None:
        await start_units(env, ("etcd",), restart)
        await await_member(env, bundle)
        await fill_etcd()
        restart.discard("etcd")
    await start_units(env, tuple(bundle.units), restart)


async def install_files(env: SetupEnv, bundle: HostBundle, files: Mapping[str, File]) -> tuple[str, ...]:
    """Install a host's files and return the services that need a restart."""
    if settings := files.get(ENV_FILE):
        files = {**files, ENV_FILE: settings._replace(text=await adapted(settings.text, etcd_service()))}
    try:
        files, choices = with_local_settings(env.etc, files)
        change = install.plan_change(env.etc, bundle.name, files)
        if "etcd" in change.record.restart:
            await check_restart(env, bundle)
        install.apply_change(env.etc, change)
        if settings and ENV_FILE in change.changed:  # it may come from a backup of a host with the other service
            await adapt(env.etc, etcd_service())
    except install.InstallConflict as error:
        text = f"{error}; nothing was changed. To start over, move {env.etc} away and run this again"
        raise BgplbError(ExitCode.REFUSED, text) from error
    advice = "modified locally and kept; to get the site's version, remove it and run this again"
    for text in (*choices, *(f"{env.etc / name}: {advice}" for name in change.changed)):
        env.report(text)
    rest = "all others" if change.changed else "all files"
    installed = f"{count(len(change.write), 'file')} installed"
    summary = installed if change.write or change.remove else f"{rest} are in place"
    env.report(f"{bundle.name}: {summary} in {env.etc}")
    return change.record.restart


async def start_units(env: SetupEnv, units: Sequence[str], restart: Collection[str]) -> None:
    """Enable and start the host's services, restarting those in `restart`."""
    if set(units) & set(systemd.AGENT_UNITS):
        await install_drop_ins(env.report)
    await systemd.systemctl("enable", "--quiet", *units)
    for unit in units:
        # --no-block: the etcd unit does not finish starting until it has a quorum.
        await systemd.systemctl("restart" if unit in restart else "start", "--no-block", unit)
    if (record := install.read_record(env.etc)) is not None:
        install.write_record(env.etc, replace(record, restart=()))


def wait_until_healthy(env: SetupEnv, name: str, check: HealthCheck) -> None:
    """Poll `check` until it returns no failures, reporting progress. On timeout, raises BgplbError listing them."""
    grace_until_s, last_message = env.clock.now() + QUIET_S, ""

    def report(failed: Sequence[Failure]) -> None:
        nonlocal last_message
        reason = "the services are starting" if env.clock.now() < grace_until_s else failed[0][1]
        if reason != last_message:
            env.progress(f"waiting: {reason}")
        last_message = reason

    read = partial(asyncio.to_thread, check)
    if failed := asyncio.run(wait_until(env.clock, read, not_, HEALTHY_TIMEOUT_S, POLL_INTERVAL_S, report)):
        lines = [f"{part}: {text}\n  -> {fix}" for part, text, fix in failed]
        text = f"{name} is not healthy after {HEALTHY_TIMEOUT_S:.0f} s; run 'bgplb doctor' to check again"
        raise BgplbError(ExitCode.TIMED_OUT, "\n".join([*lines, text]))
