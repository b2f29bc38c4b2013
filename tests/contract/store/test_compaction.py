"""Whose history the leader compacts, on a real etcd."""

from contextlib import aclosing
from unittest.mock import Mock

import pytest

from orchestrator.leader import compaction
from tests.support.etcd.cluster import EtcdCluster, need_etcd, patient_store
from tests.support.etcd.compacting_site import MIN_REVISIONS, Site
from tests.support.pinned import ETCD_TIERS, etcd_program

pytestmark = pytest.mark.slow


@pytest.fixture(params=[pytest.param(kind, marks=marks) for kind, marks in ETCD_TIERS.items()])
async def site(request, monkeypatch):
    need_etcd()
    monkeypatch.setattr(compaction, "MIN_REVISIONS", MIN_REVISIONS)
    cluster = EtcdCluster(1, command=(etcd_program(request.param),))
    try:
        cluster.start_all()
        store = patient_store(cluster.endpoints)
        async with aclosing(store), Site(store) as made:
            yield made
    finally:
        cluster.close()


async def test_own_history_is_compacted_but_for_the_last_round_also_after_a_restart(site):
    await site.write()
    await site.start()
    first = await site.round()
    assert await site.oldest() == 1
    second = await site.round()
    assert await site.oldest() == first
    await site.round()
    assert await site.oldest() == second
    await site.start()
    head = await site.round()
    await site.round()
    assert (await site.oldest(), site.reasons) == (head, [])


@pytest.mark.parametrize("when", ["first", "among earlier writes", "just before the start", "while it runs"])
async def test_another_programs_history_stays_until_somebody_else_compacts_it(site, when):
    if when in ("among earlier writes", "just before the start"):
        await site.write()
    if when == "while it runs":
        await site.start()
    await site.visit_of_another_program()
    if when == "among earlier writes":
        await site.write()
    if when != "while it runs":
        await site.start()
    heads = [await site.round() for _ in range(3)]
    assert (await site.oldest(), site.reasons) == (1, ["another program has history in it"])
    await site.store.compact(heads[0])
    await site.round()
    assert await site.oldest() == heads[-1]


async def test_the_operator_may_ask_to_compact_all_history_but_a_follower_never_does(site):
    await site.visit_of_another_program()
    await site.start(includes_others=True)
    site.leads = False
    heads = [await site.round() for _ in range(2)]
    assert await site.oldest() == 1
    site.leads = True
    await site.round()
    assert await site.oldest() == heads[-1]


async def test_a_history_that_is_too_long_to_replay_is_left_alone(site, monkeypatch):
    monkeypatch.setattr(compaction, "MAX_REPLAYED", 100)
    earlier = await site.write(100)
    await site.start()
    heads = [await site.round() for _ in range(2)]
    assert (await site.oldest(), site.reasons) == (1, ["its history is too long to find out whose it is"])
    await site.store.compact(earlier - 1)
    await site.round()
    assert await site.oldest() == heads[-1]


async def test_few_writes_are_worth_no_request(site):
    await site.start()
    heads = [await site.round(), await site.round(1)]
    site.compactor.store = Mock(wraps=site.store)
    for _ in range(MIN_REVISIONS):
        await site.round(1)
    assert (site.compactor.store.mock_calls, await site.oldest()) == ([], heads[0])
