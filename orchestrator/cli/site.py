"""`bgplb site`: generate a bundle for each host from one site file, and join hosts with those bundles.

A host bundle is one file with the names, addresses, certificates and manifests that a host needs.
"""

from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fsm.listing import few
from orchestrator.cli.environment import CliError, Environment, Exit, cli_config, environment
from orchestrator.cli.etcd import Names, bootstrap, principals
from orchestrator.cli.etcd_site import CLIENTS, issue_certificates, listening, update_cluster
from orchestrator.cli.join_endpoint import serve
from orchestrator.cli.site_join import join
from orchestrator.pki.authority import AUTHORITY_DAYS
from orchestrator.site.errors import folder_errors

if TYPE_CHECKING:
    from orchestrator.site.generate import Plan

WELL_WITHIN_S = 60
AGENTS = ("orchestrators", "edges", "gateways")
"""The keys of a status document that list daemons."""

app = typer.Typer(
    no_args_is_help=True,
    rich_markup_mode=None,
    help="Set up all hosts from one site file: run 'apply' on the file, then 'join' on each host.",
)
app.command("join")(join)
app.command("serve")(serve)


@app.command()
def apply(
    ctx: typer.Context,
    description: Annotated[Path, typer.Argument(metavar="FILE", help="The site file, such as site.yaml.")],
) -> None:
    """Validate a site file and its manifests, and generate what is missing. Existing certificates are kept.

    Next to FILE it creates pki/ (the CA and all certificates), etcd-root.yaml (etcd's root credentials), and machines/
    with one file per host. Copy each file to its host and run 'bgplb site join' there.

    Run it again when all hosts have joined: it updates etcd's users and members, and waits for status OK. Also run it
    after editing the site file: a new host gets its file and its user.

    \b
    Examples:
      bgplb config example site > site.yaml
      bgplb site apply site.yaml
    """
    from orchestrator.config.problems import ConfigError
    from orchestrator.site.generate import read

    try:
        plan = read(description)
        changed = generate(plan, description)
    except ConfigError as error:
        raise CliError(Exit.BAD_INPUT, str(error)) from error
    for note in plan.notes:
        print(f"note: {note}")
    for name in plan.idle:
        print(f"note: {name} is in no EdgeGateway of the manifests, and carries nothing until it is")
    _create_users(environment(ctx), plan, description, changed)


def generate(plan: "Plan", description: Path, local: str = "") -> bool:
    """Generate certificates and host bundles; return True if a bundle changed. Raises ConfigError and CliError.

    `local` names a host whose bundle the caller installs, so that the operator is not told to copy it.
    """
    from dataplane.host import atomic_file
    from orchestrator.pki.authority import CA
    from orchestrator.pki.folder import Folder
    from orchestrator.site.etcd.settings import etcd_section
    from orchestrator.site.host_bundle import as_yaml
    from orchestrator.site.local_network import addresses
    from orchestrator.store.auth import ROOT

    folder, now, wanted = description.absolute().parent, datetime.now(UTC), plan.certificates()
    pki, machines, changed = description.parent / "pki", description.parent / "machines", False
    certificates = Folder(pki)
    with folder_errors(pki), certificates.alone():
        if not (pki / f"{CA}.pem").exists():
            certificates.begin(now, AUTHORITY_DAYS)
            print(f"{pki}: CA created; keep {pki}/{CA}.key on this host and back it up securely")
        issue_certificates(description, pki, wanted)
        if others := [each.name for each in certificates.issued() if each.name not in (CA, *wanted)]:
            print(f"note: {few(others)} may still log in to etcd, and is not in {description}: see docs/operations.md")
    with folder_errors(machines):
        machines.mkdir(mode=0o700, exist_ok=True)
        for name, (role, *_) in plan.hosts().items():
            path, text = machines / f"{name}.yaml", plan.machine(name, role, pki).text().encode()
            before = atomic_file.read(path) if path.exists() else None
            if before != text:
                atomic_file.write(path, text)
                if name != local:
                    print(f"{path}: {'created' if before is None else 'changed: copy it to its host and join again'}")
                changed = True
        own = addresses()
        here = next((each.name for each in plan.site.orchestrators if each.address in own), "")
        root = as_yaml({"etcd": etcd_section(plan.site.orchestrators, folder / "pki", ROOT, here)})
        atomic_file.write(description.parent / "etcd-root.yaml", root.encode())
    return changed


def _create_users(env: Environment, plan: "Plan", description: Path, changed: bool) -> None:
    """Create the site's etcd users, enable access control, and print the operator's next setup step.

    If no etcd member is up, this prints how to join the hosts, or raises CliError if no host bundle has `changed`.
    """
    site = plan.site
    if not any(listening(site.orchestrators, CLIENTS).values()):
        quorum = len(site.orchestrators) // 2 + 1
        text = (
            f"once {quorum} of {len(site.orchestrators)} orchestrators have joined, run this again to create etcd users"
        )
        if not changed:
            raise CliError(Exit.UNREACHABLE, f"no etcd answers yet; {text}")
        print(f"next: copy each file to its host and run: bgplb site join FILE\n      {text}")
        return
    if step := update_etcd(env, plan, description):
        print(f"next: {step}")
        return
    _await_site(env, plan, description.parent / "etcd-root.yaml")


def update_etcd(env: Environment, plan: "Plan", description: Path) -> str:
    """Bring etcd's users and members in line with the site. Returns the operator's next step, if there is one."""
    site, section = plan.site, cli_config(env, description.parent / "etcd-root.yaml").etcd
    operators = [each.name for each in site.operators]
    names = Names([one.name for one in site.orchestrators], site.edges, [one.name for one in site.gateways], operators)
    done = bootstrap(env, section, principals(section.prefix, names), {}, enable=True)
    print(f"etcd: access control enabled, users {'updated' if done else 'up to date'}")
    return update_cluster(env, section, site.orchestrators)


def _await_site(env: Environment, plan: "Plan", login: Path) -> None:
    """Print the hosts that have yet to join the site or, if all have, wait until `bgplb status` is OK and print it.

    Raises CliError on timeout.
    """
    from orchestrator.cli.status import when_well
    from orchestrator.cli.status_tables import show
    from orchestrator.client.status import status_now
    from orchestrator.status.verdict import Word

    found = status_now(env, None, login, None)
    alive = {each["name"] for kind in AGENTS for each in found.get(kind, []) if each["agent"] == "fresh"}
    if plan.site.kubernetes:
        print("next: list all etcd members in the chart's value gateways.etcdEndpoints, if there are several")
        return
    if silent := [name for name in plan.hosts() if name not in alive and name not in plan.idle]:
        print(f"next: on {', '.join(silent)}: bgplb site join FILE; then run this again")
        return
    found = when_well(env, lambda: status_now(env, None, login, None), WELL_WITHIN_S)
    show(found, env.wall_ms(), wide=False)
    if found["verdict"]["word"] != Word.OK:
        raise CliError(Exit.TIMED_OUT, f"not healthy after {WELL_WITHIN_S} s: 'bgplb doctor --all' says what to do")
    pool = found["pools"][0]["name"] if found["pools"] else "POOL"
    print(f"\nnext: bgplb verify failover {pool} --connect ADDRESS:PORT")
