"""`bgplb expose`: add, list and remove port forwards by editing the manifest folder."""

import re
import sys
from enum import StrEnum
from functools import partial
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from fsm.records.forwarding import MAX_CHECK_INTERVAL_S
from fsm.records.return_routes import return_routes
from fsm.shards import MAX_SPREAD
from fsm.text import name_list
from orchestrator.cli.environment import ConfigOption, environment
from orchestrator.cli.expose import lan
from orchestrator.cli.expose.options import Address, DryRun, Group, Ipv6, Manifests, Wait, user_input
from orchestrator.cli.expose.report import outbound_rows, print_list, print_route_hints, print_warnings, report, rows
from orchestrator.cli.output import Format, OutputOption, print_structured
from orchestrator.cli.setup.common import OpenFirewallOption, reporting
from orchestrator.client.errors import BgplbError
from orchestrator.client.status import fetch_status
from orchestrator.intent import exposures
from orchestrator.intent.exposures import Ports
from orchestrator.site.expose import adding, removal, selection, workflow
from orchestrator.site.expose._servers import Servers
from orchestrator.site.expose.folder import locate, locked, render
from orchestrator.site.expose.progress import Outcome, State, outcome, poll_status


class _AddByDefault(TyperGroup):
    """Treats `expose 443/tcp ...` and `expose --to ...` as `expose add ...`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        implied = bool(args) and not args[0].isalpha() and args[0] not in ctx.help_option_names
        return super().parse_args(ctx, ["add", *args] if implied else args)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        return super().get_command(ctx, "add" if cmd_name[:1].isdigit() else cmd_name)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if self.get_command(ctx, args[0]) is None and not ctx.resilient_parsing:
            commands = ", ".join(self.list_commands(ctx))
            ctx.fail(f"No such command {args[0][:60]!r}. Give {commands}, or ports by number, such as 443/tcp.")
        return super().resolve_command(ctx, args)


HELP = """Forward public ports to a service on or behind the gateways. The word `add` is optional.

\b
Examples:
  bgplb expose 443/tcp --to 192.168.1.20:443
  bgplb expose list
  bgplb expose remove 443/tcp
"""
app = typer.Typer(cls=_AddByDefault, no_args_is_help=True, rich_markup_mode=None, help=HELP)


class Check(StrEnum):
    """Values of --check."""

    EVERY_PORT = "every-port"
    FIRST_PORT = "first-port"
    CONNECT = "connect"
    HOST = "host"
    NONE = "none"


@app.command()
def add(
    ctx: typer.Context,
    ports: Annotated[
        str, typer.Argument(metavar="PORTS", help="Such as 443/tcp, 5000-5010/udp, 80,443/tcp or 53/tcp+udp.")
    ],
    *,
    to: Annotated[
        str, typer.Option(metavar="HOST[:PORT]", help="The service's IP address, or 'gateway' for each gateway itself.")
    ],
    label: Annotated[
        str | None, typer.Option(metavar="TEXT", help="What status and notifications call it. '' removes the label.")
    ] = None,
    address: Address = None,
    ipv6: Ipv6 = False,
    allow: Annotated[
        list[str] | None, typer.Option(metavar="CIDR", help="Admit only these clients; repeatable. 'any' admits all.")
    ] = None,
    keep_client_address: Annotated[
        bool | None,
        typer.Option(
            "--keep-client-address/--no-keep-client-address",
            help="The service sees its clients' addresses. Its host needs a route, which is printed.",
        ),
    ] = None,
    keep_connections: Annotated[
        bool | None,
        typer.Option(
            "--keep-connections/--no-keep-connections",
            help="Connections survive a failover. Default for new exposures after 'bgplb expose range'.",
        ),
    ] = None,
    share_pool: Annotated[
        bool, typer.Option("--share-pool", help="Put new ports in one pool with the host's others, to save addresses.")
    ] = False,
    spread: Annotated[
        int | None,
        typer.Option(metavar="N", min=1, max=MAX_SPREAD, help="Divide the clients among N gateways. 1 ends that."),
    ] = None,
    check: Annotated[
        Check | None,
        typer.Option(metavar="WHAT", help="What must pass: every-port (default), first-port, connect, host or none."),
    ] = None,
    check_interval: Annotated[
        int | None,
        typer.Option(metavar="SECONDS", min=1, max=MAX_CHECK_INTERVAL_S, help="Time between two checks. Default: 2."),
    ] = None,
    http_path: Annotated[str | None, typer.Option(metavar="PATH", help="Also check by HTTP GET, without TLS.")] = None,
    https_path: Annotated[str | None, typer.Option(metavar="PATH", help="Also check by HTTPS GET.")] = None,
    http_host: Annotated[
        str | None, typer.Option(metavar="NAME", help="Host header and TLS server name of the GET.")
    ] = None,
    verify_certificate: Annotated[
        bool | None,
        typer.Option(
            "--verify-certificate/--no-verify-certificate",
            help="Require a trusted certificate for --http-host. Default: any certificate passes.",
        ),
    ] = None,
    udp_request: Annotated[
        str | None, typer.Option(metavar="HEX", help="A datagram to which the UDP service must reply.")
    ] = None,
    pool_address: Annotated[
        str | None,
        typer.Option(metavar="IP", help="Private address of a new pool, outside your networks. Default: a free one."),
    ] = None,
    group: Group = None,
    open_firewall: OpenFirewallOption = False,
    dry_run: DryRun = False,
    wait: Wait = 60,
    manifests: Manifests = None,
    config: ConfigOption = None,
) -> None:
    """Forward ports to a service, and wait until its health check passes.

    Run it on the server. It writes one EIPPool manifest for each port or range, all or none; repeat it to change the
    target. All other ports stay with the server, and a port in use on any server is refused (exit code 6). If the
    service is down or a firewall is in the way, the manifests stay, the fix is printed, and the exit code is 1.

    \b
    Examples:
      bgplb expose 443/tcp --to 192.168.1.20:443
      bgplb expose 80,443/tcp --to 192.168.1.20:8080,8443 --label nextcloud
      bgplb expose 443/tcp --to 192.168.1.20 --spread 3
      bgplb expose 53/tcp+udp --to 192.168.1.53
      bgplb expose 80/tcp --to gateway:8080 --http-path /healthz
      bgplb expose 443/tcp --to 192.168.1.20 --https-path / --http-host www.example.com
      bgplb expose 10000-10100/udp --to 192.168.1.30 --check host
      bgplb expose 22/tcp --to 192.168.1.20 --address 203.0.113.11
      bgplb expose 22/tcp --to 192.168.1.20 --keep-client-address --allow 198.51.100.0/24
    """
    env, target = reporting(environment(ctx)), workflow.Target(manifests, group, config)
    with user_input():
        ranges = exposures.parse_port_list(ports)
        settings = {"check": check and check.title().replace("-", ""), "checkIntervalSeconds": check_interval}
        http_check = adding.http_check(http_path, https_path, http_host, verify=verify_certificate)
        targets = exposures.parse_targets(to, ranges)
        requested = adding.build_exposures(ranges, targets, settings, udp_request, http_check)
        public = exposures.parse_address("--address", address)
        private = exposures.parse_address("--pool-address", pool_address)
        if private and len(ranges) > 1 and not share_pool:
            raise ValueError("--pool-address: each port or range needs its own; give one command for each")
        version = exposures.ip_version((requested[0].target[0], public, private), ipv6=ipv6)
        sources = exposures.parse_allow_list(allow, version) if allow else None
        label = label and exposures.parse_label(label)
    if suggestion := exposures.bracketed_form(to):
        print(f"note: --to {to} is an address without a port; for a port, write {suggestion}", file=sys.stderr)
    options = adding.Options(keep_connections, keep_client_address, share_pool, sources, label, spread)
    servers = Servers()
    addresses = adding.Addresses(version, public, private)
    plan = partial(adding.plan_exposures, requested, addresses, options, servers=servers)
    with user_input():
        planned = workflow.apply(env, target, plan, dry_run=dry_run, open_firewall=open_firewall, servers=servers)
    for note in servers.notes([mapping for change in planned.changes for mapping in change._new_mappings]):
        print(f"note: {note}", file=sys.stderr)
    if public and planned.group.independent_edges and not servers.mapping_address(public, planned.group, planned.own):
        print(f"note: {public} is behind 1:1 NAT, so the ports are exposed on all servers", file=sys.stderr)
    print_warnings(planned, dry_run=dry_run)
    if dry_run:
        print("---\n".join(render(each.document) for each in planned.changes), end="")
        return
    print_route_hints(planned)
    if wait:
        report(workflow.await_results(env, target, planned, wait), planned.group, planned.own)


@app.command("list")
def list_(
    ctx: typer.Context, output: OutputOption = Format.TABLE, manifests: Manifests = None, config: ConfigOption = None
) -> None:
    """List the exposed ports, whether they are served, and what their health checks prove.

    \b
    Examples:
      bgplb expose list
      bgplb expose list -o json
    """
    env = environment(ctx)
    with locked(locate(env, manifests), read_only=True) as folder:
        pools = [pool for pool in folder.intent.pools if pool.port_mappings or pool.outbound_sources]
    try:
        status = fetch_status(env, None, config, None) if pools else None
    except BgplbError as error:
        status = None
        print(f"warning: the state is unknown: {error}", file=sys.stderr)
    results = [(pool, outcome(status, pool) if status else Outcome(State.UNKNOWN)) for pool in pools]
    entries = [row for result in results for row in rows(*result)]
    sources = [row for result in results for row in outbound_rows(*result)]
    if not print_structured({"schema": 1, "exposures": entries, "outbound": sources}, output):
        print_list(entries, sources)


@app.command()
def remove(
    ctx: typer.Context,
    ports: Annotated[str, typer.Argument(metavar="PORTS", help="The ports as they were exposed, or the pool's name.")],
    *,
    address: Address = None,
    ipv6: Annotated[
        bool, typer.Option("--ipv6", help="Only IPv6, if the ports are exposed for both versions.")
    ] = False,
    group: Group = None,
    wait: Wait = 60,
    manifests: Manifests = None,
    config: ConfigOption = None,
) -> None:
    """Close exposed ports, end their connections and delete their manifest. Succeeds if they are not exposed.

    If a port that you may mean would stay open, it changes nothing and names that exposure: for example, a range that
    contains the port, or a UDP port if you gave no protocol.

    \b
    Examples:
      bgplb expose remove 443/tcp
      bgplb expose remove 80,443/tcp
      bgplb expose remove 22/tcp --address 203.0.113.11
    """
    env = reporting(environment(ctx))
    path = locate(env, manifests)
    with user_input():
        is_name = re.fullmatch(r"(?=.*[a-z])[-a-z0-9]+", ports) is not None
        ranges = [] if is_name else exposures.parse_port_list(ports)
        public = exposures.parse_address("--address", address)
        versions = [exposures.ip_version([public], ipv6=ipv6)] if public or ipv6 else [4, 6]
    selector = removal.Selector(ports if is_name else None, ranges, group, public, versions)
    done = removal.remove(env, config, path, selector, waits=bool(wait))
    if wait:
        if dead := removal.await_removal(env, config, done, poll_status(env, config, wait), wait):
            print(f"note: {name_list(dead)} is down, and closes the ports after its return", file=sys.stderr)
        print(f"{ports} is {'no longer' if done.deleted else 'not'} exposed")
    else:
        print(f"no manifest exposes {ports}; not checked whether the edge has closed it")
    closed = [Ports(x.protocol, x.port, x.end_port) for pool in done.deleted for x in pool.port_mappings]
    if others := selection.open_on_same_ports([*ranges, *closed], done.remaining):
        print(f"note: still exposed: {name_list(map(str, others))}", file=sys.stderr)
    for forward in (each for pool in done.deleted for each in pool.forwards if not each.to):
        print(f"If you opened {forward.target}/{forward.protocol} in the gateways' firewalls, you can close it again.")
    routed = (x for pool in done.deleted for x in return_routes(pool.forwards, (), pool.session_addresses))
    for host in dict.fromkeys(route.host for route in routed):
        print(f"On {host}, run what 'bgplb expose routes {host}' now prints, to remove the route of its replies.")


app.command("range")(lan.range_)
app.command()(lan.routes)
app.command("outbound")(lan.outbound_)
