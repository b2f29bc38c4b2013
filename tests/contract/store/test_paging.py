"""Listing a large prefix. etcd visits every key of a request's range, whatever the limit."""

from random import Random

import pytest

from orchestrator.store.etcd import client as etcd
from orchestrator.store.port import MAX_TXN_OPS, Put
from orchestrator.store.stubs import etcd_pb2 as pb
from tests.support.etcd.cluster import EtcdCluster, patient_store

DRAW = Random(1)
LAYOUTS = {
    "histories": [
        f"{kind}/pool-{n:04d}/{seq:010d}" for kind in ("a", "history") for n in range(250) for seq in range(6)
    ],
    "random": [f"{DRAW.getrandbits(48):x}" for _ in range(2990)] + ["", "~", "é", "é/" * 200],
}


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_paged_etcd_list_returns_every_key_without_quadratic_scanning(
    one_member: EtcdCluster, prefix: str, layout: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys, visited = sorted(prefix + key for key in LAYOUTS[layout]), list[int]()
    store = patient_store(one_member.endpoints)
    real = store._range

    async def counted(what: str, request: pb.RangeRequest) -> pb.RangeResponse:
        response = await real(what, request)
        visited.append(response.count)
        return response

    try:
        written = [*keys, prefix[:-1] + "0", prefix[:-1] + "."]  # and the neighbours of the prefix
        for start in range(0, len(written), MAX_TXN_OPS):
            await store.txn([], [Put(key, b"") for key in written[start : start + MAX_TXN_OPS]])
        monkeypatch.setattr(etcd, "PAGE_KEYS", 10)
        monkeypatch.setattr(store, "_range", counted)
        assert [kv.key for kv in (await store.list(prefix)).items] == keys
    finally:
        await store.close()
    assert sum(visited) < 30 * len(keys), "plain paging visits each key 150 times"
    assert len(visited) < 2 * len(keys) / 10
