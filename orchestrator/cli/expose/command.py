"""`bgplb expose`: add, list and remove port forwards by editing the manifest folder."""

import re
import sys
from enum import StrEnum
from functools import partial
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from fsm.records._forwards import to_each_target
from fsm.text import name_list
from orchestrator.cli.environment import ConfigOption, environment
from orchestrator.cli.expose import _flags, host_step, lan
from orchestrator.cli.expose._add import AddCommand, Patience
from orchestrator.cli.expose.confirm import confirm
from orchestrator.cli.expose.options import Address, DryRun, Group, Ipv6, Manifests, Wait, user_input
from orchestrator.cli.expose.report import outbound_rows, print_list, rows
from orchestrator.cli.output import Format, OutputOption, print_structured
from orchestrator.cli.setup.common import OpenFirewallOption, reporting
from orchestrator.client.errors import BgplbError
from orchestrator.client.interrupts import noting_interrupt
from orchestrator.client.status import fetch_status
from orchestrator.intent import _client_options, exposures
from orchestrator.intent.exposures import Ports
from orchestrator.site.expose import closing, removal, selection, workflow
from orchestrator.site.expose._homes import Homes
from orchestrator.site.expose.folder import locate, locked
from orchestrator.site.expose.progress import SAVED, Outcome, State, outcome, poll_status
from orchestrator.site.expose.requests import Options, build_exposures, http_check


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
    ports: _flags.Ports,
    *,
    to: _flags.To = None,
    via: _flags.Via = None,
    on_lan: _flags.Lan = None,
    backup: _flags.Backup = None,
    label: _flags.Label = None,
    optional: _flags.Optional = None,
    address: Address = None,
    ipv6: Ipv6 = False,
    allow: _flags.Allow = None,
    allow_file: _flags.AllowFile = None,
    deny: _flags.Deny = None,
    undeny: _flags.Undeny = None,
    deny_file: _flags.DenyFile = None,
    undeny_file: _flags.UndenyFile = None,
    limit: _flags.Limit = None,
    keep_client_address: _flags.KeepClientAddress = None,
    keep_connections: _flags.KeepConnections = None,
    share_pool: _flags.SharePool = False,
    spread: _flags.Spread = None,
    check: Annotated[
        Check | None,
        typer.Option(metavar="WHAT", help="What must pass: every-port (default), first-port, connect, host or none."),
    ] = None,
    check_interval: _flags.CheckInterval = None,
    http_path: _flags.HttpPath = None,
    https_path: _flags.HttpsPath = None,
    http_host: _flags.HttpHost = None,
    verify_certificate: _flags.VerifyCertificate = None,
    udp_request: _flags.UdpRequest = None,
    pool_address: _flags.PoolAddress = None,
    group: Group = None,
    open_firewall: OpenFirewallOption = False,
    dry_run: DryRun = False,
    wait: Wait = 60,
    manifests: Manifests = None,
    config: ConfigOption = None,
) -> None:
    """Forward ports to a service, and wait until its health check passes.

    Run it on the server. It writes one EIPPool manifest for each port or range, all or none. All other ports stay with
    the server, and a port in use on any server is refused (exit code 6). If the service is down or a firewall is in the
    way, the manifests stay, the fix is printed, and the exit code is 1.

    A host on the LAN sees its clients. For that, it must run one line once, which is printed. A terminal waits for that
    step, and so does --wait; otherwise the exit code is 8, and the port opens by itself once the step is taken.

    Repeat it to change an exposure; options that you leave out keep their values. Without --to, it changes the ports
    on all their addresses and in both IP versions.

    \b
    Examples:
      bgplb expose 443/tcp --to 192.168.1.20:443
      bgplb expose 80,443/tcp --to 192.168.1.20:8080,8443 --label nextcloud
      bgplb expose 443/tcp --to gateway --spread 3
      bgplb expose 443/tcp --to 192.168.1.20 --via gw-a,gw-b
      bgplb expose 443/tcp --to 192.168.1.20 --backup 192.168.1.21
      bgplb expose 53/tcp+udp --to 192.168.1.53
      bgplb expose 25565/tcp --to 192.168.1.40 --optional
      bgplb expose 80/tcp --to gateway:8080 --http-path /healthz
      bgplb expose 443/tcp --to 192.168.1.20 --https-path / --http-host www.example.com
      bgplb expose 10000-10100/udp --to 192.168.1.30 --check host
      bgplb expose 22/tcp --to 192.168.1.20 --address 203.0.113.11
      bgplb expose 22/tcp --to 192.168.1.20 --allow 198.51.100.0/24
      bgplb expose 443/tcp --to nas.lan --no-keep-client-address
      bgplb expose 443/tcp --deny 198.51.100.7
      bgplb expose 443/tcp --deny-file drop.txt --limit 100 --limit 20/s
    """
    with user_input():
        clients = _client_options.parse(allow, allow_file, deny, undeny, deny_file, limit, undeny_file)
        label = label and exposures.parse_label(label)
        settings = {"check": check and check.title().replace("-", ""), "checkIntervalSeconds": check_interval}
        http = http_check(http_path, https_path, http_host, verify=verify_certificate)
        command = AddCommand(
            ranges=exposures.parse_port_list(ports),
            to=to,
            public=exposures.parse_address("--address", address),
            pool_address=exposures.parse_address("--pool-address", pool_address),
            ipv6=ipv6,
            build=partial(build_exposures, settings=settings, udp_request=udp_request, http=http, backup=backup),
            options=Options(
                keep_connections,
                keep_client_address,
                share_pool,
                label,
                spread,
                clients,
                optional,
                Homes(via, on_lan),
            ),
        )
    target = workflow.Target(manifests, group, config)
    source = ctx.get_parameter_source("wait")
    patience = Patience.of(wait, is_given=source is not None and source.name != "DEFAULT")
    command.run(reporting(environment(ctx)), target, dry_run=dry_run, open_firewall=open_firewall, wait=patience)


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
        status = fetch_status(env, None, config, None)
    except BgplbError as error:
        status = None
        print(f"warning: the state is unknown: {error}", file=sys.stderr)
    results = [(pool, outcome(status, pool) if status else Outcome(State.UNKNOWN)) for pool in pools]
    entries = [row for result in results for row in rows(*result)]
    for left in closing.leftovers(folder.intent, status):
        entries += (
            x | {"state": left.state} for x in rows(left.pool, Outcome(State.PENDING, left.reasons, left.owner))
        )
    if status is not None:
        closing.forget_complete(folder.path, folder.intent, status)
    sources = [row for result in results for row in outbound_rows(*result)]
    if not print_structured({"schema": 1, "exposures": entries, "outbound": sources}, output):
        print_list(entries, sources)


@app.command()
def remove(
    ctx: typer.Context,
    ports: Annotated[
        str, typer.Argument(metavar="PORTS", help="The ports as they were exposed, or the pool's name or label.")
    ],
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

    If a daemon is down, the removal is saved and completes after its return; the exit code is 7 meanwhile.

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
        try:
            ranges = [] if is_name else exposures.parse_port_list(ports)
        except ValueError:
            if not removal.labelled_pool(path, ports):
                raise
            is_name, ranges = True, []
        public = exposures.parse_address("--address", address)
        versions = [exposures.ip_version([public], ipv6=ipv6)] if public or ipv6 else [4, 6]
    selector = removal.Selector(ports if is_name else None, ranges, group, public, versions)
    done = removal.remove(env, config, path, selector, waits=bool(wait))
    if wait:
        with noting_interrupt(SAVED):
            dead = removal.await_removal(done, poll_status(env, config, wait), wait)
        if dead:
            print(f"note: {name_list(dead)} is down, and closes the ports after its return", file=sys.stderr)
        print(f"{ports} is {'no longer' if done.deleted else 'not'} exposed")
    else:
        print(f"no manifest exposes {ports}; not checked whether the edge has closed it")
    closed = [Ports(x.protocol, x.port, x.end_port) for pool in done.deleted for x in pool.port_mappings]
    if others := selection.open_on_same_ports([*ranges, *closed], done.remaining):
        print(f"note: still exposed: {name_list(map(str, others))}", file=sys.stderr)
    for forward in (each for pool in done.deleted for each in to_each_target(pool.forwards) if not each.to):
        print(f"If you opened {forward.target}/{forward.protocol} in the gateways' firewalls, you can close it again.")
    host_step.print_undo_hints(done.deleted, done.remaining)


app.command()(confirm)
app.command("range")(lan.range_)
app.command()(lan.routes)
app.command("outbound")(lan.outbound_)
