"""Runs `bgplb expose add` and `bgplb expose outbound`: plans the manifests, saves them and awaits the result."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.text import name_list
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.interrupts import exit_on_signals, noting_interrupt
from orchestrator.site.environment import SetupEnv
from orchestrator.site.expose import saving, server
from orchestrator.site.expose._homes import Homes
from orchestrator.site.expose._servers import Servers
from orchestrator.site.expose.folder import Folder, locate, locked
from orchestrator.site.expose.later_changes import LaterChanges
from orchestrator.site.expose.networks import Network, site_networks
from orchestrator.site.expose.progress import SAVED, Outcome, await_outcomes
from orchestrator.site.expose.saving import Change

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
    replan: Callable[[Folder], list[Change]]
    """Returns what the same command would change in another state of the folder."""

    @property
    def specs(self) -> list[PoolSpec]:
        return [each.spec for each in self.changes]

    @property
    def created(self) -> list[PoolSpec]:
        return [each.spec for each in self.changes if each.before is None]

    @property
    def pools(self) -> list[PoolSpec]:
        """All pools of the group, with the changes."""
        pools = {pool.name: pool for pool in (*self.folder.intent.pools, *self.specs)}
        return [pool for pool in pools.values() if pool.gateway_ref == self.group.name]

    def followed_by(self, later: Planned) -> Planned:
        """Return the changes of both, as if they had been made at once."""
        merged = {each.spec.name: each for each in self.changes}
        for change in later.changes:
            first = merged.get(change.spec.name, change)
            merged[change.spec.name] = replace(first, document=change.document, spec=change.spec)
        return replace(self, changes=list(merged.values()))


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
    with exit_on_signals(), locked(locate(env, target.manifests), read_only=dry_run) as folder:
        group, own = folder.group(target.group), server.edge_addresses(env)
        in_use = partial(site_networks, env, target.config, group.gateways, on_edge=bool(own))
        servers.ask(env, target.config, group)
        if homes is not None:
            homes.ask(env, target.config, group)

        def changes_in(state: Folder) -> list[Change]:
            return plan(state, state.group(group.name), own, lambda: [*in_use(), *servers.networks()])

        planned = Planned(folder, group, own, changes_in(folder), changes_in)
        if dry_run:
            return planned
        if open_firewall:
            server.open_firewall(env, on_edge=bool(own))
            if group.independent_edges:
                env.report(
                    "note: --open-firewall changes only this server; 'bgplb status' names the rules that others lack"
                )
        changed = saving.save(folder, planned.changes)
    for change in planned.changes:
        env.report(f"{folder.file_of(change.spec.name)}: {change.summary}")
    if changed:
        server.note_other_orchestrators(env)
    return planned


def await_results(env: SetupEnv, target: Target, planned: Planned, wait_s: int) -> tuple[Planned, list[Outcome]]:
    """Wait until the changed pools work or clearly do not. Undoes the changes if a new port is in use on an edge.

    If other commands change the same pools meanwhile, the returned plan and the outcomes are for the latest specs.
    """
    if not planned.group.gateways:
        labels = ", ".join(x for each in planned.specs for x in [x.label for x in each.port_mappings] or [each.name])
        raise BgplbError(ExitCode.CHECK_FAILED, f"{labels} is not served until a gateway joins")
    env.progress("waiting for the edge and the health check")
    later = LaterChanges(planned.folder, planned.specs, planned.replan)
    with noting_interrupt(SAVED):
        results = await_outcomes(env, target.config, later.latest, wait_s)
    faults = [each.faults for each in results]
    saving.undo_if_in_use(planned.folder.path, planned.changes, faults, planned.folder.list_files())
    if followed := later.followed():
        env.report(f"note: another change of {name_list(followed)} has followed this one, and keeps it")
    changes = [replace(change, spec=spec) for change, spec in zip(planned.changes, later.specs, strict=True)]
    return replace(planned, folder=later.folder, changes=changes) if followed else planned, results
