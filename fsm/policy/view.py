"""Inputs of the egress policy state machine: NetworkGateways, pools, agent reports."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b

from fsm.keys import DesiredKey
from fsm.policy import srv6
from fsm.records import (
    Attachment,
    EgressPolicySpec,
    EgressReport,
    EgressRoute,
    NetworkGatewaySpec,
    NodeReport,
    PoolRecord,
    TenantSlot,
)


def display_name(key: str) -> str:
    """Turn a policy's name in etcd, NAMESPACE.NAME, into NAMESPACE/NAME."""
    return key.replace(".", "/", 1)


def route_id(policy: str, route: EgressRoute) -> str:
    """Return the hash by which a compute node reports an egress route as installed.

    It is short because one status report can hold thousands.
    """
    return _digest(policy) + _digest(" ".join((route.locator, *route.inner)))


def belongs_to(token: str, policy: str) -> bool:
    """Return whether `token`, a route hash from a compute node, is for a current or outdated route of this policy."""
    return token.startswith(_digest(policy))


@lru_cache(maxsize=65536)
def _digest(text: str) -> str:
    return blake2b(text.encode(), digest_size=4).hexdigest()


@lru_cache(maxsize=65536)
def _host_prefixes(blocks: tuple[str, ...], index: int) -> tuple[str, ...]:
    return tuple(f"{address}/{128 if ':' in address else 32}" for address in srv6.inner_addresses(blocks, index))


class Attachments:
    """An index of which tenant networks are attached to which compute nodes, built from the node agents' reports.

    A report expires with its agent's etcd lease.
    """

    def __init__(self, reports: Mapping[str, EgressReport]) -> None:
        self.reports = dict(reports)
        self._nodes: dict[tuple[str, str], dict[str, Attachment]] = {}
        for node, report in sorted(reports.items()):
            for attachment in report.attachments:
                self._nodes.setdefault((attachment.vpc, attachment.name), {})[node] = attachment

    def of(self, vpc: str, name: str) -> Mapping[str, Attachment]:
        """Return the reported attachments of the tenant network `name` in `vpc`, by compute node."""
        return self._nodes.get((vpc, name), {})


@dataclass(frozen=True, slots=True)
class PolicyView:
    """A snapshot of NetworkGateways, pools and agent reports, against which all egress policies are evaluated.

    `desired` is the nodes' desired egress state as stored in etcd.
    """

    gateways: Mapping[str, NetworkGatewaySpec]
    pools: Mapping[str, PoolRecord]
    attachments: Attachments
    desired: Mapping[DesiredKey, object]
    agent_reports: Mapping[tuple[str, str], object]

    def route(self, policy: EgressPolicySpec, node: str) -> EgressRoute | None:
        """Return the egress route that the policy needs on `node`; None if the tenant has no source address there."""
        gateway, slot = self.gateways.get(policy.gateway), policy.places.get(node)
        if gateway is None or slot is None or not (inner := _host_prefixes(gateway.inner, slot.number)):
            return None
        return EgressRoute(policy.vpc, policy.attachment, gateway.locator, inner)

    def is_published(self, policy: EgressPolicySpec, node: str) -> bool:
        """Return whether the egress route stored in etcd for `node` equals the one that the policy now needs there."""
        return self.desired.get(DesiredKey("node", node, "tenant", policy.name)) == self.route(policy, node)

    def confirmation(self, policy: EgressPolicySpec, node: str) -> tuple[bool, str]:
        """Return (confirmed, error): whether `node` reports the policy's route, and why it cannot install or use it."""
        attachment = self.attachments.of(policy.vpc, policy.attachment).get(node)
        route = self.route(policy, node)
        if attachment is None or route is None:
            return False, ""
        if attachment.route is None:  # an older agent, which checks all of its routes in one precondition
            report = self.agent_reports.get(("node", node))
            checks = [p for p in report.preconditions if p.name == "egress"] if isinstance(report, NodeReport) else []
            return (checks[0].ok and self.is_published(policy, node), checks[0].detail) if checks else (False, "")
        if error := attachment.error or self.attachments.reports[node].error:
            return False, error
        if attachment.route and not belongs_to(attachment.route, policy.name):
            return False, "another policy already routes this attachment; delete one of them"
        return attachment.route == route_id(policy.name, route), ""


class InnerAddressAllocator:
    """Allocates the source addresses that tenants' outbound packets use between compute node and gateway.

    Each is an index into the CIDR blocks in `NetworkGatewaySpec.inner`. An instance is valid for one reconcile pass
    over the policies.
    """

    def __init__(self, policies: Iterable[EgressPolicySpec]) -> None:
        self._holders: dict[tuple[str, int], tuple[str, str] | None] = {}
        self._next: dict[str, int] = {}
        for policy in policies:
            for node, slot in policy.places.items():
                self._holders[policy.gateway, slot.number] = policy.name, node
            for retired in policy.retired:
                self._holders.setdefault((retired.gateway, retired.number), None)

    def allocate_slots(self, policy: EgressPolicySpec, view: PolicyView) -> dict[str, TenantSlot]:
        """Map each compute node that hosts the policy's tenant network to its source address index and reply SRv6 SID.

        Missing addresses are allocated; a node is omitted if none is free. A node whose agent has stopped reporting
        keeps its address, because tenant traffic does not depend on the agent.
        """
        gateway = view.gateways[policy.gateway]
        slots = {node: slot for node, slot in policy.places.items() if node not in view.attachments.reports}
        for node, attachment in view.attachments.of(policy.vpc, policy.attachment).items():
            holder, slot = (policy.name, node), policy.places.get(node)
            if slot and view.route(policy, node) and self._holders.get((gateway.name, slot.number)) == holder:
                slots[node] = TenantSlot(slot.number, attachment.sid)
            elif (index := self._allocate(gateway, holder)) is not None:
                slots[node] = TenantSlot(index, attachment.sid)
        return slots

    def _allocate(self, gateway: NetworkGatewaySpec, holder: tuple[str, str]) -> int | None:
        index = self._next.get(gateway.name, 0)
        while (gateway.name, index) in self._holders:
            index += 1
        self._next[gateway.name] = index
        if not _host_prefixes(gateway.inner, index):
            return None
        self._holders[gateway.name, index] = holder
        return index
