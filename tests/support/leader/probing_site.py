"""A site whose compute nodes probe their paths to the gateways."""

from dataclasses import replace

from fsm.egress.view import route_id
from fsm.records import Attachment, EgressReport, GatewayEgress
from fsm.records.egress import PathResult
from tests.support.leader.model import KEYS
from tests.support.leader.policy_site import MAIL, ONE, WEB, PolicyWorld

GATEWAYS, NODES = ("gw-a", "gw-b"), ("node-1", "node-2")


class ProbingSite(PolicyWorld):
    """Every node has both tenants' attachments. `lost` has the (node, gateway) pairs between which probes fail."""

    def __init__(self):
        super().__init__()
        self.lost, self.frozen, self.flushing, self.limited, self.results = set(), set(), False, 0, {}
        self.restarting, self.unanswered, self.collisions = set(), {}, {}

    def snat(self, gateway="gw-a", name=ONE.name):
        return self.read(KEYS.desired("node", gateway, "egress", name), GatewayEgress)

    def owner(self):
        return self.machine(ONE.pool).owner

    def standby(self):
        return next(name for name in GATEWAYS if name != self.owner())

    def run_agents(self):
        super().run_agents()
        for number, name in enumerate(GATEWAYS):
            if name not in self.frozen:
                flushed = {each: snat.release for each in (ONE.name, "renamed") if (snat := self.snat(name, each))}
                report = EgressReport(locator=f"2001:db8:e{number}::/48", flushed=flushed)
                report = replace(report, collisions=self.collisions.get(name, ()))
                self.put(KEYS.observed("node", name, "egress", "node"), report)
        for number, node in enumerate(NODES):
            attachments = tuple(
                Attachment(x.vpc, "lan", f"2001:db8:c{number}:{n}::", self._token(x, node), limited=self.limited)
                for n, x in enumerate((WEB, MAIL), 1)
            )
            report = EgressReport(attachments, locator=f"2001:db8:c{number}::/48", flushing=self.flushing)
            report = replace(report, unanswered=self.unanswered.get(node, ()), collisions=self.collisions.get(node, ()))
            self.put(KEYS.observed("node", node, "egress", "node"), replace(report, paths=self._paths(node)))

    def _token(self, policy, node):
        return route_id(policy.name, route) if (route := self.route(policy, node)) else ""

    def _paths(self, node):
        if (order := self.route(ONE, node)) is None or not self.owner() or node in self.restarting:
            return ()
        through = {each.name: each.name for each in order.probe.gateways} | {"": self.owner()}
        found = {name: "failing" if (node, x) in self.lost else "passing" for name, x in through.items()} | self.results
        return tuple(PathResult(ONE.name, name, "ipv4", result) for name, result in found.items() if result)

    async def settle(self, *policies, gateway=ONE):
        await self.apply((gateway,), *policies)
        await self.round(self.replica, ticks=12)


async def probing(gateway=ONE):
    site = ProbingSite()
    await site.settle(WEB, gateway=gateway)
    assert site.status()[0] == "ActiveHealthy"
    return site
