import pytest

from tests.destructive.host import Host
from tests.destructive.servers import Site


@pytest.fixture
def host(tmp_path, monkeypatch):
    return Host(tmp_path, monkeypatch)


@pytest.fixture
def site(host):
    return Site(host)
