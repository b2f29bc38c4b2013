"""Fixtures for the files that a released version left on a host."""

import pytest

from orchestrator.store.port import Put
from tests.migrations.record_host import restore
from tests.support.releases import RELEASES


@pytest.fixture(params=list(RELEASES)[list(RELEASES).index("0.5.0") :])
def etc(request, tmp_path):
    restore(request.param, tmp_path)
    return tmp_path / "etc"


@pytest.fixture
def ca_key(etc):
    return (etc / "site/pki/ca.key").read_bytes()


@pytest.fixture
async def store(etc, plane):
    plane.server.commit([Put(path.name.replace("%", "/"), path.read_bytes()) for path in etc.parent.glob("store/*")])
    return plane.server.client()
