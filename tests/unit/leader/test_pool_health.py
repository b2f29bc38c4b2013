"""Each pool judges gateways by its own health check, address families and features; status says the same."""

from dataclasses import replace

import pytest

from fsm.records import NodeReport, PathFault, Precondition
from fsm.records.forwarding import Forward, PortMapping
from orchestrator.cli.status_tables import show
from orchestrator.status import view
from orchestrator.status.verdict import with_verdict
from tests.support.leader.model import KEYS, MAIL, WEB, World, group, other, settled
from tests.unit.leader.status import CHECKED, conditions, moves, settled_on_gw_a, status_verdict

DUAL = replace(WEB, addresses=(*WEB.addresses, "2001:db8:2::/64"))


async def test_health_check_failing_on_the_owner_moves_only_that_pool():
    world, leader = await settled_on_gw_a(CHECKED, MAIL)
    world.gateways["gw-a"].service = "failing"
    await world.round(leader, ticks=8)
    assert (world.state(), world.state("mail")) == (("ActiveHealthy", "gw-b"), ("ActiveHealthy", "gw-a"))
    word, text = status_verdict(world)
    assert word == "DEGRADED" and "the health check fails on gw-a" in text
    request = world.submit("move", "web", "gw-a")
    await world.round(leader)
    assert world.answer(request).answer == "gw-a is not ready: the health check fails"


@pytest.mark.parametrize("standby", ["failing", "doubtful", "unknown"])
async def test_health_check_failing_everywhere_is_an_outage_and_causes_no_move(standby):
    world, leader = await settled_on_gw_a(CHECKED)
    world.gateways["gw-a"].service, world.gateways["gw-b"].service = "failing", standby
    word, text = status_verdict(world)
    assert word == "OUTAGE" and "fails on gw-a" in text and "passes on no gateway" in text, "before any leader's turn"
    await world.round(leader, ticks=40)
    assert world.state() == ("ActiveHealthy", "gw-a") and "ServiceDown" in conditions(world)
    world.submit("gateway-drain", "gw-a")
    await world.round(leader, ticks=8)
    assert world.state() == ("ActiveHealthy", "gw-b"), "maintenance stays possible"


async def test_health_check_without_a_result_degrades_status_until_removed():
    world, leader = await settled_on_gw_a(CHECKED)
    for gateway in world.gateways.values():
        gateway.service = "unknown"
    await world.round(leader, ticks=4)
    word, text = status_verdict(world)
    assert word == "DEGRADED" and "has no result on gw-a, gw-b" in text
    leader.offer(group(), WEB)
    await world.round(leader, ticks=4)
    assert status_verdict(world)[0] == "OK"


async def test_broken_ipv6_moves_only_the_pools_that_use_it():
    world, leader = await settled_on_gw_a(DUAL, MAIL)
    world.gateways["gw-a"].ipv6 = False
    await world.round(leader, ticks=8)
    assert (world.state(), world.state("mail")) == (("ActiveHealthy", "gw-b"), ("ActiveHealthy", "gw-a"))
    assert not conditions(world, "mail")
    word, text = status_verdict(world)
    assert word == "DEGRADED" and "2 of 2 pools served" in text and "gw-a is not ready: IPv6 probes fail" in text


async def test_pool_still_fails_over_when_ipv6_is_broken_everywhere():
    world, leader = await settled_on_gw_a(DUAL)
    for gateway in world.gateways.values():
        gateway.ipv6 = False
    await world.round(leader, ticks=8)
    assert world.state() == ("ActiveHealthy", "gw-a")
    assert conditions(world) == {"FamilyDown"} and status_verdict(world)[0] == "OUTAGE"
    world.power_cut("gw-a")
    await world.round(leader, ticks=8)
    assert world.state() == ("ActiveHealthy", "gw-b")


@pytest.mark.parametrize(("feature", "standby"), [("conntrack-sync", "gw-b"), ("", None), ("of-a-later-version", None)])
async def test_failed_gateway_feature_check_makes_it_unready_only_for_pools_using_the_feature(feature, standby):
    world, leader = await settled_on_gw_a(replace(WEB, session_addresses=("10.10.0.200",)), MAIL)
    world.lan["gw-b"] = NodeReport("i-gw-b", False, (Precondition("connections", False, "why", feature),))
    await world.round(leader, ticks=4)
    assert (world.machine().standby, world.machine("mail").standby) == (None, standby)


async def test_loss_of_the_egress_fabric_does_not_move_a_pool_without_tenants():
    world, leader = await settled_on_gw_a(WEB)
    world.lan["gw-a"] = NodeReport("i-gw-a", True, lacking=("no fabric",), lacking_features={"no fabric": "egress"})
    await world.round(leader, ticks=8)
    assert world.state() == ("ActiveHealthy", "gw-a") and "no fabric" in status_verdict(world)[1]


async def test_unreachable_edge_is_an_outage_once_the_pool_owner_also_reports_it_down():
    world, leader = await settled_on_gw_a(WEB)
    world.edges["edge-1"].reachable = False
    assert status_verdict(world)[0] == "DEGRADED", "only its agent is known to be gone"
    world.lan["gw-a"] = NodeReport("i-gw-a", True, silent_edges=("edge-1",))
    await world.round(leader, ticks=8)
    word, text = status_verdict(world)
    assert word == "OUTAGE" and "0 of 1 pools served" in text and "EdgeDown: edge-1" in text
    assert "EdgeDown" in conditions(world)
    world.power_cut("gw-a")
    word, text = status_verdict(world)
    assert word == "UNKNOWN" and "1 of 1 pools unconfirmed" in text


@pytest.mark.parametrize(("host", "certain", "served"), [("gw-a", True, 1), ("gw-a", False, 2), ("gw-b", True, 2)])
async def test_forward_path_fault_is_reported_and_causes_no_move(host, certain, served):
    world, leader = await settled_on_gw_a(WEB, MAIL)
    fault = PathFault("dropped", "chain FORWARD drops it", ("192.0.2.10/32",), certain)
    world.lan[host] = NodeReport(f"i-{host}", True, faults=(fault,))
    await world.round(leader, ticks=40)
    word, text = status_verdict(world)
    assert word != "OK" and f"{served} of 2 pools served" in text and f"{host}: chain FORWARD drops it" in text
    assert world.state() == ("ActiveHealthy", "gw-a")


async def test_status_is_degraded_when_gateways_cannot_reach_each_other():
    world, _ = await settled_on_gw_a(WEB)
    world.lan = {name: NodeReport(f"i-{name}", True, lan_targets=1) for name in world.gateways}
    word, text = status_verdict(world)
    assert word == "DEGRADED" and "gateway gw-a: no host on its LAN answers" in text


@pytest.mark.parametrize("owner_returns", [True, False])
async def test_history_counts_leaving_stranded_as_a_move_only_if_the_owner_changes(owner_returns):
    world, leader = await settled()
    owner = world.state()[1]
    for name in world.gateways:
        world.power_cut(name)
    await world.round(leader, ticks=4)
    assert world.state() == ("Stranded", owner)
    world.power_on(owner if owner_returns else other(owner))
    await world.round(leader, ticks=20)
    assert moves(world) == ([] if owner_returns else [f"{owner} -> {other(owner)}"])


async def test_standby_with_a_forwarding_fault_is_skipped():
    names = ("gw-a", "gw-b", "gw-c")
    world, leader = await settled(group(*names), WEB, world=World(names))
    owner, first = world.machine().owner, world.machine().standby
    (third,) = set(names) - {owner, first}
    world.lan[first] = NodeReport(f"i-{first}", True, faults=(PathFault("dropped", "by chain FORWARD"),))
    await world.round(leader, ticks=4)
    assert world.machine().standby == third
    world.power_cut(owner)
    await world.round(leader, ticks=8)
    assert world.state() == ("ActiveHealthy", third) and world.machine().standby is None


@pytest.mark.parametrize("standby", ["failing", "drained"])
async def test_owner_with_broken_ipv6_keeps_the_pool_if_no_standby_is_eligible(standby):
    world, leader = await settled_on_gw_a(replace(DUAL, health_check=CHECKED.health_check))
    if standby == "drained":
        world.submit("gateway-drain", "gw-b")
    else:
        world.gateways["gw-b"].service = "failing"
    await world.round(leader, ticks=4)
    world.gateways["gw-a"].ipv6 = False
    await world.round(leader, ticks=8)
    assert world.state() == ("ActiveHealthy", "gw-a") and "FamilyDown" in conditions(world)


async def test_pool_with_a_failing_service_moves_to_a_degraded_standby_where_the_service_works():
    world, leader = await settled_on_gw_a(CHECKED)
    world.gateways["gw-a"].service, world.gateways["gw-b"].passes_large_packets = "failing", False
    await world.round(leader, ticks=40)
    assert world.state() == ("ActiveHealthy", "gw-b") and status_verdict(world)[0] == "DEGRADED"


@pytest.mark.parametrize(
    ("fields", "word", "reason"),
    [
        (
            {"port_mappings": (PortMapping("", "tcp", 80, 80, "192.0.2.10"),)},
            "OUTAGE",
            "has not applied",
        ),
        ({"proxy_neighbors": True}, "OUTAGE", "has not applied"),
        ({"forwards": (Forward("192.0.2.10", "tcp", 80, 80, "", 80),)}, "DEGRADED", "has no result on gw-"),
    ],
)
async def test_status_reports_agents_that_ignore_port_forwarding(fields, word, reason):
    """The model's agents apply none of these fields, and their `healthCheck` passes."""
    world, _ = await settled(group(), replace(CHECKED, **fields))
    found, text = status_verdict(world)
    assert found == word and reason in text


async def test_a_new_label_is_shown_and_changes_nothing_for_the_gateways(capsys):
    world, leader = await settled_on_gw_a(CHECKED, MAIL)
    before = dict(world.gateways["gw-a"].commands)
    leader.offer(group(), replace(CHECKED, label="My cloud"), MAIL)
    await world.round(leader, ticks=4)
    assert world.gateways["gw-a"].commands == before
    items = world.server.items
    status = view.status(items, KEYS, view.cache_from_snapshots(items, items, KEYS), revision=1, age_ms=0)
    assert {pool["name"]: pool.get("label") for pool in status["pools"]} == {"web": "My cloud", "mail": None}
    show(with_verdict(status), 0, wide=False)
    assert any(row.startswith("web ") and row.endswith("My cloud") for row in capsys.readouterr().out.splitlines())
