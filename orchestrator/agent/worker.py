"""Routes the outbound pods of a node that is not their pool's gateway to the pool's session address.

It has its own nftables table, rule priorities and routing tables, so that it can share a node with a gateway's agent.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from dataplane.conntrack.pods import delete_stale
from dataplane.diff import DeleteRoute, add_rules, delete_rules, diff
from dataplane.host.sysctl import Sysctls
from dataplane.kernel import LinuxKernel
from dataplane.model import POD_RULES, ROUTE_PROTOCOL, KernelState
from dataplane.netlink.netlink import Netlink
from dataplane.nft.pod_outbound import Hold, PodGroup, hold_rules, pod_rules
from dataplane.nft.rules import joined
from dataplane.nft.table import Nft
from fsm.numbers import Mark, NftTable, RouteTable, RulePriority, table_overlap
from orchestrator.agent import pod_routes

TABLE = NftTable.WORKER_PODS
NUMBERS = pod_routes.Numbers(tuple(RulePriority.WORKER_PODS), RouteTable.WORKER_PODS.start)
MASK = Mark.CNI_SAFE_MASK


class WorkerPods:
    """Reconciles one network namespace. It changes nothing before `apply`, and nothing when it is closed."""

    def __init__(self, namespace: str | None = None) -> None:
        self._namespace = namespace
        self._kernel = LinuxKernel(Netlink(namespace), Nft(namespace, table=TABLE), Sysctls(namespace))
        self._applied: Sequence[PodGroup] | None = None
        self._tables = {NUMBERS.sink}

    async def apply(self, groups: Sequence[PodGroup], hold: Hold | None = None) -> list[str]:
        """Steer exactly these pods, and return what keeps that from working. Raises DataplaneError or OSError.

        Without pods or a `hold`, nothing of bgplb's stays in the kernel.
        """
        if not groups and self._applied == groups:
            await self._kernel.nft.ensure(hold_rules(hold))
            return []
        kernel = self._kernel
        host = await kernel.netlink.read(())
        desired = pod_routes.routing(groups, host, NUMBERS, MASK)
        ours = {rule for rule in host.rules if rule.protocol == ROUTE_PROTOCOL}
        rules = {rule for rule in ours if rule.priority in NUMBERS.priorities}
        taken = {rule.table for rule in ours - rules}  # by a node agent on this host
        if overlap := table_overlap({route.table for route in desired.routes}, {"one from tables.first": taken}):
            desired = pod_routes.blocking_only(desired)
        self._tables = (self._tables | pod_routes.tables_in_use((*rules, *desired.rules), NUMBERS)) - taken
        routes = frozenset([route for table in self._tables for route in await kernel.netlink.routes(table)])
        changes = diff(KernelState(routes=routes), replace(desired, rules=frozenset()))
        rewritten = await kernel.nft.ensure(joined(pod_rules(groups, MASK), hold_rules(hold)))
        await kernel.apply(
            (
                *(op for op in changes if not isinstance(op, DeleteRoute)),
                *add_rules(desired.rules - rules),
                *delete_rules(rules - desired.rules),
                *(op for op in changes if isinstance(op, DeleteRoute)),
            )
        )
        if rewritten or groups != self._applied:
            await asyncio.to_thread(delete_stale, groups, self._applied or (), self._namespace)
        self._applied = groups
        if overlap:
            return [f"outbound pods need the routing tables from {NUMBERS.sink}, but {overlap}; renumber it"]
        return [f"{detail}; {fix}" for detail, fix in pod_routes.obstacles(groups, host, kernel.sysctls.read)]

    async def steered_by_gateway(self) -> set[str]:
        """Return the addresses of the pods for which a node agent on this host has its rules."""
        rules = (await self._kernel.netlink.read(())).rules
        return {x.source.partition("/")[0] for x in rules if x.source and x.blackhole and x.priority in POD_RULES}

    async def close(self) -> None:
        await self._kernel.close()
