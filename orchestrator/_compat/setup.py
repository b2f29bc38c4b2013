"""The released functions of the setup commands, which blocked and printed. Their successors are in `site`."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path

from orchestrator.cli.setup.common import as_root, reporting
from orchestrator.cli.show.doctor import run_doctor
from orchestrator.client.environment import Environment
from orchestrator.config.sections import Etcd
from orchestrator.doctor.finding import Finding, Severity
from orchestrator.site.description import ControlHost
from orchestrator.site.errors import expected_errors
from orchestrator.site.etcd import certificates, members, users
from orchestrator.site.firewall import Opening
from orchestrator.site.generate import SitePlan
from orchestrator.site.host_bundle import File, HostBundle
from orchestrator.site.setup import apply, bundle, firewall_rules
from orchestrator.site.setup.host import utc_now
from orchestrator.store.auth import Principal

AGENTS = ("orchestrators", "edges", "gateways")


def await_member(env: Environment, machine: HostBundle) -> str:
    return asyncio.run(members.await_member(env, machine))


def check_restart(env: Environment, machine: HostBundle) -> None:
    asyncio.run(members.check_restart(env, machine))


def listening(orchestrators: Collection[ControlHost], port: int) -> dict[str, bool]:
    return asyncio.run(members.probe_port(orchestrators, port))


def update_cluster(env: Environment, root: Etcd, orchestrators: Sequence[ControlHost]) -> str:
    return asyncio.run(members.update_cluster(reporting(env), root, orchestrators))


def issue_certificates(description: Path, pki: Path, wanted: Mapping[str, tuple[str, ...]]) -> None:
    certificates.issue_certificates(description, pki, wanted, utc_now(Environment()), print)


def bootstrap(
    env: Environment, section: Etcd, principals: Sequence[Principal], passwords: dict[str, str], enable: bool
) -> list[str]:
    return asyncio.run(users.bootstrap(env, section, principals, passwords, enable))


def check_firewall(env: Environment, openings: Sequence[Opening], *, add: bool) -> bool:
    return asyncio.run(firewall_rules.check_firewall(reporting(env), openings, add=add))


def generate(plan: SitePlan, description: Path, local: str = "") -> bool:
    return apply.generate(reporting(Environment()), plan, description, local)


def update_etcd(env: Environment, plan: SitePlan, description: Path) -> str:
    return asyncio.run(apply.update_etcd(reporting(env), plan, description))


def install_and_start(env: Environment, machine: HostBundle) -> None:
    with as_root(env) as setup:
        asyncio.run(bundle.install_and_start(setup, machine))


def install_files(env: Environment, machine: HostBundle, files: Mapping[str, File]) -> tuple[str, ...]:
    with expected_errors():
        return asyncio.run(bundle.install_files(reporting(env), machine, files))


def start_units(env: Environment, units: Sequence[str], restart: Iterable[str]) -> None:
    with expected_errors():
        asyncio.run(bundle.start_units(reporting(env), units, tuple(restart)))


def wait_until_healthy(env: Environment, name: str, check: Callable[[], Sequence[Finding]]) -> None:
    bundle.wait_until_healthy(reporting(env), name, lambda: [(each.part, each.text, each.cure) for each in check()])


def failures(env: Environment) -> list[Finding]:
    return [
        finding for finding in run_doctor(env, None, everywhere=False, verbose=False) if finding.word == Severity.FAIL
    ]
