"""The edge's Service probes, on virtual time and with a scripted network."""

from dataclasses import replace

import pytest

from dataplane.probe.connect import Rejected
from fsm.records import EdgePool
from fsm.records.service_probes import ServiceTarget
from tests.support.agents.probing_edge import PREFIXES, edge

__all__ = ["edge"]

SHOP = ServiceTarget("team/shop", "192.0.2.10", 443)
FILTERED = replace(SHOP, source_filter="1")


@pytest.mark.parametrize("ports", [1, 3])
async def test_a_silent_path_fails_within_14_seconds_and_recovers(edge, ports):
    edge.command(*(replace(SHOP, port=443 + n) for n in range(ports)))
    await edge.after(21)
    assert edge.sent == [("192.0.2.10", 443, "10.77.255.0", "to-gw-a")] * 5
    edge.silence()
    assert await edge.after(14) == "failing"
    assert edge.results["web"].detail == "team/shop at 192.0.2.10 port 443: no reply"
    await edge.after(30)
    edge.answers = lambda *_: True
    await edge.after(6)
    assert edge.changes == ["pending", "passing", "failing", "passing"]


async def test_one_working_service_proves_its_own_address_family_only(edge):
    edge.answers = lambda _, port: port == 80
    edge.command(SHOP, replace(SHOP, port=80))
    await edge.after(30)
    assert edge.changes == ["pending", "passing"]
    assert [port for _, port, *_ in edge.sent].count(443) == 1
    edge.clients = ["192.0.2.11"]
    edge.command(replace(SHOP, port=80), replace(SHOP, address="2001:db8::10"))
    assert await edge.after(10) == "failing"


async def test_answered_clients_replace_probes_but_do_not_delay_a_failure(edge):
    edge.clients = ["192.0.2.11"]
    edge.command(SHOP)
    await edge.after(20)
    assert (await edge.after(60), edge.sent) == ("passing", [])
    edge.clients = ["192.0.2.64"]  # another pool's
    edge.silence()
    assert await edge.after(12) == "failing"


async def test_a_service_that_answers_only_clients_is_proved_by_them_and_otherwise_not_checked(edge):
    edge.silence()
    edge.command(SHOP)
    assert await edge.after(10) == "failing"
    edge.clients = ["192.0.2.10"]
    assert await edge.after(10) == "passing"
    edge.clients = ()
    assert await edge.after(180) == "unchecked"
    assert len(edge.sent) == 3


async def test_a_client_shows_that_a_source_filter_has_come_into_force_late(edge):
    edge.command(FILTERED)
    await edge.after(20)
    edge.silence()
    assert await edge.after(15) == "failing"
    edge.clients = ["192.0.2.10"]
    await edge.after(8)
    edge.clients = ()
    assert await edge.after(130) == "unchecked"


async def test_one_lucky_client_does_not_excuse_a_service_that_used_to_answer(edge):
    edge.command(SHOP)
    await edge.after(20)
    edge.silence()
    await edge.after(20)
    edge.clients = ["192.0.2.10"]
    assert await edge.after(8) == "passing"
    edge.clients = ()
    assert await edge.after(70) == "failing"


@pytest.mark.parametrize(("answered_s", "outcome"), [(0, "unchecked"), (3, "unchecked"), (20, "failing")])
async def test_a_source_filter_excuses_silence_unless_it_has_admitted_the_probe(edge, answered_s, outcome):
    edge.command(FILTERED)
    await edge.after(answered_s)
    edge.silence()
    assert await edge.after(15) == outcome
    edge.command(replace(FILTERED, source_filter="2"))
    assert await edge.after(15) == "unchecked"
    edge.command(SHOP)
    assert await edge.after(7) == "failing"


@pytest.mark.parametrize(
    ("has_udp", "error", "outcome"),
    [
        (True, ConnectionRefusedError, "unchecked"),
        (False, ConnectionRefusedError, "failing"),
        (True, Rejected, "failing"),
    ],
)
async def test_a_closed_port_fails_unless_it_is_a_spare_of_a_udp_service(edge, has_udp, error, outcome):
    edge.answers = lambda *_: error(111, "")
    edge.command(replace(SHOP, has_udp=has_udp))
    assert await edge.after(10) == outcome


async def test_misses_on_a_lossy_tunnel_do_not_count(edge):
    edge.command(SHOP)
    await edge.after(2)
    edge.silence()
    edge.reliable = False
    assert await edge.after(30) == "passing"


async def test_a_move_is_probed_at_once_and_the_new_owner_inherits_no_failure(edge):
    slow = replace(SHOP, interval_s=600)
    edge.command(slow)
    await edge.after(2)
    edge.silence()
    edge.command(slow, owner="gw-b")
    await edge.after(7)
    assert {device for *_, device in edge.sent} == {"to-gw-b"}
    edge.command(slow)
    assert edge.changes == ["pending", "passing", "passing", "failing", "pending"]


async def test_changing_targets_neither_hide_a_fault_nor_keep_naming_a_deleted_service(edge):
    edge.command(SHOP)
    await edge.after(2)
    edge.silence()
    for number in range(12):
        edge.command(SHOP, replace(SHOP, port=1 + number))
        outcome = await edge.after(1)
    assert outcome == "failing"
    edge.command(replace(SHOP, service="team/blog"))
    await edge.after(9)
    assert edge.results["web"].detail.startswith("team/blog ")


@pytest.mark.parametrize(
    "change", [{"address": "198.51.100.1"}, {"address": "x"}, {"port": 0}, {"interval_s": 0}, {"gateways": ("gw-b",)}]
)
async def test_invalid_targets_and_local_services_of_other_gateways_are_not_probed(edge, change):
    edge.command(replace(SHOP, **change))
    assert (await edge.after(10), edge.sent) == (None, [])


async def test_probes_end_with_their_pool(edge):
    edge.command(SHOP)
    await edge.after(2)
    edge.commands.clear()
    await edge.after(10)
    assert edge.sent == []


async def test_thousands_of_pools_keep_to_the_budget_and_a_shared_fault_still_shows_soon(edge):
    for number in range(3000):
        edge.command(SHOP, pool=f"pool-{number}")
    await edge.after(32)
    assert len(edge.sent) <= 3210
    assert {each.outcome for each in edge.results.values()} == {"passing"}
    edge.silence()
    assert await edge.after(6) == "failing"
    edge.controller.failovers.running = ["gw-a"]
    await edge.after(3)
    assert edge.sent == []


@pytest.mark.parametrize(("silent", "outcomes"), [("b", ["passing", "failing"]), ("ab", ["passing", "passing"])])
async def test_clients_prove_a_shards_path_only_if_no_shard_answers_probes(edge, silent, outcomes):
    edge.clients, edge.answers = ["192.0.2.10"], lambda *_: edge.sent[-1][3][-1] not in silent
    edge.commands["web"] = EdgePool(PREFIXES, "gw-a", 1, service_targets=(SHOP,), spread=2)
    edge.commands["web.1"] = EdgePool(PREFIXES, "gw-b", 2, service_targets=(SHOP,), shard=1)
    edge.report(edge.commands)
    await edge.after(30)
    assert [result.outcome for result in edge.results.values()] == outcomes
    edge.answers = lambda *_: True
    await edge.after(90)
    edge.answers = lambda *_: edge.sent[-1][3] == "to-gw-b"
    await edge.after(15)
    assert [result.outcome for result in edge.results.values()] == ["failing", "passing"]
