"""Runs `bgplb expose add` and `bgplb expose outbound`: plans the manifests, saves them and awaits the result."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from fsm.records import EdgeGatewaySpec, PoolSpec
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.site.environment import SetupEnv
from orchestrator.site.expose import adding, server
from orchestrator.site.expose._homes import Homes
from orchestrator.site.expose._servers import Servers
from orchestrator.site.expose.adding import Change
from orchestrator.site.expose.folder import Folder, locate, locked
from orchestrator.site.expose.networks import Network, site_networks
from orchestrator.site.expose.progress import Outcome, await_outcomes

Planner = Callable[[Folder, EdgeGatewaySpec, set[str], Callable[[], Sequence[Network]]], list[Change]]
"""Gets the folder, the group, this host's addresses if it is an edge, and a reader of the site's networks."""


@dataclass(frozen=True)
class Target:
    """The options that select the manifest folder, the EdgeGateway in it, and the CLI's configuration."""

    manifests: Path | None
    group: str | None
    config: Path | None


@dataclass(frozen=True)
class Planned:
    """The changes of one command. `folder` is as it was before them."""

    folder: Folder
    group: EdgeGatewaySpec
    own: set[str]
    changes: list[Change]

    @property
    def specs(self) -> list[PoolSpec]:
        return [each.spec for each in self.changes]

    @property
    def pools(self) -> list[PoolSpec]:
        """All pools of the group, with the changes."""
        pools = {pool.name: pool for pool in (*self.folder.intent.pools, *self.specs)}
        return [pool for pool in pools.values() if pool.gateway_ref == self.group.name]


def apply(
    env: SetupEnv,
    target: Target,
    plan: Planner,
    *,
    dry_run: bool = False,
    open_firewall: bool = False,
    servers: Servers | None = None,
    homes: Homes | None = None,
) -> Planned:
    """Plan the changes and, unless `dry_run`, save them. Raises BgplbError, and ValueError for bad input.

    `servers` and `homes` are asked before `plan` is called.
    """
    servers = servers or Servers()
    with locked(locate(env, target.manifests), read_only=dry_run) as folder:
        group, own = folder.group(target.group), server.edge_addresses(env)
        in_use = partial(site_networks, env, target.config, group.gateways, on_edge=bool(own))
        servers.ask(env, target.config, group)
        if homes is not None:
            homes.ask(env, target.config, group)
        planned = Planned(folder, group, own, plan(folder, group, own, lambda: [*in_use(), *servers.networks()]))
        if dry_run:
            return planned
        if open_firewall:
            server.open_firewall(env, on_edge=bool(own))
            if group.independent_edges:
                env.report(
                    "note: --open-firewall changes only this server; 'bgplb status' names the rules that others lack"
                )
        changed = adding.save(folder, planned.changes)
    for change in planned.changes:
        env.report(f"{folder.file_of(change.spec.name)}: {change.summary}")
    if changed:
        server.note_other_orchestrators(env)
    return planned


def await_results(env: SetupEnv, target: Target, planned: Planned, wait_s: int) -> list[tuple[PoolSpec, Outcome]]:
    """Wait until the changed pools work or clearly do not. Undoes the changes if a new port is in use on an edge."""
    if not planned.group.gateways:
        labels = ", ".join(x for each in planned.specs for x in [x.label for x in each.port_mappings] or [each.name])
        raise BgplbError(ExitCode.CHECK_FAILED, f"{labels} is not served until a gateway joins")
    env.progress("waiting for the edge and the health check")
    results = await_outcomes(env, target.config, planned.specs, wait_s)
    faults = [each.faults for each in results]
    adding.undo_if_in_use(planned.folder.path, planned.changes, faults, planned.folder.list_files())
    return list(zip(planned.specs, results, strict=True))
