"""The leader model with egress: NetworkGateways, policies and compute nodes."""

from dataclasses import replace
from itertools import pairwise

from fsm.egress.core import current_state
from fsm.egress.table import POLICY
from fsm.egress.view import route_id
from fsm.records import (
    Attachment,
    EgressPolicySpec,
    EgressReport,
    EgressRoute,
    NetworkGatewaySpec,
)
from orchestrator.manifests.loader import Intent
from orchestrator.status.egress import policy_states
from orchestrator.status.egress_history import merged_history
from orchestrator.store.egress import policy_view
from tests.support.leader.model import KEYS, World, group, pool

ONE = NetworkGatewaySpec("one", "out-1", "2001:db8:a1::/48", ("100.64.0.0/18",))
TWO = NetworkGatewaySpec("two", "out-2", "2001:db8:a2::/48", ("100.65.0.0/18",))
POOLS = tuple(pool(each.pool, f"192.0.2.{n}/32", locator=each.locator) for n, each in enumerate((ONE, TWO), 1))
WEB, MAIL = EgressPolicySpec("team.web", "web", "lan"), EgressPolicySpec("team.mail", "mail", "lan")
KEY = KEYS.spec("NetworkEgressPolicy", WEB.name)


class PolicyWorld(World):
    """Adds compute nodes, which report only when the test says so."""

    def __init__(self):
        super().__init__()
        self.replica = self.leader()

    async def apply(self, gateways, *policies):
        self.replica.loop.intent.submit(Intent(POOLS, (group(),), network_gateways=gateways, egress_policies=policies))
        await self.round(self.replica, ticks=2)

    def route(self, policy=WEB, node="node-1"):
        return self.read(KEYS.desired("node", node, "tenant", policy.name), EgressRoute)

    async def report(self, *policies, node="node-1", **fields):
        """The node has these policies' attachments, and whichever routes it was given so far."""
        found = []
        for number, policy in enumerate(policies, 1):
            token = route_id(policy.name, route) if (route := self.route(policy, node)) else ""
            found.append(replace(Attachment(policy.vpc, "lan", f"2001:db8:c1:{number:x}::", token), **fields))
        self.put(KEYS.observed("node", node, "egress", "node"), EgressReport(tuple(found)))
        await self.round(self.replica)

    async def request(self, *words):
        name = self.submit(*words)
        await self.round(self.replica)
        return self.answer(name)

    def status(self, policy=WEB):
        self.replica.sync()
        return current_state(self.replica.cache.egress_policies()[policy.name], policy_view(self.replica.cache))

    def transitions(self):
        dump = self.dump()
        found = merged_history(dump["policies"][0], dump["machines"])
        assert {(each["event"], each["from"], each["to"]) for each in found} <= POLICY.transitions
        assert all(before["to"] == after["from"] for before, after in pairwise(found))
        assert found[-1]["to"] == self.status()[0]
        return [each["to"] for each in found]


async def active(*policies):
    site = PolicyWorld()
    await site.apply((ONE,))
    await site.round(site.replica, ticks=8)
    await site.apply((ONE,), *policies)
    await site.report(*policies)
    await site.report(*policies)
    assert policy_states(site.replica.cache) == {"ActiveHealthy": len(policies)}
    return site
