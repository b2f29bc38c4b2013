"""Validates an agent's desired and persisted state. An invalid tunnel, pool or field is rejected on its own.

Each gateway registers its own key and address, and these reach all other agents. A bad registration must not affect the
other tunnels, whether it comes from the store or later from the state file.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

from dataplane.model import canonical
from dataplane.wireguard.keys import public_key_bytes
from fsm import segments
from fsm.desired import MAX_EDGES, MAX_GATEWAYS
from fsm.fence import FenceState, apart
from fsm.records import AgentBase, EdgePool, HealthCheck, NodePool, Tunnel
from fsm.records.cluster import MAX_PODS, PodTarget, is_pod_address
from fsm.records.forwarding import MAX_CHECK_INTERVAL_S, MAX_PROXIED, MAX_SHIFTED, Forward, PortRule

MAX_EPOCH = 2**63 - 1
_MAX_NAME = 200

_NUMBERS = {
    "mtu": (1280, 65535),
    "keepalive_s": (0, 65535),
    "hold_time_s": (3, 65535),
    "bfd_interval_ms": (10, 10_000),
    "bfd_multiplier": (2, 255),
    "probe_interval_ms": (10, 10_000),
    "drain_linger_ms": (0, 600_000),
}
"""The allowed range of each numeric field of `AgentBase`."""


def _within(low: int, high: int) -> Callable[[int], None]:
    def check(value: int) -> None:
        if not low <= value <= high:
            raise ValueError(f"{value} is not within {low} to {high}")

    return check


def _name(value: str) -> None:
    if not 0 < len(value) <= _MAX_NAME or not value.isprintable():
        raise ValueError(f"{value!r} is not a name of 1 to {_MAX_NAME} characters")


def _ipv6(value: str) -> None:
    if value:
        IPv6Address(value)


_TUNNEL: Mapping[str, Callable[..., object]] = {
    "name": _name,
    "slot": _within(0, MAX_GATEWAYS - 1),
    "public_key": public_key_bytes,
    "port": _within(1, 65535),
    "edge_ipv4": IPv4Address,
    "gateway_ipv4": IPv4Address,
    "probe_ipv4": IPv4Address,
    "edge_asn": _within(1, 2**32 - 1),
    "gateway_asn": _within(1, 2**32 - 1),
    "edge_index": _within(0, MAX_EDGES - 1),
    "edge_ipv6": _ipv6,
    "gateway_ipv6": _ipv6,
    "probe_ipv6": _ipv6,
}
"""A validator for each tunnel field. It raises ValueError for an invalid value."""


def sound_base(told: AgentBase, before: AgentBase, device: Callable[[Tunnel], str]) -> tuple[AgentBase, dict[str, str]]:
    """Validate the tunnel config `told`. Returns its valid part, and an error message for each rejected item.

    An invalid number keeps its value from `before`. Invalid tunnels, prefixes and addresses are dropped. `device`
    returns a tunnel's interface name, which must be unique.
    """
    faults: dict[str, str] = {}
    numbers = {name: getattr(told, name) for name in _NUMBERS}
    for name, (low, high) in _NUMBERS.items():
        if _fault(faults, name, _within(low, high), numbers[name]):
            numbers[name] = getattr(before, name)
    tunnels = _valid_tunnels(faults, told.tunnels, before.tunnels, device)
    accept = (prefix for prefix in told.accept if not _fault(faults, f"prefix {_short(prefix)}", canonical, prefix))
    peers = (peer for peer in told.lan_peers if not _fault(faults, f"LAN address {_short(peer)}", _host, peer))
    lan_peers = tuple(str(ip_address(peer)) for peer in peers)
    return replace(told, tunnels=tunnels, accept=tuple(accept), lan_peers=lan_peers, **numbers), faults


def _valid_tunnels(
    faults: dict[str, str], received: Iterable[Tunnel], before: Iterable[Tunnel], device: Callable[[Tunnel], str]
) -> tuple[Tunnel, ...]:
    """Return the valid tunnels with unique names and interfaces. In a conflict, the existing tunnel wins.

    That happens when a host moves between groups, since both number their tunnels from 0. The old group must release
    the host first, because pools may still use its tunnel.
    """
    positions = {(device(tunnel), tunnel.name): item for item, tunnel in enumerate(before)}
    taken: dict[str, str] = {}
    names: set[str] = set()
    valid: list[Tunnel] = []
    for tunnel in sorted(received, key=lambda tunnel: positions.get((device(tunnel), tunnel.name), len(positions))):
        interface = device(tunnel)
        if interface in taken:
            text = f"its interface {interface} is still in use by the tunnel to {_short(taken[interface])}"
            faults[f"tunnel {_short(tunnel.name)}"] = text
        elif tunnel.name in names:
            faults[f"tunnel {_short(tunnel.name)}"] = "duplicate tunnel name"
        elif not _tunnel_fault(faults, tunnel):
            taken[interface] = tunnel.name
            names.add(tunnel.name)
            valid.append(tunnel)
    return tuple(valid)


def check_pool(pool: EdgePool | NodePool) -> None:
    """Raise ValueError if the pool is invalid. The caller adds the pool's name to the message."""
    if not pool.prefixes:
        raise ValueError("it has no prefixes")
    inner = [x.to for x in pool.port_mappings] if isinstance(pool, EdgePool) else [x.address for x in pool.forwards]
    for address in inner:
        if not any(ip_address(address) in ip_network(prefix) for prefix in pool.prefixes):
            raise ValueError(f"forwarded address {address} is not in the pool")
    _check_values(pool)


def _check_values(pool: EdgePool | NodePool) -> None:
    for prefix in pool.prefixes:
        canonical(prefix)
    if isinstance(pool, NodePool) and pool.locator:
        segments.locator(pool.locator)
    if isinstance(pool, NodePool) and pool.health_check is not None:
        _check_health_check(pool.health_check, pool.prefixes)
    for rule in pool.port_mappings if isinstance(pool, EdgePool) else pool.forwards:
        _check_port_rule(rule)
    for address in pool.direct if isinstance(pool, NodePool) else ():
        if "%" in address or str(ip_address(address)) != address:
            raise ValueError(f"{_short(address)} is not a plain IP address")
    if isinstance(pool, EdgePool) and pool.proxy_neighbors:
        _within(0, MAX_PROXIED)(sum(ip_network(prefix).num_addresses for prefix in pool.prefixes))
    plans = pool.plan if isinstance(pool, EdgePool) else ()
    serves = (pool.serves,) if isinstance(pool, NodePool) else ()
    for epoch in (pool.epoch, *serves, *(number for plan in plans for number in (plan.epoch, plan.base))):
        _within(0, MAX_EPOCH)(epoch)


def _check_port_rule(rule: PortRule) -> None:
    """Raise ValueError for a port mapping or forward that would make nftables reject the whole table."""
    if rule.protocol not in ("tcp", "udp"):
        raise ValueError(f"protocol {_short(rule.protocol)!r} is neither tcp nor udp")
    for address in filter(None, (rule.address, rule.to)):
        _host(address)
        if "%" in address or ip_address(address).version != rule.version:
            raise ValueError(f"{address} is not a plain IPv{rule.version} address")
    for port in (rule.port, rule.translated(rule.port), rule.translated(rule.end_port)):
        _within(1, 65535)(port)
    _within(rule.port, 65535)(rule.end_port)
    if isinstance(rule, Forward):
        bytes.fromhex(rule.udp_request)
        _within(1, MAX_CHECK_INTERVAL_S)(rule.check_interval_s)
        _within(1, 65535 if rule.to_port == rule.port else MAX_SHIFTED)(len(rule.ports))


def _check_health_check(check: HealthCheck, prefixes: tuple[str, ...]) -> None:
    """Raise ValueError unless the health check targets an address in the pool's `prefixes` and has valid fields.

    Path and host must be printable ASCII without spaces, so that they cannot inject a second HTTP request.
    """
    if not any(ip_address(check.address) in ip_network(prefix) for prefix in prefixes):
        raise ValueError(f"health check address {check.address} is not in the pool")
    _within(1, 65535)(check.port)
    _within(1, MAX_CHECK_INTERVAL_S)(check.interval_s)
    if not all("!" <= character <= "~" for character in check.path + check.host):
        raise ValueError("health check path and host must be printable ASCII without spaces")


def sound_pools(pools: Mapping[str, NodePool]) -> tuple[dict[str, NodePool], dict[str, str]]:
    """Return the valid pools, and an error message for each invalid one."""
    faults: dict[str, str] = {}
    return {n: pool for n, pool in pools.items() if not _fault(faults, f"pool {_short(n)}", check_pool, pool)}, faults


def sound_pods(pods: Iterable[PodTarget]) -> tuple[tuple[PodTarget, ...], dict[str, str]]:
    """Return the first MAX_PODS valid pods to probe, and an error message for each invalid one."""
    faults: dict[str, str] = {}
    valid = [pod for pod in pods if not _fault(faults, f"pod {_short(pod.address)}", _check_pod, pod)]
    return tuple(valid[:MAX_PODS]), faults


def _check_pod(pod: PodTarget) -> None:
    if not is_pod_address(pod.address):
        raise ValueError("its address must be a unicast IP address that is not loopback or link-local")
    _within(0, 65535)(pod.port)


def sound_fence(fence: FenceState) -> tuple[FenceState, dict[str, str]]:
    """Validate the edge's saved pool routing commands. Returns the valid part, and an error for each rejected item.

    A pool may have lost all its prefixes to other pools, and an older bgplb version may have left one prefix in several
    pools.
    """
    faults: dict[str, str] = {}
    pools = {n: a for n, a in fence.pools.items() if not _fault(faults, f"pool {_short(n)}", _check_values, a.command)}
    floor = {p: epoch for p, epoch in fence.floor.items() if not _fault(faults, f"prefix {_short(p)}", canonical, p)}
    return apart(replace(fence, pools=pools, floor=floor)), faults


def _tunnel_fault(faults: dict[str, str], tunnel: Tunnel) -> bool:
    item = f"tunnel {_short(tunnel.name)}"
    for field, check in _TUNNEL.items():
        try:
            check(getattr(tunnel, field))
        except ValueError as error:
            faults[item] = f"{field}: {error}"
            return True
    return False


def _fault(faults: dict[str, str], item: str, check: Callable[..., object], value: object) -> bool:
    try:
        check(value)
    except ValueError as error:
        faults[item] = str(error)
        return True
    return False


def _host(text: str) -> None:
    """Raise ValueError unless this can be the address of another host on the LAN."""
    address = ip_address(text)
    if address.is_loopback or address.is_multicast or address.is_unspecified:
        raise ValueError(f"{text} is not an address of another host")


def _short(text: str) -> str:
    return text if len(text) <= _MAX_NAME else f"{text[:_MAX_NAME]}..."
