"""The leader keeps the gateways' LANs, tells the agents, and shows them in the status."""

from dataclasses import replace

from fsm.records import AgentRecord, EdgeGatewaySpec, NodeReport, StandbyAnswer, SyncReport, TunnelConfig
from fsm.records.lans import TELLS_LAN, LanEvidence, SurveyResult
from orchestrator.cli.status_tables import _print_gateways
from tests.support.leader.model import KEYS, WEB, World, group, key_of, settled
from tests.unit.leader.status import status

NAMES, ROUTER = ("gw-a", "gw-b", "gw-c"), "10.10.0.254"
SESSION_POOL = replace(WEB, lan="gw-a", session_addresses=("10.10.0.200",))


def start(world, name, router, **evidence):
    address = f"10.10.0.{NAMES.index(name) + 1}"
    record = AgentRecord(name, "node", f"i-{name}", "1", key_of(name), address, (TELLS_LAN,), sync_certificate="AAAA")
    world.put(KEYS.agent("node", name), record)
    evidence = {"remembered": "gw-a" if router == 1 else ""} | evidence  # so that the first house needs no survey
    found = LanEvidence("1", ("10.10.0.0/24",), (f"02:00:00:00:00:0{router}",) if router else (), **evidence)
    world.lan[name] = NodeReport(f"i-{name}", True, (), 1, 1, lan_answering=(ROUTER,), standby_query="q", lan=found)


def config(world, name, role="node"):
    return world.read(KEYS.desired(role, name, "group", group().name), TunnelConfig)


def answer(world, name):
    return world.read(KEYS.desired("node", name, "standby", "answer"), StandbyAnswer)


def lans(world):
    stored = world.read(KEYS.spec("EdgeGateway", group().name), EdgeGatewaySpec)
    return {lan.name: lan.gateways for lan in stored.lans}


async def survey(world, leader):
    """Let every gateway finish the survey without hearing another."""
    await world.round(leader, ticks=3)
    for name in NAMES:
        report, result = world.lan[name], SurveyResult(config(world, name).lan_survey.id, name, done=True)
        world.lan[name] = replace(report, lan=replace(report.lan, survey=result))
    await world.round(leader, ticks=8)


async def third_gateway(router, **evidence):
    world = World(NAMES)
    for name in NAMES[:2]:
        start(world, name, 1)
    start(world, "gw-c", router, **evidence)
    return await settled(group(*NAMES), SESSION_POOL, world=world)


async def test_one_router_needs_no_survey_and_shows_no_column(capsys):
    world, _ = await third_gateway(1)
    assert lans(world) == {"gw-a": NAMES}
    assert {(config(world, x).lan_survey, config(world, x).lans, answer(world, x).note) for x in NAMES} == {
        (None, (), "")
    }
    _print_gateways(status(world)["gateways"], wide=False, local=False)
    assert "LAN" not in capsys.readouterr().out


async def test_a_second_house_gets_no_peers_and_is_named(capsys):
    world, leader = await third_gateway(2)
    assert answer(world, "gw-c").missing == "its LAN is not known: it is looking for the other gateways"
    assert "warnings" not in status(world)
    await survey(world, leader)
    assert [config(world, name).lan_peers for name in NAMES] == [("10.10.0.2",), ("10.10.0.1",), ()]
    assert [[peer.name for peer in config(world, name).sync_peers] for name in NAMES] == [["gw-b"], ["gw-a"], []]
    assert config(world, "edge-1", "edge").lans == (NAMES[:2], NAMES[2:])
    assert not any(config(world, name).lan_survey for name in NAMES)
    assert "on the LAN gw-c, apart from gw-a, gw-b" in answer(world, "gw-c").note
    _print_gateways(status(world)["gateways"], wide=False, local=False)
    rows = [line.split()[:2] for line in capsys.readouterr().out.splitlines() if line.strip()]
    assert rows == [["GATEWAY", "LAN"], ["gw-a", "gw-a"], ["gw-b", "gw-a"], ["gw-c", "gw-c"]]


async def test_the_other_house_is_no_witness_that_a_lan_works():
    world, leader = await third_gateway(2)
    await survey(world, leader)
    owner = world.machine().owner
    for name in NAMES[:2]:
        world.lan[name] = replace(world.lan[name], lan_reached=0, lan_answering=(), lan_missed=(ROUTER,))
    await world.round(leader, ticks=8)
    assert world.state() == ("ActiveHealthy", owner)
    assert not any("LanLost" in each["not_ready_codes"] for each in status(world)["gateways"])


async def test_a_pool_of_both_houses_expects_conntrack_sync_only_within_one():
    world, leader = await third_gateway(2)
    await survey(world, leader)
    for name, peers in zip(NAMES, ({"gw-b": "ok"}, {"gw-a": "ok"}, {}), strict=True):
        world.lan[name] = replace(world.lan[name], sync=SyncReport(peers))
    leader.offer(group(*NAMES), replace(SESSION_POOL, lan="", gateways=NAMES))
    await world.round(leader, ticks=12)
    assert world.machine().owner in NAMES[:2]
    assert "FlowsUnprotected" not in [each.type for each in world.machine().conditions]
    assert answer(world, "gw-c").missing == ""


async def test_an_undecided_gateway_has_a_warning_until_its_lan_is_declared():
    world, leader = await third_gateway(0, cut_off=True)
    await survey(world, leader)
    (warning,) = status(world)["warnings"]
    assert (warning["host"], warning["kind"], "router does not answer" in warning["detail"]) == ("gw-c", "lan", True)
    leader.offer(group(*NAMES, declared_lans={"home": ("gw-a", "gw-c")}), SESSION_POOL)
    leader.loop.wake()
    await world.round(leader, ticks=8)
    assert "warnings" not in status(world)
    assert [(each["name"], each["gateways"], each["declared"]) for each in status(world)["lans"]] == [
        ("home", list(NAMES), True)
    ]


async def test_lans_are_learned_without_manifests():
    world, leader = await third_gateway(2)
    leader.loop.intent.clear()
    await survey(world, leader)
    assert lans(world) == {"gw-a": NAMES[:2], "gw-c": NAMES[2:]}
