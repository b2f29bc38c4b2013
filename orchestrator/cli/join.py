"""`bgplb join`: make this host a gateway, a compute node or another server of a site, with a token."""

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from fsm.targets import Target
from orchestrator.cli.doctor import failed_checks
from orchestrator.cli.environment import environment
from orchestrator.cli.init import LocalAddressOption, parse_endpoint, running_message
from orchestrator.cli.results import Result, with_result
from orchestrator.cli.setup_steps import OpenFirewallOption, Role, changing_host
from orchestrator.cli.terminal import ask, is_typed, read_secret
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.node_agent import MAX_LAN_TARGETS
from orchestrator.config.sections import MAX_RULES
from orchestrator.site.environment import SetupEnv
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.protocol import Token
from orchestrator.site.setup.host import parse_unicast

if TYPE_CHECKING:
    from orchestrator.site.setup.gateway import GatewayOptions
    from orchestrator.site.setup.lan import Choice, Network

TOKEN_VARIABLE = "BGPLB_TOKEN"  # noqa: S105
ServerArgument = Annotated[
    str, typer.Argument(metavar="SERVER", help="The server's address or host name, or HOST:PORT.")
]
TokenOption = Annotated[
    str | None,
    typer.Option(
        "--token",
        envvar=TOKEN_VARIABLE,
        metavar="TOKEN",
        help="From 'bgplb init' or 'bgplb token create'. '-' asks for it, or reads standard input, "
        "and so keeps it out of the process list.",
    ),
]
NameOption = Annotated[
    str | None, typer.Option("--name", metavar="NAME", help="Name of this host. Default: the host name.")
]
LanAddressOption = Annotated[
    str | None,
    typer.Option(
        metavar="IP",
        help="This host's address on the services' LAN. Default: the one towards SERVER, unless that is only an "
        "uplink, as on a router.",
    ),
]
TargetsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--target", metavar="IP", help="A LAN host that always answers ping; may be repeated. Default: the router."
    ),
]
AllowedTargetsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--allow-target",
        metavar="TARGET",
        help="Let the server reach only this address, prefix or 'gateway', optionally with :PORTS and /tcp or "
        "/udp; may be repeated. Replaces the earlier list. Default: that list, or no limit.",
    ),
]

_ANSWER_S = 60.0
_MAX_TOKEN_BYTES = 1024


@with_result
def join(
    ctx: typer.Context,
    server: ServerArgument,
    token: TokenOption = None,
    name: NameOption = None,
    lan_address: LanAddressOption = None,
    targets: TargetsOption = None,
    open_firewall: OpenFirewallOption = False,
    allowed_targets: AllowedTargetsOption = None,
    role: Annotated[Role, typer.Option(help="What this host becomes. The token must be for it.")] = Role.GATEWAY,
    address: Annotated[
        str | None,
        typer.Option(
            metavar="HOST", help="A server's public IP address or host name. Default: that of the default route."
        ),
    ] = None,
    local_address: LocalAddressOption = None,
    fabric_router: Annotated[
        str | None, typer.Option(metavar="IP", help="For egress: the IPv6 address of this host's router in the fabric.")
    ] = None,
    segments: Annotated[
        str | None, typer.Option(metavar="PREFIX", help="For egress: the prefix of all SRv6 SIDs in the fabric.")
    ] = None,
    locator: Annotated[
        str | None, typer.Option(metavar="PREFIX", help="For egress: this host's own part of --segments.")
    ] = None,
    fabric_asn: Annotated[
        int | None, typer.Option(metavar="ASN", help="For egress on a gateway: the router's AS number.")
    ] = None,
    fabric_interface: Annotated[
        str | None, typer.Option(metavar="NAME", help="The fabric's interface. Default: that in the router's subnet.")
    ] = None,
    fabric_address: Annotated[
        str | None,
        typer.Option(metavar="IP", help="A gateway's address for BGP. Default: that in the router's subnet."),
    ] = None,
    fabric_mtu: Annotated[
        int | None, typer.Option(metavar="BYTES", help="The fabric's MTU. Default: that of its interface.")
    ] = None,
    keep_used_ports: Annotated[
        bool, typer.Option("--keep-used-ports", help="A server skips the exposed ports that its own programs use.")
    ] = False,
) -> Result:
    """Make this host a gateway of the server that printed this command, and wait until its tunnel is up.

    The token is sent only to a server with the CA that it pins. Private keys are created here and stay here. Running
    it again needs no token: that completes an interrupted run and fetches etcd's current members. 'bgplb reset' undoes
    it.

    On a host with several networks it asks which is the LAN of your services. In a script, give --lan-address.

    With --role server, this host becomes another server: it gets the site's CA, and serves every exposure. If it
    uses an exposed port itself, the join is refused (exit code 6) unless you give --keep-used-ports.

    With --role compute, it becomes a compute node, whose tenants reach the internet through the gateways. It gets no
    tunnel and no pool. It needs the options for egress, and so do those gateways. A later run keeps their values.

    \b
    Examples:
      bgplb join 203.0.113.10 --token - --open-firewall
      bgplb join 203.0.113.10 --token - --role server --open-firewall
      bgplb join 203.0.113.10 --token - --role compute --fabric-router 2001:db8:f1::1 \\
        --segments 2001:db8:5000::/36 --locator 2001:db8:50c1::/48
    """
    fabric = {"interface": fabric_interface, "router": fabric_router, "segments": segments, "locator": locator}
    fields = {**fabric, "address": fabric_address, "router_asn": fabric_asn, "mtu": fabric_mtu}
    egress = {field: value for field, value in fields.items() if value is not None}
    if role is Role.SERVER and egress:
        raise BgplbError(ExitCode.BAD_INPUT, "--fabric-*, --segments and --locator are for gateways and compute nodes")
    if role is not Role.GATEWAY and (lan_address or targets or allowed_targets):
        raise BgplbError(ExitCode.BAD_INPUT, "--lan-address, --target and --allow-target are for gateways")
    if role is not Role.SERVER and (address or local_address):
        raise BgplbError(ExitCode.BAD_INPUT, "--address and --local-address need --role server")
    if role is not Role.SERVER and keep_used_ports:
        raise BgplbError(ExitCode.BAD_INPUT, "--keep-used-ports needs --role server")
    with changing_host(environment(ctx)) as (env, result):
        options = parse_options(server, token, name, lan_address, targets, open_firewall, allowed_targets)
        if role is Role.SERVER:
            name = _join_as_server(env, options, address and parse_endpoint(address), local_address, keep_used_ports)
        else:
            options = replace(options, compute=role is Role.COMPUTE, egress=egress, can_ask=is_typed())
            name = _join_as_node(env, options)
    if role is Role.SERVER:
        return result | {"name": name}
    if role is Role.COMPUTE:
        step = f"List its tenants' networks under egress.tenants in {env.etc / 'node-agent.yaml'}."
    elif egress:
        step = "The fabric's router needs a BGP session with it: see docs/guides/egress.md#set-it-up"
    else:
        step = "When all gateways have, run 'bgplb expose' on the server."
    print(f"{name} has joined {options.server}. {step}")
    return result | {"name": name}


def _join_as_node(env: SetupEnv, options: GatewayOptions) -> str:
    from orchestrator.site.setup.gateway import join_with_token
    from orchestrator.site.setup.lan import LanUnclear

    try:
        return join_with_token(env, options, partial(failed_checks, env))
    except LanUnclear as unclear:  # nothing has been changed yet
        if not options.can_ask:
            raise
        lan = _ask_for_lan(unclear.choice)
    if lan is None:
        options = replace(options, can_ask=False)
    else:
        options = replace(options, lan_address=lan.address, targets=options.targets or lan.routers)
    return join_with_token(env, options, partial(failed_checks, env))


def _ask_for_lan(choice: Choice) -> Network | None:
    """Return None if nobody answers."""
    numbered = {str(number): each for number, each in enumerate(choice.candidates, 1)}
    print("This host has several networks:", *(f"  {number}  {each}" for number, each in numbered.items()), sep="\n")
    default = next((number for number, each in numbered.items() if each is choice.best), None)
    question = "Which is the LAN of your services?" + f" [{default}]" * bool(default)
    while (answer := ask(question, _ANSWER_S)) is not None:
        if chosen := numbered.get(answer or default or ""):
            return chosen
        print(f"Give a number from 1 to {len(numbered)}.")
    print()
    return None


def _join_as_server(
    env: SetupEnv, given: GatewayOptions, address: str | None, local_address: str | None, keep_used_ports: bool
) -> str:
    from orchestrator.site.servers.edges import cluster_commands
    from orchestrator.site.servers.joining import join_as_server
    from orchestrator.site.setup.server import ServerOptions

    options = ServerOptions(address, local_address, given.open_firewall, given.name)
    done = join_as_server(env, given.server, given.token, options, keep_used_ports)
    print(running_message(done.server, done.openings))
    if done.server.site.join and (kept := ", ".join(done.server.site.join.kept_ports)):
        print(f"This server keeps {kept} for its own programs, so send those exposures' clients to the other servers.")
        print("To change that, see docs/reference/exposures.md#kept-ports")
    if done.server.kubernetes:
        print(cluster_commands(done.server, done.server.servers))
    return done.server.name


def parse_options(
    server: str,
    token: str | None,
    name: str | None,
    lan_address: str | None,
    targets: list[str] | None,
    open_firewall: bool,
    allowed_targets: list[str] | None,
) -> GatewayOptions:
    """Check the arguments of `join`. Raises BgplbError."""
    from orchestrator.site.setup.gateway import GatewayOptions

    client, secret = parse_server(server), None if token is None else _parse_token(token)
    address = lan_address and parse_unicast("--lan-address", lan_address, local=True)
    for option, given, limit in (
        ("--target", targets, MAX_LAN_TARGETS),
        ("--allow-target", allowed_targets, MAX_RULES),
    ):
        if given and len(given) > limit:
            raise BgplbError(ExitCode.BAD_INPUT, f"{option} is given {len(given)} times; at most {limit} are allowed")
    ping_targets = tuple(parse_unicast("--target", each) for each in targets or ())
    allowed = tuple(map(_check_target, allowed_targets or ()))
    return GatewayOptions(client, secret, name, address, ping_targets, open_firewall, allowed)


def parse_server(server: str) -> JoinClient:
    """Parse the argument SERVER. Raises BgplbError."""
    try:
        return JoinClient.parse(server)
    except ValueError:
        text = f"SERVER {server[:24]!r}: must be an IP address or a host name, with an optional :PORT"
        raise BgplbError(ExitCode.BAD_INPUT, text) from None


def _check_target(text: str) -> str:
    try:
        Target.parse(text)
    except ValueError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"--allow-target {text[:64]!r}: must be {error}") from None
    return text


def _parse_token(token: str) -> Token:
    try:
        return Token.parse(read_secret("Token", _MAX_TOKEN_BYTES) if token == "-" else token)  # noqa: S105
    except ValueError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"--token: {error}") from None
