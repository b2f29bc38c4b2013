"""Runs the failover drill on one pool after another, each with its own client, and collects the results."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from functools import partial
from ipaddress import ip_address
from pathlib import Path

import msgspec

from dataplane.errors import KernelRefused
from dataplane.host.namespace import in_namespace
from dataplane.host.sockets import default_source
from dataplane.model import ALIAS_PREFIX
from dataplane.netlink.reader import RtnetlinkReader
from dataplane.probe.application import guess_protocol
from fsm.health.skipped import KEPT_PORT, NO_FAMILY
from fsm.records import HealthCheck
from fsm.shards import pool_name
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.status.document import EdgeStatus, PoolStatus
from orchestrator.status.shards import by_shard
from orchestrator.verify import application, drill, outside
from orchestrator.verify.application import Reply
from orchestrator.verify.drill import ConnectAttempts, connect_attempts
from orchestrator.verify.protocols import Protocol

_RESTRICTIONS = ("sources", "allow_lists", "deny", "deny_lists", "client_connections", "client_rate")
"""Each can drop a simulated client: downloaded deny lists have its private address."""
Service = tuple[str, int]
"""A TCP address and port. The unspecified address stands for the edge's own."""


def exposed_service(pool: PoolStatus) -> Service | None:
    """Return the public (address, port) of the pool's first TCP port forward, or None.

    Forwards whose health check tests only the host are skipped, because their port may be closed.
    """
    for forward in pool.get("forwards", ()):
        if forward["protocol"] != "tcp" or forward["check"] == "Host":
            continue
        address, port = forward["address"], forward["port"]
        for mapping in pool.get("port_mappings", ()):
            in_range = mapping["port"] <= port <= mapping["end_port"]
            if in_range and (mapping["to"], mapping["protocol"]) == (address, "tcp"):
                return mapping["address"] or ("::" if ":" in address else "0.0.0.0"), port  # noqa: S104 not bound
        return address, port
    return None


def has_source_ranges(pool: PoolStatus, service: Service) -> bool:
    """Return whether the pool's health check tests this Kubernetes Service, and it has `loadBalancerSourceRanges`."""
    check = msgspec.convert(pool.get("health_check_spec"), HealthCheck | None)
    return check is not None and check.node_port > 0 and check.address == service[0]


def is_restricted(pool: PoolStatus, service: Service) -> bool:
    """Return whether a list or a limit of the pool covers the service's TCP port in its IP version."""
    address, port = service
    return any(
        any(map(each.get, _RESTRICTIONS))
        and each["port"] <= port <= each["end_port"]
        and (":" in each["to"]) == (":" in address)
        for each in pool.get("port_mappings", ())
        if each["protocol"] == "tcp" and (not each["address"] or address in (each["address"], each["to"]))
    )


def replies_via_session_address(pool: PoolStatus) -> bool:
    """Return whether a TCP service of the pool is on a LAN host that sees its clients."""
    forwards = pool.get("forwards", ()) if pool.get("session_addresses") else ()
    return any(each["protocol"] == "tcp" and each["to"] and not each["masquerade"] for each in forwards)


def application_probe(pool: PoolStatus, attempts: ConnectAttempts, protocol: Protocol) -> Callable[[], Reply] | None:
    """Return a function that asks the application to which `attempts` connect for an answer, if they connect at all.

    With AUTO, that is the pool's HTTP health check if it tests this port, or else the port's usual protocol.
    """
    if attempts.service is None:
        return None
    address, port = attempts.service
    if protocol is not Protocol.AUTO:
        return partial(application.probe, address, port, protocol, attempts.namespace)
    forwards = [x for x in pool.get("forwards", ()) if x["protocol"] == "tcp" and x["port"] <= port <= x["end_port"]]
    check = msgspec.convert(pool.get("health_check_spec"), HealthCheck | None)
    if check and check.path and check.port == port and check.address in (address, *(x["address"] for x in forwards)):
        return partial(application.run_check, replace(check, address=address), attempts.namespace)
    guess = guess_protocol(next((port - x["port"] + x["to_port"] for x in forwards), port), port)
    return partial(application.probe, address, port, protocol, attempts.namespace, guess)


def is_edge_of(pool: PoolStatus) -> bool:
    """Return whether this host is an edge with a tunnel to the gateway that owns the pool."""
    with closing(RtnetlinkReader(None)) as reader:
        return any(link.alias == f"{ALIAS_PREFIX}{pool['owner']}" for link in reader.read_links().values())


def connect_from_edge(stack: ExitStack, service: Service, report: Callable[[str], None]) -> ConnectAttempts:
    """Keep opening TCP connections from this edge itself, which no allow-list filters. Raises BgplbError."""
    target, port = ip_address(service[0]), service[1]
    address = default_source(target.version) if target.is_unspecified else str(target)
    if not address:
        raise BgplbError(ExitCode.PREREQUISITE, f"on an edge the test needs an IPv{target.version} default route")
    report(
        f"{'client':<11}this edge -> {address} port {port}; the port's lists or limits could drop a simulated client"
    )
    return replace(stack.enter_context(connect_attempts(address, port)), restricted=True)


def connect_by_uplink(
    stack: ExitStack, service: Service, report: Callable[[str], None]
) -> tuple[ConnectAttempts, bool]:
    """Keep opening TCP connections to the service from a network namespace on this edge, until `stack` closes.

    Returns a reader of the results, and whether the packets arrive on the uplink, as a real client's do. Raises
    BgplbError.
    """
    from dataplane.probe.uplink_client import uplink_client

    target, port = ip_address(service[0]), service[1]
    try:
        client = stack.enter_context(uplink_client(target.version))
    except KernelRefused as error:
        text = f"{error}; on an edge the test needs root and a default route"
        raise BgplbError(ExitCode.PREREQUISITE, text) from error
    address = client.edge_address if target.is_unspecified else str(target)
    entry = f"on {client.uplink}" if client.uplink else "on a temporary interface"
    report(f"{'client':<11}{client.address} -> {address} port {port}, arriving {entry}")
    with in_namespace(client.namespace):
        attempts = stack.enter_context(connect_attempts(address, port))
    return replace(attempts, namespace=client.namespace), bool(client.uplink)


@dataclass
class FailoverTest:
    """The drills of one `bgplb verify failover`. `service` is the address and port to test, if one was given."""

    env: Environment
    config: Path | None
    edges: Sequence[EdgeStatus]
    service: Service | None
    protocol: Protocol
    report: Callable[[str], None]
    """Called with each line of progress."""
    warn_if_inside: Callable[[str], bool]
    """Warns and returns True if this host's connections to an address skip part of a client's path."""
    gaps: list[str] = field(default_factory=list)
    """What the test could not prove."""
    steps: list[drill.Step] = field(default_factory=list)
    picture: str = ""

    def run(
        self, pools: Sequence[PoolStatus], *, unplanned: bool, refresh: Callable[[str], PoolStatus] | None = None
    ) -> None:
        """Test `pools`. Raises BgplbError.

        `refresh` is given if the user named no pool. It returns a pool's status once the previous drill has settled.
        """
        pools = by_shard(pools)
        for listed in pools:
            name = listed["name"]
            if refresh or len(pools) > 1:
                self.report(f"{'pool':<11}{name}")
            pool = refresh(name) if refresh else listed
            with ExitStack() as stack:
                attempts, gap = self._start_client(stack, pool)
                if attempts.log_file is None and refresh:
                    gap = f"no connections to {pool_name(name)}"
                run = drill.Drill(self.env, self.config, name, attempts, self._show)
                run.probe_application = application_probe(pool, attempts, self.protocol)
                run.replies_via_session_address = replies_via_session_address(pool)
                run.run(unplanned=unplanned)
            if pool.get("port_mappings"):
                self._check_outside(run, pool_name(name))
            self.gaps = list(dict.fromkeys(filter(None, (*self.gaps, gap, *run.gaps))))
            self.steps += [replace(step, name=f"{name} {step.name}") if len(pools) > 1 else step for step in run.steps]
            self.picture = run.picture or self.picture

    def _check_outside(self, run: drill.Drill, name: str) -> None:
        """Add to the drill a failed step for each public port that is blocked, or a gap if that cannot be told."""
        status = outside.await_result(self.env, self.config, name)
        for text in outside.failures(status, status["pools"][0]):
            run.steps.append(drill.Step("outside", text, ok=False))
            self._show(run.steps[-1])
        if outside.is_inconclusive(status, status["pools"][0]):
            run.gaps.append(f"{name} is not proven from outside")

    def check_service(self, pool: PoolStatus) -> None:
        """Report the application's answer through the owner of a pool that cannot be moved. It is no test step."""
        try:
            with ExitStack() as stack:
                attempts, _ = self._start_client(stack, pool)
                if probe := application_probe(pool, attempts, self.protocol):
                    self.report(f"{'service':<11}{pool['name']} through {pool['owner']}: {probe().text}")
        except BgplbError as error:
            self.report(f"{'service':<11}{pool['name']} was not asked: {error}")

    def _show(self, step: drill.Step) -> None:
        self.report(f"{step.name:<11}{step.text}{'' if step.ok else '   <- failed'}")

    def _start_client(self, stack: ExitStack, pool: PoolStatus) -> tuple[drill.ConnectAttempts, str]:
        """Keep opening TCP connections to the service, by default an edge's public port, until `stack` closes.

        Returns a reader of the results, and why real clients might fail even if these connections succeed, or "".
        """
        service = self.service
        if service is not None and has_source_ranges(pool, service) and is_edge_of(pool):
            return drill.ConnectAttempts(), "no connections, because the Service has loadBalancerSourceRanges"
        if is_edge_of(pool) and (target := service or exposed_service(pool)):
            if is_restricted(pool, target):
                attempts = connect_from_edge(stack, target, self.report)
                return attempts, "from the edge itself, because the port has an allow-list, a deny list or a limit"
            try:
                attempts, on_uplink = connect_by_uplink(stack, target, self.report)
            except BgplbError:
                if service is None:
                    raise
            else:
                edges = (edge for edge in self.edges if edge["group"] == pool["group"])
                if any(x.get("kind") not in (KEPT_PORT, NO_FAMILY) for edge in edges for x in edge.get("faults", ())):
                    return attempts, "an edge reports a fault, see 'bgplb status'"
                return attempts, "" if on_uplink else "not through the uplink's rules"
        if service is None:
            return drill.ConnectAttempts(), ""
        attempts = stack.enter_context(drill.connect_attempts(*service))
        attempts.restricted = is_restricted(pool, service) or has_source_ranges(pool, service)
        return attempts, "not from outside" if self.warn_if_inside(service[0]) else ""
