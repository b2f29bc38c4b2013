import pytest

from tests.unit.destructive.host import Host
from tests.unit.destructive.servers import Site


@pytest.fixture
def host(tmp_path, monkeypatch):
    return Host(tmp_path, monkeypatch)


@pytest.fixture
def site(host):
    return Site(host)
