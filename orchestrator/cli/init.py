"""`bgplb init`: make this host the server of a new site, with etcd, an orchestrator, the edge and the join endpoint."""

import asyncio
import errno
import os
import pwd
import shutil
import socket
from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address
from typing import TYPE_CHECKING, Annotated

import typer

from orchestrator.cli import host_setup, site, site_join
from orchestrator.cli.environment import CliError, Environment, Exit, cli_config, environment
from orchestrator.cli.etcd_site import await_member
from orchestrator.cli.host_setup import OpenFirewallOption
from orchestrator.cli.server_address import (
    LocalAddressOption,
    after_move,
    describe_host,
    move,
    parse_endpoint,
    requested_location,
)
from orchestrator.cli.token import DEFAULT_TTL, HAS_CLUSTER, has_cluster, join_command, parse_ttl

if TYPE_CHECKING:
    from orchestrator.doctor.finding import Finding
    from orchestrator.site.description import Decider
    from orchestrator.site.firewall import Opening
    from orchestrator.site.join.access import Access
    from orchestrator.site.server import Server

GATEWAY_PORTS = 8
"""WireGuard ports are opened in blocks of this size, so that most joins need no new rule."""


def init(
    ctx: typer.Context,
    address: Annotated[
        str | None,
        typer.Option(metavar="HOST", help="Public IP address or host name. Default: the address of the default route."),
    ] = None,
    local_address: LocalAddressOption = None,
    name: Annotated[
        str | None, typer.Option("--name", metavar="NAME", help="Name of this server. Default: the host name.")
    ] = None,
    port: Annotated[
        int | None,
        typer.Option("--port", metavar="PORT", min=1, max=65535, help="TCP port for joining. Default: 7443."),
    ] = None,
    open_firewall: OpenFirewallOption = False,
    kubernetes: Annotated[
        bool, typer.Option("--kubernetes", help="Serve a Kubernetes cluster, and print the helm command for it.")
    ] = False,
) -> None:
    """Make this host the server of a new site, and print the command that joins a gateway.

    It starts etcd, an orchestrator and the edge. You may edit /etc/bgplb/site/site.yaml and the manifests in
    /etc/bgplb/manifests. Running it again applies site.yaml, completes an interrupted run and prints a new token.
    With another --address, it moves the server there. 'bgplb reset' undoes it.

    With --kubernetes, the orchestrators, the gateways and the manifests are in a cluster, which only dials out.

    \b
    Examples:
      bgplb init --open-firewall
      bgplb init --address edge.example.net
      bgplb init --kubernetes --open-firewall
    """
    env = environment(ctx)
    with host_setup.as_root(env):
        from orchestrator.site.backup.restore import require_finished
        from orchestrator.site.server import read_server

        require_finished(env.etc)
        address, location = address and parse_endpoint(address), None
        if (server := read_server(env.etc)) is None:
            text, units = _prepare_first_run(env, describe_host(name, address, local_address), port, kubernetes)
        else:
            _check_unchanged(server, kubernetes, name, port)
            location = requested_location(server, address, local_address)
            text, units = "", _prepare_repeat(env, server)
        with host_setup.exclusive(env):
            before = _create_site_file(env, text)
            server = move(env, before, location) if location else before
            set_up(env, server, units)
            openings = firewall_openings(env, server)
            host_setup.check_firewall(env, openings, add=open_firewall)
        print(running_at(server, openings))
        print(after_move(before, server) or _next_steps(env, server, open_firewall))


def running_at(server: "Server", openings: "list[Opening]") -> str:
    """Return the closing message, with the ports that must be reachable from the internet."""
    public = ", ".join(f"{each.protocol.upper()} {each.ports('-')}" for each in openings if not each.in_tunnel)
    return f"\n{server.name} is running at {server.endpoint}. A provider's firewall must allow {public}."


def _prepare_first_run(
    env: Environment, host: "Decider", port: int | None, kubernetes: bool
) -> tuple[str, dict[str, str]]:
    """Check a host without a site, and return the text of site.yaml and the unit files to install."""
    from orchestrator.site.description import JOIN_PORT, Join
    from orchestrator.site.server import site_text

    host_setup.require_unconfigured(env)
    join = Join(host=host.name, port=port or JOIN_PORT, kubernetes=kubernetes)
    units = asyncio.run(check_host(env, join.port, kubernetes))
    return site_text(host, join.model_copy(update={"tunnel_port": host_setup.plan_server()})), units


def _prepare_repeat(env: Environment, server: "Server") -> dict[str, str]:
    """Check a server, whose first run may have been interrupted, and return the unit files to install."""
    from orchestrator.site.install import RECORD

    etcd_is_ours = (env.etc / RECORD).exists()
    return asyncio.run(check_host(env, None if etcd_is_ours else server.port, server.kubernetes))


def _create_site_file(env: Environment, text: str) -> "Server":
    """Write site.yaml unless it exists, and return the server that it describes."""
    from dataplane.host import atomic_file
    from orchestrator.site.server import SITE_FILE

    if not (file := env.etc / SITE_FILE).exists():
        file.parent.mkdir(exist_ok=True)
        atomic_file.write(file, text.encode(), mode=0o644)
    return host_setup.require_server(env)


def _next_steps(env: Environment, server: "Server", open_firewall: bool) -> str:
    """Return the commands for the gateways or the cluster, with a new token if they need one."""
    from orchestrator.site.server import LABEL_COMMAND

    if has_cluster(env):
        return f"note: {HAS_CLUSTER}"
    command = join_command(env, parse_ttl(DEFAULT_TTL))
    if server.kubernetes:
        text = f"Run this for the cluster within {DEFAULT_TTL}, with your image and gateway nodes"
        return f"{text}:\n\n    {command}\n    {LABEL_COMMAND}"
    return f"Run this on each gateway within {DEFAULT_TTL}:\n\n    {command}{' --open-firewall' * open_firewall}"


def _check_unchanged(server: "Server", kubernetes: bool, *given: object) -> None:
    """Refuse options that differ from the first run's, because certificates and gateways depend on those."""
    if kubernetes and not server.kubernetes:
        text = "--kubernetes: this server was set up without it; to start over, run 'bgplb reset'"
        raise CliError(Exit.REFUSED, text)
    before = {"name": server.name, "port": server.port}
    for (option, old), new in zip(before.items(), given, strict=True):
        if new not in (None, old):
            text = f"--{option} {new!r}: this server was set up with {old}; to start over, run 'bgplb reset'"
            raise CliError(Exit.REFUSED, text)


async def check_host(env: Environment, new_port: int | None, kubernetes: bool = False) -> dict[str, str]:
    """Check the prerequisites and return the unit files to install. `new_port` is the join port on a first run."""
    from orchestrator.site import preflight, systemd
    from orchestrator.site.etcd.settings import CLIENT_PORT, PEER_PORT
    from orchestrator.site.host_bundle import UNITS

    preflight.check_programs()
    if await systemd.show("etcd", "LoadState") != "loaded":
        raise CliError(Exit.PREREQUISITE, "etcd.service is missing or masked: install the package etcd-server")
    fix = "nothing was changed. To use your own etcd, see 'Manual setup' in docs/install.md"
    if (new_port is not None or await preflight.runs_other_etcd()) and (why := await preflight.etcd_in_use(env.clock)):
        raise CliError(Exit.REFUSED, f"this host's etcd is in use: {why}; {fix}")
    if new_port is not None:
        if await systemd.show("etcd", "ActiveState") != "active" and any(map(_in_use, (CLIENT_PORT, PEER_PORT))):
            raise CliError(Exit.REFUSED, f"another program uses etcd's TCP port {CLIENT_PORT} or {PEER_PORT}; {fix}")
        if new_port in (CLIENT_PORT, PEER_PORT) or _in_use(new_port):
            raise CliError(Exit.REFUSED, f"TCP port {new_port} is in use; choose another with --port")
    own = systemd.JOIN_SOCKET, systemd.JOIN_SERVICE, systemd.RENEW_TIMER, systemd.RENEW_SERVICE
    control = ("etcd",) if kubernetes else UNITS["orchestrator"]
    return await systemd.missing_units((*control, *UNITS["edge-agent"], *own))


def _in_use(port: int) -> bool:
    try:
        socket.create_server(("", port)).close()
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


def set_up(
    env: Environment, server: "Server", units: dict[str, str], fill_etcd: Callable[[], None] | None = None
) -> None:
    """Generate and install the server's certificates and configuration, and start its services.

    These include the HTTPS endpoint at which gateways join, and the certificate renewal timer. `fill_etcd` is called
    when only etcd runs.
    """
    from dataplane.host import atomic_file
    from orchestrator.site import systemd
    from orchestrator.site.address_plan import new_tunnel
    from orchestrator.site.gateway_lists import valid_manifests
    from orchestrator.site.generate import read
    from orchestrator.site.join.registry import Registry
    from orchestrator.site.server import GROUP_FILE, RECORDS, SITE_FILE, group_text
    from orchestrator.store.connect import UNIT_USER

    file, records, group = env.etc / SITE_FILE, env.etc / RECORDS, env.etc / GROUP_FILE
    asyncio.run(systemd.create_users(UNIT_USER, systemd.JOIN_USER))
    server.manifests.mkdir(exist_ok=True)
    shutil.chown(server.manifests, group=systemd.JOIN_USER)
    server.manifests.chmod(0o775)
    if not (
        server.kubernetes or group.exists() or (records.exists() and valid_manifests(server.manifests).edge_gateways)
    ):
        atomic_file.write(group, group_text(server, new_tunnel(server.tunnel_port)).encode(), mode=0o644)
    records.mkdir(mode=0o700, exist_ok=True)
    for path in (records, *records.iterdir()):
        os.chown(path, *pwd.getpwnam(systemd.JOIN_USER)[2:4], follow_symlinks=False)
    plan = read(file)
    site.generate(plan, file, local=server.name)
    listen = f"[Socket]\nListenStream=\nListenStream={server.port}\n"
    asyncio.run(systemd.install_units(units | {f"{systemd.JOIN_SOCKET}.d/{systemd.DROP_IN}": listen}))
    machine = plan.machine(server.name, "orchestrator", file.parent / "pki")
    site_join.install_and_start(env, machine, fill_etcd)
    if step := await_member(env, machine):
        raise CliError(Exit.UNREACHABLE, f"etcd has no quorum; next: {step}")
    site_join.wait_until_healthy(env, server.name, lambda: _unready(env, server))
    if step := site.update_etcd(env, plan, file):
        print(f"next: {step}")
    with Registry(records).locked() as joined:  # etcd may be newer than the files
        asyncio.run(root_access(env).add_users(joined.etcd_users()))
    asyncio.run(_start_endpoint(env, server))


def root_access(env: Environment) -> "Access":
    """Return a server's access to etcd as root. Raises CliError and OSError."""
    from orchestrator.site.join.access import Access
    from orchestrator.site.server import SITE_FILE
    from orchestrator.store.connect import read_tls

    etcd = cli_config(env, (env.etc / SITE_FILE).with_name("etcd-root.yaml")).etcd
    return Access(etcd.endpoints, env.clock, read_tls(etcd))


def _unready(env: Environment, server: "Server") -> "list[Finding]":
    """Return a failed check if etcd, the leader or the edge agent is not up yet. Ignores pools and the firewall."""
    from orchestrator.client.status import status_now
    from orchestrator.doctor.finding import fail

    try:
        status = status_now(env, None, None, None)
    except CliError:
        return [fail("etcd", "etcd does not answer yet", "journalctl -u etcd shows why")]
    if not server.kubernetes and not status.get("leader"):
        return [fail("orchestrator", "no orchestrator leads yet", "journalctl -u bgplb-orchestrator shows why")]
    # Until a cluster has joined, no EdgeGateway lists the edge.
    edges = (
        [each for each in status.get("agents", ()) if each["role"] == "edge"] if server.kubernetes else status["edges"]
    )
    if not any(edge["agent"] == "fresh" for edge in edges):
        return [fail("edge", "the edge agent has not registered yet", "journalctl -u bgplb-edge-agent shows why")]
    return []


async def _start_endpoint(env: Environment, server: "Server") -> None:
    from orchestrator.cli.token import ca_pin
    from orchestrator.site.join.client import Client
    from orchestrator.site.systemd import JOIN_SERVICE, JOIN_SOCKET, RENEW_TIMER, systemctl

    await systemctl("stop", JOIN_SOCKET, JOIN_SERVICE)  # site.yaml may have a new port
    await systemctl("enable", "--quiet", "--now", JOIN_SOCKET, RENEW_TIMER)
    await Client(server.address, server.port).fetch_ca(ca_pin(env))


def firewall_openings(env: Environment, server: "Server") -> "list[Opening]":
    from orchestrator.site.address_plan import new_tunnel
    from orchestrator.site.etcd.settings import CLIENT_PORT
    from orchestrator.site.firewall import BFD, BGP, Opening
    from orchestrator.site.gateway_lists import valid_manifests
    from orchestrator.site.join.registry import Registry
    from orchestrator.site.server import RECORDS

    if server.kubernetes:
        cluster = Registry(env.etc / RECORDS).read().cluster
        inside = new_tunnel(server.tunnel_port).get("ipv4", "")
        groups = [(server.tunnel_port, len(cluster.nodes) if cluster else 0)]
    else:
        listed = valid_manifests(server.manifests).edge_gateways
        groups = [(group.port_base, len(group.gateways)) for group in listed if group.name == server.group]
        inside = next((group.tunnel_ipv4 for group in listed if group.name == server.group), "")
    version = ip_address(server.address).version
    tunnels = [
        Opening("udp", first, (gateways // GATEWAY_PORTS + 1) * GATEWAY_PORTS, version=version)
        for first, gateways in groups
    ]
    routing = (replace(each, tunnel_range=inside) for each in (BGP, BFD))
    return [*(Opening("tcp", port, version=version) for port in (server.port, CLIENT_PORT)), *tunnels, *routing]
