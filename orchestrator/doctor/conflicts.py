"""Checks that what bgplb has taken on a host is not another program's, and that nothing is about to run out."""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress

from dataplane.errors import DataplaneError
from dataplane.firewall.advice import one_line
from dataplane.firewall.host_rules import DOCKER_USER, missing_rules
from dataplane.host.networks import host_networks, overlapping
from dataplane.nft.listing import base_chains
from dataplane.nft.path_table import Handshakes
from fsm.ports import Clock
from fsm.records import Tunnel
from orchestrator.agent import host_conflicts
from orchestrator.agent.tunnel_guard import FIX, addresses_of
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.sections import AgentConfig, DaemonConfig, Etcd
from orchestrator.doctor.finding import Finding, ok, warn
from orchestrator.edge.journal import EdgeJournal
from orchestrator.edge.state import EdgeState
from orchestrator.gateway.state import NODE_STATE, NodeState
from orchestrator.process.etcd_warnings import EtcdSpace
from orchestrator.process.host_warnings import HostMonitor
from orchestrator.process.state_file import StateFileError, load
from orchestrator.store.port import Store


async def check_headroom(
    config: DaemonConfig, open_store: Callable[[Etcd, Clock], Store] | None, clock: Clock, wall_ms: Callable[[], int]
) -> list[Finding]:
    """Run the checks that the daemon reports to `bgplb status`: certificates, renewal, conntrack, disk and quota.

    Without `open_store`, etcd's quota is not checked.
    """
    store = open_store(config.etcd, clock) if open_store is not None else None
    try:
        login = config.etcd.ca, config.etcd.cert  # checked with the log-in
        status, forwards = store.status if store else None, isinstance(config, AgentConfig)
        space = EtcdSpace(store, config.etcd, clock) if store and not forwards else None
        monitor = HostMonitor(config, wall_ms, status, forwards=forwards, ignored=login, etcd_space=space)
        warnings = await monitor.check()
    finally:
        if store is not None:
            await store.close()
    return [warn(warning.kind, warning.detail, warning.fix) for warning in warnings]


def check_conflicts(config: AgentConfig) -> list[Finding]:
    """Check an agent's tunnel addresses, ports and routing tables against the host's. Needs root."""
    if os.geteuid() != 0:
        return []
    findings = list[Finding]()
    with suppress(DataplaneError, StateFileError, ValueError):  # the agent reports these
        findings += _conflicts(config)
        return findings or [ok("conflicts", "no other program uses bgplb's addresses, ports or routing tables")]
    return findings


def _conflicts(config: AgentConfig) -> Iterator[Finding]:
    edge = not isinstance(config, NodeAgentConfig)
    tunnels, networks = _tunnels(config), host_networks(learned=False)
    hidden = {
        network: address
        for tunnel in tunnels
        for address in addresses_of(tunnel, edge=edge)
        for network in overlapping(address, networks)
    }
    for network, address in hidden.items():
        yield warn("conflicts", f"the tunnel address {address} hides a part of {network}", FIX)
    ports = list(host_conflicts.routing_port_conflicts(edge=edge))
    if not edge:
        ports += host_conflicts.session_port_conflicts()
    for text in ports:
        yield warn("conflicts", text, "move that program to another port, or bind it to its own addresses")
    for text in () if edge else host_conflicts.responder_conflicts():
        yield warn("conflicts", text, "give that interface another address")
    if edge and tunnels:
        port = max(tunnel.port for tunnel in tunnels) + 1
        if user := host_conflicts.foreign_port_owner("udp", port):
            text = f"{user} has UDP port {port}, which the next gateway would get"
            yield warn("conflicts", text, "set a free tunnel.portBase in the EdgeGateway before you add a gateway")
    if taken := host_conflicts.foreign_tables([config.tables.signal] if edge else config.tables.gateway_tables):
        fix = f"set tables.{'signal' if edge else 'first'} in the agent's configuration, and restart it"
        yield warn("conflicts", f"another program uses routing table {taken[0]}", fix)


def _tunnels(config: AgentConfig) -> tuple[Tunnel, ...]:
    if isinstance(config, NodeAgentConfig):
        return load(config.state_dir / NODE_STATE, NodeState, NodeState()).base.tunnels
    return EdgeJournal(config.state_dir / "edge.json").load(EdgeState("")).base.tunnels


async def check_docker_order(namespace: str | None = None) -> list[Finding]:
    """Warn if the tunnels' traffic passes only because Docker found forwarding turned on, and left the policy alone."""
    with suppress(DataplaneError):  # other checks report a missing nft
        listing = await Handshakes(namespace).listing()
        chains = (each for each in base_chains(listing) if each.hook == "forward" and DOCKER_USER in each.siblings)
        if any(each.policy == "accept" and each.family == "ip" for each in chains):
            rules = missing_rules(listing, (), thorough=True)
            if rules := [rule for rule in rules if rule.program in ("ufw", "iptables")]:
                text = "Docker will drop bgplb's traffic after a boot at which it starts before the agent"
                fix = f"repeat 'bgplb init' or 'join' with --open-firewall, or run at each boot: {one_line(rules)}"
                return [warn("firewall", text, fix)]
    return []
