"""The subcommands of `bgplb expose` that concern the gateways' LAN: `range`, `routes` and `outbound`."""

import sys
from functools import partial
from typing import Annotated

import typer

from fsm.records._host_names import is_name
from fsm.text import name_list
from orchestrator.cli.environment import ConfigOption, environment
from orchestrator.cli.expose import _flags
from orchestrator.cli.expose.options import Address, DryRun, Group, Manifests, Wait, user_input
from orchestrator.cli.expose.report import print_route_hints, report_outbound
from orchestrator.cli.setup.common import reporting
from orchestrator.client.interrupts import noting_interrupt
from orchestrator.config.problems import quoted
from orchestrator.intent import exposures, session_ranges
from orchestrator.intent._spelling import typed_range
from orchestrator.intent.outbound import host_prefix
from orchestrator.site.expose import adding, networks, outbound, removal, session_range, workflow
from orchestrator.site.expose._homes import Homes
from orchestrator.site.expose._outbound_ports import port_warnings
from orchestrator.site.expose._servers import Servers
from orchestrator.site.expose.folder import locate, locked, render
from orchestrator.site.expose.host_routes import host_routes
from orchestrator.site.expose.host_script import one_line, script
from orchestrator.site.expose.progress import SAVED, poll_status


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
) -> None:
    """Name free LAN addresses, so that hidden clients' connections survive a power cut.

    Each new exposure of a LAN host then takes one, as the source of hidden clients. Choose addresses outside the
    router's DHCP range. The ranges replace the earlier ones; without any, they are shown.

    \b
    Examples:
      bgplb expose range 192.168.1.240-250
      bgplb expose range 192.168.1.240-250 fd00::f0-fd00::ff --existing
    """
    env = reporting(environment(ctx))
    if ranges:
        with user_input(), locked(locate(env, manifests)) as folder:
            entries = [] if ranges == ["none"] else list(dict.fromkeys(map(session_ranges.parse, ranges)))
            gateways = networks.gateway_addresses(env, config, (edges := folder.group(group)).gateways)
            session_range.save(folder, edges, entries, [(x, f"the gateway {name}") for name, x in gateways.items()])
        for entry in networks.outside_lan(entries, gateways.values()):
            print(f"warning: {entry} may not be on the gateways' LAN ({name_list(gateways.values())})", file=sys.stderr)
    target = workflow.Target(manifests, group, config)
    done = workflow.apply(
        env,
        target,
        lambda folder, edges, *_: adding.plan_existing(folder, edges) if existing else [],
        dry_run=not existing,
    )
    taken = [address for spec in done.specs for address in spec.session_addresses]
    free = sum(1 for _ in session_range.free_addresses(done.folder.intent, done.group, taken))
    print(f"{', '.join(done.group.session_ranges)}: {free} free" if done.group.session_ranges else "no range is named")
    if without := [pool.name for pool in done.pools if adding.lacks_session_address(pool, done.group)]:
        print(f"A power cut still resets the connections of {name_list(without)}; --existing changes that.")


def routes(
    ctx: typer.Context,
    host: Annotated[str, typer.Argument(metavar="HOST", help="The host's address, as it was exposed or listed.")],
    *,
    line: Annotated[bool, typer.Option("--line", help="Pack the script into one line to paste.")] = False,
    group: Group = None,
    manifests: Manifests = None,
    config: ConfigOption = None,
    lan: _flags.Lan = None,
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
        _refuse_name(host, "a route's rules")
        address = exposures.parse_address("HOST", host)
    homes = Homes(lan=lan)
    if host_routes(address, pools, edges.device_mtu).next_hops:  # otherwise it is the same everywhere
        homes.ask(env, config, edges)
        with user_input():
            pools = homes.pools_at(edges, address, pools)
    needed = host_routes(address, pools, edges.device_mtu)
    print(one_line(needed) if line else script(needed).rstrip())


def _refuse_name(host: str, rules: str) -> None:
    if is_name(host):
        raise ValueError(f"HOST: {quoted(host)}: must be a fixed address, not a name, because {rules} match the source")


def outbound_(
    ctx: typer.Context,
    source: Annotated[str, typer.Argument(metavar="HOST", help="An address or prefix on the gateways' LAN.")],
    *,
    address: Address = None,
    via: _flags.Via = None,
    lan: _flags.Lan = None,
    remove: Annotated[bool, typer.Option("--remove", help="Take the host off the list.")] = False,
    group: Group = None,
    dry_run: DryRun = False,
    wait: Wait = 60,
    manifests: Manifests = None,
    config: ConfigOption = None,
) -> None:
    """Have a LAN host reach the internet from the server's public address, or not at all.

    It needs `bgplb expose range`, and a route on the host, which it prints.

    \b
    Examples:
      bgplb expose outbound 192.168.1.20
      bgplb expose outbound 192.168.1.64/28 --address 203.0.113.11
      bgplb expose outbound 192.168.1.20 --remove
    """
    env, target = reporting(environment(ctx)), workflow.Target(manifests, group, config)
    with user_input():
        _refuse_name(source, "the gateways' rules for outbound traffic")
        try:
            prefix = host_prefix(typed_range(source))
        except ValueError as error:
            raise ValueError(f"HOST: {quoted(source)}: must be {error}") from None
        if remove and dry_run:
            raise ValueError("give either --remove or --dry-run")
        public = exposures.parse_address("--address", address)
        if public and (":" in public) != (":" in prefix):
            raise ValueError("HOST and --address must agree: IPv4 is not translated to IPv6")
    if remove:
        done = removal.remove_source(env, locate(env, manifests), group, prefix)
        if wait and done.names:
            with noting_interrupt(SAVED):
                removal.await_removal(done, poll_status(env, config, wait), wait)
        print(f"{source} is not listed. If it has bgplb's route, run on it what 'bgplb expose routes' now prints.")
        return
    with user_input():
        servers, homes = Servers(), Homes(via, lan)
        plan = partial(outbound.plan, prefix, public, servers=servers, homes=homes)
        planned = workflow.apply(env, target, plan, dry_run=dry_run, servers=servers, homes=homes)
    if dry_run:
        print(render(planned.changes[0].document), end="")
        return
    other = 4 if ":" in prefix else 6
    print(f"warning: the host's IPv{other} and other addresses keep the home line unless listed too", file=sys.stderr)
    for warning in port_warnings(planned.pools, [prefix]):
        print(f"warning: {warning}", file=sys.stderr)
    print_route_hints(planned, homes)
    if wait:
        latest, outcomes = workflow.await_results(env, target, planned, wait)
        report_outbound(prefix, latest.specs[0], outcomes[0], planned.group)
