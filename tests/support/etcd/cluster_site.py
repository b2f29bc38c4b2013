"""A server that a cluster can join."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from orchestrator.site.join.protocol import Token
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import Refused
from tests.support.etcd.cluster import EtcdCluster
from tests.support.etcd.joinable_site import JoinableSite
from tests.support.etcd.server import helm_values


@pytest.fixture
async def site(server: tuple[Path, EtcdCluster]) -> AsyncIterator[JoinableSite]:
    async with JoinableSite(*server) as made:
        await made.run("cluster remove")
        yield made


async def new_token(site: JoinableSite, days: float = 0) -> Token:
    return Token.parse(helm_values(await site.run("token create", days=days))["token"])


async def is_refused(store: EtcdStore, key: str) -> bool:
    try:
        await store.delete(key)
    except Refused:
        return True
    return False
