"""`bgplb doctor`: diagnose this host, its daemons and the cluster."""

import sys
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any
lazy import asyncio

import typer

from orchestrator.cli.environment import environment
from orchestrator.cli.output import Format, OutputOption, print_finding, print_structured
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
lazy from dataplane.host import atomic_file
lazy from orchestrator.build import read_build
lazy from orchestrator.client.history import MAX_HISTORY, fetch_dump
lazy from orchestrator.client.status import fetch_status
lazy from orchestrator.config.node_agent import NodeAgentConfig
lazy from orchestrator.config.orchestrator import Kubernetes, OrchestratorConfig
lazy from orchestrator.config.sections import AgentConfig, DaemonConfig
lazy from orchestrator.doctor.finding import Finding, Severity, fail, skipped
lazy from orchestrator.doctor.host import check_age

COLOURS = {"ok": "green", "skipped": "dim", "warn": "yellow", "FAIL": "bold red"}


def doctor(
    ctx: typer.Context,
    kubeconfig: Annotated[
        Path | None,
        typer.Option(
            "--kubeconfig", metavar="FILE", help="Also check the cluster. Default: the one in orchestrator.yaml."
        ),
    ] = None,
    everywhere: Annotated[
        bool, typer.Option("--all", help="Also check all other hosts, using their daemons' reports in etcd.")
    ] = False,
    bundle: Annotated[
        Path | None, typer.Option("--bundle", metavar="FILE", help="Write a support bundle (.tar.gz).")
    ] = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Check this host and suggest a fix for each failure. Exit code 1 if a check fails.

    Run it as root, on any host, even before the first start. It changes nothing, but may load kernel modules. It
    checks each daemon that has a file in /etc/bgplb: configuration, certificates, clock, disk, kernel, programs, BIRD,
    etcd, and the daemon itself. With access to a cluster it also checks bgplb's objects, MetalLB, other load
    balancers' Services, and the settings of k3s, Calico, Cilium and Talos, even before bgplb is installed. If a
    firewall or a route blocks traffic, it prints the command to run for nftables, iptables, ufw, firewalld or Docker.

    --all needs an operator's access to etcd. It also finds dead daemons, certificates that expire soon, different
    versions, orchestrators with different manifests, and every host's forward path faults.

    --bundle packs findings, status, history, configurations, routes, rules and journals into one archive. It contains
    names and private addresses, but no key or password. Public and MAC addresses are replaced by pseudonyms.

    \b
    Examples:
      bgplb doctor
      bgplb doctor --all
      bgplb doctor --all --bundle case.tar.gz
      bgplb doctor --kubeconfig ~/.kube/config
      bgplb doctor -o json | jq '.findings[] | select(.word == "FAIL")'
    """
    env = environment(ctx)
    if kubeconfig is not None and not kubeconfig.is_file():
        raise BgplbError(ExitCode.BAD_INPUT, f"--kubeconfig {kubeconfig}: no such file")
    if bundle is not None and not bundle.parent.is_dir():
        raise BgplbError(ExitCode.BAD_INPUT, f"--bundle {bundle}: there is no folder {bundle.parent}")
    found = run_doctor(env, kubeconfig, everywhere=everywhere, verbose=output in (Format.TABLE, Format.WIDE))
    failed = sum(finding.word == "FAIL" for finding in found)
    report = {"schema": 1, "failed": failed, "findings": [asdict(finding) for finding in found]}
    if bundle is not None:
        _write_bundle(env, bundle, report)
    if not print_structured(report, output):
        print(f"\n{failed} of {len(found)} checks failed." if failed else f"\nNone of {len(found)} checks failed.")
    if failed:
        raise typer.Exit(ExitCode.CHECK_FAILED)


def run_doctor(
    env: Environment,
    kubeconfig: Path | None,
    *,
    everywhere: bool,
    verbose: bool,
    tunnels: bool = True,
    kernel: bool = True,
) -> list[Finding]:
    """Run the checks of `bgplb doctor` and return their findings.

    With `everywhere`, the site's other hosts are checked too. With `verbose`, each finding is printed as it arrives.
    Setup leaves out a gateway's `tunnels`, because an edge may be set up later, and the `kernel`, which it has tried.
    """
    findings: list[Finding] = []

    def collect(batch: Iterable[Finding]) -> None:
        for finding in (item for item in batch if item not in findings):  # several files can have the same problem
            findings.append(finding)
            if verbose:
                text = f"{finding.part}: {finding.text}"
                print_finding(finding.word, COLOURS[finding.word], text, finding.cure, finding.consequences)

    async def run_all() -> None:
        async for batch in _run_checks(env, kubeconfig, tunnels=tunnels, kernel=kernel):
            collect(batch)

    asyncio.run(run_all())
    if everywhere:
        collect(_check_all_hosts(env))
    return findings


def failed_checks(env: Environment) -> list[tuple[str, str, str]]:
    """Return the part, the text and the fix of each check of `bgplb doctor` that fails on this host."""
    findings = run_doctor(env, None, everywhere=False, verbose=False, tunnels=False, kernel=False)
    return [(each.part, each.text, each.cure) for each in findings if each.word == Severity.FAIL]


def _check_all_hosts(env: Environment) -> Iterable[Finding]:
    from orchestrator.doctor.members import check_all_hosts

    try:
        status = fetch_status(env, None, None, None)
    except BgplbError as error:
        return [skipped("all", str(error), "run this on a host with cli.yaml when etcd is reachable")]
    if "machine" in status:
        text = f"{status['instead']}, which covers this host only"
        return [skipped("all", text, "run this on an orchestrator host, or with an operator's cli.yaml")]
    return check_all_hosts(status, env.wall_ms())


def _write_bundle(env: Environment, path: Path, report: dict[str, Any]) -> None:
    """Write the support bundle. An item that cannot be collected is replaced by its error message."""

    from orchestrator.doctor import bundle, files
    from orchestrator.process.process import VERSION

    print("collecting status, history, routes, rules and journals", file=sys.stderr, flush=True)
    contents = {"findings.json": bundle.as_json({"version": VERSION, **report})}
    views: dict[str, Callable[[], object]] = {
        "status.json": lambda: fetch_status(env, None, None, None),
        "history.json": lambda: fetch_dump(env, MAX_HISTORY),
    }
    for name, view in views.items():
        try:
            contents[name] = bundle.as_json(view())
        except BgplbError as error:
            contents[name] = bundle.as_json({"error": str(error)})

    async def collect() -> None:
        contents.update([item async for item in bundle.host_files(files.read_configurations(env.etc)[0])])

    asyncio.run(collect())
    name = path.name.removesuffix(".gz").removesuffix(".tar").removesuffix(".tgz")
    try:
        atomic_file.write(path, bundle.archive(name, contents, env.wall_ms() // 1000), durable=False)
    except OSError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"--bundle {path}: {error.strerror}") from error
    print(f"{path} has {len(contents)} files, with pseudonyms for public addresses", file=sys.stderr)


async def _run_checks(
    env: Environment, kubeconfig: Path | None, *, tunnels: bool, kernel: bool
) -> AsyncIterator[Iterable[Finding]]:
    """Run the checks of this host, etcd, the daemons and Kubernetes, and yield the findings of each.

    They run in dependency order, so that root causes come first.
    """
    from orchestrator.doctor import conflicts, files, host, network, store
    from orchestrator.doctor.host import check_kernel
    from orchestrator.doctor.network import check_tunnels

    configurations, findings = files.read_configurations(env.etc)
    if not findings and kubeconfig is None:
        fix = f"run 'bgplb init' or 'bgplb join'; or by hand: bgplb config example cli > {env.etc}/cli.yaml"
        findings.append(fail("configuration", f"{env.etc} has no bgplb configuration", fix))
    yield findings
    yield host.check_clock()
    yield check_age(read_build(), env.wall_ms())
    yield store.check_revocation_list(env.etc)
    checked = list[object]()
    health: list[Finding] = []
    for role, configured in configurations.items():
        config = store.with_discovered_members(configured)
        login = list(files.check_login(role, config, env.wall_ms()))
        yield login
        if config.etcd not in checked and _passed(login):
            checked.append(config.etcd)
            health = await store.check_etcd(config.etcd, env.open_store, env.clock, env.wall_ms())
            # Each login is tested, but a healthy cluster is reported once.
            repeated = config.etcd.endpoints in checked
            checked.append(config.etcd.endpoints)
            yield [each for each in health if not repeated or each.word != Severity.OK]
            if config.etcd.endpoints[0].startswith("https:") and all(each.word != Severity.FAIL for each in health):
                yield await store.check_exposure(role, config.etcd, env.clock)
            yield await network.check_etcd_ports(config.etcd)
        if kernel and isinstance(config, AgentConfig):
            yield await check_kernel(config)
        if isinstance(config, DaemonConfig):
            async for part in _check_daemon(role, config):
                yield part
            if tunnels and isinstance(config, NodeAgentConfig):
                yield await check_tunnels(config, env.clock)
            reachable = _passed([*login, *health])
            open_store = env.open_store if reachable else None
            yield await conflicts.check_headroom(config, open_store, env.clock, env.wall_ms)
    orchestrator = configurations.get("orchestrator")
    cluster = orchestrator.kubernetes if isinstance(orchestrator, OrchestratorConfig) else None
    if kubeconfig is not None or cluster is not None:
        yield await _check_cluster(env, kubeconfig, cluster)


def _passed(findings: Iterable[Finding]) -> bool:
    return not any(finding.word in (Severity.FAIL, Severity.SKIPPED) for finding in findings)


async def _check_daemon(role: str, config: DaemonConfig) -> AsyncIterator[Iterable[Finding]]:
    from orchestrator.doctor import conflicts, daemons, host, network
    from orchestrator.doctor.notifications import check_dns, check_notifications

    yield host.check_disk(config)
    compute = host.is_compute_node(config)
    if isinstance(config, NodeAgentConfig) and config.egress is not None:
        yield await host.check_fabric_firewall(config.egress, compute=compute)
    if compute:
        yield host.check_compute_programs()
        yield network.check_networkd()
    elif isinstance(config, AgentConfig):
        yield host.check_programs(config)
        yield await daemons.check_bird(config)
        yield network.check_networkd()
        yield await network.check_unreadable_rules(config)
        yield await conflicts.check_docker_order()
        yield conflicts.check_conflicts(config)
    if isinstance(config, NodeAgentConfig) and not compute:
        yield await host.check_gateway(config)
    yield await daemons.check_daemon(role, config)
    if not isinstance(config, AgentConfig):
        yield await check_notifications(config)
        yield await check_dns(config)


async def _check_cluster(env: Environment, kubeconfig: Path | None, cluster: Kubernetes | None) -> Iterable[Finding]:
    try:
        from orchestrator.doctor.cluster import check_cluster
        from orchestrator.kube.api.client import Api
    except ImportError as error:
        fix = "install all packages of requirements-run.lock, see docs/start/install.md"
        return [fail("cluster", f"{error.name} is not installed", fix)]
    settings = cluster or Kubernetes()
    api = Api(kubeconfig or settings.kubeconfig, settings.api_group)
    try:
        return await check_cluster(api, env.clock, settings.metallb_namespace, installed=cluster is not None)
    finally:
        await api.close()
