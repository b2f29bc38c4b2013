"""A store whose client's certificate can be replaced."""

from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import StoreError
from orchestrator.store.schema.keys import Keys
from tests.support.etcd.guarded import PRINCIPAL_FLAGS, SecuredEtcd
from tests.support.waiting import eventually

KEYS = Keys()
USER = "bgplb-orchestrator-orch-1"
LIMIT_S = 40.0


@pytest.fixture
async def store(etcd_without_auth: SecuredEtcd) -> AsyncIterator[EtcdStore]:
    """A store client for orch-1, with access control enabled."""
    etcd_without_auth.bootstrap(*PRINCIPAL_FLAGS, "--enable")
    made = etcd_without_auth.store(USER)
    yield made
    await made.close()


async def works(store: EtcdStore) -> bool:
    """Whether a write gets through."""
    with suppress(StoreError):
        await store.put(KEYS.leader, b"{}")
        return True
    return False


async def wait_until_writable(store: EtcdStore) -> None:
    await eventually(lambda: works(store), within_s=LIMIT_S, interval_s=0.2)
