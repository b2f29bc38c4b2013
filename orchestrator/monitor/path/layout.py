"""The input of the path checks: a host's tunnels, pool prefixes and ports, derived from its agent's state. Pure."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from ipaddress import ip_network
from itertools import islice

from dataplane.probe.responder import ProbeNamespace
from dataplane.sync.control import PORT as SYNC_PORT
from fsm.numbers import Mark
from fsm.overlap import PrefixIndex, span
from fsm.problems import report_fault
from fsm.records import PathFault
from fsm.records.cluster import MAX_IN_USE
from fsm.records.forwarding import Forward, PortMapping, PortRule
from orchestrator.agent.tunnel_ends import BFD_PORT
from orchestrator.agent.validation import valid_parts
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.edge import state as edge_state
from orchestrator.edge.state import guard_mark
from orchestrator.gateway import state as node_state
from orchestrator.gateway.marks import with_mask

MAX_FAULTS, MAX_PREFIXES, MAX_TEXT = 16, 64, 400
MAX_USED_ADDRESSES = 16_384
DEFAULT_PREFIX = {4: "0.0.0.0/0", 6: "::/0"}
RESPONDER = ProbeNamespace().with_ipv6()


@dataclass(frozen=True, slots=True)
class Port:
    """A port on which the host must accept packets, from `device` and to `address` where they are known."""

    purpose: str
    protocol: str
    number: int
    device: str = ""
    address: str = ""
    version: int = 4


@dataclass(frozen=True)
class Layout:
    """The tunnels, pool prefixes and ports for which a host's firewall and routing must allow traffic."""

    interface_prefix: str
    tunnels: Mapping[str, int]
    """Tunnel interfaces; on a gateway, each with the mark of its connections."""
    prefixes: Mapping[str, str]
    """Pool prefixes; on an edge, each with the tunnel to its owner, if it has one."""
    ports: tuple[Port, ...] = ()
    mask: int = 0
    mappings: tuple[PortMapping, ...] = ()
    forwards: tuple[Forward, ...] = ()
    own_addresses: frozenset[str] = frozenset()
    """A gateway's addresses. A forward to one of them passes the input hook instead of the forward hook."""
    silent_lan: tuple[str, ...] = ()
    """The hosts that a gateway probes on its LAN, while none of them answers."""
    mtu: int = 0
    shards: Mapping[str, Mapping[int, str]] = field(default_factory=dict)
    """By prefix, the mark and tunnel of each shard on an edge, except shard 0."""
    egress: tuple[str, ...] = ()
    """On an edge, the prefixes from which tenants open connections."""
    fabric: str = ""
    """On a gateway, the interface on which tenants' packets arrive."""
    inner: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """On a gateway, the prefixes of those packets' sources, each with the addresses of its pool."""
    guard_mark: int = Mark.LEAK_GUARD
    """On an edge, the mark bit of the packets from and to a prefix that the leak guard covers."""
    declined: frozenset[PortMapping] = frozenset()
    """Those `mappings` that leave a port to another program."""
    in_use: tuple[str, ...] = ()
    """On an edge, the parts of `prefixes` that are known to have services."""

    def owners(self, prefix: str) -> set[str]:
        """Return the tunnels into which an edge sends the clients of a prefix."""
        return {self.prefixes[prefix], *self.shards.get(prefix, {}).values()}

    @cached_property
    def families(self) -> dict[int, list[str]]:
        """The pool prefixes, grouped by IP version and sorted by address."""
        by_version: dict[int, list[str]] = {}
        for prefix in sorted(self.prefixes, key=span):
            by_version.setdefault(span(prefix)[0], []).append(prefix)
        return by_version

    @cached_property
    def used_addresses(self) -> dict[str, str]:
        """The first addresses of `in_use`, each with its pool prefix."""
        addresses = (str(address) for part in self.in_use for address in ip_network(part))
        return {each: prefix for each in islice(addresses, MAX_USED_ADDRESSES) for prefix in self.index.holders(each)}

    @cached_property
    def index(self) -> PrefixIndex[str]:
        return PrefixIndex({prefix: {prefix} for prefix in self.prefixes})

    def fault(
        self, kind: str, detail: str, prefixes: Iterable[str], fix: str, *, certain: bool, subject: str = ""
    ) -> PathFault:
        """Build a `PathFault` for `prefixes`, with its text and prefix list cut to a report's size limits.

        If all pool prefixes of an address family are affected, they are replaced by 0.0.0.0/0 or ::/0.
        """
        affected = set(prefixes)
        for version, family in self.families.items():
            if affected.issuperset(family):
                affected = affected.difference(family) | {DEFAULT_PREFIX[version]}
        named = tuple(sorted(affected, key=span)[:MAX_PREFIXES])
        fix = fix if len(fix) <= MAX_TEXT else ""
        return report_fault(kind, detail[:MAX_TEXT], named, certain=certain, fix=fix, subject=subject[:MAX_TEXT])


def edge_layout(config: EdgeAgentConfig, state: edge_state.EdgeState) -> Layout:
    """Return the tunnels, pool prefixes and listening ports that the forwarding checks examine on an edge."""
    devices = {tunnel.name: edge_state.device_name(config, tunnel) for tunnel in state.base.tunnels}
    pools = [pool for pool in edge_state.commands(state).values() if not pool.deleted and not pool.shard]
    prefixes = {prefix: devices.get(pool.owner or "", "") for pool in pools for prefix in pool.prefixes}
    ports = []
    if bird := edge_state.bird_config(config, state.base):
        for tunnel in state.base.tunnels:
            inside = devices[tunnel.name], tunnel.edge_ipv4
            version = 6 if ":" in tunnel.endpoint else 4
            ports.append(Port(f"WireGuard from {tunnel.name}", "udp", tunnel.port, version=version))
            ports += [Port("BGP", "tcp", bird.bgp_port, *inside), Port("BFD", "udp", BFD_PORT, *inside)]
    tunnels = dict.fromkeys(devices.values(), 0)
    mappings = tuple(mapping for pool in pools for mapping in pool.port_mappings)
    prefix, shards = config.wireguard.interface_prefix, _shards(config, state, devices)
    egress, mtu = tuple(each for pool in pools if pool.egress for each in pool.prefixes), state.base.route_mtu
    layout = Layout(prefix, tunnels, prefixes, tuple(ports), mappings=mappings, mtu=mtu, shards=shards, egress=egress)
    in_use = (part for x in pools if x.in_use for part in valid_parts(x.in_use[:MAX_IN_USE], x.prefixes))
    return replace(layout, guard_mark=guard_mark(config, state), in_use=tuple(in_use))


def _shards(
    config: EdgeAgentConfig, state: edge_state.EdgeState, devices: Mapping[str, str]
) -> dict[str, dict[int, str]]:
    shards: dict[str, dict[int, str]] = {}
    for pool in edge_state.commands(state).values():
        if pool.shard and not pool.deleted and pool.owner and pool.owner in devices:
            for prefix in pool.prefixes:
                shards.setdefault(prefix, {})[pool.shard << config.marks.shift] = devices[pool.owner]
    return shards


def gateway_layout(
    config: NodeAgentConfig,
    state: node_state.NodeState,
    lan: str | None,
    forwards: tuple[Forward, ...] = (),
    own: frozenset[str] = frozenset(),
    lan_address: str = "",
    silent_lan: tuple[str, ...] = (),
    inner: Mapping[str, tuple[str, ...]] | None = None,
) -> Layout:
    """Return the tunnels, pool prefixes and listening ports that the forwarding checks examine on a gateway.

    `lan` is the cluster LAN interface if conntrack sync runs on it, otherwise None. `lan_address` replaces
    the configured one.
    """
    config = with_mask(config, state.mask)
    tunnels = {node_state.device_name(config, tunnel): tunnel for tunnel in state.base.tunnels}
    ports = [Port("BFD", "udp", BFD_PORT, device, tunnel.gateway_ipv4) for device, tunnel in tunnels.items()]
    if lan:
        address = lan_address or config.lan.address
        ports.append(Port("conntrack sync", "tcp", SYNC_PORT, lan, address, 6 if ":" in address else 4))
    marks = {device: config.marks.value(tunnel.edge_index) for device, tunnel in tunnels.items()}
    prefixes = dict.fromkeys(node_state.prefixes(state.pools), "")
    prefix, mask = config.wireguard.interface_prefix, config.marks.mask
    return Layout(
        prefix,
        marks,
        prefixes,
        tuple(ports),
        mask,
        forwards=forwards,
        own_addresses=own,
        silent_lan=silent_lan,
        mtu=state.base.route_mtu,
        fabric=config.egress.interface if config.egress else "",
        inner=inner or {},
    )


def port_keys(rules: Iterable[PortRule]) -> set[PortRule]:
    """Return what tells a new mapping or forward from one that has only got other options."""
    return {PortRule(rule.address, rule.protocol, rule.port, rule.end_port, rule.to) for rule in rules}
