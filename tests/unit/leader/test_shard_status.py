"""An active-active pool is one object in the status, the history, notifications and operators' requests."""

from dataclasses import replace

import pytest

from fsm.fence import FenceState, accept_all
from fsm.records import EdgePool, HealthCheck
from fsm.records.forwarding import Forward, PortMapping
from orchestrator.cli.expose import listing, report
from orchestrator.cli.status_tables import show
from orchestrator.client.drain_progress import remaining_pools
from orchestrator.expose.progress import State, outcome
from orchestrator.kube.api.resources import BasicMetadata
from orchestrator.kube.services.service import Service
from orchestrator.kube.status.service_status import served_condition
from orchestrator.leader.metrics import ReplicaSnapshot, replica_metrics
from orchestrator.monitor import local_status
from orchestrator.notify.events import combined_message, message
from orchestrator.status import history_check
from orchestrator.status.history import summaries
from orchestrator.status.page import HistoryCache
from orchestrator.status.verdict import displayed_states
from tests.support.leader.model import KEYS, group, pool
from tests.support.leader.sharded_world import GATEWAYS, MACHINES, ShardedWorld

WEB = pool("web", "192.0.2.0/28", spread=3)


@pytest.fixture
async def site():
    return await ShardedWorld().settle(WEB)


async def test_status_has_one_pool_with_its_shards(site, capsys):
    status, owners = site.status(), site.owners()
    (web,) = status["pools"]
    assert (web["name"], web["owner"], web["spread"]) == ("web", owners[0], 3)
    assert {x["name"]: x["owner"] for x in web["shards"]} == {f"web.{n}": x for n, x in enumerate(owners)}
    assert [status["verdict"][key] for key in ("word", "text", "notes")] == ["OK", "1 of 1 pools served.", []]
    for gateway in status["gateways"]:
        assert (gateway["carries"], gateway["shards"]) == (["web"], [f"web.{owners.index(gateway['name'])}"])
    show(status, 0, wide=True)
    rows = [line.split()[:3] for line in capsys.readouterr().out.splitlines()]
    assert ["web", "ActiveHealthy", "gw-a,gw-b,gw-c"] in rows
    assert ["web.2", "ActiveHealthy", owners[2]] in rows


@pytest.mark.parametrize("index", range(3))
async def test_one_unserved_shard_is_an_outage(site, index):
    before = site.snapshot()
    await site.lose_shard(MACHINES[index])
    verdict, event, during = site.status()["verdict"], site.event(before), site.snapshot()
    assert (verdict["word"], verdict["cause"]) == ("OUTAGE", f"gateway {site.owners()[index]} is dead")
    assert f"0 of 1 pools served, nobody serves web.{index}." in verdict["text"]
    assert outcome(site.status(), WEB).state is not State.SERVED
    assert (event.unserved_pools, event.unserved_shards) == (("web",), (f"web.{index}",))
    assert message(event)["title"].endswith(f"nobody serves web.{index}")
    (availability,) = site.dump()["availability"]
    assert availability["pool"] == "web"
    assert [(each["pool"], each["shard"]) for each in site.dump()["outages"]] == [("web", index)]

    await site.request("release", "web")
    event = site.event(during)
    assert event.recovered_pools == ("web",)
    assert [(move.pools, move.shards) for move in event.moves] == [(("web",), (f"web.{index}",))]
    assert site.status()["verdict"]["notes"] == [f"web: 2 of 3 shards share {site.owners()[index]}"]


async def test_a_dead_service_is_reported_once():
    site = await ShardedWorld().settle(replace(WEB, label="shop", health_check=HealthCheck("192.0.2.1", 80)))
    before = site.snapshot()
    assert before.verdict == "OK"
    for gateway in site.gateways.values():
        gateway.service = "failing"
    await site.settle()
    status, event = site.status(), site.event(before)
    assert [each for each in status["verdict"]["reason_codes"] if each == "ServiceDown"] == ["ServiceDown"]
    assert message(event)["title"] == "bgplb OUTAGE: the service of shop is down; nobody serves shop"
    assert "web." not in message(event)["message"]
    assert displayed_states(status)["web"] == "ServiceDown"
    rows = HistoryCache(KEYS).events(site.server.items, site.replica.cache.pools.values(), 0)
    assert [row["machine"] for row in rows if row["what"] == "service down"] == ["web"]


async def test_a_shard_that_waits_for_a_hold_to_end_is_no_outage(site):
    await site.request("hold", "web")
    verdict = (await site.settle(replace(WEB, spread=4))).status()["verdict"]
    assert (verdict["word"], verdict["cause"]) == ("DEGRADED", "web is held")
    assert "only 3 of 4 shards are placed" in verdict["notes"][0]


async def test_expose_waits_for_the_new_spread_and_all_shards(site):
    status = site.status()
    assert (outcome(status, WEB).state, outcome(status, WEB).shards) == (State.SERVED, tuple(site.owners()))
    assert outcome(status, replace(WEB, spread=1)).state is State.PENDING
    status["pools"][0]["shards"][2] |= {"state": "Pending", "owner": None}
    assert outcome(status, WEB).state is State.PENDING


async def test_expose_names_the_gateways_of_all_shards(site, capsys):
    mapping, forward = PortMapping("", "tcp", 80, 80, "192.0.2.1"), Forward("192.0.2.1", "tcp", 80, 80, "", 80)
    spec, result = replace(WEB, port_mappings=(mapping,), forwards=(forward,)), outcome(site.status(), WEB)
    report.report([(spec, result)], group(*GATEWAYS), ())
    listing.print_list(list(listing.rows(spec, result)), ())
    text = capsys.readouterr().out
    assert "is served by gw-a, gw-b, gw-c, in 3 shards" in text and "gw-a,gw-b,gw-c  3" in text


async def test_a_removed_shard_is_neither_news_nor_a_deleted_pool(site):
    before = site.snapshot()
    assert [(x["pool"], x["shard"]) for x in site.dump(pool="web")["machines"]] == [("web", n) for n in range(3)]
    assert [x["name"] for x in site.dump(pool="web.0")["machines"]] == ["web"]
    assert not history_check.violations(history_check.read(site.dump()))
    await site.settle(replace(WEB, spread=1))
    assert not site.snapshot().differs_from(before)
    events = [row["what"] for row in summaries(site.dump(pool="web")["deleted"])]
    assert (events.count("shard removed"), events.count("deleted")) == (2, 0)


async def test_hold_and_release_apply_to_all_shards_in_the_order_of_the_requests(site):
    assert (await site.request("hold", "web")).answer == "pool web is held now"
    assert {site.machine(name).state for name in MACHINES} == {"Held"}
    names = [site.submit(verb, "web") for verb in ("hold", "release", "hold", "release")]
    await site.settle()
    assert [site.answer(name).accepted for name in names] == [False, True, True, True]
    assert {site.machine(name).state for name in MACHINES} == {"ActiveHealthy"}


async def test_accept_applies_to_all_shards():
    site = await ShardedWorld().settle(replace(WEB, health_check=HealthCheck("192.0.2.1", 80)))
    site.gateways["gw-c"].service = "failing"
    await site.round(site.replica, ticks=20, step_s=0.5)
    assert site.status()["verdict"]["word"] == "DEGRADED"
    assert (await site.request("accept", "web")).accepted
    assert site.status()["verdict"]["word"] == "OK"


async def test_a_move_takes_one_shard(site):
    (first, second, third), events = site.owners(), []
    for shard, owners in (("web.0", [second, second, third]), ("web.2", [second] * 3)):
        before = site.snapshot()
        assert (await site.request("move", shard, second)).answer.startswith(f"shard {shard} moves")
        assert site.owners() == owners
        events.append(site.event(before))
    assert [move["previous_owner"] for move in combined_message(events)["event"]["moves"]] == [first, third]


@pytest.mark.parametrize(
    ("verb", "subject", "hint"),
    [
        ("move", "web", "move one of its shards: web.0, web.1, web.2"),
        ("drain", "web.3", "no shard web.3; there are: web.0, web.1, web.2"),
        ("hold", "web.0", "name web instead"),
        ("hold", "mail", "no pool mail; there are: web"),
    ],
)
async def test_a_request_for_the_wrong_subject_gets_a_hint(site, verb, subject, hint):
    reply = await site.request(verb, subject)
    assert not reply.accepted
    assert reply.answer.endswith(hint)


async def test_a_gateway_is_not_drained_while_it_has_a_shard(site):
    store, owner = site.server.client(), site.owners()[2]
    assert list(await remaining_pools(store, KEYS, owner)) == ["web.2"]
    await site.request("gateway-drain", owner)
    assert not await remaining_pools(store, KEYS, owner)


async def test_metrics_and_services_count_one_unserved_shard_against_the_pool(site):
    await site.lose_shard("web.2")
    cache = site.replica.cache
    metrics = replica_metrics(ReplicaSnapshot(pools=cache.pools, confirmed_gateways=GATEWAYS))
    samples = {(x.name, *x.labels.values()): x.value for metric in metrics for x in metric.samples}
    assert (samples["bgplb_pools", "Held"], samples["bgplb_pool_served", "web"]) == (1, 0)
    assert [samples["bgplb_shard_served", "web", index] for index in "012"] == [1, 1, 0]
    assert not any("web.2" in labels for labels in samples)
    served = served_condition(Service(BasicMetadata("shop", "team")), "web", (), cache, unconfirmed=())
    assert served.message.startswith("EIPPool web, shard web.2: ")


def test_an_edge_shows_its_shards_as_one_pool():
    commands = [EdgePool(WEB.addresses, "gw-a", 1, spread=2), *(EdgePool((), "gw-b", 1 + n, shard=n) for n in (1, 2))]
    fence, _ = accept_all(FenceState(), [(name, each, 1) for name, each in zip(MACHINES, commands, strict=True)])
    status = local_status.edge_status("edge-1", None, {}, fence.pools, ())
    local_status.mark_independent(status, None, fence.pools)
    assert [[each["name"] for each in web["shards"]] for web in status["pools"]] == [["web.0", "web.1"]]
    assert [(each["name"], each["shard"]) for each in local_status.dump(status)["machines"]] == [
        ("web", 0),
        ("web.1", 1),
    ]
