"""The steps of `bgplb expose add`: it plans, saves, warns and reports."""

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import typer

from fsm.records import PoolSpec
from fsm.text import name_list
from orchestrator.cli.expose import host_step
from orchestrator.cli.expose.access import Access, inheritance_notes, list_changes
from orchestrator.cli.expose.options import user_input
from orchestrator.cli.expose.report import print_warnings, report
from orchestrator.cli.terminal import is_typed
from orchestrator.client.interrupts import noting_interrupt
from orchestrator.expose import adding, workflow
from orchestrator.expose.client_options import ClientOptions
from orchestrator.expose.folder import render
from orchestrator.expose.hiding import HidingNeeded
from orchestrator.expose.progress import SAVED, Outcome, State, while_step_is_missing
from orchestrator.expose.requests import Request
from orchestrator.expose.site import Target
from orchestrator.expose.workflow import Planned
from orchestrator.manifests import exposures
from orchestrator.site.environment import SetupEnv


@dataclass(frozen=True)
class Patience:
    """How long the command waits for its result and for a host's step, and whether a person can answer."""

    result_s: int
    step_s: int
    is_typed: bool

    @classmethod
    def of(cls, ctx: typer.Context) -> Patience:
        """A script cannot take the step while it waits, unless it says so with --wait."""
        source, wait_s, typed = ctx.get_parameter_source("wait"), ctx.params["wait"], is_typed()
        is_given = source is not None and source.name != "DEFAULT"
        return cls(wait_s, wait_s if is_given else host_step.PERSON_WAIT_S * typed, typed)


class _HideClients(Exception):
    """The person at the terminal has chosen to hide the clients instead of taking the step."""


@dataclass(frozen=True)
class AddCommand:
    env: SetupEnv
    target: Target
    request: Request
    clients: ClientOptions
    wait: Patience
    dry_run: bool
    open_firewall: bool

    def run(self) -> Planned:
        """Raises BgplbError."""
        may_offer = self.wait.is_typed and not self.dry_run
        hidden = replace(self, request=self.request.edited(keep_client_address=False))
        with user_input():
            try:
                planned = self._save()
            except HidingNeeded as error:
                if may_offer and self.request.keep_client_address is None and host_step.agrees_to_hide(error.reason):
                    return hidden.run()
                raise
        print_notes(planned, [self.request])
        print_effects(planned, self.clients, dry_run=self.dry_run)
        if self.dry_run:
            lists = map(bytes.decode, self.clients.files.values())
            print("---\n".join([*(render(each.manifest) for each in planned.changes), *lists]), end="")
            return planned
        try:
            awaited = await_served(self.env, self.target, planned, self.wait, may_offer=may_offer)
        except _HideClients:
            return planned.followed_by(hidden.run())
        if awaited:
            latest, results = awaited
            report(results, planned.group, planned.site.own, Access(latest.folder.lists), planned.created)
        return planned

    def _save(self) -> Planned:
        request = self.request
        if request.to is None and (request.pool_address or request.share_pool):
            raise typer.BadParameter("--pool-address and --share-pool are for new ports, and need --to")
        _ = request.ranges, request.version  # bad input is reported before the folder is looked for
        plan = partial(adding.plan, request, self.clients)
        apply = partial(workflow.apply, self.env, self.target, plan, dry_run=self.dry_run)
        try:
            planned = apply(open_firewall=self.open_firewall)
        except adding.MissingTarget as error:  # a usage error
            raise typer.BadParameter(str(error)) from None
        if not self.dry_run and workflow.await_names(self.env, planned.site):
            return planned.followed_by(apply(site=planned.site))
        return planned


def await_served(
    env: SetupEnv, target: Target, planned: Planned, wait: Patience, *, may_offer: bool = False
) -> tuple[Planned, list[tuple[PoolSpec, Outcome]]] | None:
    """Print the steps that hosts must take, and wait for the saved pools. Returns None if there is no time for that."""
    before = [*(each.before for each in planned.changes if each.before), *planned.deleted]
    host_step.print_undo_hints(before, planned.pools)
    if not wait.result_s or not planned.changes:
        _print_likely_steps(planned)
        return None
    latest, outcomes = workflow.await_results(env, target, planned, wait.result_s)
    if hosts := {host for each in outcomes for host in each.needs_step}:
        host_step.print_steps(hosts, latest)
        if wait.step_s:
            wants_hiding: Callable[[], bool] = host_step.offer_to_hide(hosts) if may_offer else lambda: False
            with noting_interrupt(SAVED):
                for _ in while_step_is_missing(env, target.config, latest.specs, wait.step_s):
                    if wants_hiding():
                        raise _HideClients
            latest, outcomes = workflow.await_results(env, target, planned, wait.result_s)
    elif any(each.state is not State.SERVED for each in outcomes):  # a service that is down proves no route
        _print_likely_steps(planned)
    paired = zip(latest.changes, outcomes, strict=True)
    return latest, [(x.spec, outcome) for x, outcome in paired if not (x.follows and outcome.service_failing)]


def _print_likely_steps(planned: Planned) -> None:
    """Print the steps that are likely to be missing, when no gateway has told."""
    if hosts := host_step.first_time_hosts(planned):
        host_step.print_steps(hosts.difference(planned.site.gateway_addresses.values()), planned, is_certain=False)


def print_notes(planned: Planned, requests: Sequence[Request]) -> None:
    """Print where the requests have had an effect that they do not state."""
    site, notes = planned.site, []
    for request in requests:
        if suggestion := exposures.bracketed_form(request.to or ""):
            notes.append(f"--to {request.to} is an address without a port; for a port, write {suggestion}")
        if request.public and planned.group.independent_edges and not site.mapping_address(request.public):
            notes.append(f"{request.public} is behind 1:1 NAT, so the ports are exposed on all servers")
    notes += site.servers.notes([mapping for change in planned.changes for mapping in change.new_mappings])
    notes += inheritance_notes(planned)
    shared = {ports.label for each in requests if each.share_pool or each.pool for ports in each.ranges}
    for change in (each for each in planned.changes if each.before and each.adds_ports):
        if labels := [x.label for x in change.new_mappings if replace(x, address="").label not in shared]:
            notes.append(
                f"{name_list(labels)} joins the pool {change.spec.name}, through which that port of the host replies"
            )
    for note in dict.fromkeys(notes):
        print(f"note: {note}", file=sys.stderr)


def print_effects(planned: Planned, clients: ClientOptions, *, dry_run: bool) -> None:
    """Print the warnings, and whom the change lets in and shuts out."""
    print_warnings(planned, dry_run=dry_run)
    mappings = [each for spec in planned.specs for each in spec.port_mappings]
    for warning in dict.fromkeys(Access(planned.folder.lists).surprises(mappings, clients)):
        print(f"warning: {warning}", file=sys.stderr)
    effects, losses = list_changes(planned, clients)
    for line in effects:
        print(line, file=sys.stderr if dry_run else sys.stdout, flush=True)
    for warning in losses:
        print(f"warning: {warning}", file=sys.stderr)
