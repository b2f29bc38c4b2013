"""Makes this host the server of a site, with etcd, an orchestrator, the edge and the join endpoint."""

import asyncio
import os
import pwd
import shutil
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address

from dataplane.firewall.host_firewall import BFD, BGP
from dataplane.firewall.openings import EGRESS_PROBES, Opening
from dataplane.host import atomic_file
from dataplane.kernel_needs import EDGE
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.status import fetch_status
from orchestrator.config.etcd_service import etcd_journal
from orchestrator.config.sections import UNIT_USER
from orchestrator.site import address_plan, install, preflight, systemd
from orchestrator.site.backup.restore import require_finished
from orchestrator.site.description import JOIN_PORT, ControlHost, Join
from orchestrator.site.environment import SetupEnv
from orchestrator.site.errors import expected_errors
from orchestrator.site.etcd.members import await_member
from orchestrator.site.etcd.settings import CLIENT_PORT, PEER_PORT
from orchestrator.site.etcd.users import root_access
from orchestrator.site.gateway_lists import valid_manifests
from orchestrator.site.generate import SitePlan, read
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.registry import Registry
from orchestrator.site.preflight import check_kernel
from orchestrator.site.server import (
    GROUP_FILE,
    PKI,
    REGISTRY_DIR,
    SITE_FILE,
    Server,
    group_text,
    read_server,
    site_text,
)
from orchestrator.site.setup import addresses
from orchestrator.site.setup.apply import generate, update_etcd
from orchestrator.site.setup.bundle import Failure, FillEtcd, install_and_start, wait_until_healthy
from orchestrator.site.setup.firewall_rules import check_firewall
from orchestrator.site.setup.host import ca_pin, require_server, require_unconfigured, setup_lock

GATEWAY_PORTS = 8
"""WireGuard ports are opened in blocks of this size, so that most joins need no new rule."""


@dataclass(frozen=True, slots=True)
class ServerOptions:
    """The options of `bgplb init` and `bgplb restore`. None keeps the earlier value, or takes the default."""

    address: str | None = None
    local_address: str | None = None
    open_firewall: bool = False
    name: str | None = None
    port: int | None = None
    kubernetes: bool = False


@dataclass(frozen=True, slots=True)
class RunningServer:
    """A server that is set up, what it was `before` a move, its ports, and whether its firewall lets them pass."""

    server: Server
    before: Server
    openings: list[Opening]
    passable: bool


@expected_errors()
def init_server(env: SetupEnv, options: ServerOptions) -> RunningServer:
    """Set up a new server, or apply site.yaml and the addresses in `options` to an existing one."""
    require_finished(env.etc)
    text, location = "", None
    if (server := read_server(env.etc)) is None:
        host = addresses.describe_host(options.name, options.address, options.local_address)
        text, units = asyncio.run(_plan_new_site(env, host, options))
    else:
        _check_unchanged(server, options)
        location = addresses.requested_location(server, options.address, options.local_address)
        etcd_is_ours = (env.etc / install.RECORD_FILE).exists()  # the first run may have been interrupted
        units = asyncio.run(preflight.check_server(env, None if etcd_is_ours else server.port, server.kubernetes))
        if etcd_is_ours:
            asyncio.run(check_kernel(env.report, present=[EDGE]))
    with setup_lock(env):
        if not (file := env.etc / SITE_FILE).exists():
            file.parent.mkdir(exist_ok=True)
            atomic_file.write(file, text.encode(), mode=0o644)
        before = require_server(env)
        server = addresses.move_server(env, before, location) if location else before
        set_up(env, server, units)
        return finish(env, server, before, open_firewall=options.open_firewall)


async def _plan_new_site(env: SetupEnv, host: ControlHost, options: ServerOptions) -> tuple[str, dict[str, str]]:
    """Check a host without a site, and return the text of site.yaml and the unit files to install."""
    require_unconfigured(env)
    join = Join(host=host.name, port=options.port or JOIN_PORT, kubernetes=options.kubernetes)
    units = await preflight.check_server(env, join.port, join.kubernetes)
    await preflight.check_etcd_fixes()
    return site_text(host, join.model_copy(update={"tunnel_port": await preflight.plan_tunnels(env)})), units


def _check_unchanged(server: Server, options: ServerOptions) -> None:
    """Refuse options that differ from the first run's, because certificates and gateways depend on those."""
    fix = "to start over, run 'bgplb reset'"
    if options.kubernetes and not server.kubernetes:
        raise BgplbError(ExitCode.REFUSED, f"--kubernetes: this server was set up without it; {fix}")
    for option, old, new in (("name", server.name, options.name), ("port", server.port, options.port)):
        if new not in (None, old):
            raise BgplbError(ExitCode.REFUSED, f"--{option} {new!r}: this server was set up with {old}; {fix}")


def set_up(env: SetupEnv, server: Server, units: dict[str, str], fill_etcd: FillEtcd | None = None) -> None:
    """Generate and install the server's certificates and configuration, and start its services.

    These include the HTTPS endpoint at which gateways join, and the certificate renewal timer.
    """
    plan = asyncio.run(_start_daemons(env, server, units, fill_etcd))
    wait_until_healthy(env, server.name, partial(_readiness_failures, env, server))
    asyncio.run(_admit_gateways(env, server, plan))


async def _start_daemons(env: SetupEnv, server: Server, units: dict[str, str], fill_etcd: FillEtcd | None) -> SitePlan:
    await systemd.create_users(UNIT_USER, systemd.JOIN_USER)
    prepare_folders(env, server)
    plan = read(file := env.etc / SITE_FILE)
    generate(env, plan, file, local=server.name)
    listen = f"[Socket]\nListenStream=\nListenStream={server.port}\n"
    await systemd.install_units(units | {f"{systemd.JOIN_SOCKET}.d/{systemd.DROP_IN}": listen})
    bundle = plan.bundle(server.name, "orchestrator", env.etc / PKI)
    await install_and_start(env, bundle, fill_etcd)
    if server.servers:
        await start_follower()
    elif step := await await_member(env, bundle):
        raise BgplbError(ExitCode.UNREACHABLE, f"etcd has no quorum; next: {step}")
    return plan


async def start_follower() -> None:
    await systemd.install_units(await systemd.missing_units([systemd.SERVER_SERVICE]))
    await systemd.systemctl("enable", "--quiet", systemd.SERVER_SERVICE)
    await systemd.systemctl("restart", systemd.SERVER_SERVICE)


def prepare_folders(env: SetupEnv, server: Server) -> None:
    """Create the manifest folder with the first EdgeGateway, and the join records. The join endpoint writes both."""
    records, group = env.etc / REGISTRY_DIR, env.etc / GROUP_FILE
    server.manifests.mkdir(exist_ok=True)
    shutil.chown(server.manifests, group=systemd.JOIN_USER)
    server.manifests.chmod(0o775)
    needs_group = not (server.kubernetes or server.servers or group.exists())
    if needs_group and not (records.exists() and valid_manifests(server.manifests).edge_gateways):
        text = group_text(server, address_plan.new_tunnel(server.tunnel_port))
        atomic_file.write(group, text.encode(), mode=0o644)
    records.mkdir(mode=0o700, exist_ok=True)
    for path in (records, *records.iterdir()):
        os.chown(path, *pwd.getpwnam(systemd.JOIN_USER)[2:4], follow_symlinks=False)


async def _admit_gateways(env: SetupEnv, server: Server, plan: SitePlan) -> None:
    """Create the etcd users, start the join endpoint, and check that it answers."""
    if step := await update_etcd(env, plan, env.etc / SITE_FILE):
        env.report(f"next: {step}")
    with Registry(env.etc / REGISTRY_DIR).locked() as joined:  # etcd may be newer than the files
        if await root_access(env).add_users(joined.etcd_users()):
            env.note_change("etcd users of gateways")
    await systemd.systemctl("stop", systemd.JOIN_SOCKET, systemd.JOIN_SERVICE)  # site.yaml may have a new port
    await systemd.systemctl("enable", "--quiet", "--now", systemd.JOIN_SOCKET, systemd.RENEW_TIMER)
    await JoinClient(server.address, server.port).fetch_ca(ca_pin(env))


def _readiness_failures(env: SetupEnv, server: Server) -> list[Failure]:
    """Return a failed check if etcd, the leader or the edge agent is not up yet. Ignores pools and the firewall."""
    try:
        status = fetch_status(env, None, None, None)
    except BgplbError:
        return [("etcd", "etcd does not answer yet", f"{etcd_journal()} shows why")]
    if not server.kubernetes and not status.get("leader"):
        return [("orchestrator", "no orchestrator leads yet", "journalctl -u bgplb-orchestrator shows why")]
    agents = (agent for agent in status.get("agents", ()) if agent["role"] == "edge")
    edges = agents if server.kubernetes else status["edges"]  # until a cluster has joined, no EdgeGateway lists it
    if server.servers:  # a joining server is listed last
        edges = (agent for agent in agents if agent["name"] == server.name)
    if not any(edge["agent"] == "fresh" for edge in edges):
        return [("edge", "the edge agent has not registered yet", "journalctl -u bgplb-edge-agent shows why")]
    return []


def finish(env: SetupEnv, server: Server, before: Server, *, open_firewall: bool) -> RunningServer:
    """Check or open the firewall for the server's ports."""
    openings = _openings(env, server)
    optional = EGRESS_PROBES if open_firewall else ()  # only a site with tenants needs them
    passable = asyncio.run(check_firewall(env, [*openings, *optional], add=open_firewall))
    return RunningServer(server, before, openings, passable)


def _openings(env: SetupEnv, server: Server) -> list[Opening]:
    """Return the ports of the join endpoint, etcd, the tunnels, and the routing protocols within them."""
    if server.kubernetes:
        cluster = Registry(env.etc / REGISTRY_DIR).read().cluster
        inside = address_plan.new_tunnel(server.tunnel_port).get("ipv4", "")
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
    ports = (server.port, CLIENT_PORT, *[PEER_PORT] * bool(server.servers))
    return [*(Opening("tcp", port, version=version) for port in ports), *tunnels, *routing]
