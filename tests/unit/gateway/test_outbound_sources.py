"""How a gateway keeps the rules and flows of its outbound hosts in step with its pools and tunnels."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from dataplane.model import KernelState
from dataplane.nft.outbound import OutboundPool, outbound_rules
from fsm.records.outbound import SourceNat
from orchestrator.gateway.outbound import OutboundSources, policy_rules
from tests.support.agents.flow_table import flow, flow_table

HOST, POOL, OTHER_POOL, INTERNET = "192.168.1.20", "192.0.2.1", "192.0.2.2", "198.51.100.9:80"
MAIL = OutboundPool((SourceNat(f"{HOST}/32", POOL),), ("203.0.113.0/24",), ("192.168.1.2",))
WHOLE_LAN = OutboundPool((SourceNat("192.168.1.0/24", OTHER_POOL),), (), ())


@pytest.fixture
def gateway():
    made = Mock(state=SimpleNamespace(lan_device="saved0", mask=0), uplink=lambda: None, lan=Mock(device=str))
    made.runtime = Mock(reconciler=AsyncMock(), clock=Mock(now=lambda: 0), problems=Mock(capture=nullcontext))
    made.sources = OutboundSources(Mock(marks=Mock(mask=0xF00)), made)
    return made


async def prepare(gateway, **pools):
    gateway.state.pools = {
        name: SimpleNamespace(outbound=pool.sources, outbound_excluded=pool.excluded, floating_addresses=pool.next_hops)
        for name, pool in pools.items()
    }
    await gateway.sources.prepare()
    return gateway.sources.desired_state().kernel


def rules(lan, table, tunnels, mask):
    return KernelState(rules=frozenset(policy_rules([MAIL], lan, table)), nft=outbound_rules([MAIL], tunnels, mask))


async def test_the_rules_hold_before_a_tunnel_exists_and_are_written_once_for_each_change(gateway):
    assert await prepare(gateway, mail=MAIL) == rules("saved0", 0, [], 0xF00)
    gateway.uplink = lambda: SimpleNamespace(table=100, tunnels=["t0"])
    gateway.lan.device, gateway.state.mask = lambda: "lan0", 0xF000
    for _ in range(2):
        assert await prepare(gateway, mail=MAIL) == rules("lan0", 100, ["t0"], 0xF000)
    assert await prepare(gateway) == KernelState()
    assert gateway.runtime.reconciler.ensure_rules.await_count == 3


async def test_without_a_lan_interface_only_nftables_guards_the_hosts(gateway):
    gateway.state.lan_device = ""
    assert await prepare(gateway, mail=MAIL) == KernelState(nft=outbound_rules([MAIL], [], 0xF00))


async def test_refused_nftables_rules_leave_the_policy_rules_that_block_the_hosts(gateway):
    kernel = await prepare(gateway, mail=MAIL)
    source = gateway.sources.desired_state().rules
    assert [request.addresses for request in source.requests] == [(POOL,)]
    assert source.without(source.requests) == KernelState(rules=kernel.rules)


async def test_adding_and_removing_a_host_ends_only_its_flows_with_the_wrong_address(gateway, monkeypatch):
    source = f"{HOST}:5000"
    unaffected = {flow(source, target) for target in ("10.1.0.1:80", "203.0.113.9:80", "233.252.0.1:80")}
    unaffected |= {flow("172.17.0.2:5000", INTERNET, snat="192.168.1.1:5000"), flow(f"{POOL}:5000", INTERNET)}
    right, wrong = (flow(source, INTERNET, snat=f"{address}:5000") for address in (POOL, OTHER_POOL))
    table = flow_table(monkeypatch, *unaffected, right, wrong, flow(source, INTERNET))
    await prepare(gateway, mail=MAIL)
    await gateway.sources.after_apply()
    assert table == {*unaffected, right}
    await prepare(gateway)
    await gateway.sources.after_apply()
    assert table == unaffected


async def test_a_later_sweep_ends_unanswered_flows_by_the_longest_prefix(gateway, monkeypatch):
    table = flow_table(monkeypatch)
    await prepare(gateway, lan=WHOLE_LAN, mail=MAIL)
    await gateway.sources.after_apply()
    right, wrong = (flow(f"{HOST}:1", INTERNET, snat=f"{address}:1", answered=False) for address in (POOL, OTHER_POOL))
    table |= {right, wrong, answered := flow(f"{HOST}:2", INTERNET)}
    gateway.runtime.clock.now = lambda: 60
    await gateway.sources.after_apply()
    assert table == {right, answered}


async def test_a_flow_from_an_exposed_port_keeps_the_address_of_its_own_pool(gateway, monkeypatch):
    exposed, wrong = (flow(f"{HOST}:{port}", INTERNET, snat=f"{OTHER_POOL}:{port}") for port in (5060, 5061))
    table = flow_table(monkeypatch, exposed, wrong)
    gateway.sources = OutboundSources(Mock(marks=Mock(mask=0xF00)), gateway, lambda each: each == exposed)
    await prepare(gateway, mail=MAIL)
    await gateway.sources.after_apply()
    assert table == {exposed}
