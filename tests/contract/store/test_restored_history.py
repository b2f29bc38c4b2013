"""The order of the history, and the cursors of `watch_history`, survive restores into a real etcd."""

import asyncio
from contextlib import aclosing
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
import yaml

from fsm.records import HistoryEntry, PoolRecord
from orchestrator import api
from orchestrator.site.backup.archive import EtcdContent, pack, unpack
from orchestrator.site.backup.create import durable_keys, transition_revisions
from orchestrator.site.backup.restore import load_keys
from orchestrator.site.join.access import KEYS
from orchestrator.status.page import MAX_EPISODES, HistoryCache
from orchestrator.store.identity.generation import Meta, continued_after, site_revision
from orchestrator.store.port import Put
from orchestrator.store.schema.records import encode
from tests.support.backup_samples import CURRENT
from tests.support.etcd.cluster import patient_store, running

SAMPLE = unpack(CURRENT.read_bytes())


def call_store(etcd, call):
    async def run():
        async with aclosing(patient_store(etcd.endpoints)) as store:
            return await call(store)

    return asyncio.run(run())


async def hold(store, seqs):
    """Hold two pools in turn, against the order of their keys."""
    for seq in seqs:
        for late_ms, pool in enumerate(("web", "mail")):
            at_ms = seq * 1000 + late_ms
            entry = HistoryEntry(seq, "ActiveHealthy", "Held", "HoldWanted", "", {}, 7, "gw-a", None, at_ms)
            record = Put(KEYS.machine("pool", pool), encode(PoolRecord(pool, "Held", seq=seq)))
            await store.txn([], [record, Put(KEYS.history("pool", pool, seq), encode(entry))])


def names(transitions):
    return [(each["pool"], each["seq"]) for each in transitions]


def test_history_and_cursors_survive_restores(tmp_path):
    def use(etcd):
        (tmp_path / "cli.yaml").write_text(yaml.safe_dump({"etcd": {"endpoints": etcd.endpoints}}))

    def items(etcd):
        return call_store(etcd, lambda store: store.list(KEYS.prefix)).items

    def restore(etcd, content, days):
        backup, now = unpack(pack(replace(SAMPLE, etcd=content))), datetime.now(UTC) + timedelta(days)
        call_store(etcd, lambda store: load_keys(store, backup, f"day-{days}", now))
        use(etcd)

    def page(etcd):
        records = [PoolRecord(pool, "Held", seq=70) for pool in ("mail", "web")]
        return HistoryCache(KEYS).episodes({kv.key: kv for kv in items(etcd)}, records)

    client = api.Client(tmp_path / "cli.yaml")
    with running(1) as lost:
        use(lost)
        call_store(lost, lambda store: store.put(KEYS.meta, encode(Meta("first"))))
        call_store(lost, lambda store: hold(store, range(1, 71)))
        before, shown = client.history(), page(lost)
        content = EtcdContent(durable_keys(items(lost)), SAMPLE.etcd.users, transition_revisions(items(lost)))
        call_store(lost, lambda store: hold(store, range(71, 75)))
        cursor, watch = client.history()[-1]["revision"], client.watch_history()
    assert len(shown) == MAX_EPISODES

    with running(1) as second:
        restore(second, content, 1)
        assert (client.history(), page(second)) == (before, shown)
        assert transition_revisions(items(second)) == content.revisions, "the next backup keeps them"
        assert next(client.watch_history(after_revision=before[9]["revision"])) == before[10]
        call_store(second, lambda store: hold(store, [71]))
        new = client.history()[len(before) :]
        assert names(new) == [("web", 71), ("mail", 71)] and cursor < new[0]["revision"] < 2**53
        assert next(client.watch_history(after_revision=cursor)) == new[0]
        assert [next(watch), next(watch)] == new

    with running(1) as third:
        restore(third, EtcdContent(content.keys, content.users), 2)  # as an earlier version wrote it
        assert (names(client.history()), page(third)) == (names(before), shown)
        call_store(third, lambda store: hold(store, [71]))
        assert client.history()[-2]["revision"] > new[-1]["revision"]
        assert names([next(watch), next(watch)]) == names(new)


@pytest.mark.parametrize("second_ms", [2000, 500])
def test_accepted_snapshot_keeps_earlier_revisions_also_if_the_clock_is_behind(second_ms):
    first = continued_after(Meta("first"), 100, 1000)
    second = continued_after(first, 200, second_ms)
    assert [site_revision(second, revision) for revision in (100, 200)] == [100, site_revision(first, 200)]
    assert site_revision(second, 201) > site_revision(first, 300)
