"""Validates an agent's desired and persisted state. An invalid tunnel, pool or field is rejected on its own.

Each gateway registers its own key and address, and these reach all other agents. A bad registration must not affect the
other tunnels, whether it comes from the store or later from the state file.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

from dataplane.model import canonical
from dataplane.wireguard.keys import public_key_bytes
from fsm.egress import srv6
from fsm.fence import FenceState, resolve_overlaps
from fsm.overlap import aggregate
from fsm.records import EdgePool, HealthCheck, NodePool, Tunnel, TunnelConfig
from fsm.records.address_lists import DIGEST_PATTERN, MAX_LISTS
from fsm.records.backends import is_name
from fsm.records.cluster import MAX_HOST_BACKENDS, MAX_PODS, Backend, PodTarget, is_pod_address
from fsm.records.finishing import PoolPorts
from fsm.records.forwarding import (
    MAX_ALLOWED,
    MAX_CLIENT_LIMIT,
    MAX_PROXIED_ADDRESSES,
    MAX_REMAPPED_PORTS,
    RATE_PERIODS_S,
    Forward,
    PortMapping,
    PortRule,
    to_each_target,
)
from fsm.records.outbound import MAX_SOURCES, SourceNat
from fsm.records.service_probes import INTERVAL_S, MAX_INTERVAL_S, MAX_TARGETS, ServiceTarget
from fsm.shards import MAX_SPREAD
from fsm.types import MAX_CHECK_INTERVAL_S, MAX_EDGES, MAX_GATEWAYS

MAX_EPOCH = 2**63 - 1
_MAX_NAME = 200

_NUMERIC_RANGES = {
    "mtu": (1280, 65535),
    "max_mtu": (0, 65535),
    "path_mtu": (0, 65535),
    "keepalive_s": (0, 65535),
    "hold_time_s": (3, 65535),
    "bfd_interval_ms": (10, 10_000),
    "bfd_multiplier": (2, 255),
    "probe_interval_ms": (10, 10_000),
    "drain_linger_ms": (0, 600_000),
}


def _range_check(low: int, high: int) -> Callable[[int], None]:
    def check(value: int) -> None:
        if not low <= value <= high:
            raise ValueError(f"{value} is not within {low} to {high}")

    return check


def _check_name(value: str) -> None:
    if not 0 < len(value) <= _MAX_NAME or not value.isprintable():
        raise ValueError(f"{value!r} is not a name of 1 to {_MAX_NAME} characters")


def _check_ipv6(value: str) -> None:
    if value:
        IPv6Address(value)


_TUNNEL_CHECKS: Mapping[str, Callable[..., object]] = {
    "name": _check_name,
    "slot": _range_check(0, MAX_GATEWAYS - 1),
    "public_key": public_key_bytes,
    "port": _range_check(1, 65535),
    "edge_ipv4": IPv4Address,
    "gateway_ipv4": IPv4Address,
    "probe_ipv4": IPv4Address,
    "edge_asn": _range_check(1, 2**32 - 1),
    "gateway_asn": _range_check(1, 2**32 - 1),
    "edge_index": _range_check(0, MAX_EDGES - 1),
    "edge_ipv6": _check_ipv6,
    "gateway_ipv6": _check_ipv6,
    "probe_ipv6": _check_ipv6,
}
"""A validator for each tunnel field. It raises ValueError for an invalid value."""


def validate_tunnel_config(
    received: TunnelConfig, before: TunnelConfig, device: Callable[[Tunnel], str]
) -> tuple[TunnelConfig, dict[str, str]]:
    """Validate the tunnel config `received`. Returns its valid part, and an error message for each rejected item.

    An invalid number keeps its value from `before`. Invalid tunnels, prefixes and addresses are dropped. `device`
    returns a tunnel's interface name, which must be unique.
    """
    faults: dict[str, str] = {}
    numbers = {name: getattr(received, name) for name in _NUMERIC_RANGES}
    for name, (low, high) in _NUMERIC_RANGES.items():
        if _is_rejected(faults, name, _range_check(low, high), numbers[name]):
            numbers[name] = getattr(before, name)
    tunnels = _valid_tunnels(faults, received.tunnels, before.tunnels, device)
    accept = tuple(p for p in received.accept if not _is_rejected(faults, f"prefix {_truncate(p)}", canonical, p))
    peers = (p for p in received.lan_peers if not _is_rejected(faults, f"LAN address {_truncate(p)}", _check_host, p))
    lan_peers = tuple(str(ip_address(peer)) for peer in peers)
    backends = received.host_backends[:MAX_HOST_BACKENDS]
    backends = tuple(x for x in backends if not _is_rejected(faults, "hostNetwork backend", _check_backend, x))
    around = tuple(p for p in received.aggregates if not _is_rejected(faults, f"prefix {_truncate(p)}", canonical, p))
    valid = replace(received, tunnels=tunnels, accept=accept, lan_peers=lan_peers, host_backends=backends, **numbers)
    return replace(valid, aggregates=around), faults


def _check_backend(backend: Backend) -> None:
    _check_plain_address(backend.address)
    _range_check(1, 65535)(backend.port)
    if backend.protocol not in ("tcp", "udp", "sctp"):
        raise ValueError(f"protocol {_truncate(backend.protocol)!r} is not tcp, udp or sctp")


def _valid_tunnels(
    errors: dict[str, str], received: Iterable[Tunnel], previous: Iterable[Tunnel], device: Callable[[Tunnel], str]
) -> tuple[Tunnel, ...]:
    """Return the valid tunnels with unique names and interfaces. In a conflict, the existing tunnel wins.

    That happens when a host moves between groups, since both number their tunnels from 0. The old group must release
    the host first, because pools may still use its tunnel.
    """
    positions = {(device(tunnel), tunnel.name): position for position, tunnel in enumerate(previous)}
    taken: dict[str, str] = {}
    names: set[str] = set()
    valid: list[Tunnel] = []
    for tunnel in sorted(received, key=lambda tunnel: positions.get((device(tunnel), tunnel.name), len(positions))):
        interface = device(tunnel)
        if interface in taken:
            text = f"its interface {interface} is still in use by the tunnel to {_truncate(taken[interface])}"
            errors[f"tunnel {_truncate(tunnel.name)}"] = text
        elif tunnel.name in names:
            errors[f"tunnel {_truncate(tunnel.name)}"] = "duplicate tunnel name"
        elif not _is_tunnel_rejected(errors, tunnel):
            taken[interface] = tunnel.name
            names.add(tunnel.name)
            valid.append(tunnel)
    return tuple(valid)


def check_pool(pool: EdgePool | NodePool) -> None:
    """Raise ValueError if the pool is invalid. The caller adds the pool's name to the message."""
    if not pool.prefixes and not (isinstance(pool, EdgePool) and pool.shard):
        raise ValueError("it has no prefixes")
    inner = [x.to for x in pool.port_mappings] if isinstance(pool, EdgePool) else [x.address for x in pool.forwards]
    for address in inner:
        if not any(ip_address(address) in ip_network(prefix) for prefix in pool.prefixes):
            raise ValueError(f"forwarded address {address} is not in the pool")
    _check_values(pool)
    if isinstance(pool, EdgePool):
        translated = [each.source for each in pool.source_nat]
    else:
        translated = [each.to for each in pool.outbound]
    for text in dict.fromkeys(translated):
        if text not in pool.prefixes and not any(_is_within(text, prefix) for prefix in pool.prefixes):
            raise ValueError(f"outbound address {text} is not in the pool")


@lru_cache(maxsize=65536)  # every move asks again
def valid_service_targets(targets: tuple[ServiceTarget, ...], prefixes: tuple[str, ...]) -> tuple[ServiceTarget, ...]:
    """Return the targets that an edge may probe. An invalid one must not keep the pool from being routed."""
    return tuple(
        each
        for each in targets[: 2 * MAX_TARGETS]
        if not _is_rejected({}, "", _check_plain_address, each.address)
        if any(_is_within(each.address, prefix) for prefix in prefixes)
        if 0 < each.port < 65536 and INTERVAL_S <= each.interval_s <= MAX_INTERVAL_S
    )


@lru_cache(maxsize=64)
def valid_parts(parts: tuple[str, ...], prefixes: tuple[str, ...]) -> tuple[str, ...]:
    """Return those of `parts` that are in the pool. An invalid one must not keep the pool from being routed."""
    parsed = (each for each in parts if "%" not in each and not _is_rejected({}, "", ip_network, each))
    joined = aggregate(prefixes)
    return tuple(str(ip_network(each)) for each in parsed if any(_is_within(each, prefix) for prefix in joined))


def _is_within(text: str, prefix: str) -> bool:
    inner, outer = ip_network(text), ip_network(prefix)
    return inner.network_address in outer and inner.prefixlen >= outer.prefixlen


def _check_values(pool: EdgePool | NodePool) -> None:
    for prefix in pool.prefixes:
        canonical(prefix)
    if isinstance(pool, EdgePool) and not (0 <= pool.shard < MAX_SPREAD and 0 < pool.spread <= MAX_SPREAD):
        raise ValueError(f"shard {pool.shard} with spread {pool.spread}: a pool has 1 to {MAX_SPREAD} shards")
    if isinstance(pool, NodePool) and pool.locator:
        srv6.locator(pool.locator)
    if isinstance(pool, NodePool) and pool.health_check is not None:
        _check_health_check(pool.health_check, pool.prefixes)
    for rule in pool.port_mappings if isinstance(pool, EdgePool) else to_each_target(pool.forwards):
        _check_port_rule(rule)
    for address in pool.direct if isinstance(pool, NodePool) else ():
        _check_plain_address(address)
    _check_outbound(pool)
    for ports in pool.portable if isinstance(pool, EdgePool) else ():
        _check_pool_ports(ports)
    if isinstance(pool, EdgePool) and pool.proxy_neighbors:
        _range_check(0, MAX_PROXIED_ADDRESSES)(sum(ip_network(prefix).num_addresses for prefix in pool.prefixes))
    plans = (*pool.plan, *pool.fallback) if isinstance(pool, EdgePool) else ()
    serves = (pool.serves,) if isinstance(pool, NodePool) else ()
    for epoch in (pool.epoch, *serves, *(number for plan in plans for number in (plan.epoch, plan.base))):
        _range_check(0, MAX_EPOCH)(epoch)


def _check_pool_ports(ports: PoolPorts) -> None:
    _check_plain_prefix(ports.prefix)
    if ports.protocol not in ("", "tcp", "udp") or not 0 <= ports.port <= ports.end_port <= 65535:
        raise ValueError(f"{ports.protocol!r} ports {ports.port} to {ports.end_port} of {ports.prefix} are not valid")


def _check_outbound(pool: EdgePool | NodePool) -> None:
    if isinstance(pool, EdgePool):
        for each in pool.source_nat:
            _check_source_nat(each, needs_address=False)
        return
    if max(len(pool.outbound), len(pool.outbound_excluded)) > MAX_SOURCES:
        raise ValueError(f"it has more than {MAX_SOURCES} outbound sources or excluded destinations")
    for each in pool.outbound:
        _check_source_nat(each, needs_address=True)
        if each.refused:
            _check_plain_address(each.refused)
    for prefix in pool.outbound_excluded:
        _check_plain_prefix(prefix)
    for address in pool.next_hops:
        _check_plain_address(address)
        _check_host(address)


def _check_source_nat(rule: SourceNat, *, needs_address: bool) -> None:
    _check_plain_prefix(rule.source)
    if rule.to or needs_address:
        _check_plain_address(rule.to)
        _check_host(rule.to)
        if ip_address(rule.to).version != rule.version:
            raise ValueError(f"{rule.source} cannot be translated to {rule.to}, which is of another IP version")


def _check_plain_address(text: str) -> None:
    if "%" in text or str(ip_address(text)) != text:
        raise ValueError(f"{_truncate(text)} is not a plain IP address")


def _check_plain_prefix(text: str) -> None:
    if "%" in text or str(ip_network(text)) != text:
        raise ValueError(f"{_truncate(text)} is not a plain prefix")


@lru_cache(maxsize=1024)  # every command repeats its lists, also in a failover
def _check_allow_list(sources: tuple[str, ...], version: int) -> None:
    if len(sources) > MAX_ALLOWED:
        raise ValueError(f"an allow-list has more than {MAX_ALLOWED} prefixes")
    for prefix in sources:
        _check_plain_prefix(prefix)
        if (":" in prefix) != (version == 6):
            raise ValueError(f"allowed source {prefix} is not an IPv{version} prefix")


def _check_clients(mapping: PortMapping) -> None:
    _check_allow_list(mapping.sources, mapping.version)
    try:
        _check_allow_list(mapping.deny, mapping.version)
    except ValueError as error:
        raise ValueError(f"deny: {error}") from None
    _range_check(0, 2 * MAX_LISTS)(len(mapping.lists))
    for each in mapping.lists:
        _check_name(each.name)
        if not re.fullmatch(DIGEST_PATTERN, each.digest):  # it names a file and an nftables set
            raise ValueError(f"list {each.name}: {_truncate(each.digest)!r} is not a digest")
    for limit in (mapping.client_connections, mapping.client_rate):
        _range_check(0, MAX_CLIENT_LIMIT)(limit)
    if mapping.client_rate_period_s not in RATE_PERIODS_S.values():
        raise ValueError(f"a rate's period of {mapping.client_rate_period_s} s is not a second, a minute or an hour")


def _check_port_rule(rule: PortRule) -> None:
    """Raise ValueError for a port mapping or forward that would make nftables reject the whole table."""
    if rule.protocol not in ("tcp", "udp"):
        raise ValueError(f"protocol {_truncate(rule.protocol)!r} is neither tcp nor udp")
    is_named = isinstance(rule, Forward) and rule.masquerade and is_name(rule.to)
    for address in filter(None, (rule.address,) if is_named else (rule.address, rule.to)):
        _check_host(address)
        if "%" in address or ip_address(address).version != rule.version:
            raise ValueError(f"{address} is not a plain IPv{rule.version} address")
    for port in (rule.port, rule.translated(rule.port), rule.translated(rule.end_port)):
        _range_check(1, 65535)(port)
    _range_check(rule.port, 65535)(rule.end_port)
    if isinstance(rule, PortMapping):
        _check_clients(rule)
    if isinstance(rule, Forward):
        bytes.fromhex(rule.udp_request)
        _range_check(1, MAX_CHECK_INTERVAL_S)(rule.check_interval_s)
        _range_check(1, 65535 if rule.to_port == rule.port else MAX_REMAPPED_PORTS)(len(rule.ports))


def _check_health_check(check: HealthCheck, prefixes: tuple[str, ...]) -> None:
    """Raise ValueError unless the health check targets an address in the pool's `prefixes` and has valid fields.

    Path and host must be printable ASCII without spaces, so that they cannot inject a second HTTP request.
    """
    if not any(ip_address(check.address) in ip_network(prefix) for prefix in prefixes):
        raise ValueError(f"health check address {check.address} is not in the pool")
    _range_check(1, 65535)(check.port)
    if check.node_port:
        _range_check(1024, 65535)(check.node_port)
    _range_check(1, MAX_CHECK_INTERVAL_S)(check.interval_s)
    if not all("!" <= character <= "~" for character in check.path + check.host):
        raise ValueError("health check path and host must be printable ASCII without spaces")


def validate_pools(pools: Mapping[str, NodePool]) -> tuple[dict[str, NodePool], dict[str, str]]:
    """Return the valid pools, and an error message for each invalid one."""
    errors: dict[str, str] = {}
    valid = {n: pool for n, pool in pools.items() if not _is_rejected(errors, f"pool {_truncate(n)}", check_pool, pool)}
    return valid, errors


def validate_pods(pods: Iterable[PodTarget]) -> tuple[tuple[PodTarget, ...], dict[str, str]]:
    """Return the first MAX_PODS valid pods to probe, and an error message for each invalid one."""
    errors: dict[str, str] = {}
    valid = [pod for pod in pods if not _is_rejected(errors, f"pod {_truncate(pod.address)}", _check_pod, pod)]
    return tuple(valid[:MAX_PODS]), errors


def _check_pod(pod: PodTarget) -> None:
    if not is_pod_address(pod.address):
        raise ValueError("its address must be a unicast IP address that is not loopback or link-local")
    _range_check(0, 65535)(pod.port)


def validate_fence(fence: FenceState) -> tuple[FenceState, dict[str, str]]:
    """Validate the edge's saved pool routing commands. Returns the valid part, and an error for each rejected item.

    A pool may have lost all its prefixes to other pools, and a saved prefix may be in several pools.
    """
    errors: dict[str, str] = {}
    pools = {}
    for name, accepted in fence.pools.items():
        if not _is_rejected(errors, f"pool {_truncate(name)}", _check_values, accepted.command):
            pools[name] = accepted
    floor = {p: n for p, n in fence.floor.items() if not _is_rejected(errors, f"prefix {_truncate(p)}", canonical, p)}
    return resolve_overlaps(replace(fence, pools=pools, floor=floor)), errors


def _is_tunnel_rejected(errors: dict[str, str], tunnel: Tunnel) -> bool:
    item = f"tunnel {_truncate(tunnel.name)}"
    for field, check in _TUNNEL_CHECKS.items():
        try:
            check(getattr(tunnel, field))
        except ValueError as error:
            errors[item] = f"{field}: {error}"
            return True
    return False


def _is_rejected(errors: dict[str, str], item: str, check: Callable[..., object], value: object) -> bool:
    try:
        check(value)
    except ValueError as error:
        errors[item] = str(error)
        return True
    return False


def _check_host(text: str) -> None:
    """Raise ValueError unless this can be the address of another host on the LAN."""
    address = ip_address(text)
    if address.is_loopback or address.is_multicast or address.is_unspecified:
        raise ValueError(f"{text} is not an address of another host")


def _truncate(text: str) -> str:
    return text if len(text) <= _MAX_NAME else f"{text[:_MAX_NAME]}..."
