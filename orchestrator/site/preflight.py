"""Checks, before `init` or `join` changes anything, this host's programs, kernel, etcd, ports and networks."""

import re
from collections.abc import Callable, Collection, Sequence
from contextlib import aclosing, suppress
from pathlib import Path

from dataplane.errors import ProgramMissing
from dataplane.firewall import host_firewall
from dataplane.host.distribution import missing_package
from dataplane.host.networks import host_networks
from dataplane.host.programs import PACKAGES, path_of
from dataplane.kernel_needs import EDGE, GATEWAY, Needs, assess, node_needs
from dataplane.netlink.netlink import Netlink
from dataplane.wireguard.kernel import kernel_has_wireguard
from fsm.ports import Clock
from orchestrator.agent import host_conflicts
from orchestrator.build import is_package
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.egress import Egress
from orchestrator.config.etcd_service import BUNDLED, HOST, etcd_service
from orchestrator.config.files import load
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.problems import ConfigError
from orchestrator.process.network_lock import require_no_container
from orchestrator.site import address_plan, local_network, systemd
from orchestrator.site.environment import SetupEnv
from orchestrator.site.etcd.settings import CLIENT_PORT, DATA_DIR, PEER_PORT
from orchestrator.site.etcd.versions import installed, shown
from orchestrator.site.host_bundle import UNITS
from orchestrator.store.etcd.advisories import FIX, describe
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import StoreError

BIRD = Path("/usr/sbin/bird")
ETCD_DEFAULTS = Path("/etc/default/etcd")
STOCK_ETCD = "http://127.0.0.1:2379"
"""The empty etcd that Debian's package starts on installation."""


def check_programs(*, bird: bool = True) -> None:
    """Raise ProgramMissing unless the programs that every agent needs are installed, and with `bird` BIRD.

    Raises InstanceError if the host's agent runs in a container.
    """
    require_no_container()
    for program in ("systemctl", "nft", "ip"):
        path_of(program)
    if bird and not is_package() and not BIRD.exists():
        raise ProgramMissing(BIRD.name, "bird2", (str(BIRD.parent),))


async def check_wireguard() -> None:
    """Raise ProgramMissing if an agent would find neither wireguard-go nor WireGuard in the kernel."""
    try:
        path_of("wireguard-go")
    except ProgramMissing:
        netlink = Netlink()
        try:
            if not await kernel_has_wireguard(netlink, "bgplb-check"):
                raise
        finally:
            await netlink.close()


async def runs_other_etcd() -> bool:
    """Whether etcd.service is up without the site's data, as after Debian's package has started it."""
    return etcd_service() == HOST and not DATA_DIR.exists() and await systemd.show("etcd", "ActiveState") == "active"


async def etcd_in_use(clock: Clock) -> str:
    """Return why this host's etcd.service appears to be in use, such as custom settings or data, or "" if unused."""
    if DATA_DIR.exists():
        return f"{DATA_DIR} has the data of an earlier site"
    if ETCD_DEFAULTS.exists() and re.search(rb"(?m)^\s*\w+=[\"']?[^\"'\s]", ETCD_DEFAULTS.read_bytes()):
        return f"{ETCD_DEFAULTS} has settings"
    if file := await etcd_override():
        return f"{file} configures it"
    if await systemd.show(HOST.unit, "ActiveState") in ("inactive", "failed"):
        return ""  # its data directory is left alone
    return await running_etcd_in_use(clock)


async def running_etcd_in_use(clock: Clock) -> str:
    with suppress(StoreError):
        async with aclosing(EtcdStore([STOCK_ETCD], clock)) as store:
            return "clients have stored data in it" if (await store.status()).revision > 1 else ""
    return f"it runs, but does not answer at {STOCK_ETCD}"


async def etcd_override() -> str:
    """Return a file with which the operator has changed etcd.service, or ""."""
    files = (await systemd.show(HOST.unit, "FragmentPath,DropInPaths")).split()
    local = (file for file in files if file.startswith("/etc/") and "/etcd.service" in file)
    return next((file for file in local if not Path(file).name.startswith("bgplb")), "")


async def _check_etcd(env: SetupEnv, is_new: bool) -> None:
    service, fix = etcd_service(), "nothing was changed. To use your own etcd, see docs/guides/install-manual.md"
    if await systemd.show("etcd", "LoadState") != "loaded":
        text = f"{service.unit} is missing or masked: {missing_package(PACKAGES[service.name])}"
        raise BgplbError(ExitCode.PREREQUISITE, text)
    if service == HOST:
        reason = await etcd_in_use(env.clock) if is_new or await runs_other_etcd() else ""
    else:
        reason = f"{service.data_dir} has the data of an earlier site" if is_new and service.data_dir.exists() else ""
    if reason:
        raise BgplbError(ExitCode.REFUSED, f"this host's etcd is in use: {reason}; {fix}")
    if is_new and await systemd.show("etcd", "ActiveState") != "active":
        addresses = (
            {service.loopback, *local_network.addresses()} - {HOST.loopback, "::1"} if service == BUNDLED else {""}
        )
        if any(local_network.is_port_in_use(port, each) for port in (CLIENT_PORT, PEER_PORT) for each in addresses):
            text = f"another program uses etcd's TCP port {CLIENT_PORT} or {PEER_PORT}; {fix}"
            raise BgplbError(ExitCode.REFUSED, text)


async def check_etcd_fixes() -> None:
    """Raise BgplbError if a new member would run the host's own etcd, and that lacks security fixes."""
    if etcd_service() == HOST and (version := await installed(HOST.name)) and (text := describe(shown(version))):
        raise BgplbError(ExitCode.PREREQUISITE, f"{text}. Nothing was changed: use bgplb's packages, or {FIX}")


async def check_server(env: SetupEnv, new_port: int | None, kubernetes: bool) -> dict[str, str]:
    """Check the prerequisites and return the unit files to install. `new_port` is the join port on a first run."""
    check_programs()
    await check_wireguard()
    if new_port is not None:
        await check_kernel(env.report, new=[EDGE])
    await _check_etcd(env, new_port is not None)
    if new_port is not None and (new_port in (CLIENT_PORT, PEER_PORT) or local_network.is_port_in_use(new_port)):
        raise BgplbError(ExitCode.REFUSED, f"TCP port {new_port} is in use; choose another with --port")
    own = systemd.JOIN_SOCKET, systemd.JOIN_SERVICE, systemd.RENEW_TIMER, systemd.RENEW_SERVICE
    control = ("etcd",) if kubernetes else UNITS["orchestrator"]
    return await systemd.missing_units((*control, *UNITS["edge-agent"], *own, *systemd.RECOVERY_UNITS))


async def check_kernel_before_reset() -> None:
    """Raise BgplbError if `check_server` would refuse this kernel once the host is reset."""
    await check_kernel(lambda _: None, new=[EDGE])


async def plan_tunnels(env: SetupEnv) -> int:
    """Check that a new server leaves this host's networks and ports alone, and return its first WireGuard port.

    Raises BgplbError.
    """
    networks = host_networks()
    ranges = address_plan.free_ranges(networks)
    if found := list(address_plan.overlaps(ranges, networks)):
        fix = "so does every alternative. Nothing was changed: see docs/guides/install-manual.md"
        raise BgplbError(ExitCode.REFUSED, f"{'; '.join(found)} of this host, and {fix}")
    _refuse(*host_conflicts.routing_port_conflicts(edge=True))
    if (port := address_plan.free_port_base(await host_firewall.list_ruleset(), local_network.addresses())) is None:
        text = f"WireGuard needs {address_plan.PORT_BLOCK} free UDP ports in a row above {address_plan.PORT_BASE}"
        raise BgplbError(ExitCode.REFUSED, f"{text}. Nothing was changed: free them, and run this again")
    for path, prefix in address_plan.changed_ranges(ranges).items():
        env.report(f"this host uses a part of {address_plan.DEFAULTS[path]}, so tunnel.{path} is {prefix}")
    if port != address_plan.PORT_BASE:
        env.report(f"this host uses UDP ports from {address_plan.PORT_BASE} on, so tunnel.portBase is {port}")
    return port


def check_gateway(env: SetupEnv, ranges: dict[str, str]) -> None:
    """Raise BgplbError if this host uses a part of the site's `ranges`, or anything else that a gateway needs."""
    if found := list(address_plan.overlaps(ranges, host_networks())):
        fix = "set a free range under spec.tunnel in the server's manifests/gateways.yaml, and run this again"
        raise BgplbError(ExitCode.REFUSED, f"{'; '.join(found)} of this host. Nothing was changed: {fix}")
    _refuse(*host_conflicts.routing_port_conflicts(edge=False), *host_conflicts.responder_conflicts())
    for text in host_conflicts.session_port_conflicts():
        env.report(f"warning: {text}")


def check_added_edge(ranges: dict[str, str], port_base: int) -> None:
    """Raise BgplbError if this host uses a part of the site's `ranges`, or one of its WireGuard ports."""
    ports = range(port_base, port_base + address_plan.PORT_BLOCK)
    owners = {port: host_conflicts.foreign_port_owner("udp", port) for port in ports}
    _refuse(
        *(f"{text} of this host" for text in address_plan.overlaps(ranges, host_networks())),
        *(f"{owner} has UDP port {port}, which the site's tunnels use" for port, owner in owners.items() if owner),
        *host_conflicts.routing_port_conflicts(edge=True),
    )


def _refuse(*problems: str) -> None:
    if problems:
        raise BgplbError(ExitCode.REFUSED, f"{'; '.join(problems)}. Nothing was changed: free that, and run this again")


async def check_kernel(
    report: Callable[[str], None], *, new: Sequence[Needs] = (), present: Sequence[Needs] = ()
) -> None:
    """Raise BgplbError if a `new` role cannot work on this kernel, and report all else that is missing.

    A role that the host already has is never refused, so that its setup can always be repeated.
    """
    found = await assess([*new, *present])
    if fatal := [each for each in found.lacks if any(role in new for role in each.stops)]:
        raise BgplbError(
            ExitCode.PREREQUISITE, "\n".join([*(f"{each.text}: {each.fix}" for each in fatal), "Nothing was changed."])
        )
    for each in found.lacks:
        report(f"{'warning' if each.stops else 'note'}: {each.text}\n  -> {each.fix}")
    if found.not_checked:
        report(f"note: {found.not_checked}")


async def check_node_kernel(env: SetupEnv, egress: Egress | None = None, *, compute: bool = False) -> None:
    """Check for a gateway or a compute node whose section `egress` will be this one."""
    had: list[Needs] = []
    if (file := env.etc / "node-agent.yaml").exists():
        had = [GATEWAY]
        with suppress(ConfigError):
            had = _node_roles(load(file, NodeAgentConfig).egress, compute)
    await _check_roles(env, _node_roles(egress, compute), had)


async def check_agents_kernel(env: SetupEnv, daemons: Collection[str]) -> None:
    """Check for the agents among `daemons`, which are named like their configuration files."""
    agents = {name: role for name, role in (("edge-agent", EDGE), ("node-agent", GATEWAY)) if name in daemons}
    if agents:
        had = [role for name, role in agents.items() if (env.etc / f"{name}.yaml").exists()]
        await _check_roles(env, list(agents.values()), had)


def _node_roles(egress: Egress | None, compute: bool) -> list[Needs]:
    return node_needs(compute=compute, egress=egress is not None, tenants=bool(egress and egress.tenants))


async def _check_roles(env: SetupEnv, roles: list[Needs], had: list[Needs]) -> None:
    await check_kernel(env.report, new=[x for x in roles if x not in had], present=[x for x in roles if x in had])
