"""Checks of a host's network set-up: packet forwarding, etcd's ports, tunnels, and programs that interfere."""

import re
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import urlsplit

from birdctl import names
from birdctl.client import BirdClient
from birdctl.commands import Bird
from birdctl.errors import BirdError
from dataplane.errors import DataplaneError
from dataplane.firewall.erasers import find_erasers, find_mark_users
from dataplane.firewall.evaluation import Firewall
from dataplane.firewall.zones import bindings
from dataplane.model import ALIAS_PREFIX
from dataplane.netlink.netlink import Netlink
from dataplane.netlink.reader import RtnetlinkReader
from dataplane.nft import inventory, program
from dataplane.nft.foreign import MarkUsage
from dataplane.nft.path_table import Handshakes
from dataplane.nft.table import Nft
from dataplane.wireguard.kernel import KernelWireGuard
from dataplane.wireguard.userspace import UserspaceWireGuard
from fsm.health.causes import OUTDATED_SCRIPT
from fsm.health.skipped import KEPT_PORT, NO_FAMILY
from fsm.ports import Clock
from fsm.records import Tunnel
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.sections import AgentConfig, Etcd
from orchestrator.doctor.finding import Finding, fail, ok, skipped, warn
from orchestrator.gateway.marks import with_mask
from orchestrator.gateway.state import NODE_STATE, NodeState
from orchestrator.monitor.path.filters import closed_ports
from orchestrator.monitor.path.layout import Port
from orchestrator.process.state_file import StateFileError, load
from orchestrator.status.document import RawStatus
from orchestrator.status.host_reasons import left_to_others, unused_ports

ETCD_PEER_PORT = 2380
HANDSHAKE_VALID_S = 180
"""WireGuard's Reject-After-Time."""
NETWORKD_SETTINGS = ("ManageForeignRoutes", "ManageForeignRoutingPolicyRules")


def path_faults(status: RawStatus) -> Iterator[Finding]:
    """Yield a finding, with its fix, for each packet forwarding fault of an edge or gateway in the status JSON."""
    unused = [*unused_ports(status), *left_to_others(status)]
    for role, hosts in (("edge", status.get("edges", [])), ("gateway", status.get("gateways", []))):
        for host in hosts:
            for fault in (each for each in host.get("faults", ()) if (host["name"], each) not in unused):
                # A server's own agent cannot tell whether the others serve what it skips.
                is_skipped = "machine" in status and host.get("independent") and fault["kind"] in (KEPT_PORT, NO_FAMILY)
                finding = warn if is_skipped or fault["kind"] == OUTDATED_SCRIPT else fail
                yield finding(f"{role} {host['name']}", fault["detail"], fault["fix"] or "see docs/guides/firewall.md")


async def check_etcd_ports(etcd: Etcd, namespace: str | None = None) -> list[Finding]:
    """If this host is an etcd endpoint, check that its firewall admits etcd clients and peers."""
    try:
        with closing(RtnetlinkReader(namespace)) as reader:
            addresses = reader.read_addresses(reader.read_links())
        own = {each.cidr.partition("/")[0]: each.device for each in addresses if each.device != "lo"}
        ports = []
        for url in map(urlsplit, etcd.endpoints):
            if url.hostname in own and url.port:
                where = "", url.hostname, 6 if ":" in url.hostname else 4
                ports.append(Port("etcd clients", "tcp", url.port, *where))
                ports += [Port("etcd peers", "tcp", ETCD_PEER_PORT, *where)] if len(etcd.endpoints) > 1 else []
        firewall = Firewall(await Handshakes(namespace).listing() if ports else "")
    except DataplaneError as error:
        return [skipped("firewall", f"etcd's ports are not checked: {error}", "run as root, with nftables installed")]
    note = "  # on a public network, restrict it to the addresses that need it"
    devices = [own[port.address] for port in ports] if any(map(bindings, firewall.chains)) else []
    return [fail("firewall", each.detail, each.fix + note) for each in closed_ports(firewall, ports, devices=devices)]


async def check_unreadable_rules(config: AgentConfig, namespace: str | None = None) -> list[Finding]:
    """Warn about third-party firewall rules whose effect the agent cannot evaluate."""
    findings = []
    if any(map(Handshakes(namespace).has_legacy_filter, (4, 6))):
        text = "iptables-legacy is in use: a rule of it that blocks pools is found only under traffic"
        findings.append(warn("firewall", text, "compare 'iptables-legacy -S' with docs/guides/firewall.md"))
    with suppress(DataplaneError):  # other checks report a missing nft
        if inventory.incompatible_tables(namespace):
            await program.list_ruleset(namespace)  # finds out whether this nft crashes on them
        for table in sorted(await program.unreadable_tables(namespace)):
            text = f"nft crashes on a set that a newer nft wrote in table {table}, so its rules are not checked"
            findings.append(warn("firewall", text, program.UPGRADE_ADVICE))
    if isinstance(config, NodeAgentConfig):
        state = NodeState()
        with suppress(StateFileError):  # the agent reports a damaged file
            state = load(config.state_dir / NODE_STATE, NodeState, state)
        config = with_mask(config, state.mask)
        edges = [tunnel.edge_index for tunnel in state.base.tunnels] or [0]
        marks = {config.marks.value(edge) for edge in edges if config.marks.has_room_for(edge)}
        mask, device = config.marks.mask, f"{config.wireguard.interface_prefix}e0"
        fix = f"if probes fail, remove the bits {mask:#x} from its --nfmask; otherwise it is harmless"
        with suppress(DataplaneError):  # other checks report a missing nft
            rules = await Nft(namespace).conflicts(MarkUsage(frozenset(), mask, frozenset({device})))
            for rule in (rule for rule in rules if not rule.certain):
                text = f"rule {rule.handle} of chain {rule.chain} in table {rule.family} {rule.table} {rule.effect}"
                findings.append(warn("marks", text, fix))
            listing = await program.list_ruleset(namespace, as_json=True)
            for rule in sorted(
                {x.rule for version in (4, 6) for x in find_erasers(listing, mask, version) if x.proven}
            ):
                text = f"{rule.description}, so forwarded replies miss their tunnel"
                findings.append(warn("marks", text, f"make it keep the bits {mask:#x}, or: {rule.removal}"))
            for rule in find_mark_users(listing, mask, marks):
                text = f"{rule.description}, so the replies of those connections enter a tunnel"
                findings.append(warn("marks", text, f"change marks.mask (now {mask:#x}) to bits that it leaves at 0"))
    return findings


def check_networkd(root: Path = Path("/")) -> Iterator[Finding]:
    """Check that systemd-networkd, if running, is configured to leave other programs' routes and rules alone."""
    if not (root / "run/systemd/netif/state").exists():
        return
    folders = [root / name / "systemd" for name in ("usr/lib", "usr/local/lib", "run", "etc")]
    drop_ins = {path.name: path for folder in folders for path in folder.glob("networkd.conf.d/*.conf")}
    values: dict[str, str] = {}
    loaded: dict[str, str] = {}
    started = root / "run/systemd/units/invocation:systemd-networkd.service"
    for path in (root / "etc/systemd/networkd.conf", *(drop_ins[name] for name in sorted(drop_ins))):
        with suppress(OSError):
            values.update(found := re.findall(r"(?m)^ *(\w+) *= *(\w*)", path.read_text(errors="replace")))
            if not started.is_symlink() or path.stat().st_mtime <= started.lstat().st_mtime:
                loaded.update(found)
    text = "systemd-networkd deletes bgplb's rules and routes when it configures a link; the agent restores them"
    if missing := [n for n in NETWORKD_SETTINGS if values.get(n, "").lower() not in ("no", "false", "off", "0")]:
        settings = " and ".join(f"{name}=no" for name in missing)
        yield warn("networkd", text, f"set {settings} under [Network] in /etc/systemd/networkd.conf, and restart it")
    elif any(loaded.get(name, "").lower() not in ("no", "false", "off", "0") for name in NETWORKD_SETTINGS):
        yield warn("networkd", text, "systemctl restart systemd-networkd  # it may delete addresses added with ip")


async def tunnel_advice(gateway: str, now_s: float, namespace: str | None = None) -> str:
    """On an edge, suggest why a gateway's BGP session is down, from its WireGuard handshake. `now_s` is Unix time."""
    netlink, hint = Netlink(namespace), f"run 'bgplb doctor' on {gateway}"
    try:
        for backend in (UserspaceWireGuard(netlink, namespace), KernelWireGuard(netlink, namespace)):
            try:
                names = [link.name for link in (await netlink.read(())).links if link.alias == ALIAS_PREFIX + gateway]
                devices = [await backend.read(name) for name in names]
            except DataplaneError:
                continue
            finally:
                await backend.close()
            for device in devices:
                age_s = now_s - max((peer.last_handshake_s or 0 for peer in device.peers.values()), default=0)
                if age_s < HANDSHAKE_VALID_S:
                    return f"WireGuard's last handshake was {max(age_s, 0):.0f} s ago; if {gateway} is up, {hint}"
                return f"no WireGuard handshake: {hint}; UDP port {device.listen_port} must reach this host"
    finally:
        await netlink.close()
    return hint


CONNECT_S, POLL_S = 4.0, 0.25
"""A session that is just starting gets this long."""


async def check_tunnels(config: NodeAgentConfig, clock: Clock) -> list[Finding]:
    """Return a finding for the tunnel to each edge. Other checks fail without a tunnel, BIRD or the state file.

    BFD ends a tunnel's BGP session unless packets pass in both directions.
    """
    client = BirdClient(config.bird.socket, timeout_s=1.0, read_only=True)
    try:
        tunnels = load(config.state_dir / NODE_STATE, NodeState, NodeState()).base.tunnels
        deadline_s = clock.now() + CONNECT_S
        while (down := await _without_session(Bird(client), tunnels)) and clock.now() < deadline_s:
            await clock.sleep(POLL_S)
    except BirdError, StateFileError:
        return []
    finally:
        await client.close()
    return [_failure(each) if each in down else ok("tunnel", f"the tunnel to {each.name} is up") for each in tunnels]


async def _without_session(bird: Bird, tunnels: Sequence[Tunnel]) -> list[Tunnel]:
    established = {row.name for row in await bird.protocols() if row.up}
    return [tunnel for tunnel in tunnels if names.session_protocol(tunnel.name) not in established]


def _failure(tunnel: Tunnel) -> Finding:
    fix = (
        f"UDP to port {tunnel.port} of {tunnel.endpoint}, and its replies, must pass this host's firewall, the router "
        f"and both providers; if they do, check that bgplb-edge-agent and bgplb-bird run on {tunnel.name}"
    )
    return fail("tunnel", f"the tunnel to {tunnel.name} is down: it has no BGP session", fix)
