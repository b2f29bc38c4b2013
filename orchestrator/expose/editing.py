"""Edits the manifest of one pool as a request asks. No I/O; what contradicts itself raises ValueError."""

from collections.abc import Collection, Sequence

from fsm.overlap import intersects, span
from fsm.records.backends import is_name
from fsm.records.forwarding import FIRST_PORT, HOST, NO_CHECK, PortMapping
from orchestrator.expose.client_options import NONE
from orchestrator.expose.requests import Request, Route
from orchestrator.manifests.exposures import GATEWAY
from orchestrator.manifests.forwarding import ForwardSpec, PortMappingSpec
from orchestrator.manifests.manifests import API_VERSION, EIPPool
from orchestrator.manifests.outbound import OutboundSpec
from orchestrator.manifests.pools import HealthCheckSpec
from orchestrator.manifests.port_marks import with_applied, with_mark


def new_pool(name: str, group: str, address: str) -> EIPPool:
    """Return a pool with one private address, and no ports yet."""
    spec = {"gatewayRef": group, "addresses": [address]}
    pool = {"apiVersion": API_VERSION, "kind": "EIPPool", "metadata": {"name": name}, "spec": spec}
    return EIPPool.model_validate(pool).with_spec(addresses=(address,))


def with_ports(pool: EIPPool, mapping: PortMapping) -> EIPPool:
    """Add a port mapping, and its forward to the same ports of the gateways."""
    spec = pool.spec
    ports = {
        "protocol": mapping.protocol.upper(),
        "port": mapping.port,
        "endPort": mapping.end_port if mapping.end_port != mapping.port else None,
    }
    added = PortMappingSpec.model_validate({**ports, "address": mapping.address or None, "to": mapping.to})
    forward = ForwardSpec.model_validate({**ports, "address": mapping.to})
    if not any(intersects(span(mapping.to), span(each)) for each in spec.addresses):
        pool = pool.with_spec(addresses=(*spec.addresses, mapping.to))
    return pool.with_spec(port_mappings=(*spec.port_mappings, added), forwards=(*spec.forwards, forward))


def without_ports(pool: EIPPool, indices: Collection[int]) -> EIPPool:
    """Remove these port mappings, with their forwards, their marks and their HTTP check."""
    spec = pool.spec
    for index in indices:
        pool = with_applied(with_mark(pool, index, None), spec.port_mappings[index].record().label, None)
    mappings = tuple(each for index, each in enumerate(spec.port_mappings) if index not in indices)
    forwards = tuple(each for index, each in enumerate(spec.forwards) if index not in indices)
    if any(is_checked(pool, index) for index in indices):
        pool = pool.with_spec(health_check=None)
    if len(spec.addresses) > 1:
        pool = pool.with_spec(addresses=tuple(dict.fromkeys(each.to for each in mappings)) or spec.addresses[:1])
    if not forwards and spec.outbound and spec.outbound.masquerade is None:  # its default depends on the port mappings
        pool = pool.with_spec(outbound=spec.outbound.edited(masquerade=True))
    return pool.with_spec(port_mappings=mappings, forwards=forwards)


def with_outbound(pool: EIPPool, next_hop: str, public: str) -> EIPPool:
    """Have the pool's sources leave from `public`, or from the edges' own addresses if it is empty."""
    outbound = OutboundSpec.model_validate({"publicAddresses": [public]} if public else {"masquerade": True})
    return pool.with_spec(session_addresses=(next_hop,), outbound=outbound)


def with_sources(pool: EIPPool, prefixes: Sequence[str]) -> EIPPool:
    """Replace the outbound sources of a pool that has that section."""
    assert pool.spec.outbound is not None
    for dropped in {*pool.spec.outbound.sources} - {*prefixes}:
        pool = with_applied(pool, dropped, None)
    assert pool.spec.outbound is not None
    return pool.with_spec(outbound=pool.spec.outbound.edited(sources=tuple(map(short_source, prefixes))))


def short_source(prefix: str) -> str:
    return prefix.removesuffix("/128" if ":" in prefix else "/32")


def is_checked(pool: EIPPool, index: int) -> bool:
    """Return whether the pool's `healthCheck`, if it has one, concerns this forward."""
    spec = pool.spec
    check, forward = spec.health_check, spec.forwards[index]
    if check is None or len(spec.forwards) == 1:
        return check is not None
    is_there = len(spec.addresses) == 1 or check.address == forward.address
    return is_there and forward.protocol == "TCP" and check.port in forward.record().ports


def with_default_options(pool: EIPPool, index: int) -> EIPPool:
    """Drop the backup and the check options of a forward. A `healthCheck` without a path is not from an option."""
    if (check := pool.spec.health_check) and check.path and is_checked(pool, index):
        pool = pool.with_spec(health_check=None)
    options = dict.fromkeys(("masquerade", "backup", "check", "check_interval_seconds", "udp_request"))
    return pool.with_forward(index, pool.spec.forwards[index].edited(**options))


def with_route(pool: EIPPool, index: int, request: Request, route: Route, *, masquerade: bool | None) -> EIPPool:
    """Give a forward its target and the request's options. Those that are None keep their values."""
    forward = pool.spec.forwards[index].edited(to=route.host or None, to_port=route.port)
    if request.check_name in (HOST, NO_CHECK):
        forward = forward.edited(udp_request=None)
    elif route.udp_request and forward.check in (HOST, NO_CHECK):
        forward = forward.edited(check=FIRST_PORT)
    given = {
        "masquerade": masquerade,
        "check": request.check_name,
        "check_interval_seconds": request.check_interval,
        "udp_request": route.udp_request,
    }
    forward = forward.edited(**{name: value for name, value in given.items() if value is not None})
    if request.backup is not None:
        forward = forward.edited(backup=route.backup)
    pool = _with_health_check(pool.with_forward(index, forward), index, request, route)
    _check_backup(forward, is_given=request.backup is not None)
    return pool


def _with_health_check(pool: EIPPool, index: int, request: Request, route: Route) -> EIPPool:
    """Turning the port's check off also removes an earlier HTTP check."""
    check, forward = pool.spec.health_check, pool.spec.forwards[index]
    if check and not is_checked(pool, index):
        if route.has_http_check:
            raise ValueError(f"a pool has one HTTP check, and this one checks port {check.port} already")
        return pool
    if request.check_name == NO_CHECK:
        check = None
    if route.has_http_check:
        check = _http_check(check, forward, request)
    if check and (request.check_interval or "interval_seconds" not in check.model_fields_set):
        is_stated = "check_interval_seconds" in forward.model_fields_set
        check = check.edited(interval_seconds=forward.check_interval_seconds if is_stated else None)
    return pool.with_spec(health_check=check)


def _http_check(check: HealthCheckSpec | None, forward: ForwardSpec, request: Request) -> HealthCheckSpec:
    if path := request.http_path or request.https_path:
        place = {"address": forward.address, "port": forward.port, "path": path}
        check = check.edited(**place) if check else HealthCheckSpec.model_validate(place)
        check = (
            check.edited(scheme="HTTPS") if request.https_path else check.edited(scheme=None, verify_certificate=None)
        )
    if check is None or not check.path:
        raise ValueError("--http-host and --verify-certificate need --http-path or --https-path")
    given = {"host": request.http_host, "verify_certificate": request.verify_certificate}
    return check.edited(**{name: value for name, value in given.items() if value is not None})


def _check_backup(forward: ForwardSpec, *, is_given: bool) -> None:
    """The manifest's validation refuses the same, but in terms of its fields."""
    if forward.backup is None:
        return
    rule = forward.record()
    host = rule.backup
    if rule.to_backup() == rule.to_primary():
        raise ValueError(f"--backup: {host or GATEWAY} is the service itself; give another host or port")
    if host and not is_name(host) and (":" in host) != (":" in forward.address):
        fix = "IPv4 is not translated to IPv6; if the port is exposed in both, repeat --to to choose one"
        raise ValueError(f"--backup: {host} must have the IP version of the exposure: {fix}")
    if forward.check == NO_CHECK:
        drop = "drop --backup" if is_given else f"add --backup {NONE}"
        raise ValueError(f"--check none: only a check can switch to the backup; choose another, or {drop}")
