"""Checks of a host that forwards tenants' traffic: its role, and its firewall on the fabric."""

from contextlib import suppress

from dataplane.errors import DataplaneError
from dataplane.firewall.advice import one_line
from dataplane.firewall.host_rules import missing_rules
from dataplane.firewall.openings import fabric_traffic
from dataplane.nft.path_table import Handshakes
from orchestrator.config.egress import Egress
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.sections import DaemonConfig
from orchestrator.doctor.finding import Finding, fail, ok, skipped
from orchestrator.gateway.state import NODE_STATE, NodeState
from orchestrator.process.state_file import StateFileError, load


def is_compute_node(config: DaemonConfig) -> bool:
    """Return whether the daemon is a node agent that only serves tenants, and so needs neither BIRD nor a tunnel."""
    if not isinstance(config, NodeAgentConfig):
        return False
    has_tunnels = False
    with suppress(StateFileError):  # the agent reports a damaged file
        has_tunnels = bool(load(config.state_dir / NODE_STATE, NodeState, NodeState()).base.tunnels)
    return config.is_compute_node(has_tunnels=has_tunnels)


async def check_firewall(egress: Egress, *, compute: bool, namespace: str | None = None) -> list[Finding]:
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
