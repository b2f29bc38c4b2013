"""The steps of `bgplb expose add`: it plans, saves, warns and reports."""

import sys
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import typer

from fsm.text import name_list
from orchestrator.cli._terminal import is_typed
from orchestrator.cli.expose import host_step
from orchestrator.cli.expose._access import Access, inheritance_notes
from orchestrator.cli.expose._list_changes import list_changes
from orchestrator.cli.expose.options import user_input
from orchestrator.cli.expose.report import print_warnings, report
from orchestrator.client.interrupts import noting_interrupt
from orchestrator.intent import exposures
from orchestrator.intent.exposures import Ports
from orchestrator.site.environment import SetupEnv
from orchestrator.site.expose import _changing, adding, requests, workflow
from orchestrator.site.expose._servers import Servers
from orchestrator.site.expose.folder import render
from orchestrator.site.expose.hiding import HidingNeeded
from orchestrator.site.expose.networks import gateway_addresses
from orchestrator.site.expose.progress import SAVED, State, while_step_is_missing
from orchestrator.site.expose.workflow import Planned, Planner, Target


@dataclass(frozen=True)
class Patience:
    """How long the command waits for its result and for a host's step, and whether a person can answer."""

    result_s: int
    step_s: int
    is_typed: bool

    @classmethod
    def of(cls, wait_s: int, *, is_given: bool) -> Patience:
        """A script cannot take the step while it waits, unless it says so with --wait."""
        typed = is_typed()
        return cls(wait_s, wait_s if is_given else host_step.PERSON_WAIT_S * typed, typed)


@dataclass(frozen=True)
class AddCommand:
    """The parsed command line. An empty address was not given."""

    ranges: Sequence[Ports]
    to: str | None
    public: str
    pool_address: str
    ipv6: bool
    build: _changing.Builder
    options: requests.Options
    servers: Servers = field(default_factory=Servers)

    def run(self, env: SetupEnv, target: Target, *, dry_run: bool, open_firewall: bool, wait: Patience) -> None:
        """Raises BgplbError."""
        may_offer = wait.is_typed and not dry_run
        hidden = replace(self, options=replace(self.options, keep_client_address=False))
        hide = partial(hidden.run, env, target, dry_run=dry_run, open_firewall=open_firewall, wait=wait)
        with user_input():
            try:
                planned = self._save(env, target, dry_run=dry_run, open_firewall=open_firewall)
            except HidingNeeded as error:
                if may_offer and self.options.keep_client_address is None and host_step.agrees_to_hide(error.reason):
                    return hide()
                raise
        access = Access(planned.folder.lists)
        self._print_plan(planned, access, dry_run=dry_run)
        if dry_run:
            return None
        host_step.print_undo_hints((each.before for each in planned.changes if each.before), planned.pools)
        if not wait.result_s:
            return self._print_likely_steps(env, target, planned)
        latest, outcomes = workflow.await_results(env, target, planned, wait.result_s)
        if hosts := {host for each in outcomes for host in each.needs_step}:
            host_step.print_steps(hosts, latest, self.options.homes)
            if wait.step_s:
                wants_hiding = host_step.offer_to_hide(hosts) if may_offer else lambda: False
                with noting_interrupt(SAVED):
                    for _ in while_step_is_missing(env, target.config, latest.specs, wait.step_s):
                        if wants_hiding():
                            return hide()
                latest, outcomes = workflow.await_results(env, target, planned, wait.result_s)
        elif any(each.state is not State.SERVED for each in outcomes):  # a service that is down proves no route
            self._print_likely_steps(env, target, planned)
        paired = zip(latest.changes, outcomes, strict=True)
        results = [(x.spec, outcome) for x, outcome in paired if not (x.follows and outcome.service_failing)]
        access = access if latest is planned else Access(latest.folder.lists)
        return report(results, planned.group, planned.own, access, planned.created)

    def _save(self, env: SetupEnv, target: Target, *, dry_run: bool, open_firewall: bool) -> Planned:
        plan = self._for_exposed_ports() if self.to is None else self._for_target(self.to)
        hosts, homes = self.options.hosts, self.options.homes
        hosts.connect(env, target.config, homes)
        apply = partial(workflow.apply, env, target, plan, dry_run=dry_run, servers=self.servers, homes=homes)
        try:
            planned = apply(open_firewall=open_firewall)
        except _changing.MissingTarget as error:  # a usage error
            raise typer.BadParameter(str(error)) from None
        if not hosts.awaited or dry_run:
            return planned
        env.progress("waiting for the gateways to look up the name")
        if unknown := hosts.await_names():
            effect = "if it may be a restricted service, it stays closed until you repeat this command"
            print(f"warning: {name_list(unknown)} has no address yet; {effect}", file=sys.stderr)
            return planned
        return planned.followed_by(apply())

    def _print_likely_steps(self, env: SetupEnv, target: Target, planned: Planned) -> None:
        """Print the steps that are likely to be missing, when no gateway has told."""
        if hosts := host_step.first_time_hosts(planned, self.options.homes):
            gateways = gateway_addresses(env, target.config, planned.group.gateways).values()
            host_step.print_steps(hosts.difference(gateways), planned, self.options.homes, is_certain=False)

    def _for_target(self, to: str) -> Planner:
        requested = self.build(self.ranges, exposures.parse_targets(to, self.ranges))
        if self.pool_address and len(self.ranges) > 1 and not self.options.share_pool:
            raise ValueError("--pool-address: each port or range needs its own; give one command for each")
        version = exposures.ip_version((requested[0].target[0], self.public, self.pool_address), ipv6=self.ipv6)
        if suggestion := exposures.bracketed_form(to):
            _note(f"--to {to} is an address without a port; for a port, write {suggestion}")
        addresses = requests.Addresses(version, self.public, self.pool_address)
        return partial(adding.plan_exposures, requested, addresses, self.options, servers=self.servers)

    def _for_exposed_ports(self) -> Planner:
        if self.pool_address or self.options.share_pool:
            raise typer.BadParameter("--pool-address and --share-pool are for new ports, and need --to")
        versions = [exposures.ip_version([self.public], ipv6=self.ipv6)] if self.public or self.ipv6 else [4, 6]
        return _changing.Request(self.ranges, versions, self.public, self.build, self.options, self.servers).plan

    def _print_plan(self, planned: Planned, access: Access, *, dry_run: bool) -> None:
        """Print the notes and warnings, and in a dry run the manifests."""
        for note in self.servers.notes([mapping for change in planned.changes for mapping in change.new_mappings]):
            _note(note)
        for note in inheritance_notes(planned):
            _note(note)
        for change in (x for x in planned.changes if x.before and x.adds_ports and not self.options.share_pool):
            labels = name_list(each.label for each in change.new_mappings)
            _note(f"{labels} joins the pool {change.spec.name}, through which that port of the host replies")
        group = planned.group
        if (
            self.public
            and group.independent_edges
            and not self.servers.mapping_address(self.public, group, planned.own)
        ):
            _note(f"{self.public} is behind 1:1 NAT, so the ports are exposed on all servers")
        print_warnings(planned, dry_run=dry_run)
        mappings = [each for spec in planned.specs for each in spec.port_mappings]
        for warning in dict.fromkeys(access.surprises(mappings, self.options.clients)):
            print(f"warning: {warning}", file=sys.stderr)
        effects, losses = list_changes(planned, self.options.clients)
        for line in effects:
            print(line, file=sys.stderr if dry_run else sys.stdout, flush=True)
        for warning in losses:
            print(f"warning: {warning}", file=sys.stderr)
        if dry_run:
            lists = map(bytes.decode, self.options.clients.files.values())
            print("---\n".join([*(render(each.document) for each in planned.changes), *lists]), end="")


def _note(text: str) -> None:
    print(f"note: {text}", file=sys.stderr)
