"""`bgplb expose`: add, list and remove port forwards by editing the manifest folder, and confirm a backend's device."""

from contextlib import suppress
from ipaddress import ip_address
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from orchestrator.cli.completion import complete_pools
from orchestrator.cli.environment import ConfigOption, environment
from orchestrator.cli.expose import flags, lan
from orchestrator.cli.expose.options import Address, DryRun, Group, Ipv6, Manifests, Wait, user_input
from orchestrator.cli.output import Format, OutputOption, print_structured
from orchestrator.cli.results import Result, with_result
from orchestrator.cli.setup_steps import OpenFirewallOption, reporting
from orchestrator.client.errors import BgplbError, ExitCode
lazy from fsm.records.backends import CONFIRM_VERB, is_mac
lazy from orchestrator.cli.expose import changes, listing
lazy from orchestrator.cli.expose.add import AddCommand, Patience
lazy from orchestrator.cli.expose.remove import close_ports
lazy from orchestrator.client.requests import send_request
lazy from orchestrator.config.problems import quoted
lazy from orchestrator.expose.client_options import ListFiles
lazy from orchestrator.expose.requests import Request
lazy from orchestrator.expose.site import Target


@with_result
def confirm(
    ctx: typer.Context,
    host: Annotated[str, typer.Argument(metavar="HOST", help="The backend's address or name, as given to --to.")],
    mac: Annotated[str, typer.Argument(metavar="MAC", help="The device's MAC address, which 'bgplb status' shows.")],
    config: ConfigOption = None,
) -> Result:
    """Give a backend's clients to the device that now has its address.

    You can also run it before you replace a device. The earlier device may still return.

    \b
    Examples:
      bgplb expose confirm 192.168.1.20 00:00:5e:00:53:02
    """
    if not is_mac(spelled := mac.lower().replace("-", ":")):
        raise BgplbError(ExitCode.BAD_INPUT, f"MAC: {quoted(mac)} is not of the form 00:00:5e:00:53:02")
    with suppress(ValueError):
        host = str(ip_address(host))
    print(send_request(environment(ctx), config, CONFIRM_VERB, host, "bgplb expose confirm", spelled))
    return {"host": host, "mac": spelled}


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


@app.command()
@with_result
def add(
    ctx: typer.Context,
    ports: flags.Ports,
    *,
    to: flags.To = None,
    via: flags.Via = None,
    lan: flags.Lan = None,
    backup: flags.Backup = None,
    label: flags.Label = None,
    optional: flags.Optional = None,
    address: Address = None,
    ipv6: Ipv6 = False,
    allow: flags.Allow = None,
    allow_file: flags.AllowFile = None,
    deny: flags.Deny = None,
    undeny: flags.Undeny = None,
    deny_file: flags.DenyFile = None,
    undeny_file: flags.UndenyFile = None,
    limit: flags.Limit = None,
    keep_client_address: flags.KeepClientAddress = None,
    keep_connections: flags.KeepConnections = None,
    share_pool: flags.SharePool = False,
    spread: flags.Spread = None,
    check: flags.Check = None,
    check_interval: flags.CheckInterval = None,
    http_path: flags.HttpPath = None,
    https_path: flags.HttpsPath = None,
    http_host: flags.HttpHost = None,
    verify_certificate: flags.VerifyCertificate = None,
    udp_request: flags.UdpRequest = None,
    pool_address: flags.PoolAddress = None,
    group: Group = None,
    open_firewall: OpenFirewallOption = False,
    dry_run: DryRun = False,
    wait: Wait = 60,
    manifests: Manifests = None,
    config: ConfigOption = None,
) -> Result:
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
        request = Request.of_flags(ctx.params)
        clients = request.clients(ListFiles())
    env, target = reporting(environment(ctx)), Target(manifests, group, config)
    planned = AddCommand(env, target, request, clients, Patience.of(ctx), dry_run, open_firewall).run()
    return changes.result(changes.of_plan(planned))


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
    ports, sources = listing.entries(environment(ctx), manifests, config)
    if not print_structured({"schema": 1, "exposures": ports, "outbound": sources}, output):
        listing.print_list(ports, sources)


@app.command()
@with_result
def remove(
    ctx: typer.Context,
    ports: Annotated[
        str,
        typer.Argument(
            metavar="PORTS",
            autocompletion=complete_pools,
            help="The ports as they were exposed, or the pool's name or label.",
        ),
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
) -> Result:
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
    env, target = reporting(environment(ctx)), Target(manifests, group, config)
    return changes.result(changes.of_removal(close_ports(env, target, ports, address, wait, ipv6=ipv6)))


app.command()(confirm)
app.command("range")(lan.range_)
app.command()(lan.routes)
app.command("outbound")(lan.outbound_)
