"""The subcommands of `bgplb expose` that concern the gateways' LAN: `range`, `routes` and `outbound`."""

import sys
from functools import partial
from typing import Annotated

import typer

from fsm.text import name_list
from orchestrator.cli.environment import ConfigOption, environment
from orchestrator.cli.expose import flags
from orchestrator.cli.expose.options import Address, DryRun, Group, Manifests, Wait, user_input
from orchestrator.cli.results import Result, with_result
from orchestrator.cli.setup_steps import reporting
lazy from orchestrator.cli.expose import changes
lazy from orchestrator.cli.expose.report import print_route_hints, report_outbound
lazy from orchestrator.client.interrupts import noting_interrupt
lazy from orchestrator.expose import networks, outbound, removal, session_range, sessions, workflow
lazy from orchestrator.expose.differences import outbound_removal, range_difference
lazy from orchestrator.expose.folder import locate, locked, render
lazy from orchestrator.expose.homes import Homes
lazy from orchestrator.expose.host_routes import host_routes
lazy from orchestrator.expose.host_script import one_line, script
lazy from orchestrator.expose.outbound_ports import port_warnings
lazy from orchestrator.expose.progress import SAVED, poll_status
lazy from orchestrator.expose.requests import OutboundRequest, refuse_name
lazy from orchestrator.expose.site import Target
lazy from orchestrator.manifests import exposures, session_ranges


@with_result
def range_(
    ctx: typer.Context,
    ranges: Annotated[
        list[str] | None, typer.Argument(metavar="[RANGE]...", help="Such as 192.168.1.240-250, or 'none'.")
    ] = None,
    *,
    existing: Annotated[bool, typer.Option("--existing", help="Also give existing exposures an address.")] = False,
    group: Group = None,
    manifests: Manifests = None,
    config: ConfigOption = None,
) -> Result:
    """Name free LAN addresses, so that hidden clients' connections survive a power cut.

    Each new exposure of a LAN host then takes one, as the source of hidden clients. Choose addresses outside the
    router's DHCP range. The ranges replace the earlier ones; without any, they are shown.

    \b
    Examples:
      bgplb expose range 192.168.1.240-250
      bgplb expose range 192.168.1.240-250 fd00::f0-fd00::ff --existing
    """
    env = reporting(environment(ctx))
    found = []
    if ranges:
        with user_input(), locked(locate(env, manifests)) as folder:
            entries = [] if ranges == ["none"] else list(dict.fromkeys(map(session_ranges.parse, ranges)))
            gateways = networks.gateway_addresses(env, config, (edges := folder.group(group)).gateways)
            edited = session_range.with_ranges(folder, edges, entries, gateways)
            folder.replace_by(edited, ())
        found = range_difference(edges.session_ranges, edited.group(group).session_ranges)
        for entry in networks.outside_lan(entries, gateways.values()):
            print(f"warning: {entry} may not be on the gateways' LAN ({name_list(gateways.values())})", file=sys.stderr)
    target = Target(manifests, group, config)
    done = workflow.apply(
        env,
        target,
        lambda folder, edges, _: sessions.plan_existing(folder, edges) if existing else [],
        dry_run=not existing,
    )
    taken = [address for spec in done.specs for address in spec.session_addresses]
    free = sum(1 for _ in session_range.free_addresses(done.folder.intent, done.group, taken))
    print(f"{', '.join(done.group.session_ranges)}: {free} free" if done.group.session_ranges else "no range is named")
    if without := [pool.name for pool in done.pools if sessions.lacks_session_address(pool, done.group)]:
        print(f"A power cut still resets the connections of {name_list(without)}; --existing changes that.")
    return changes.result([*found, *changes.of_plan(done)]) | {"range": list(done.group.session_ranges), "free": free}


def routes(
    ctx: typer.Context,
    host: Annotated[str, typer.Argument(metavar="HOST", help="The host's address, as it was exposed or listed.")],
    *,
    line: Annotated[bool, typer.Option("--line", help="Pack the script into one line to paste.")] = False,
    group: Group = None,
    manifests: Manifests = None,
    config: ConfigOption = None,
    lan: flags.Lan = None,
) -> None:
    """Print the script that routes a LAN host's replies or outbound traffic through the gateways.

    Run it once as root on that host. It lasts through reboots and covers later ports; only a change of outbound traffic
    needs it again. If the host needs no route, the script undoes an earlier one.

    \b
    Examples:
      bgplb expose routes 192.168.1.20
      bgplb expose routes 192.168.1.20 --line
    """
    env = environment(ctx)
    with user_input(), locked(locate(env, manifests), read_only=True) as folder:
        edges = folder.group(group)
        pools = folder.intent.pools_of(edges)
        refuse_name(host, "a route's rules")
        address = exposures.parse_address("HOST", host)
    homes = Homes()
    if host_routes(address, pools, edges.device_mtu).next_hops:  # otherwise it is the same everywhere
        homes.ask(env, config, edges)
        with user_input():
            pools = homes.pools_at(edges, address, pools, lan)
    needed = host_routes(address, pools, edges.device_mtu)
    print(one_line(needed) if line else script(needed).rstrip())


@with_result
def outbound_(
    ctx: typer.Context,
    host: Annotated[str, typer.Argument(metavar="HOST", help="An address or prefix on the gateways' LAN.")],
    *,
    address: Address = None,
    via: flags.Via = None,
    lan: flags.Lan = None,
    remove: Annotated[bool, typer.Option("--remove", help="Take the host off the list.")] = False,
    group: Group = None,
    dry_run: DryRun = False,
    wait: Wait = 60,
    manifests: Manifests = None,
    config: ConfigOption = None,
) -> Result:
    """Have a LAN host reach the internet from the server's public address, or not at all.

    It needs `bgplb expose range`, and a route on the host, which it prints.

    \b
    Examples:
      bgplb expose outbound 192.168.1.20
      bgplb expose outbound 192.168.1.64/28 --address 203.0.113.11
      bgplb expose outbound 192.168.1.20 --remove
    """
    env, target = reporting(environment(ctx)), Target(manifests, group, config)
    with user_input():
        request = OutboundRequest.of_flags(ctx.params)
        prefix = request.prefix
        if remove and dry_run:
            raise ValueError("give either --remove or --dry-run")
    if remove:
        done = removal.remove_source(env, locate(env, manifests), group, prefix)
        if wait and done.names:
            with noting_interrupt(SAVED):
                removal.await_removal(done, poll_status(env, config, wait), wait)
        print(f"{host} is not listed. If it has bgplb's route, run on it what 'bgplb expose routes' now prints.")
        return changes.result([outbound_removal(done.was_listed, prefix)] if done.was_listed else [])
    with user_input():
        planned = workflow.apply(env, target, partial(outbound.plan, request), dry_run=dry_run)
    if dry_run:
        print(render(planned.changes[0].manifest), end="")
        return changes.result(changes.of_plan(planned))
    other = 4 if ":" in prefix else 6
    print(f"warning: the host's IPv{other} and other addresses keep the home line unless listed too", file=sys.stderr)
    for warning in port_warnings(planned.pools, [prefix]):
        print(f"warning: {warning}", file=sys.stderr)
    print_route_hints(planned)
    if wait:
        latest, outcomes = workflow.await_results(env, target, planned, wait)
        report_outbound(prefix, latest.specs[0], outcomes[0], planned.group)
    return changes.result(changes.of_plan(planned))
