"""Runs `bgplb expose add` and `bgplb expose outbound`: plans the manifests, saves them and awaits the result."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NoReturn

from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.text import name_list
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.interrupts import exit_on_signals, noting_interrupt
from orchestrator.expose import saving, server
from orchestrator.expose.folder import Folder, locate, locked
from orchestrator.expose.progress import SAVED, Outcome, await_outcomes
from orchestrator.expose.saving import Change
from orchestrator.expose.site import Site, Target
from orchestrator.site.environment import SetupEnv

Plan = Callable[[Folder, EdgeGatewaySpec, Site], list[Change]]


@dataclass(frozen=True)
class Planned:
    """The changes of one command. `folder` is as it was before them."""

    folder: Folder
    group: EdgeGatewaySpec
    site: Site
    changes: list[Change]
    replan: Callable[[Folder], list[Change]]
    """Returns what the same command would change in another state of the folder."""
    deleted: Sequence[PoolSpec] = ()
    undo: Callable[[list[str]], NoReturn] | None = None
    """Takes back a command that has changed more than `changes`, and raises BgplbError with the given reasons."""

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
        gone = {pool.name for pool in self.deleted}
        return [pool for pool in pools.values() if pool.gateway_ref == self.group.name and pool.name not in gone]

    def followed_by(self, later: Planned) -> Planned:
        """Return the changes of both, as if they had been made at once."""
        merged = {each.spec.name: each for each in self.changes}
        for change in later.changes:
            first = merged.get(change.spec.name, change)
            merged[change.spec.name] = replace(first, manifest=change.manifest, spec=change.spec)
        return replace(self, changes=list(merged.values()))


def apply(
    env: SetupEnv,
    target: Target,
    plan: Plan,
    *,
    dry_run: bool = False,
    open_firewall: bool = False,
    site: Site | None = None,
) -> Planned:
    """Plan the changes and, unless `dry_run`, save them. Raises BgplbError, and ValueError for bad input.

    `site` is what an earlier step of the command has learned.
    """
    with exit_on_signals(), locked(locate(env, target.manifests), read_only=dry_run) as folder:
        group = folder.group(target.group)
        known = site or Site(env, target.config, group)

        def changes_in(state: Folder) -> list[Change]:
            return plan(state, state.group(group.name), known)

        planned = Planned(folder, group, known, changes_in(folder), changes_in)
        if dry_run:
            return planned
        if open_firewall:
            open_own_firewall(env, group, known)
        changed = saving.save(folder, planned.changes)
    for change in planned.changes:
        env.report(f"{folder.file_of(change.spec.name)}: {change.summary}")
    if changed:
        server.note_other_orchestrators(env)
    return planned


def open_own_firewall(env: SetupEnv, group: EdgeGatewaySpec, site: Site) -> None:
    server.open_firewall(env, on_edge=bool(site.own))
    if group.independent_edges:
        env.report("note: --open-firewall changes only this server; 'bgplb status' names the rules that others lack")


def await_names(env: SetupEnv, site: Site) -> bool:
    """Wait for the addresses on which the lists of ports depend. Returns whether to plan again with them."""
    if not site.hosts.awaited:
        return False
    env.progress("waiting for the gateways to look up the name")
    if unknown := site.hosts.await_names():
        effect = "if it may be a restricted service, it stays closed until you repeat this command"
        env.progress(f"warning: {name_list(unknown)} has no address yet; {effect}")
    return not unknown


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
    if planned.undo is None:
        saving.undo_if_in_use(planned.folder.path, planned.changes, faults, planned.folder.list_files())
    elif conflicts := saving.ports_in_use(planned.changes, faults):
        planned.undo(conflicts)
    if followed := later.followed():
        env.report(f"note: another change of {name_list(followed)} has followed this one, and keeps it")
    changes = [replace(change, spec=spec) for change, spec in zip(planned.changes, later.specs, strict=True)]
    return replace(planned, folder=later.folder, changes=changes) if followed else planned, results


class LaterChanges:
    """Follows what other commands do to the pools for which `bgplb expose` waits.

    The leader may never show the `saved` specs, because it reads only the folder's latest state.
    """

    def __init__(self, folder: Folder, saved: Sequence[PoolSpec], replan: Callable[[Folder], list[Change]]) -> None:
        self._saved, self._replan = saved, replan
        self.folder, self.specs = folder, list(saved)

    def latest(self) -> list[PoolSpec]:
        """Return the pools as the folder has them now. Raises BgplbError if the command's own change is gone."""
        if (folder := self.folder.reread()) is self.folder:
            return self.specs
        pools = {pool.name: pool for pool in folder.intent.pools}
        if gone := [each.name for each in self._saved if each.name not in pools]:
            raise _overtaken(f"has removed {name_list(gone)}")
        before, self.folder, self.specs = self.specs, folder, [pools[each.name] for each in self._saved]
        if self.specs != before and not self._is_kept():
            raise _overtaken(f"has replaced it in {name_list(self.followed())}")
        return self.specs

    def followed(self) -> list[str]:
        """Return the pools that are no longer as they were saved."""
        return [now.name for saved, now in zip(self._saved, self.specs, strict=True) if now != saved]

    def _is_kept(self) -> bool:
        """Whether the same command would now change nothing."""
        try:
            return all(each.spec == each.before for each in self._replan(self.folder))
        except BgplbError, ValueError:
            return False


def _overtaken(what: str) -> BgplbError:
    text = f"another change has followed this one, and {what}; 'bgplb expose list' shows the result"
    return BgplbError(ExitCode.REFUSED, text)
