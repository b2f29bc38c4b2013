"""`bgplb join`: make this host a gateway of a server, with a token."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated

import typer

from orchestrator.cli import host_setup, site_join
from orchestrator.cli.environment import CliError, Environment, Exit, environment
from orchestrator.cli.host_setup import OpenFirewallOption, unicast

if TYPE_CHECKING:
    from orchestrator.config.node_agent import Lan
    from orchestrator.doctor.finding import Finding
    from orchestrator.site.join.client import Client
    from orchestrator.site.join.membership import Membership
    from orchestrator.site.join.protocol import Token


def join(
    ctx: typer.Context,
    server: Annotated[str, typer.Argument(metavar="SERVER", help="The server's address or host name, or HOST:PORT.")],
    token: Annotated[
        str | None,
        typer.Option(
            "--token", envvar="BGPLB_TOKEN", metavar="TOKEN", help="From 'bgplb init' or 'bgplb token create'."
        ),
    ] = None,
    name: Annotated[
        str | None, typer.Option("--name", metavar="NAME", help="Name of this gateway. Default: the host name.")
    ] = None,
    lan_address: Annotated[
        str | None,
        typer.Option(metavar="IP", help="This host's address on the services' LAN. Default: the one towards SERVER."),
    ] = None,
    targets: Annotated[
        list[str] | None,
        typer.Option(
            "--target", metavar="IP", help="A LAN host that always answers ping; may be repeated. Default: the router."
        ),
    ] = None,
    open_firewall: OpenFirewallOption = False,
) -> None:
    """Make this host a gateway of the server that printed this command, and wait until its tunnel is up.

    The token is sent only to a server with the CA that it pins. Private keys are created here and stay here. Running
    it again needs no token: that completes an interrupted run and fetches etcd's current members. 'bgplb reset' undoes
    it.

    \b
    Example:
      bgplb join 203.0.113.10 --token TOKEN --open-firewall
    """
    env = environment(ctx)
    with host_setup.as_root(env):
        from orchestrator.site import firewall, preflight, systemd
        from orchestrator.site.host_bundle import UNITS

        client, secret = _parse(server, token)
        address = lan_address and unicast("--lan-address", lan_address, local=True)
        pinged = tuple(unicast("--target", each) for each in targets or ())
        member, server_ip, tunnel_range = asyncio.run(_check_with_server(env, client, secret, name))
        lan = _lan(env, server_ip, address, pinged)
        preflight.check_programs()
        units = (*UNITS["node-agent"], systemd.RENEW_TIMER)
        unit_files = asyncio.run(systemd.missing_units((*units, systemd.RENEW_SERVICE)))
        with host_setup.exclusive(env):
            restart = _enrol(env, member, secret, lan)
            print(f"{member.name}: LAN address {lan.address}, ping targets {', '.join(lan.targets) or 'none'}")
            asyncio.run(systemd.install_units(unit_files))
            bfd = replace(firewall.BFD, tunnel_range=tunnel_range)
            passable = host_setup.check_firewall(env, [bfd], add=open_firewall)
            site_join.start_units(env, units, restart)
        if not passable:
            text = f"{member.name} has joined {client}, but carries no traffic until you add the firewall rules above"
            raise CliError(Exit.CHECK_FAILED, text)
        site_join.wait_until_healthy(
            env, member.name, lambda: site_join.failures(env) or asyncio.run(_tunnel_down(env))
        )
        print(f"{member.name} has joined {client}. When all gateways have, run 'bgplb expose' on the server.")


def parse_server(server: str) -> "Client":
    """Parse the argument SERVER. Raises CliError."""
    from orchestrator.site.join.client import Client

    try:
        return Client.parse(server)
    except ValueError:
        text = f"SERVER {server[:24]!r}: must be an IP address or a host name, with an optional :PORT"
        raise CliError(Exit.BAD_INPUT, text) from None


def _parse(server: str, token: str | None) -> "tuple[Client, Token | None]":
    from orchestrator.site.join.protocol import Token

    client = parse_server(server)
    try:
        return client, None if token is None else Token.parse(token)
    except ValueError as error:
        raise CliError(Exit.BAD_INPUT, f"--token: {error}") from None


async def _check_with_server(
    env: Environment, client: "Client", token: "Token | None", name: str | None
) -> "tuple[Membership, str, str]":
    """Check the CA, the token, the name and the path to etcd without changing anything on either host.

    Returns this host's identity, which is new unless it has joined before, the server's IP address, and the IPv4 tunnel
    range if the server tells it.
    """
    from fsm.overlap import aggregate
    from orchestrator.cli.token import ca_pin
    from orchestrator.pki.keys import new_key
    from orchestrator.site.description import Decider
    from orchestrator.site.etcd.settings import CLIENT_PORT
    from orchestrator.site.join.client import connect
    from orchestrator.site.join.membership import Membership

    if (member := Membership.read(env.etc)) is not None:
        if name not in (None, member.name) or (token is not None and token.pin != ca_pin(env)):
            text = f"this host has joined {member.server} as {member.name}"
            raise CliError(Exit.REFUSED, f"{text}; for another site or name, run 'bgplb reset' first")
        member, server_ip = replace(member, server=client), await connect(client.host, client.port)
    elif token is None:
        raise CliError(Exit.BAD_INPUT, "--token is required: 'bgplb token create' on the server prints one")
    else:
        host_setup.require_unconfigured(env)
        name, server_ip = host_setup.host_name(name), await connect(client.host, client.port)
        member = Membership(client, name, await client.fetch_ca(token.pin), new_key().decode())
    reply = await member.request(token, dry_run=True, avoid=_in_the_way())
    try:
        aggregate(reply.ranges.values())
    except ValueError:
        raise CliError(Exit.REFUSED, "the server's tunnel ranges are not IP prefixes") from None
    if not (env.etc / "node-agent.yaml").exists():
        _refuse_conflicts(reply.ranges)
    hosts = [Decider.model_validate(each) for each in reply.orchestrators]
    results = await asyncio.gather(*(connect(each.public, CLIENT_PORT) for each in hosts), return_exceptions=True)
    if len(errors := [each for each in results if isinstance(each, BaseException)]) == len(hosts):
        raise errors[0]
    return member, server_ip, reply.ranges.get("ipv4", "")


def _in_the_way() -> list[str]:
    """Return the possible tunnel and probe ranges that this host's networks overlap."""
    from dataplane.host.networks import host_networks
    from orchestrator.site.address_plan import in_the_way

    return in_the_way(host_networks())


def _refuse_conflicts(ranges: dict[str, str]) -> None:
    """Raise CliError if this host uses a part of the site's `ranges`, or anything else that a gateway needs."""
    from dataplane.host.networks import host_networks
    from orchestrator.agents import host_conflicts
    from orchestrator.site.address_plan import overlaps

    if found := list(overlaps(ranges, host_networks())):
        fix = "set a free range under spec.tunnel in the server's manifests/gateways.yaml, and run this again"
        raise CliError(Exit.REFUSED, f"{'; '.join(found)} of this host. Nothing was changed: {fix}")
    if found := [*host_conflicts.routing_port_conflicts(edge=False), *host_conflicts.responder_conflicts()]:
        raise CliError(Exit.REFUSED, f"{'; '.join(found)}. Nothing was changed: free that, and run this again")
    for text in host_conflicts.session_port_conflicts():
        print(f"warning: {text}")


def _lan(env: Environment, server_ip: str, address: str | None, targets: tuple[str, ...]) -> "Lan":
    """Return the gateway's LAN address and ping targets, with defaults for those not given.

    Defaults come from node-agent.yaml if this host still has the address in it, otherwise from the routing table.
    """
    from orchestrator.config.files import load
    from orchestrator.config.node_agent import Lan, NodeAgentConfig
    from orchestrator.config.problems import ConfigError
    from orchestrator.site.local_network import INTERNET, addresses, uplink

    with suppress(ConfigError):
        before = load(env.etc / "node-agent.yaml", NodeAgentConfig).lan
        if address in (None, before.address) and before.address in addresses():
            return Lan(address=before.address, targets=targets or before.targets)
    # An IPv6 source address is often temporary, so IPv4 is preferred even if the server is reached over IPv6.
    route = asyncio.run(uplink(INTERNET[4] if ":" in server_ip else server_ip, server_ip))
    if route is not None and address in (None, route.address):
        return Lan(address=route.address, targets=targets or route.routers)
    if address is None:
        raise CliError(Exit.BAD_INPUT, f"cannot find this host's address towards {server_ip}; give --lan-address")
    return Lan(address=address, targets=targets)


def _enrol(env: Environment, member: "Membership", token: "Token | None", lan: "Lan") -> tuple[str, ...]:
    """Get the certificate and install the gateway's files. Returns the services that need a restart."""
    from orchestrator.site import install
    from orchestrator.site.host_bundle import Machine, files_of
    from orchestrator.site.join.membership import Membership
    from orchestrator.site.join.protocol import Denied

    saved = Membership.read(env.etc)
    if saved is None:
        # The key is saved first: if the reply is lost, only this key can claim the name again.
        install.carry_out(env.etc, install.compare(env.etc, member.name, member.files()))
    elif saved.key != member.key:
        raise CliError(Exit.REFUSED, "another 'bgplb join' ran on this host at the same time; run this again")
    try:
        reply = asyncio.run(member.request(token, avoid=_in_the_way()))
    except Denied:
        if saved is None:
            install.uninstall(env.etc)
        raise
    if saved is None and len(reply.orchestrators) > 1:
        print(f"next, on the server: {host_setup.DISTRIBUTE_MANIFESTS}", flush=True)
    fields = {"schema": 1, "name": member.name, "role": "node-agent", "orchestrators": reply.orchestrators, "lan": lan}
    login = {"cert": reply.certificate, "key": member.key}
    machine = Machine.model_validate({**fields, "ca": member.ca, "login": login})
    return site_join.install_files(env, machine, files_of(machine, env.etc) | member.files())


async def _tunnel_down(env: Environment) -> "list[Finding]":
    """Return a failed check unless this gateway has an established BFD session with an edge."""
    from birdctl.client import BirdClient
    from birdctl.commands import Bird
    from birdctl.errors import BirdError
    from orchestrator.config.files import load
    from orchestrator.config.node_agent import NodeAgentConfig
    from orchestrator.doctor.finding import fail

    client = BirdClient(load(env.etc / "node-agent.yaml", NodeAgentConfig).bird.socket, timeout_s=1.0, read_only=True)
    try:
        with suppress(BirdError):
            if any(session.up for session in await Bird(client).bfd_sessions()):
                return []
    finally:
        await client.close()
    fix = "run 'bgplb doctor' on the server: it names the UDP port that its firewall and its provider's must allow"
    return [fail("tunnel", "the tunnel to the server is not up yet", fix)]
