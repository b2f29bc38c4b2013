"""Removes everything an agent created on a host, and nothing else."""

import os
from contextlib import suppress

import structlog

from dataplane.diff import diff
from dataplane.errors import DataplaneError
from dataplane.host.networks import guests
from dataplane.host.sysctl import forwarding_at_boot
from dataplane.kernel import LinuxKernel
from dataplane.model import TABLE_MAIN, KernelState
from dataplane.netlink.netlink import Netlink
from dataplane.netlink.proxies import ensure_proxies
from dataplane.nft import inventory
from dataplane.nft.owned import OwnedTable
from dataplane.nft.routing_guard import GuardTable
from dataplane.nft.table import Nft
from dataplane.probe.responder import ProbeNamespace
from dataplane.sync.log_files import FOLDER, remove_log
from fsm.numbers import NETDEV_TABLES, NFT_TABLES, NftTable, RouteTable
from orchestrator.agent.list_store import list_files
from orchestrator.agent.pod_routes import tables_in_use
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.sections import AgentConfig
from orchestrator.daemons.agents import EGRESS_STATE, state_files, sysctls
from orchestrator.daemons.node_agent import session_sync
from orchestrator.egress import state as egress_state
from orchestrator.egress.removal import remove_egress
from orchestrator.egress.state import EgressState
from orchestrator.gateway.hosted_services import hosted_tables
from orchestrator.gateway.pod_outbound import GATEWAY_NUMBERS
from orchestrator.gateway.reply_guard import end_flows
from orchestrator.gateway.state import NODE_STATE, NodeState
from orchestrator.process import routing_state
from orchestrator.process.instance import Instance
from orchestrator.process.network_lock import lock_network
from orchestrator.process.network_managers import remove_drop_ins
from orchestrator.process.process import DONE, new_id
from orchestrator.process.routing_state import RoutingState
from orchestrator.process.state_file import StateFileError, load

_OTHER_TABLES = NftTable.WORKER_PODS, NftTable.ROUTING, NftTable.REPLIES, *NETDEV_TABLES
_HOST_STATE = AgentConfig.model_fields["state_dir"].default
"""An agent with another folder, such as a lab's, shares /etc with the host's own and must leave its drop-ins."""


async def edge(config: EdgeAgentConfig) -> int:
    """Remove an edge's tunnels, routes, nftables tables and files, and restore its sysctls."""
    return await _clean(config, {TABLE_MAIN, config.tables.main}, None)


async def node(config: NodeAgentConfig, *, resumable: bool = False) -> int:
    """Stop conntrack sync, remove a node's tunnels, routes, responder, nft tables and files, and restore sysctls.

    `resumable` is for a container that stops. Its state files stay, as over a reboot.
    """
    tables = {TABLE_MAIN, *config.tables.gateway_tables, *(egress_state.tables(config.egress) if config.egress else ())}
    tables |= {RouteTable.REPLY_GUARD, RouteTable.NO_IPV4_ROUTE}
    egress = EgressState()
    with suppress(StateFileError):  # it has the attachments that were removed while the agent was down
        egress = load(config.state_dir / EGRESS_STATE, EgressState, egress)
    code = await _clean(config, tables.union(egress.tables), ProbeNamespace(), resumable, egress)
    await session_sync(config).ensure(None)
    if not resumable:
        remove_log(config.state_dir / FOLDER)
    return code


async def _end_flows(config: AgentConfig) -> bool:
    """Return whether a gateway's table stays to guard its clients. A failure must not stop the cleanup."""
    if not isinstance(config, NodeAgentConfig):
        return False
    state = NodeState()
    with suppress(StateFileError):
        state = load(config.state_dir / NODE_STATE, NodeState, state)
    try:
        return await end_flows(config, state)
    except DataplaneError as error:
        structlog.get_logger().warning("replies to connected clients may take the home line", error=str(error))
        return False


async def _clean(
    config: AgentConfig,
    tables: set[int],
    responder: ProbeNamespace | None,
    resumable: bool = False,
    egress: EgressState | None = None,
) -> int:
    """Remove the agent's kernel state and files. Raises InstanceError if an agent is still running on this host."""
    log = structlog.get_logger()
    instance, network_lock = Instance(config.state_dir, new_id), lock_network()
    kernel = LinuxKernel(Netlink(), Nft(), sysctls(config))
    try:
        await _end_flows(config)
        rules = (await kernel.netlink.read(())).rules
        tables |= tables_in_use(rules, GATEWAY_NUMBERS) | hosted_tables(rules) | {RouteTable.ROUTING_SINK}
        ops = diff(await kernel.netlink.read(sorted(tables)), KernelState())
        for op in ops:
            log.debug("removing", what=str(op))
        await kernel.apply(ops)
        if responder is not None:
            await responder.remove(kernel.netlink)
        if await _end_flows(config):  # again, for those that began before the tunnels went
            log.warning(f"until the next boot, the table inet {NftTable.REPLIES} keeps replies off the home line")
        await kernel.nft.ensure(None)
        if egress is not None:
            await remove_egress(egress, kernel.netlink)
        ensure_proxies(set())
        for table in (f"inet {name}" for name in NFT_TABLES if name not in _OTHER_TABLES):
            await OwnedTable(table).remove()
        for table in {f"netdev {name}" for name in NETDEV_TABLES}.intersection(inventory.tables()):
            inventory.delete(table)  # a kernel may lack the family
        routes_others = guests((await kernel.netlink.read(())).links).difference(_unrouted(config))
        if kept := kernel.sysctls.keep_forwarding((4, 6) if routes_others else forwarding_at_boot()):
            log.info("IP forwarding stays on, for this host's bridges, VPNs or sysctl settings", sysctls=kept)
        for name, value in kernel.sysctls.restore().items():
            log.info("restored", sysctl=name, value=value)
            if value == "0" and name in ("net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"):
                log.warning(f"IP forwarding is off again; if Docker or a VPN needs it: sysctl {name}=1")
        await GuardTable().ensure(None)  # not before forwarding is off
        saved = () if resumable else (*state_files(config), *list_files(config.state_dir).values())
        for path in (config.bird.config_file, config.bird.announce_file, *saved):
            path.unlink(missing_ok=True)
        if not resumable and config.state_dir == _HOST_STATE:
            await remove_drop_ins()
    finally:
        await kernel.close()
        os.close(network_lock)
        instance.close()
    return DONE


def _unrouted(config: AgentConfig) -> tuple[str, ...]:
    """Return the bridges and VPN interfaces that did without forwarding before bgplb."""
    with suppress(StateFileError):
        return load(config.state_dir / routing_state.FILE, RoutingState, RoutingState()).unrouted
    return ()
