"""Renders the BIRD configuration of edges and gateways. No I/O: equal settings give identical text.

Every protocol has a name of ours (`bgplb_*`): an unnamed one would be renumbered by a later
`configure`, and its session dropped. `strict bind` makes BGP and BFD listen on their own address
and interface only, so that this BIRD and the operator's own can share a machine, also when that one
has BFD on the wildcard port (UDP 3784, RFC 5881 section 4).
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from ipaddress import IPv4Address
from pathlib import Path
from zlib import crc32

from birdctl import names
from birdctl.commands import Address, Network
from fsm.numbers import RouteTable

BGP_PORT = 1179
SIGNAL_TABLE = RouteTable.SIGNAL
"""The kernel table to which the edge's BIRD exports routes. No ip rule uses it; it exists for its netlink events."""

_HEADER = "# Written by bgplb; changes made here are lost. The operator's own parts belong in the included files.\n"
_PREAMBLE = """\
log stderr { info, remote, warning, error, auth, fatal, bug };
timeformat base "%FT%T.%3f";
timeformat protocol "%FT%T.%3f";
timeformat route "%FT%T.%3f";
timeformat log "%FT%T.%3f";
"""
# One second, though links are followed by events: BIRD 2.0.12 may sleep in poll for 3 s with an UPDATE still to be
# sent, when a session has just come up and nothing else happens (measured: routes 3.0 s after Established). Any
# timer that runs out wakes it.
_DEVICE = f"protocol device {names.PREFIX}device {{\n\tscan time 1;\n}}\n"
_GLOB_CHARS = "?*["
_STANDARD_IDLE_INTERVAL_MS = 1000
"""The least that RFC 5880 section 6.8.3 allows. It applies to the fabric's router, which may be of any make."""


@dataclass(frozen=True, slots=True)
class Bfd:
    """BFD timers (RFC 5880). A neighbour is down after multiplier x interval.

    `interval_ms` is 10..10000 and `multiplier` 2..255. `idle_interval_ms` applies while the session is down. It is
    below the 1000 ms of RFC 5880 section 6.8.3 to detect recovery sooner, and so applies only on our own tunnels.
    With `send_interval_ms`, this end sends at another interval than it asks of the neighbour.
    """

    interval_ms: int = 50
    multiplier: int = 3
    idle_interval_ms: int = 300
    send_interval_ms: int | None = None

    def __post_init__(self) -> None:
        _check_range("BFD interval_ms", self.interval_ms, 10, 10_000)
        _check_range("BFD multiplier", self.multiplier, 2, 255)
        _check_range("BFD idle_interval_ms", self.idle_interval_ms, 10, 10_000)
        if self.send_interval_ms is not None:
            _check_range("BFD send_interval_ms", self.send_interval_ms, 10, 10_000)


@dataclass(frozen=True, slots=True)
class BgpSession:
    """A BGP session between an edge and a gateway. `name` and `peer_asn` are the peer's.

    `accept` is used only on the edge: the exact probe and pool prefixes imported from this gateway. Its IP versions
    determine the channels. Adding a channel restarts the session, so include a probe prefix of each version in use from
    the start.
    """

    name: str
    interface: str
    local: Address
    neighbor: Address
    peer_asn: int
    accept: tuple[Network, ...] = ()
    next_hop: Address | None = None
    """A gateway's next hop for the other IP version. By default, BIRD takes an address of `interface`."""

    def __post_init__(self) -> None:
        if self.local.version != self.neighbor.version:
            raise ValueError(f"session {self.name}: {self.local} and {self.neighbor} are of different IP versions")


@dataclass(frozen=True, slots=True)
class EdgeConfig:
    """The settings of an edge's dedicated BIRD, which copies gateways' routes to a kernel table and announces none.

    `hold_time_s` is 3..65535 (RFC 4271 section 4.2); changing it resets the sessions. `import_extra` is a file of the
    operator's filter statements, such as `if net = 192.0.2.240/28 then accept;`. They run after ours in the import
    filters of both IP versions. `local_include` is a file of top-level statements, included last. Both must exist.
    If `signal_only` is not empty, the kernel table gets only those prefixes and what `import_extra` accepts.

    `checksums` adds a checksum of its prefixes to each filter, in a test that never matches. BIRD takes some prefix
    sets for equal, such as a /26 and its /25, and would not ask again for a route that the old filter had rejected.
    """

    router_id: IPv4Address
    asn: int
    sessions: tuple[BgpSession, ...]
    bgp_port: int = BGP_PORT
    hold_time_s: int = 15
    bfd: Bfd = field(default_factory=Bfd)
    signal_table: int = SIGNAL_TABLE
    import_extra: Path | None = None
    local_include: Path | None = None
    signal_only: tuple[Network, ...] = ()
    checksums: bool = False

    def __post_init__(self) -> None:
        _check_bgp(self.asn, self.bgp_port, self.hold_time_s, self.sessions)
        _check_range("signal_table", self.signal_table, 256, 0xFFFF_FFFF)


LAST_RANK = 3
"""The last standby rank, which is the number of AS path prepends. Gateways without a rank use it too."""
_MAX_MED = 0xFFFF_FFFF
"""The highest MED. Among equally long paths from one AS, the lowest MED wins (RFC 4271 section 9.1.2.2)."""


@dataclass(frozen=True, slots=True)
class Fabric:
    """A gateway's BGP session (port 179) with the router of the SRv6 fabric. `locator` is the gateway's own locator.

    Every gateway announces each pool's locator, standbys with a longer AS path, so the fabric fails over by itself at
    BFD speed. If a former owner keeps announcing, the new owner wins, because each change of owner lowers the MED.
    """

    interface: str
    local: Address
    neighbor: Address
    peer_asn: int
    locator: Network


@dataclass(frozen=True, slots=True)
class GatewayConfig:
    """The settings of a gateway's dedicated BIRD, which announces probe addresses and the pools in `announce_file`.

    It exports static protocols named `bgplb_pool*` and `bgplb_probe*`, and those the operator's
    `local_include` defines with names that begin with `local_`; it imports nothing and touches no
    kernel table. `announce_file` may be absent: then no pool is announced. `probe_prefixes` decide the
    channels, as `BgpSession.accept` does on the edge.
    """

    router_id: IPv4Address
    asn: int
    sessions: tuple[BgpSession, ...]
    probe_prefixes: tuple[Network, ...]
    announce_file: Path
    bgp_port: int = BGP_PORT
    hold_time_s: int = 15
    bfd: Bfd = field(default_factory=Bfd)
    local_include: Path | None = None
    fabric: Fabric | None = None

    def __post_init__(self) -> None:
        _check_bgp(self.asn, self.bgp_port, self.hold_time_s, self.sessions)
        if not self.probe_prefixes:
            raise ValueError("a gateway needs at least one probe prefix")


@dataclass(frozen=True, slots=True)
class PoolAnnouncement:
    """A pool's static routes on this gateway, which are enabled only if `announced` is set."""

    pool: str
    prefixes: tuple[Network, ...]
    announced: bool
    locator: Network | None = None
    """The pool's SRv6 locator, announced to the fabric."""
    rank: int = 0
    """This gateway's rank among the pool's standbys; 0 if it has none."""
    egress_epoch: int = 0
    """The epoch under which this gateway carries the pool's egress traffic; 0 if it does not."""
    shared: bool = False
    """The pool has no protocols of its own: while it is announced, its routes are in `names.shared_protocol`."""

    def __post_init__(self) -> None:
        if not self.prefixes:
            raise ValueError(f"pool {self.pool} has no prefix to announce")
        if self.shared and self.locator is not None:
            raise ValueError(f"pool {self.pool} has a locator, so it needs protocols of its own")

    def protocols(self) -> tuple[str, ...]:
        """Return the names of the pool's static BIRD protocols.

        There is one per IP version, since a static protocol has one channel, and one for the SRv6 locator if this
        gateway carries the pool's egress traffic.
        """
        if self.shared:
            return ()
        segments = (names.segment_protocol(self.pool),) if self.locator is not None and self.egress_epoch else ()
        return (*(names.pool_protocol(self.pool, version) for version in _versions(self.prefixes)), *segments)


@dataclass(frozen=True, slots=True)
class Announcements:
    """The content of the announcement file: every pool that this gateway can serve."""

    pools: tuple[PoolAnnouncement, ...] = ()

    def __post_init__(self) -> None:
        seen: dict[str, str] = {}
        for pool in self.pools:
            for protocol in pool.protocols():
                if protocol in seen:
                    raise ValueError(f"pools {seen[protocol]} and {pool.pool} would both be {protocol} in BIRD")
                seen[protocol] = pool.pool

    def shared_protocols(self) -> tuple[str, ...]:
        """Return the names of the protocols that pools share. Both are always enabled, even without routes."""
        return (names.shared_protocol(4), names.shared_protocol(6)) if any(pool.shared for pool in self.pools) else ()


def edge_text(config: EdgeConfig) -> str:
    """Render the complete bird.conf of an edge."""
    versions = _versions(prefix for session in config.sessions for prefix in session.accept)
    parts = [
        _HEADER + _PREAMBLE + f"router id {config.router_id};\n",
        _DEVICE,
        *(_signal(version, config) for version in versions),
        _bfd(config.bfd, config.sessions),
    ]
    for session in config.sessions:
        session_versions = _versions(session.accept)
        parts += [
            _filter(names.import_filter(session.name, version), session.accept, version, config)
            for version in session_versions
        ]
        channels = [
            f"\tipv{version} {{ import filter {names.import_filter(session.name, version)}; export none; }};\n"
            for version in session_versions
        ]
        # Gateways sit behind NAT and may come and go: they connect, the edge waits.
        head = _bgp_head(session, config.asn, config.bgp_port, config.hold_time_s, passive=True)
        parts.append(head + "".join(channels) + "}\n")
    parts += _included(config.local_include)
    return "\n".join(parts)


def gateway_text(config: GatewayConfig) -> str:
    """Render the complete bird.conf of a gateway."""
    versions = _versions(config.probe_prefixes)
    parts = [
        _HEADER + _PREAMBLE + f"router id {config.router_id};\n",
        _DEVICE,
        _bfd(config.bfd, config.sessions, config.fabric),
        *(_static(names.probe_protocol(v), v, config.probe_prefixes, disabled=False) for v in versions),
        f"filter {names.PREFIX}out {{\n"
        f'\tif proto ~ "{names.PREFIX}pool*" || proto ~ "{names.PREFIX}probe*" then accept;\n'
        f'\tif source = RTS_STATIC && proto ~ "{names.LOCAL_PREFIX}*" then accept;\n'
        "\treject;\n}\n",
    ]
    for session in config.sessions:
        hop = session.next_hop
        hops: dict[int, str] = {hop.version: f" next hop address {hop};"} if hop else {}
        channels = "".join(
            f"\tipv{v} {{ import none; export filter {names.PREFIX}out;{hops.get(v, '')} }};\n" for v in versions
        )
        head = _bgp_head(session, config.asn, config.bgp_port, config.hold_time_s, passive=False)
        parts.append(head + channels + "}\n")
    if config.fabric is not None:
        parts.append(_fabric(config, config.fabric))
    parts.append(f'include "{_optional_include_path(config.announce_file)}";\n')
    parts += _included(config.local_include)
    return "\n".join(parts)


def announcements_text(announcements: Announcements) -> str:
    """Render the pools' static protocols as the file that a gateway's bird.conf includes."""
    parts = [_HEADER, *(_pool_text(pool) for pool in announcements.pools if not pool.shared)]
    routes = {_route(p): None for pool in announcements.pools if pool.shared and pool.announced for p in pool.prefixes}
    for name, version in zip(announcements.shared_protocols(), (4, 6), strict=False):
        lines = "".join(line for line in routes if (":" in line) == (version == 6))
        parts.append(f"protocol static {name} {{\n\tipv{version};\n{lines}}}\n")
    return "\n".join(parts)


@lru_cache(maxsize=32_768)
def _route(prefix: Network) -> str:
    return f"\troute {prefix} blackhole;\n"


@lru_cache(maxsize=65536)  # rendering is on the path of a move, which changes only one pool's text
def _pool_text(pool: PoolAnnouncement) -> str:
    parts = [
        _static(names.pool_protocol(pool.pool, version), version, pool.prefixes, disabled=not pool.announced)
        for version in _versions(pool.prefixes)
    ]
    if pool.locator is not None:
        if pool.egress_epoch:
            med = max(_MAX_MED - pool.egress_epoch, 0)
            own = names.segment_protocol(pool.pool)
            parts.append(_static(own, 6, [pool.locator], disabled=not pool.announced, med=med))
        standby = names.segment_protocol(pool.pool, min(pool.rank or LAST_RANK, LAST_RANK))
        parts.append(_static(standby, 6, [pool.locator], disabled=False, preference=100))
    return "\n".join(parts)


def _fabric(config: GatewayConfig, fabric: Fabric) -> str:
    prepends = "".join(
        f'\tif proto ~ "{names.PREFIX}seg{rank}_*" then {{ {f"bgp_path.prepend({config.asn}); " * rank}accept; }}\n'
        for rank in range(1, LAST_RANK + 1)
    )
    return (
        _static(names.LOCATOR, 6, [fabric.locator], disabled=False) + f"filter {names.FABRIC}_out {{\n"
        # BIRD 3 sends a MED to another AS only if the export filter itself has set it.
        "\tif defined(bgp_med) then bgp_med = bgp_med;\n"
        f'\tif proto = "{names.LOCATOR}" || proto ~ "{names.PREFIX}poolseg_*" then accept;\n{prepends}\treject;\n}}\n'
        f"protocol bgp {names.FABRIC} {{\n"
        f"\tlocal {fabric.local} port {config.bgp_port} as {config.asn};\n"
        f"\tneighbor {fabric.neighbor} as {fabric.peer_asn};\n"
        f'\tinterface "{_checked_interface(fabric.interface)}";\n'
        f"\tdirect;\n\tstrict bind on;\n\tbfd on;\n\thold time {config.hold_time_s};\n"
        "\tconnect delay time 1;\n\tconnect retry time 1;\n\terror wait time 1, 2;\n"
        f"\tipv6 {{ import none; export filter {names.FABRIC}_out; next hop self; }};\n}}\n"
    )


def _signal(version: int, config: EdgeConfig) -> str:
    name, selection, export = names.signal_protocol(version), "", "all"
    if config.signal_only:
        selection = _filter(f"{name}_out", config.signal_only, version, config)
        export = f"filter {name}_out"
    return (
        f"{selection}protocol kernel {name} {{\n"
        f"\tkernel table {config.signal_table};\n\tscan time 60;\n"
        f"\tipv{version} {{ import none; export {export}; }};\n}}\n"
    )


def _bfd(bfd: Bfd, sessions: Sequence[BgpSession], fabric: Fabric | None = None) -> str:
    interfaces = _bfd_interfaces([each.interface for each in sessions], bfd) if sessions else ""
    if fabric is not None:
        standard = replace(bfd, idle_interval_ms=max(bfd.idle_interval_ms, _STANDARD_IDLE_INTERVAL_MS))
        interfaces += _bfd_interfaces([fabric.interface], standard)
    return f"protocol bfd {names.PREFIX}bfd {{\n\taccept direct;\n\tstrict bind on;\n{interfaces}}}\n"


def _bfd_interfaces(interfaces: Sequence[str], bfd: Bfd) -> str:
    # Named interfaces only: a pattern would also match tunnels that are not in this configuration.
    patterns = ", ".join(f'"{_checked_interface(name)}"' for name in interfaces)
    sending = "" if bfd.send_interval_ms is None else f"\t\tmin tx interval {bfd.send_interval_ms} ms;\n"
    return (
        f"\tinterface {patterns} {{\n"
        f"\t\tinterval {bfd.interval_ms} ms;\n{sending}\t\tmultiplier {bfd.multiplier};\n"
        f"\t\tidle tx interval {bfd.idle_interval_ms} ms;\n\t}};\n"
    )


def _filter(name: str, prefixes: Iterable[Network], version: int, config: EdgeConfig) -> str:
    accept = ", ".join(str(prefix) for prefix in _of_version(prefixes, version))
    hook = f'\tinclude "{_include_path(config.import_extra)}";\n' if config.import_extra is not None else ""
    if config.checksums:
        hook += f"\tif net.len = {crc32(accept.encode()) >> 1 | 256} then reject;\n"
    return f"filter {name} {{\n\tif net ~ [ {accept} ] then accept;\n{hook}\treject;\n}}\n"


def _bgp_head(session: BgpSession, asn: int, port: int, hold_time_s: int, *, passive: bool) -> str:
    passive_line = "\tpassive on;\n" if passive else ""
    return (
        f"protocol bgp {names.session_protocol(session.name)} {{\n"
        f"\tlocal {session.local} port {port} as {asn};\n"
        f"\tneighbor {session.neighbor} port {port} as {session.peer_asn};\n"
        f'\tinterface "{_checked_interface(session.interface)}";\n'
        f"\tdirect;\n\tstrict bind on;\n{passive_line}"
        f"\tbfd on;\n\tgraceful restart off;\n\tlong lived graceful restart off;\n"
        f"\thold time {hold_time_s};\n"
        # BIRD abandons a TCP handshake after the retry time, so that must exceed the round trip of a congested path.
        f"\tconnect delay time 1;\n\tconnect retry time {1 if passive else 3};\n\terror wait time 1, 2;\n"
    )


def _static(
    name: str,
    version: int,
    prefixes: Iterable[Network],
    *,
    disabled: bool,
    preference: int | None = None,
    med: int | None = None,
) -> str:
    # These routes are never exported to the kernel. `blackhole` is used because it needs no next hop.
    attributes = "" if med is None else f" {{ bgp_med = {med}; }}"
    routes = "".join(f"\troute {prefix} blackhole{attributes};\n" for prefix in _of_version(prefixes, version))
    disabled_line = "\tdisabled;\n" if disabled else ""
    channel = f"ipv{version}" if preference is None else f"ipv{version} {{ preference {preference}; }}"
    return f"protocol static {name} {{\n{disabled_line}\t{channel};\n{routes}}}\n"


def _included(path: Path | None) -> list[str]:
    return [] if path is None else [f'include "{_include_path(path)}";\n']


def _include_path(path: Path) -> str:
    text = str(path)
    if not path.is_absolute() or any(char in text for char in '"' + _GLOB_CHARS) or not text.isprintable():
        raise ValueError(f"BIRD can include only an absolute path without quotes and wildcards, not {text!r}")
    return text


def _optional_include_path(path: Path) -> str:
    # Turn the path into a glob: BIRD accepts one that matches nothing, but not a missing file.
    text = _include_path(path)
    return f"{text[:-1]}[{text[-1]}]"


def _versions(prefixes: Iterable[Network]) -> tuple[int, ...]:
    return tuple(sorted({prefix.version for prefix in prefixes}))


def _of_version(prefixes: Iterable[Network], version: int) -> list[Network]:
    matching = {prefix for prefix in prefixes if prefix.version == version}
    return sorted(matching, key=lambda prefix: (int(prefix.network_address), prefix.prefixlen))


def _checked_interface(name: str) -> str:
    if not name or len(name) > 15 or not name.isprintable() or any(char in name for char in '"*? /'):
        raise ValueError(f"not a network interface's name: {name!r}")
    return name


def _check_range(what: str, value: int, low: int, high: int) -> None:
    if not low <= value <= high:
        raise ValueError(f"{what} must be {low}..{high}, not {value}")


def _check_bgp(asn: int, port: int, hold_time_s: int, sessions: Sequence[BgpSession]) -> None:
    _check_range("asn", asn, 1, 0xFFFF_FFFF)
    for session in sessions:
        _check_range("the neighbour's asn", session.peer_asn, 1, 0xFFFF_FFFF)
    _check_range("bgp_port", port, 1, 0xFFFF)
    _check_range("hold_time_s", hold_time_s, 3, 0xFFFF)
    taken = [names.session_protocol(session.name) for session in sessions]
    if len(set(taken)) != len(taken):
        raise ValueError("two sessions have the same name")
