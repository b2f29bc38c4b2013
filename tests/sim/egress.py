"""Egress in the simulation: compute nodes, NetworkGateways and policies, and the faults that concern them."""

import json
from dataclasses import replace

from dataplane.model import Link
from dataplane.probe.tenant import HOST_STATE
from fsm.records import EgressPolicySpec, NetworkGatewaySpec
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.daemons import node_agent
from orchestrator.egress.state import EgressState, kernel_state, reverse_path_sysctl
from orchestrator.gateway.state import Uplink
from tests.sim.egress_checker import EgressChecker
from tests.sim.faults import FaultContext
from tests.sim.hosts import GatewayHost
from tests.sim.installation import Installation, pool
from tests.support.agents.egress_settings import ORDER

TENANTS = (1, 2, 3)
"""Tenant N has the policy team.pN, the VPC vpc-N, the VRF vrfN and the table 1000 + N."""


def network_gateway(number):
    return NetworkGatewaySpec(f"ngw-{number}", f"p{number}", f"2001:db8:50a{number}::/48", (f"100.64.{number}.0/24",))


def policy(tenant):
    return EgressPolicySpec(f"team.p{tenant}", f"vpc-{tenant}", "lan")


class FabricHost(GatewayHost):
    """A gateway or, with `attached` tenants, a compute node. Its agent reloads a real configuration file."""

    def __init__(self, world, name, lan, attached=()):
        self.attached = set(attached)
        super().__init__(world, name, lan)

    def config(self, tenants):
        networks = [
            {"vpc": f"vpc-{n}", "name": "lan", "interface": f"tenant{n}", "vrf": f"vrf{n}", "table": 1000 + n}
            for n in sorted(tenants)
        ]
        fabric = {"interface": "fab0", "router": "2001:db8:f0::1", "segments": "2001:db8:5000::/36", "mtu": 1600}
        fabric |= {"locator": f"2001:db8:50{self.lan_address[-2:]}::/48", "tenants": networks}
        return self.settings() | {"lan": {"address": self.lan_address}, "egress": fabric}

    def boot(self):
        super().boot()
        self.flows, self.passes_tenants = set(), True
        self.kernel.add(links=[Link("fab0", "veth", 1600)])
        for tenant in TENANTS:
            self.kernel.add(links=[Link(f"tenant{tenant}", "veth", 1500, master=f"vrf{tenant}")])
            self.add_vrf(tenant)
        egress = NodeAgentConfig.model_validate(self.config(TENANTS)).egress
        names = kernel_state(egress, EgressState({"any": ORDER}), Uplink(1, ("tunnel",))).sysctls
        names = [*names, *HOST_STATE.sysctls, *(reverse_path_sysctl(f"vrf{tenant}") for tenant in TENANTS)]
        state = self.kernel.state
        self.kernel.kernel.state = replace(state, sysctls=dict.fromkeys(names, "0") | state.sysctls)

    def add_vrf(self, tenant):
        self.kernel.add(links=[Link(f"vrf{tenant}", "vrf", 65575, vrf_table=1000 + tenant)])

    def write_config(self):
        self.folder.mkdir(parents=True, exist_ok=True)
        (self.folder / "node-agent.yaml").write_text(json.dumps(self.config(self.attached)))

    async def main(self):
        self.write_config()
        config = NodeAgentConfig.model_validate(self.config(self.attached))
        return await node_agent.node_main(config, self.folder / "node-agent.yaml")


class EgressInstallation(Installation):
    """Two pools of one address each. At the start only the first has a NetworkGateway."""

    GATEWAY, CHECKER = FabricHost, EgressChecker

    def __init__(self, seed, folder, **size):
        self.seed = seed
        self.network_gateways = {1: network_gateway(1)}
        self.policies = {tenant: policy(tenant) for tenant in TENANTS}
        super().__init__(seed, folder, **size)
        self.nodes = {f"node-{n}": FabricHost(self, f"node-{n}", f"10.10.0.{20 + n}", (n, 3)) for n in (1, 2)}
        self.change({f"p{n}": pool(f"p{n}", f"{self.PUBLIC}{n}/32") for n in (1, 2)})

    @property
    def hosts(self):
        return super().hosts | self.nodes

    def publish(self):
        super().publish()
        gateways = tuple(self.network_gateways.values())
        locators = {gateway.pool: gateway.locator for gateway in gateways}
        pools = tuple(replace(each, locator=locators.get(each.name, "")) for each in self.manifests.pools)
        policies = tuple(self.policies.values())
        self.manifests = replace(self.manifests, pools=pools, network_gateways=gateways, egress_policies=policies)


def _node(context: FaultContext) -> FabricHost:
    return context.world.nodes[context.victim or context.random.choice(list(context.world.nodes))]


def _tenant(context: FaultContext) -> int:
    return 1 if context.victim else context.random.choice(TENANTS)


def _toggle(world, manifests, number, make) -> None:
    if manifests.pop(number, None) is None:
        manifests[number] = make(number)
    world.publish()


def toggle_policy(context: FaultContext) -> None:
    _toggle(context.world, context.world.policies, _tenant(context), policy)


def toggle_network_gateway(context: FaultContext) -> None:
    _toggle(context.world, context.world.network_gateways, context.random.choice((1, 2)), network_gateway)


def add_network_gateway(context: FaultContext) -> None:
    context.world.network_gateways[2] = network_gateway(2)
    context.world.publish()


def reassign(context: FaultContext) -> None:
    add_network_gateway(context)
    name, target = policy(_tenant(context)).name, f"ngw-{context.random.choice((1, 2, 2))}"
    context.after_random_delay(0.5, 3.0, lambda: context.world.submit("egress-reassign", name, target))


def toggle_attachment(context: FaultContext) -> None:
    node = _node(context)
    node.attached ^= {_tenant(context)}
    node.write_config()


def delete_vrf(context: FaultContext) -> None:
    node, tenant = _node(context), _tenant(context)
    node.kernel.kernel._delete_link(f"vrf{tenant}")
    context.after_random_delay(6.0, 9.0, lambda: node.add_vrf(tenant))


def kill_compute_agent(context: FaultContext) -> None:
    node = _node(context)
    node.kill()
    context.after_random_delay(2.0, 8.0, node.start)


def replace_policy(context: FaultContext) -> None:
    """Delete a policy, and a little later create another, which would get the same inner address."""
    world, tenant = context.world, _tenant(context)
    for each in (tenant, tenant % len(TENANTS) + 1):
        world.policies.pop(each, None)
    world.publish()

    def create(number):
        world.policies[number] = policy(number)
        world.publish()

    context.after_random_delay(0.5, 3.0, lambda: create(tenant % len(TENANTS) + 1))
    context.after_random_delay(3.0, 6.0, lambda: create(tenant))


def drop_tenants_packets(context: FaultContext) -> None:
    """A firewall on a gateway or compute node drops them for a while."""
    world = context.world
    host = context.random.choice([*world.gateways.values(), *world.nodes.values()])
    host.passes_tenants = False
    context.after_random_delay(4.0, 9.0, lambda: setattr(host, "passes_tenants", True))


def reboot_compute_node(context: FaultContext) -> None:
    node = _node(context)
    node.cut_power()
    context.after_random_delay(1.0, 8.0, node.power_on)


def partition_compute_node(context: FaultContext) -> None:
    line = _node(context).line
    line.cut = True
    context.after_random_delay(1.0, 8.0, lambda: setattr(line, "cut", False))


EGRESS_STEPS = {
    step.__name__: step
    for step in (
        toggle_policy, toggle_network_gateway, add_network_gateway, reassign, toggle_attachment, delete_vrf,
        kill_compute_agent, reboot_compute_node, partition_compute_node, replace_policy, drop_tenants_packets,
    )
}  # fmt: skip
