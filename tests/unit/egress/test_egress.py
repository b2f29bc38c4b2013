"""A gateway's egress controller: its failed preconditions count only once there are tenants."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from dataplane.model import KernelState, Link
from dataplane.nft.rules import outline_of
from dataplane.probe.lan import LanProbe
from dataplane.sync.control import SyncStatus
from fsm.keys import DesiredKey
from fsm.records import EgressRoute
from orchestrator.config.egress import TenantNetwork
from orchestrator.egress.controller import TenantEgress
from orchestrator.egress.requests import egress_source
from orchestrator.egress.state import (
    EgressState,
    kernel_state,
    mtu_warning,
    port_usage_warning,
    validate_gateways,
)
from orchestrator.gateway import preconditions
from orchestrator.gateway.state import Uplink
from tests.support.agents.egress_settings import FABRIC, LAN, ORDER
from tests.support.agents.fakes import KEYS, change
from tests.support.agents.node_world import FakeLanProbe, NodeWorld, gateway


async def joined() -> bool:
    return True


async def test_missing_srv6_support_affects_readiness_only_with_tenants(tmp_path: Path) -> None:
    world = NodeWorld(tmp_path)
    async with gateway(world) as answers:
        shell = answers.runtime
        duty = TenantEgress(
            shell, FABRIC, lambda: None, LanProbe(shell.clock), LanProbe(shell.clock), joined, lambda: None,
            EgressState({}, {}), lambda _: None,
        )  # fmt: skip
        assert await duty.check(KernelState()) == ()
        place = DesiredKey("node", "gw-a", "egress", "internet")
        duty.on_update(place, change(KEYS.desired("node", "gw-a", "egress", "internet"), ORDER, 300))
        duty.on_batch_end(None)
        found, fabric = await duty.check(KernelState())
        assert fabric.ok, "nothing is known against it"
        assert not found.ok and "2001:db8:5000::/36" in found.detail
        await duty.close()


async def test_a_restarted_agent_reports_no_fabric_fault_before_it_knows_of_one(tmp_path: Path) -> None:
    async with gateway(NodeWorld(tmp_path)) as answers:
        probe = FakeLanProbe(watched=[FABRIC.router], has_enough_samples=False)
        restarted = TenantEgress(
            answers.runtime, FABRIC, lambda: None, probe, FakeLanProbe(), joined, lambda: None,
            EgressState({"internet": ORDER}, {}), lambda _: None,
        )  # fmt: skip
        probe.now()
        probe.has_enough_samples = True
        probe.now(FABRIC.router)
        assert restarted.impairments() == ()
        probe.now()
        probe.now(FABRIC.router)
        assert restarted.impairments() == ("the fabric's router has no session with this gateway",)


async def test_a_removed_attachment_stays_isolated_while_its_tenant_can_send(tmp_path: Path) -> None:
    vrf, port = Link(LAN.vrf, "vrf", 1500, vrf_table=LAN.table), Link(LAN.interface, "veth", 1500, master=LAN.vrf)

    async def isolated(egress: TenantEgress, *links: Link) -> set[str]:
        egress.runtime.kernel.netlink.read = AsyncMock(return_value=KernelState(links=frozenset(links)))
        await egress.prepare()
        found = egress.desired_state().kernel.routes
        return {route.prefix for route in found if (route.table, route.kind) == (LAN.table, "unreachable")}

    async with gateway(NodeWorld(tmp_path)) as answers:
        shell = answers.runtime
        restarted = TenantEgress(
            shell, FABRIC, lambda: None, LanProbe(shell.clock), LanProbe(shell.clock), joined, lambda: None,
            EgressState({}, {}, tables=(LAN.table,)), lambda _: None,
        )  # fmt: skip
        assert await isolated(restarted, vrf, port) == {"0.0.0.0/0", "::/0"}
        assert await isolated(restarted, vrf, replace(port, up=False)) == await isolated(restarted) == set()
        await restarted.close()


def routes(state: EgressState, *networks: TenantNetwork, outside: Uplink | None = None) -> KernelState:
    return kernel_state(FABRIC.model_copy(update={"tenants": networks}), state, outside)


def test_combined_gateway_and_compute_node_gets_both_rule_sets() -> None:
    found = routes(EgressState({"internet": ORDER}, {}), LAN, outside=Uplink(10200, ("bgplb-e0",)))
    chains = outline_of(found.nft or "").hooks
    assert {"egress_input", "egress_output", "egress_translate", "egress_last"} <= chains.keys()
    assert "198.51.100.1" in (found.nft or ""), "else tenants' packets would leave as they are"
    assert '"tenant1"' in (found.nft or "")


def test_first_egress_policy_wins_for_a_shared_network() -> None:
    ways = {
        name: EgressRoute("vpc-1", "lan", f"2001:db8:500{name}::/48", (f"10.200.0.{name}/32",)) for name in ("2", "1")
    }
    found = routes(EgressState({}, ways), LAN)
    (default,) = [route for route in found.routes if route.table == LAN.table and route.kind == "unicast"]
    assert default.encap == "seg6 2001:db8:5001:4::"


@pytest.mark.parametrize(
    ("sid", "why"),
    [
        ("2001:db8:5001:4::", "a gateway's own: in circles"),
        ("2001:db8:9::1", "not in the fabric"),
        ("fe80::1", "nowhere"),
    ],
)
def test_invalid_sid_from_a_node_affects_only_its_own_tenants(sid: str, why: str) -> None:
    honest = {"10.200.0.1/32": "2001:db8:50c1:3e9::"}
    order = replace(ORDER, tenants={**honest, "10.200.0.2/32": sid})
    kept, faults = validate_gateways(FABRIC, {"internet": order, "other": replace(ORDER, locator="2001:db8:5002::/48")})
    assert kept["internet"].tenants == honest, why
    assert list(faults) == ["internet"]
    assert sid in faults["internet"]


def test_fabric_mtu_check_reports_the_required_size() -> None:
    fabric = KernelState(links=frozenset({Link("eth1", "veth", 1400)}))
    assert "MTU 1400, but egress.mtu is 1500" in preconditions.check_fabric_mtu(fabric, "eth1", 1500, True).detail
    assert preconditions.check_fabric_mtu(fabric, "eth1", 1400, True).ok
    assert "not to packets of 1400 bytes" in preconditions.check_fabric_mtu(fabric, "eth1", 1400, False).detail


def test_snat_port_exhaustion_is_warned_of_early() -> None:
    towards = "192.0.2.200 towards 198.51.100.10 port 443 (TCP)"
    assert port_usage_warning(None) == port_usage_warning(SyncStatus(ports=50_000, busiest=towards)) == ""
    warning = port_usage_warning(SyncStatus(ports=58_100, busiest=towards))
    assert warning.startswith(f"{towards} uses 90 % of its 64,512 ports")
    assert warning == port_usage_warning(SyncStatus(ports=58_900, busiest=towards)), (
        "not reported again with each connection"
    )


def test_fabric_mtu_too_small_for_srv6_headers_is_reported() -> None:
    config = FABRIC.model_copy(update={"tenants": (LAN,)})
    links = KernelState(links=frozenset({Link("tenant1", "veth", 1500), Link("eth1", "veth", 9000)}))
    assert "tenant1 takes packets of 1500 bytes, for which the fabric has to carry 1540" in mtu_warning(config, links)
    assert mtu_warning(config.model_copy(update={"mtu": 1540}), links) == ""
    assert mtu_warning(FABRIC, links) == "", "a gateway has no tenants of its own"


def test_egress_without_its_rules_has_no_srv6_route() -> None:
    other = TenantNetwork(vpc="vpc-2", name="lan", interface="tenant2", vrf="vrf2", table=1002)
    networks = {"1": "vpc-1", "2": "vpc-1", "3": "vpc-2"}
    ways = {n: EgressRoute(vpc, "lan", "2001:db8:5001::/48", (f"10.200.0.{n}/32",)) for n, vpc in networks.items()}
    state, uplink = EgressState({"internet": ORDER}, ways), Uplink(10200, ("bgplb-e0",))
    config = FABRIC.model_copy(update={"tenants": (LAN, other)})
    source = egress_source(config, state, lambda *parts: kernel_state(*parts, uplink))
    named = {each.subject: each for each in source.requests}

    def exits(*left_out: str) -> set[int | str]:
        kernel = source.without({named[each] for each in left_out})
        assert {route.table for route in kernel.routes if route.kind == "unreachable"} == {1001, 1002}
        encapsulating = [(route.table, *route.encap.split()) for route in kernel.routes if route.encap]
        return {table if kind == "seg6" else action for table, kind, action, *_ in encapsulating}

    assert exits() == {1001, 1002, "End.DT46", "End.DX4"}
    assert exits("the policy 1") == {1002, "End.DT46", "End.DX4"}
    assert exits("the NetworkGateway internet") == {1001, 1002, "End.DT46"}
    assert exits("") == {"End.DX4"}, "without the isolation of tenants, it is only a gateway"
    assert not any(rule.to == FABRIC.segments for rule in source.without({named[""]}).rules)
