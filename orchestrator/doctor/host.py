"""Host checks: clock, disk, installed programs, the age of the build, and the kernel's features and prerequisites."""

import ctypes
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dataplane.errors import DataplaneError, ProgramMissing
from dataplane.firewall.advice import one_line
from dataplane.firewall.host_rules import missing_rules
from dataplane.firewall.openings import fabric_traffic
from dataplane.host import programs
from dataplane.host.distribution import install_advice
from dataplane.host.programs import Program, path_of
from dataplane.host.sysctl import NET
from dataplane.kernel_needs import EDGE, TENANTS, Needs, assess, has_wireguard, node_needs
from dataplane.netlink.netlink import Netlink
from dataplane.nft.features import COUNTER
from dataplane.nft.path_table import Handshakes
from fsm.problems import WarningKind
from orchestrator.build import Build
from orchestrator.config.egress import Egress
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.sections import AgentConfig, DaemonConfig
from orchestrator.doctor.finding import Finding, fail, ok, skipped, warn
from orchestrator.gateway import lan_tracker
from orchestrator.gateway.state import NODE_STATE, NodeState
from orchestrator.process.clock import wall_ms
from orchestrator.process.host_warnings import HostMonitor
from orchestrator.process.state_file import StateFileError, load

UNSYNCHRONISED = 5
"""TIME_ERROR, which adjtimex(2) returns when the clock is not synchronised."""
MIN_FREE_BYTES = 64 * 2**20
"""Minimum free bytes. The state is only kilobytes, but an edge cannot accept commands on a full disk."""
MIN_RCVBUF_BYTES = 8 * 2**20
"""Receive buffer, in bytes, that a wireguard-go without offloads needs for bursts. It uses the kernel's default."""
REQUIRED_PROGRAMS: tuple[Program, ...] = ("nft", "ip", "wireguard-go")
"""Programs that an agent starts."""
INTERFACES = Path("/sys/class/net")
IFF_VNET_HDR = 0x4000
"""The flag of a TUN device whose program handles segmentation offload."""


def check_clock() -> Iterator[Finding]:
    """Check time synchronisation. Certificates and event timestamps depend on the wall clock; failover does not."""
    buffer = (ctypes.c_long * 64)()  # larger than struct timex; modes = 0 makes the call read-only
    if ctypes.CDLL(None).adjtimex(ctypes.byref(buffer)) == UNSYNCHRONISED:
        text = "the clock is not synchronised; certificates and the history depend on it"
        yield warn("clock", text, f"start a time service; if there is none: {install_advice('systemd-timesyncd')}")
    else:
        yield ok("clock", "synchronised")


def check_disk(config: DaemonConfig) -> Iterator[Finding]:
    """Check that the state directory is writable, has free space and survives a reboot."""
    existing = next(path for path in (config.state_dir, *config.state_dir.parents) if path.exists())
    stats = os.statvfs(existing)
    free = stats.f_bavail * stats.f_frsize
    if stats.f_flag & os.ST_RDONLY:
        yield fail("disk", f"{config.state_dir} can't be written", "make it writable, or change state_dir")
    elif free < MIN_FREE_BYTES or (stats.f_files and not stats.f_favail):
        yield fail("disk", f"{config.state_dir} has {free >> 20} MB free", "free up disk space")
    elif _filesystem_type(existing) in ("tmpfs", "ramfs"):
        text = f"{config.state_dir} is in memory: a reboot would delete the daemon's state"
        yield fail("disk", text, "set state_dir to a folder on persistent storage")
    elif low := [each for each in HostMonitor(config, wall_ms).warnings if each.kind == "disk"]:
        yield from (warn("disk", each.detail, each.fix) for each in low)
    else:
        yield ok("disk", f"{config.state_dir}, {free >> 20} MB free")


def _filesystem_type(path: Path) -> str:
    """Return the type of the file system that contains `path`, such as "ext4" or "tmpfs"."""
    mount_point, kind = "", ""
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, folder, type_, *_ = line.split()
        if len(folder) >= len(mount_point) and path.resolve().is_relative_to(folder):
            mount_point, kind = folder, type_
    return kind


def _missing_packages(required: Iterable[Program]) -> dict[str, str]:
    missing: dict[str, str] = {}
    for program in required:
        try:
            path_of(program)
        except ProgramMissing as error:
            missing[program] = error.package
    return missing


def _programs_finding(missing: dict[str, str]) -> Finding:
    if missing:
        return fail("programs", f"missing: {', '.join(missing)}", install_advice(*missing.values()))
    return ok("programs", "all installed")


def check_compute_programs() -> Iterator[Finding]:
    """Check the helper programs of a compute node, which needs neither BIRD nor WireGuard."""
    yield _programs_finding(_missing_packages(("nft", "ip")))


def check_programs(config: AgentConfig) -> Iterator[Finding]:
    """Check that the agent's helper programs, BIRD and a WireGuard backend are installed."""
    missing = _missing_packages((*REQUIRED_PROGRAMS, "bird"))
    in_kernel = config.wireguard.backend != "userspace" and kernel_has_wireguard()
    if in_kernel or config.wireguard.backend == "kernel":
        missing.pop("wireguard-go", None)
    yield _programs_finding(missing)
    offloads = _tunnel_offloads(config.wireguard.interface_prefix)
    if config.wireguard.backend == "kernel" and not in_kernel:
        text = "this kernel has no WireGuard, and wireguard.backend is kernel"
        yield fail("wireguard", text, "load the module, or set wireguard.backend to auto")
    elif slow := [name for name, offload in offloads.items() if not offload]:
        yield _slow_tunnels(slow, in_kernel or _starts_bundled())
    elif in_kernel and not offloads:
        yield ok("wireguard", "using the kernel module")
    elif offloads or _starts_bundled():
        yield ok("wireguard", "using wireguard-go with segmentation offload")
    else:
        yield from _check_userspace()


def kernel_has_wireguard() -> bool:
    """Return True if WireGuard is built in, or its module loads. Creates no interface."""
    return has_wireguard()


def _tunnel_offloads(prefix: str) -> dict[str, bool]:
    """Return whether each running wireguard-go tunnel has segmentation offload. Tunnels outlive upgrades."""
    offloads = {}
    for path in sorted(INTERFACES.glob(f"{prefix}*/tun_flags")):
        with suppress(OSError):  # the agent has just removed it
            offloads[path.parent.name] = bool(int(path.read_text(), 16) & IFF_VNET_HDR)
    return offloads


def _starts_bundled() -> bool:
    with suppress(ProgramMissing):
        return path_of("wireguard-go").parent == programs.BUNDLED
    return False


def _slow_tunnels(names: list[str], faster_installed: bool) -> Finding:
    text = f"an old wireguard-go serves {', '.join(names)}: it is several times slower, and may drop packets in a burst"
    if faster_installed:
        return warn(
            "wireguard", text, "reboot when convenient: a faster WireGuard is installed (docs/reference/platforms.md)"
        )
    return warn(
        "wireguard",
        text,
        "install the kernel module or bgplb's wireguard-go, then reboot (docs/reference/platforms.md)",
    )


def _check_userspace() -> Iterator[Finding]:
    buffer = int(Path("/proc/sys/net/core/rmem_default").read_text())
    if buffer < MIN_RCVBUF_BYTES:
        text = f"using wireguard-go, which may drop packets in a burst: net.core.rmem_default = {buffer}"
        yield warn("wireguard", text, f"net.core.rmem_default = {MIN_RCVBUF_BYTES} in /etc/sysctl.d, then restart")
    else:
        yield ok("wireguard", "using wireguard-go")


def _last_lan_device(config: NodeAgentConfig) -> str:
    with suppress(StateFileError):
        return load(config.state_dir / NODE_STATE, NodeState, NodeState()).lan_device
    return ""


async def check_gateway(config: NodeAgentConfig) -> list[Finding]:
    """Check a gateway's LAN address and LAN probe targets."""
    address, netlink = config.lan.address, Netlink()
    try:
        actual = await netlink.read(())
    finally:
        await netlink.close()
    current = lan_tracker.find_lan_address(
        config.lan, actual, lan_tracker.LanAddress(address, _last_lan_device(config))
    )
    if current is not None and current.address == address:
        findings = [ok("lan", f"{address} is configured")]
    elif current is not None:
        text = f"lan.address is {address}, but the host now has {current.address}, which the agent uses"
        findings = [warn("lan", text, "repeat 'bgplb join SERVER', or correct lan.address in node-agent.yaml")]
    else:
        fix = "correct lan.address in node-agent.yaml, or the interface"
        findings = [fail("lan", f"no interface has {address}", fix)]
    if not config.lan.targets:
        text = "lan.targets is empty: a LAN failure cannot be attributed to one gateway"
        findings.append(warn("lan", text, "add a node that is always up, the same one on all gateways"))
    return findings


def check_age(build: Build | None, now_ms: int) -> Iterator[Finding]:
    """Check the age of the parts that a package or an image brings, which the host's updates do not reach.

    The daemons give the same warning, but this also covers a host that runs none.
    """
    if build is not None:
        found = WarningKind.OUTDATED_PARTS.report(date=build.parts_date)
        yield warn(found.kind, found.detail, found.fix) if build.is_outdated(now_ms) else ok(found.kind, found.detail)


async def check_kernel(config: AgentConfig) -> list[Finding]:
    """Fail for a missing feature that the agent always needs, and warn of one that only some options need."""
    roles, net_dir = [EDGE], NET
    if isinstance(config, NodeAgentConfig):
        egress, net_dir = config.egress, config.net_sysctl_dir
        tenants = bool(egress and egress.tenants)
        roles = node_needs(compute=is_compute_node(config), egress=egress is not None, tenants=tenants)
    if not config.tunnel_filter.enabled and roles[0] is not TENANTS:
        roles[0] = _without_filter(roles[0])
    found = await assess(roles, config.wireguard.backend, net_dir)
    findings = [(fail if each.stops else warn)("kernel", each.text, each.fix) for each in found.lacks]
    if found.not_checked:
        findings.append(skipped("kernel", found.not_checked, "run this as root, with CAP_NET_ADMIN and CAP_SYS_ADMIN"))
    what = "SRv6 and VRF, and all else" if TENANTS in roles else "all"
    return findings or [ok("kernel", f"has {what} that {' with '.join(each.role for each in roles)} uses")]


def _without_filter(needs: Needs) -> Needs:
    required = tuple(each for each in needs.required if each != COUNTER)
    return replace(needs, required=required, optional={**needs.optional, COUNTER: "traffic figures"})


def is_compute_node(config: DaemonConfig) -> bool:
    """Return whether the daemon is a node agent that only serves tenants, and so needs neither BIRD nor a tunnel."""
    if not isinstance(config, NodeAgentConfig):
        return False
    has_tunnels = False
    with suppress(StateFileError):  # the agent reports a damaged file
        has_tunnels = bool(load(config.state_dir / NODE_STATE, NodeState, NodeState()).base.tunnels)
    return config.is_compute_node(has_tunnels=has_tunnels)


async def check_fabric_firewall(egress: Egress, *, compute: bool, namespace: str | None = None) -> list[Finding]:
    """Check that the host's firewall admits the fabric's traffic."""
    try:
        listing = await Handshakes(namespace).listing()
    except DataplaneError as error:
        return [skipped("fabric", f"the firewall is not checked: {error}", "run as root, with nftables installed")]
    tenants = compute or bool(egress.tenants)
    traffic = fabric_traffic(egress.interface, egress.segments, egress.router, egress.address, tenants=tenants)
    if rules := missing_rules(listing, traffic, forwarding=False):
        fix = f"repeat 'bgplb join' with --open-firewall, or run: {one_line(rules)}"
        return [fail("fabric", f"the firewall blocks tenants' traffic or BFD on {egress.interface}", fix)]
    return [ok("fabric", f"the firewall admits SRv6 on {egress.interface}")]
