"""`bgplb gateway remove`: take a gateway out of the site and revoke its access."""

from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from orchestrator.cli.environment import CliError, Environment, Exit, cli_config, environment
from orchestrator.cli.host_setup import as_root

if TYPE_CHECKING:
    from orchestrator.site.description import Site
    from orchestrator.site.join.access import Access

POLL_S = 0.5


def remove(
    ctx: typer.Context,
    gateway: Annotated[str, typer.Argument(metavar="GATEWAY", help="Name of the gateway.")],
    force: Annotated[
        bool, typer.Option("--force", help="Cut it off at once, even if that interrupts its pools.")
    ] = False,
    timeout_s: Annotated[
        float, typer.Option("--timeout", metavar="SECONDS", min=0, help="Maximum time to wait for its pools to move.")
    ] = 60.0,
    site_file: Annotated[
        Path | None, typer.Option("--site", metavar="FILE", help="The site file. Default: that of 'bgplb init'.")
    ] = None,
) -> None:
    """Move a gateway's pools away, remove it from the site and revoke its access. Run it on the server.

    The gateway loses its etcd user, its tunnel, conntrack sync and certificate renewal. It need not be reachable.
    Another host may then join under its name. Safe to run again.

    In Kubernetes, remove the node's gateway label first.

    \b
    Examples:
      bgplb gateway remove gw-a
      bgplb gateway remove gw-a --force
    """
    env = environment(ctx)
    with as_root(env):
        import asyncio

        from orchestrator.config.files import load
        from orchestrator.intent.folder import read_now
        from orchestrator.site.description import Site
        from orchestrator.site.join.access import Access
        from orchestrator.site.join.registry import Records, Registry
        from orchestrator.site.server import RECORDS, SITE_FILE
        from orchestrator.store.connect import read_tls

        _check_name(gateway)
        if not (file := site_file or env.etc / SITE_FILE).exists():
            raise CliError(Exit.NOT_FOUND, f"{file} does not exist: run this on the server, or give --site")
        site, login, registry = load(file, Site), file.with_name("etcd-root.yaml"), Registry(env.etc / RECORDS)
        etcd, folder = cli_config(env, login).etcd, file.parent / site.manifests
        access = Access(etcd.endpoints, env.clock, read_tls(etcd))
        if site.kubernetes:
            _remove_node(env, login, access, gateway, force)
            _await_edges(env, login, gateway, timeout_s)
            print(f"{gateway}'s access is revoked; it enrols again if an EdgeGateway selects it")
            return
        known = {*registry.read().gateways, *(each.name for each in site.gateways)}
        known |= {name for group in read_now(folder).edge_gateways for name in group.gateways}
        if not (asyncio.run(access.users(gateway)) or gateway in known or _tunnels(env, login, gateway)):
            raise CliError(Exit.NOT_FOUND, f"{gateway} is not a gateway of this site; nothing to remove")
        if not force:
            _drain(env, login, gateway, timeout_s)
        with registry.locked() if (env.etc / RECORDS).exists() else nullcontext(Records()) as records:
            if member := records.gateways.get(gateway):  # first, or a renewal would create its etcd user again
                records.revoked = sorted({*records.revoked, member.key})
                registry.save(records)
            asyncio.run(access.revoke(gateway))
            _forget_bundle(file, site, gateway)
            _unlist(folder, gateway)
            if records.gateways.pop(gateway, None):
                registry.save(records)
        _await_edges(env, login, gateway, timeout_s)
        print(f"{gateway} is removed and its access revoked; 'bgplb reset' on that host cleans it up")
        if site.join is None or len(site.orchestrators) > 1:
            print(f"next: bgplb site apply {file}, to bring the changed manifest to all orchestrators")


def _remove_node(env: Environment, login: Path, access: "Access", gateway: str, force: bool) -> None:
    """Revoke the access of a Kubernetes node. Which nodes are gateways is decided in the cluster."""
    import asyncio

    from orchestrator.site.join.registry import Registry
    from orchestrator.site.server import GATEWAY_LABEL, RECORDS

    if not force and any(each["name"] == gateway for each in _status(env, login)["gateways"]):
        fix = f"run 'kubectl label node {gateway} {GATEWAY_LABEL}-' first, or cut it off now with --force"
        raise CliError(Exit.REFUSED, f"an EdgeGateway in the cluster still selects {gateway}; {fix}")
    with (registry := Registry(env.etc / RECORDS)).locked() as records:
        nodes = records.cluster.nodes if records.cluster else {}
        if nodes.pop(gateway, None):  # first, or the cluster's next request would create its etcd user again
            registry.save(records)
        elif not (asyncio.run(access.users(gateway)) or _tunnels(env, login, gateway)):
            raise CliError(Exit.NOT_FOUND, f"{gateway} is not a gateway of this site; nothing to remove")
        asyncio.run(access.revoke(gateway))


def _check_name(gateway: str) -> None:
    import re

    from orchestrator.config.sections import NODE_NAME, NODE_NAME_RULE

    if len(gateway) > 63 or not re.fullmatch(NODE_NAME, gateway):
        raise CliError(Exit.BAD_INPUT, f"GATEWAY {gateway!r}: must be {NODE_NAME_RULE}")


def _status(env: Environment, login: Path) -> dict[str, Any]:
    from orchestrator.client.status import status_now

    return status_now(env, None, login, None)


def _drain(env: Environment, login: Path, gateway: str, timeout_s: float) -> None:
    """Move the gateway's pools without packet loss. Raises CliError if they have nowhere to go."""
    from orchestrator.cli.drain_progress import await_empty
    from orchestrator.client.requests import ask_leader

    pools = [pool for pool in _status(env, login)["pools"] if gateway in (pool["owner"], pool["target"])]
    fix = "its access is not revoked; --force removes it anyway"
    if stuck := [pool["name"] for pool in pools if not pool["standby"] and not pool["target"]]:
        raise CliError(Exit.REFUSED, f"no other gateway is ready to take {', '.join(stuck)} from {gateway}, so {fix}")
    if pools:
        try:
            ask_leader(env, login, "gateway-drain", gateway, "removed from the site")
            await_empty(env, login, gateway, timeout_s)
        except CliError as error:
            raise CliError(error.code, f"{error}\n{fix}") from error


def _forget_bundle(file: Path, site: "Site", gateway: str) -> None:
    """Remove a gateway from the site file, and delete the key and host file that `site apply` generated for it.

    Its certificate is renamed to mark it as revoked.
    """
    from orchestrator.site.gateway_lists import remove_from_site
    from orchestrator.site.generate import revoked_certificate

    revoked = revoked_certificate(file, gateway)
    if (certificate := revoked.with_suffix(".pem")).exists():
        certificate.rename(revoked)
    revoked.with_suffix(".key").unlink(missing_ok=True)
    if any(each.name == gateway for each in site.gateways):
        (file.parent / "machines" / f"{gateway}.yaml").unlink(missing_ok=True)
        remove_from_site(file, gateway)


def _unlist(folder: Path, gateway: str) -> None:
    from orchestrator.config.problems import ConfigError
    from orchestrator.site.gateway_lists import edit_group, valid_manifests

    try:
        for group in valid_manifests(folder).edge_gateways:
            if gateway in group.gateways:
                edit_group(folder, group.name, gateway, member=False)
    except ConfigError as error:
        text = f"{gateway}'s access is revoked, but it is still in the manifests; correct them and run this again"
        raise CliError(Exit.BAD_INPUT, f"{error}\n{text}") from error


def _tunnels(env: Environment, login: Path, gateway: str) -> list[str]:
    """Return the edges whose tunnel to the gateway may still work.

    This tests whether the tunnel is up, because an edge keeps a revoked gateway's tunnel while pools are routed to it.
    """
    status = _status(env, login)
    tunnels = ((edge, edge["gateways"][gateway]) for edge in status["edges"] if gateway in edge["gateways"])
    return [
        edge["name"]
        for edge, seen in tunnels
        if not status["leader"] or edge["agent"] != "fresh" or seen["session"] == "up" or seen["probe"] == "passing"
    ]


def _await_edges(env: Environment, login: Path, gateway: str, timeout_s: float) -> None:
    """Wait until no edge has a working tunnel to the gateway."""
    import asyncio

    until_s = env.clock.now() + timeout_s
    while edges := _tunnels(env, login, gateway):
        if env.clock.now() >= until_s:
            text = f"{gateway} has lost its access to etcd, but its tunnel on {', '.join(edges)} may still work"
            raise CliError(Exit.TIMED_OUT, f"{text}; it closes once an orchestrator leads and the edge agent runs")
        asyncio.run(env.clock.sleep(POLL_S))
