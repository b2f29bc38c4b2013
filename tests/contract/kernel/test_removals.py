"""On a real kernel, removals of our objects are reported at once with the responsible process, and can be repaired."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace

import pytest

from dataplane.diff import DeleteRoute
from dataplane.kernel import LinuxKernel
from dataplane.model import Address, KernelState, Link, Route, Rule
from dataplane.netlink.removals import Removal, RemovalMonitor
from dataplane.nft.rules import EdgeRules
from dataplane.probe.responder import ProbeNamespace
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway import state as node_state
from orchestrator.gateway.state import NodeState
from tests.support.agents.fakes import make_tunnel_config
from tests.support.kernel.namespaces import inside, ip, need, wire
from tests.support.waiting import eventually

TABLE, DEVICE = 10077, "bgplb-e0"
POOLS = ("192.0.2.0/26", "2001:db8:2::/64")
DESIRED = KernelState(
    links=frozenset({Link(DEVICE, "veth", 1400, "bgplb:edge-1")}),
    addresses=frozenset({Address(DEVICE, "10.77.0.1/31"), Address(DEVICE, "fd77::1/127")}),
    routes=frozenset(
        {Route("192.0.2.0/26", 254, DEVICE), Route("0.0.0.0/0", TABLE, DEVICE), Route("::/0", TABLE, DEVICE)}
    ),
    rules=frozenset({Rule("ipv4", 10077, TABLE, fwmark=1), Rule("ipv6", 10077, TABLE, fwmark=1)}),
    sysctls={"net.ipv4.ip_forward": "1", "net.ipv6.conf.all.forwarding": "1"},
)
RULES = EdgeRules((DEVICE,), 1400).ruleset()


@dataclass
class RemovalHarness:
    """A converged namespace, and the removals reported since."""

    namespace: str
    kernel: LinuxKernel
    reported: list[Removal] = field(default_factory=list)

    def run(self, *command: str) -> None:
        done = inside(self.namespace, *command)
        assert done.returncode == 0, done.stderr

    async def state(self) -> tuple[KernelState, str | None]:
        return await self.kernel.netlink.read([254, TABLE]), await self.kernel.nft.read()


@pytest.fixture
async def harness(namespace: str) -> AsyncIterator[RemovalHarness]:
    need("nft")
    wire(namespace, DEVICE, "other0")
    ip("-n", namespace, "link", "set", DEVICE, "mtu", "1400", "alias", "bgplb:edge-1")
    made = RemovalHarness(namespace, LinuxKernel.of(namespace))
    assert await made.kernel.restore(DESIRED, [254, TABLE])
    await made.kernel.nft.ensure(RULES)
    removals = RemovalMonitor("bgplb-", namespace)
    removals.start(made.reported.append)
    yield made
    removals.close()
    await made.kernel.close()


LOSSES = {
    "a route": ("ip", "route", "flush", "proto", "77"),
    "a policy rule": ("ip", "rule", "flush"),
    "a policy rule of IPv6": ("ip", "-6", "rule", "flush"),
    "an address": ("ip", "addr", "flush", "dev", DEVICE),
    f"interface {DEVICE}": ("ip", "link", "set", DEVICE, "down"),
    "an nftables rule": ("nft", "flush", "ruleset"),
    "forwarding": ("sysctl", "-qw", "net.ipv4.ip_forward=0"),
    "forwarding of IPv6": ("sysctl", "-qw", "net.ipv6.conf.all.forwarding=0"),
}


@pytest.mark.parametrize("what", LOSSES)
async def test_removed_kernel_object_is_reported_and_restored(harness: RemovalHarness, what: str) -> None:
    before = await harness.state()
    sysctls = harness.kernel.sysctls.read(DESIRED.sysctls)
    harness.run(*LOSSES[what])
    await eventually(lambda: harness.reported, "a removal", 30)
    assert harness.reported[0].what == what.removesuffix(" of IPv6")
    assert not harness.reported[0].is_own
    missing = await harness.kernel.restore(DESIRED, [254, TABLE])
    assert await harness.kernel.nft.ensure(RULES) or missing
    assert await harness.state() == before
    assert harness.kernel.sysctls.read(DESIRED.sysctls) == sysctls
    assert not await harness.kernel.restore(DESIRED, [254, TABLE])


async def test_a_route_that_this_process_deletes_is_reported_as_its_own(harness: RemovalHarness) -> None:
    await harness.kernel.netlink.change_routes([DeleteRoute(route) for route in DESIRED.routes])
    await eventually(lambda: len(harness.reported) == len(DESIRED.routes), "the removals", 30)
    assert set(harness.reported) == {Removal("a route", is_own=True)}


async def test_gateway_restores_its_routes_to_the_edge_after_a_main_table_flush(harness: RemovalHarness) -> None:
    """bgplb does not restore the host's own routes, but its routes must not wait for those or for a new address."""
    tunnel_config = make_tunnel_config("node", "gw-a", POOLS)
    config = NodeAgentConfig.model_validate(
        {"name": "gw-a", "etcd": {"endpoints": ["http://127.0.0.1:1"]}, "lan": {"address": "10.10.0.11"}}
    )
    wanted = replace(
        node_state.kernel_state(config, NodeState(tunnel_config), ProbeNamespace(), False), links=DESIRED.links
    )
    await harness.kernel.restore(wanted, [254, TABLE])
    harness.run("ip", "route", "flush", "table", "main")
    harness.run("ip", "-6", "route", "flush", "table", "main")
    await eventually(lambda: harness.reported, "a removal", 30)
    await harness.kernel.restore(wanted, [254, TABLE])
    for end in (tunnel_config.tunnels[0].edge_ipv4, tunnel_config.tunnels[0].edge_ipv6):
        assert f"dev {DEVICE}" in inside(harness.namespace, "ip", "route", "get", end).stdout


async def test_nftables_removal_names_the_responsible_process(harness: RemovalHarness) -> None:
    harness.run("nft", "delete", "table", "inet", "bgplb")
    await eventually(lambda: harness.reported, "a removal", 30)
    assert harness.reported[0].by.startswith("nft (process ")


async def test_missing_link_does_not_block_restoring_other_objects(harness: RemovalHarness) -> None:
    harness.run("ip", "link", "del", DEVICE)
    await eventually(lambda: Removal(f"interface {DEVICE}") in harness.reported, "the interface", 30)
    harness.run("ip", "rule", "flush")
    assert await harness.kernel.restore(DESIRED, [254, TABLE])
    assert (await harness.state())[0].rules >= {rule for rule in DESIRED.rules if rule.family == "ipv4"}
    assert await harness.kernel.restore(DESIRED, [254, TABLE]), "the interface is still missing"


async def test_changes_to_foreign_kernel_objects_are_not_reported(harness: RemovalHarness) -> None:
    for command in (
        ("ip", "route", "add", "198.51.100.0/24", "dev", "other0"),
        ("ip", "route", "del", "198.51.100.0/24"),
        ("ip", "rule", "add", "priority", "900", "lookup", "900"),
        ("ip", "rule", "del", "priority", "900"),
        ("ip", "addr", "add", "198.51.100.1/32", "dev", "other0"),
        ("ip", "addr", "del", "198.51.100.1/32", "dev", "other0"),
        ("ip", "link", "add", "foreign0", "type", "veth"),
        ("ip", "link", "del", "foreign0"),
        ("ip", "link", "add", "bgplb-e1", "type", "veth"),  # as an agent begins to make one
        ("nft", "add", "table", "inet", "bgplb2"),
        ("nft", "delete", "table", "inet", "bgplb2"),
    ):
        harness.run(*command)
    await harness.kernel.nft.apply(EdgeRules((DEVICE,), 1300).ruleset())
    await asyncio.sleep(0.1)
    assert harness.reported == []


async def test_default_policy_rules_are_not_restored_on_a_host_with_custom_rules(harness: RemovalHarness) -> None:
    harness.run("ip", "rule", "add", "priority", "900", "lookup", "main")
    harness.run("ip", "rule", "del", "priority", "32766")
    await eventually(lambda: harness.reported, "a removal", 30)
    assert not await harness.kernel.restore(replace(DESIRED, rules=frozenset()), [254, TABLE])
