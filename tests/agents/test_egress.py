"""The duty towards tenants beside a gateway's own: what it lacks matters once there are tenants."""

from dataclasses import replace
from pathlib import Path

import pytest

from dataplane.conntrack.control import Status
from dataplane.model import KernelState, Link
from dataplane.nft.rules import parts_of
from dataplane.probe.lan import Reach
from fsm.places import DesiredPlace
from fsm.records import GatewayEgress, WayOut
from orchestrator.agents.node import preconditions
from orchestrator.agents.node.egress import TenantEgress
from orchestrator.agents.node.egress_state import EgressState, Outside, crowded, kernel_state, narrow, sound
from orchestrator.config.egress import Egress, TenantNetwork
from tests.agents.fakes import KEYS, change
from tests.agents.node_world import NodeWorld, gateway

FABRIC = Egress(interface="eth1", router="2001:db8:f0::1", segments="2001:db8:5000::/36", locator="2001:db8:500a::/48")
ORDER = GatewayEgress("2001:db8:5001::/48", ("198.51.100.1/32",), ("10.200.0.0/24",), {})


LAN = TenantNetwork(vpc="vpc-1", name="lan", interface="tenant1", vrf="vrf1", table=1001)


async def joined() -> bool:
    return True


async def test_a_kernel_without_segment_routing_keeps_no_pool_away_before_there_are_tenants(tmp_path: Path) -> None:
    world = NodeWorld(tmp_path)
    async with gateway(world) as answers:
        shell = answers.shell
        duty = TenantEgress(
            shell, FABRIC, lambda: None, Reach(shell.clock), Reach(shell.clock), joined, lambda: None,
            EgressState({}, {}), lambda _: None,
        )  # fmt: skip
        assert await duty.check(KernelState()) == ()
        place = DesiredPlace("node", "gw-a", "egress", "internet")
        duty.told(place, change(KEYS.desired("node", "gw-a", "egress", "internet"), ORDER, 300))
        duty.heard(None)
        found, fabric = await duty.check(KernelState())
        assert fabric.ok, "nothing is known against it"
        assert not found.ok and "2001:db8:5000::/36" in found.detail
        await duty.close()


def routes(state: EgressState, *networks: TenantNetwork, outside: Outside | None = None) -> KernelState:
    return kernel_state(FABRIC.model_copy(update={"tenants": networks}), state, outside)


def test_a_machine_that_is_gateway_and_compute_node_has_the_rules_of_both() -> None:
    found = routes(EgressState({"internet": ORDER}, {}), LAN, outside=Outside(10200, ("bgplb-e0",)))
    chains, _ = parts_of(found.nft or "")
    assert {"egress_input", "egress_output", "egress_translate", "egress_last"} <= chains.keys()
    assert "198.51.100.1" in (found.nft or ""), "else tenants' packets would leave as they are"
    assert '"tenant1"' in (found.nft or "")


def test_of_several_policies_for_one_network_the_first_counts() -> None:
    ways = {name: WayOut("vpc-1", "lan", f"2001:db8:500{name}::/48", (f"10.200.0.{name}/32",)) for name in ("2", "1")}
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
def test_what_a_lying_node_calls_its_segment_costs_only_its_own_tenants(sid: str, why: str) -> None:
    honest = {"10.200.0.1/32": "2001:db8:50c1:3e9::"}
    order = replace(ORDER, tenants={**honest, "10.200.0.2/32": sid})
    kept, faults = sound(FABRIC, {"internet": order, "other": replace(ORDER, locator="2001:db8:5002::/48")})
    assert kept["internet"].tenants == honest, why
    assert list(faults) == ["internet"]
    assert sid in faults["internet"]


def test_a_fabric_that_is_too_narrow_is_told_with_the_size_it_needs() -> None:
    fabric = KernelState(links=frozenset({Link("eth1", "veth", 1400)}))
    assert "MTU 1400, but egress.mtu is 1500" in preconditions.fabric_mtu(fabric, "eth1", 1500, True).detail
    assert preconditions.fabric_mtu(fabric, "eth1", 1400, True).ok
    assert "not to packets of 1400 bytes" in preconditions.fabric_mtu(fabric, "eth1", 1400, False).detail


def test_an_address_that_runs_out_of_ports_is_told_of_in_good_time() -> None:
    towards = "192.0.2.200 towards 198.51.100.10 port 443 (TCP)"
    assert crowded(None) == crowded(Status(ports=50_000, busiest=towards)) == ""
    warning = crowded(Status(ports=58_100, busiest=towards))
    assert warning.startswith(f"{towards} uses 90 % of its 64,512 ports")
    assert warning == crowded(Status(ports=58_900, busiest=towards)), "not told anew with each connection"


def test_a_fabric_without_room_for_segments_is_told_with_the_number_it_needs() -> None:
    config = FABRIC.model_copy(update={"tenants": (LAN,)})
    links = KernelState(links=frozenset({Link("tenant1", "veth", 1500), Link("eth1", "veth", 9000)}))
    assert "tenant1 takes packets of 1500 bytes, for which the fabric has to carry 1540" in narrow(config, links)
    assert narrow(config.model_copy(update={"mtu": 1540}), links) == ""
    assert narrow(FABRIC, links) == "", "a gateway has no tenants of its own"
