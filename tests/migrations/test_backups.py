"""Backups of every format stay restorable: an orchestrator finds the site in what is loaded from them."""

import pytest

from fsm.records import HistoryEntry
from orchestrator.site.backup.archive import unpack
from orchestrator.store.cache import StoreCache
from orchestrator.store.port import Change
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import decode
from tests.support.backup_samples import ADDRESS, SAMPLES

KEYS = Keys()


@pytest.mark.parametrize("number", SAMPLES)
def test_backup_of_each_format_is_read_completely(number):
    backup = unpack(SAMPLES[number].read_bytes())
    assert backup.header.format == number
    assert backup.site().orchestrators[0].address == ADDRESS
    known = StoreCache(KEYS, 1.0)
    known.apply([Change(key, value, 1, 1, 0) for key, value in backup.etcd.keys.items()], 0.0)
    assert not known.problems
    assert set(known.groups()["default"].gateways) == {"gw-a", "gw-b"}
    (pool,) = known.pools.values()
    assert 0 < pool.epoch <= backup.etcd.epoch()
    history = [value for key, value in backup.etcd.keys.items() if key.startswith(KEYS.histories_prefix)]
    assert any("before-the-backup" in repr(decode(value, HistoryEntry)) for value in history)
    assert {"bgplb-node-gw-a", "bgplb-node-gw-b"} <= set(backup.etcd.users.values())
