"""Fixtures for etcd with access control: two etcd versions and two login methods."""

from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import cast

import pytest

from orchestrator.store.etcd.client import EtcdStore
from tests.support.etcd.cluster import need_etcd
from tests.support.etcd.guarded import PRINCIPAL_FLAGS, Login, SecuredEtcd
from tests.support.pinned import ETCD_TIERS, etcd_program

VARIANTS = [(version, login) for version in ("packaged", "bundled", "newer") for login in ("password", "certificate")]
Client = Callable[[str], EtcdStore]


def guarded(folder: Path, version: str, login: Login) -> Iterator[SecuredEtcd]:
    """A store with users and roles, and access control still off."""
    if version == "packaged":
        need_etcd()
    made = SecuredEtcd(folder, login, etcd_program(version))
    try:
        made.cluster.start_all()
        yield made
    finally:
        made.cluster.close()


@pytest.fixture(
    scope="session",
    params=[pytest.param(way, marks=ETCD_TIERS[way[0]]) for way in VARIANTS],
    ids=lambda way: f"{way[0]} etcd, {way[1]}",
)
def auth_enabled(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredEtcd]:
    """A shared etcd with access control. Tests use unique key names and do not change users or roles."""
    version, login = request.param
    for made in guarded(tmp_path_factory.mktemp("guarded"), version, cast(Login, login)):
        made.bootstrap(*PRINCIPAL_FLAGS, "--enable")
        yield made


@pytest.fixture(params=VARIANTS[:2], ids=lambda way: way[1])
def etcd_without_auth(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[SecuredEtcd]:
    """A private etcd without users."""
    version, login = request.param
    yield from guarded(tmp_path, version, cast(Login, login))


@pytest.fixture
async def client(auth_enabled: SecuredEtcd) -> AsyncIterator[Client]:
    """A function that returns a user's store client. The clients are closed after the test."""
    stores: list[EtcdStore] = []

    def make(user: str) -> EtcdStore:
        stores.append(auth_enabled.store(user))
        return stores[-1]

    yield make
    for store in stores:
        await store.close()
